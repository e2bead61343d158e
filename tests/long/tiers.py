"""A plugin of pytest that selects the tests of the normal tier, or of one part of the long tier."""

import os

import pytest
from parts import COMMANDS, PARTS, SKIPPED_STATUS

PYTEST_PARTS = [part for part in PARTS if part not in COMMANDS]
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
        choices=["all", *PYTEST_PARTS],
        help="run this part of the long tier, or all, instead of the normal tier",
    )


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config):
    for marker, meaning in MARKERS.items():
        config.addinivalue_line("markers", f"{marker}: {meaning}")
    os.environ.pop("TUTTI_TEST_LONG", None)
    if config.option.long:
        os.environ["TUTTI_TEST_LONG"] = "1"
    config.pluginmanager.register(Skips(config))


def part_of(item):
    """Returns the part of the long tier to which a test belongs, or None.

    A test's own marker overrides that of its module.
    """
    markers = [
        (node, marker) for name in ("long", "scales") for node, marker in item.iter_markers_with_node(name)
    ]
    if any(len(marker.args) != 1 or marker.args[0] not in PYTEST_PARTS for _, marker in markers):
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


class Skips:
    """Makes pytest end with SKIPPED_STATUS if it has skipped all tests, or any test of a long part."""

    def __init__(self, config):
        self.config = config
        self.has_skipped = self.has_passed = False

    def pytest_collectreport(self, report):
        # The markers of a module that was not imported are unknown, so its text must tell whether it has
        # tests of this part.
        part = self.config.option.long
        if report.skipped and (
            not part or f'("{part}")' in (self.config.rootpath / report.fspath).read_text()
        ):
            self.has_skipped = True

    def pytest_runtest_logreport(self, report):
        self.has_skipped |= report.skipped and not hasattr(report, "wasxfail")
        self.has_passed |= report.when == "call" and report.passed

    def pytest_sessionfinish(self, session, exitstatus):
        has_failed = exitstatus not in (pytest.ExitCode.OK, pytest.ExitCode.NO_TESTS_COLLECTED)
        if not has_failed and self.has_skipped and (self.config.option.long or not self.has_passed):
            session.exitstatus = SKIPPED_STATUS
