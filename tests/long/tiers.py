"""A plugin of pytest that selects the tests of the normal tier, or of one part of the long tier, and
continues an interrupted part."""

import hashlib
import os
from pathlib import Path

import pytest
from parts import PARTS, PROGRESS_VARIABLE, SKIPPED_STATUS, read_progress

LONG_TEST_SECONDS = 3600
MARKERS = {
    "long(part)": "runs only in this part of the long tier",
    "scales(part)": (
        "runs in the normal tier, and with more cases in this part of the long tier; "
        "see is_long() in programs.py"
    ),
}


def pytest_addoption(parser):
    parser.addoption(
        "--long",
        metavar="PART",
        choices=["all", *PARTS],
        help="run this part of the long tier, or all, instead of the normal tier",
    )


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config):
    for marker, meaning in MARKERS.items():
        config.addinivalue_line("markers", f"{marker}: {meaning}")
    os.environ.pop("TUTTI_TEST_LONG", None)
    if config.option.long:
        os.environ["TUTTI_TEST_LONG"] = "1"
    config.pluginmanager.register(Outcomes(config))


def part_of(item):
    """Returns the part of the long tier to which a test belongs, or None.

    A test's own marker overrides that of its module.
    """
    markers = [
        (node, marker) for name in ("long", "scales") for node, marker in item.iter_markers_with_node(name)
    ]
    if any(len(marker.args) != 1 or marker.args[0] not in PARTS for _, marker in markers):
        raise pytest.UsageError(
            f"{item.nodeid}: the markers long and scales must name a part of tests/long/parts.py"
        )
    parts = {marker.args[0] for node, marker in markers if node is item} or {
        marker.args[0] for _, marker in markers
    }
    if len(parts) > 1:
        raise pytest.UsageError(f"{item.nodeid} belongs to several parts: {', '.join(sorted(parts))}")
    return next(iter(parts), None)


def deselect(config, items, is_unwanted):
    config.hook.pytest_deselected(items=[item for item in items if is_unwanted(item)])
    items[:] = [item for item in items if not is_unwanted(item)]


def pytest_collection_modifyitems(config, items):
    wanted = config.option.long
    parts = {item: part_of(item) for item in items}
    if not wanted:
        deselect(config, items, lambda item: item.get_closest_marker("long"))
        return
    deselect(config, items, lambda item: not parts[item] or wanted not in ("all", parts[item]))
    for item in items:
        if not item.get_closest_marker("timeout"):
            item.add_marker(pytest.mark.timeout(LONG_TEST_SECONDS))


class Outcomes:
    """Notes the outcome of each test in the folder of the runner, and leaves out the tests that have passed
    in an earlier run.

    The variable also reaches the runs of pytest that a test starts for another build, such as that of a
    sanitizer. So these continue too, each with a file of its own.
    """

    def __init__(self, config):
        self.config = config
        self.outcomes = {}
        self.has_passed_before = self.has_skipped_a_module = False
        self.file = None
        if folder := os.environ.get(PROGRESS_VARIABLE):
            nested = hashlib.sha256(f"{os.environ.get('TUTTI_BUILD')} {config.rootpath}".encode()).hexdigest()
            self.file = Path(folder, config.option.long or nested)

    @pytest.hookimpl(trylast=True)
    def pytest_collection_modifyitems(self, config, items):
        if self.file:
            before, count = read_progress(self.file), len(items)
            deselect(config, items, lambda item: before.get(item.nodeid) == "passed")
            self.has_passed_before = len(items) < count

    def note(self, name, outcome):
        self.outcomes[name] = outcome
        if self.file:
            with open(self.file, "a") as file:
                file.write(f"{outcome} {name}\n")

    def pytest_collectreport(self, report):
        self.has_skipped_a_module |= report.skipped
        # The markers of a module that was not imported are unknown, so its text must tell whether it has
        # tests of this part.
        part = self.config.option.long
        if report.skipped and part and f'("{part}")' in (self.config.rootpath / report.fspath).read_text():
            self.note(report.nodeid, "skipped")

    def pytest_runtest_logreport(self, report):
        if report.failed or (report.skipped and not hasattr(report, "wasxfail")):
            self.note(report.nodeid, report.outcome)
        elif report.when == "teardown" and report.nodeid not in self.outcomes:
            self.note(report.nodeid, "passed")

    def pytest_sessionfinish(self, session, exitstatus):
        if exitstatus not in (pytest.ExitCode.OK, pytest.ExitCode.NO_TESTS_COLLECTED):
            return
        if self.has_passed_before:
            session.exitstatus = pytest.ExitCode.OK
        elif set(self.outcomes.values()) == {"skipped"} or (self.has_skipped_a_module and not session.items):
            session.exitstatus = SKIPPED_STATUS
