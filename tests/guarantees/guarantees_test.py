"""The table of guarantees: each promise of docs/reference/guarantees.md, for each public call, on each path.

The program `guarantees` has the rows (calls.cpp), the columns (paths.cpp) and the promises (promises.cpp).
This file starts its ranks as processes, and makes a test of each cell. Only the long tier runs all cells; see
selected_cells(). To run some of them: pytest tests/guarantees --long=guarantees -k "tcp-long and alltoallv".
tests/torch has the table for PyTorch.
"""

import os
import re
import signal
import subprocess
import tempfile
import time
import zlib
from collections import namedtuple
from concurrent.futures import ThreadPoolExecutor
from fnmatch import fnmatch
from pathlib import Path

import pytest
from network import RECOVERY
from ports import reserved_port
from programs import BUILD, CONFIG, ROOT, is_long, launcher_of
from public_api import codec_interface, public_functions

PROGRAM = BUILD / "tests/guarantees/guarantees"
SLOWDOWN = CONFIG.slowdown  # multiplies all time limits, for sanitizers
CELL_SECONDS = 300  # a backstop against hangs; a cell takes a few seconds on a busy machine
ENVIRONMENT = dict(os.environ)  # pytest changes os.environ while other threads start jobs
# The cells of these variants of other paths run only in the long tier and under the sanitizers. Their random
# calls always run.
VARIANTS = (
    "emulated-link",
    "tcp-tls-parallel",
    "shm-symmetric-pair",
    "shm-many-short",
    "shm-many-staged",
    "hierarchical-long",
    "hierarchical-messages",
    "from-mpi-shm",
    "from-mpi-short",
    "gpu-messages",
    "gpu-sites",
)
# A cell waits for the jobs before its own.
pytestmark = pytest.mark.timeout(SLOWDOWN * 1800)

# Cells that are known to fail, as patterns of "path/promise/call", with what is wrong.
# One that passes is an error too.
KNOWN_FAULTS = {}

# Public functions that have no row, and why.
WITHOUT_ROW = {
    "they do not communicate": (
        "rank size node_count node_of local_rank traffic network set_timeout world info find_launcher "
        "shards_of_rank name_of dtype_from op_from order_from why_no_gpu_kernels Communicator Work "
        "Reducer::gradient Reducer::buffer Reducer::clear Reducer::active_ranks "
        "Reducer::has_gradient Reducer::bucket_times Reducer::bucket_count Reducer::save_local "
        "Reducer::restore_local may_return_to_bsp"
    )
    + "".join(
        f" Synchronizer::{name}"
        for name in "gradient gradients totals set_batch_size set_learning_rate is_stopped step "
        "depends_on_time traits replicas statistics use_own_model enable_pace".split()
    ),
    "they describe or implement codecs in one process; own_codec_test.cpp checks "
    "those on several ranks": " ".join(
        ["codec_advice method_advice list_codecs list_methods split_setting", *codec_interface()]
    ),
    "they only read settings; stored_settings_test.py checks them": "stored_setting continue_setting",
    "they only prepare what Synchronizer::next does": (
        "Synchronizer::ready Synchronizer::is_late Synchronizer::request_stop"
    ),
    "the rows of send and receive call them": "send_async receive_async",
    "each asynchronous call uses them": "wait test",
    "Reducer::finish uses them": (
        "Reducer::ready Reducer::pack Reducer::unpack Reducer::add_rows Reducer::rows"
    ),
    "they start and end a job, as tests/unit/core/session and tests/unit/core/mpi check": "Session join",
    "it creates the communicator of two paths": "from_mpi",
    "they replace communicators, whose calls have rows, as tests/unit/sync/membership checks": (
        "open_store Store::Store Store::propose Store::find Store::find_all Store::host Store::name"
    )
    + "".join(
        f" Membership::{name}"
        for name in (
            "Membership run next someone_waits end is_complete generation change add_identity rank size "
            "abort set_site_size has_left"
        ).split()
    ),
    "it needs a membership; tests/unit/sync/synchronizer has its promises": "Synchronizer::leave",
    "it is a column, and tests/unit/core/session checks that of Session": "abort",
}

Column = namedtuple("Column", "backend ranks launcher variables")
LISTING = [line.split() for line in subprocess.check_output([PROGRAM, "list"], text=True).splitlines()]
PATHS = {
    row[1]: Column(row[2], int(row[3]), row[4], dict(v.split("=", 1) for v in row[5:]))
    for row in LISTING
    if row[0] == "path"
}
CELLS = [tuple(row[1:]) for row in LISTING if row[0] == "cell"]


@pytest.fixture(autouse=True)
def folder():
    """Thousands of cells need no folders of their own: each job has one."""


def can_run(path):
    """MPI libraries leak and race by themselves, so sanitizers see only the other paths."""
    if "TUTTI_SECRET_FILE" in PATHS[path].variables and not CONFIG.has_tls:
        return False
    return PATHS[path].launcher == "tcp" or bool(launcher_of(PATHS[path].launcher) and SLOWDOWN == 1)


def require_launcher(path):
    if not can_run(path):
        pytest.skip(f"the launcher or the library that {path} needs is not installed")


def run_job(path, command, *arguments, seconds=1200, survives_death=False):
    """Runs the program on all ranks of a path.

    Returns the exit statuses of the processes that it started, and their output.
    """
    column = PATHS[path]
    environment = {**ENVIRONMENT, **column.variables}
    words = [PROGRAM, command, path, *map(str, arguments)]
    with (
        tempfile.TemporaryFile("w+", errors="replace") as log,
        reserved_port() as port,
        tempfile.NamedTemporaryFile() as trace,
    ):
        if "TUTTI_TRACE" in column.variables:
            environment["TUTTI_TRACE"] = trace.name
        if column.launcher == "tcp":
            environment.update(WORLD_SIZE=str(column.ranks), MASTER_ADDR="127.0.0.1", MASTER_PORT=str(port))
            starts = [(words, {**environment, "RANK": str(rank)}) for rank in range(column.ranks)]
        else:
            options = RECOVERY if survives_death else ()
            starts = [
                ([launcher_of(column.launcher), *options, "-n", str(column.ranks), *words], environment)
            ]
        processes = [
            subprocess.Popen(start, env=env, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
            for start, env in starts
        ]
        deadline = time.monotonic() + SLOWDOWN * seconds
        for process in processes:
            try:
                process.wait(max(0, deadline - time.monotonic()))
            except subprocess.TimeoutExpired:
                process.send_signal(signal.SIGTERM)
                process.wait()
        log.seek(0)
        return [process.returncode for process in processes], log.read()


def run_cells(path, cells):
    """Returns the problem of each "promise/call", or "" if it has none.

    After a crash, a new job runs the remaining cells.
    """
    problems = {}
    kills = cells[0].startswith("dead-rank/")
    reporters = range(PATHS[path].ranks - kills)
    while cells:
        with tempfile.TemporaryDirectory() as folder:
            Path(folder, "running").touch()
            statuses, output = run_job(
                path, "cells", folder, SLOWDOWN * CELL_SECONDS, *cells, survives_death=kills
            )
            files = [Path(folder, str(rank)) for rank in reporters]
            reports = [
                dict(line.split("\t", 1) for line in file.read_text().splitlines()) if file.exists() else {}
                for file in files
            ]
        for cell in cells:
            found = [
                f"rank {rank}: {report[cell]}" for rank, report in enumerate(reports) if report.get(cell)
            ]
            is_complete = all(cell in report for report in reports)
            if not is_complete or (cell == cells[-1] and any(statuses) and not kills):
                found.append(f"the job crashed or hung, with statuses {statuses}: {output[-2000:]}")
            problems[cell] = "\n".join(found)
            if not is_complete:
                break
        cells = [cell for cell in cells if cell not in problems]
    return problems


@pytest.fixture(scope="session")
def jobs(request):
    """Starts the jobs of all selected cells, several at a time because they mostly wait.

    Maps each cell to its future.
    """
    batches = {}
    for item in request.session.items:
        if item.originalname == "test_cell":
            path, promise, call = (item.callspec.params[name] for name in ("path", "promise", "call"))
            if can_run(path):
                batches.setdefault((path, promise), []).append(f"{promise}/{call}")
    with ThreadPoolExecutor(int(os.environ.get("GUARANTEES_JOBS", "8"))) as pool:
        slowest_first = sorted(batches, key=lambda batch: PATHS[batch[0]].launcher == "tcp")
        futures = {batch: pool.submit(run_cells, batch[0], batches[batch]) for batch in slowest_first}
        yield {(batch[0], cell): futures[batch] for batch, cells in batches.items() for cell in cells}
        pool.shutdown(cancel_futures=True)


def cover(cells, combinations_in):
    """Returns few cells that together have all the combinations that `combinations_in(*cell)` returns."""
    shuffled = sorted(cells, key=lambda cell: zlib.crc32("/".join(cell).encode()))
    combinations = {cell: combinations_in(*cell) for cell in shuffled}
    covered, chosen = set(), set()
    # Cells that add several combinations come first. Of the others, those with short messages cost a tenth.
    for least_gain, word in ((3, ""), (2, ""), (1, "short"), (1, "")):
        for cell, own in combinations.items():
            if word in cell[0] and len(own - covered) >= least_gain:
                covered |= own
                chosen.add(cell)
    return [cell for cell in cells if cell in chosen]


def combinations_for_ci(path, promise, call):
    """Every call and every promise on every path, and every promise of every call on every backend."""
    backend = "C" if call.startswith("tutti_") else PATHS[path].backend  # C only forwards to C++
    return {(path, call), (path, promise), (backend, promise, call)}


def combinations_for_sanitizers(path, promise, call):
    """Every call on every backend, and every promise on every path and for every call."""
    return {(PATHS[path].backend, call), (path, promise), (promise, call)}


def selected_cells():
    if is_long():
        return CELLS
    if SLOWDOWN > 1:
        return cover([cell for cell in CELLS if can_run(cell[0])], combinations_for_sanitizers)
    return cover([cell for cell in CELLS if cell[0] not in VARIANTS], combinations_for_ci)


def parameters_of(cell):
    name = "/".join(cell)
    marks = [
        pytest.mark.xfail(reason=fault, strict=True)
        for pattern, fault in KNOWN_FAULTS.items()
        if fnmatch(name, pattern)
    ]
    return pytest.param(*cell, id=name, marks=marks)


@pytest.mark.scales("guarantees")
@pytest.mark.parametrize(("path", "promise", "call"), [parameters_of(cell) for cell in selected_cells()])
def test_cell(jobs, path, promise, call):
    require_launcher(path)
    problem = jobs[path, f"{promise}/{call}"].result()[f"{promise}/{call}"]
    if problem:
        pytest.fail(problem, pytrace=False)


def test_every_public_call_has_its_rows():
    # tests/c_api checks that C has all calls.
    with_row = {call.partition("+")[0] for _, _, call in CELLS if not call.startswith("tutti_")}
    excused = set(" ".join(WITHOUT_ROW.values()).split())
    assert public_functions() == with_row | excused, (
        "add the call to calls.cpp, or to WITHOUT_ROW if it does not communicate"
    )


def test_every_backend_has_a_path():
    assert {row[1] for row in LISTING if row[0] == "backend"} == {column.backend for column in PATHS.values()}


def test_every_promise_is_documented():
    documented = set(
        re.findall(r"^\| `([a-z-]+)` \|", (ROOT / "docs/reference/guarantees.md").read_text(), re.M)
    )
    assert documented == {promise for _, promise, _ in CELLS}


UNWAITED = [(path, "broadcast_async") for path in PATHS] + [("tcp-short", "receive")]
# A barrier has no arguments.
UNWAITED += [
    ("tcp-short", call)
    for path, promise, call in CELLS
    if (path, promise) == ("tcp-short", "values")
    and call.endswith("_async")
    and call not in ("broadcast_async", "barrier_async")
]


@pytest.mark.parametrize(("path", "call"), UNWAITED)
def test_a_disagreement_that_nobody_waits_for_fails_the_job(path, call):
    require_launcher(path)
    statuses, output = run_job(path, "unwaited", call, seconds=CELL_SECONDS)
    # With status 2, a slow rank got the error from the call before.
    assert all(status in (1, 2) for status in statuses), output
    assert "did not wait for its result" in output


@pytest.mark.parametrize(
    "path", ["shm-symmetric", "tcp-long", "hierarchical-long", "openmpi-collectives", "mpich-long"]
)
def test_a_child_that_writes_or_exits_leaves_its_parent_alone(path, monkeypatch):
    # A child leaks what it has inherited, on purpose.
    monkeypatch.setitem(ENVIRONMENT, "ASAN_OPTIONS", "detect_leaks=0")
    require_launcher(path)
    statuses, output = run_job(path, "fork", seconds=CELL_SECONDS)
    assert not any(statuses), output


@pytest.mark.parametrize("path", PATHS)
@pytest.mark.scales("random-calls")
def test_random_calls_give_the_result_of_the_reference(path):
    """The long test makes more than a million calls. Simulated GPUs are slow, and get few of them."""
    require_launcher(path)
    count = (70_000 if is_long() else 500) // (10 if path.startswith("gpu") else 1)
    seed = int(os.environ.get("GUARANTEES_SEED", "1")) * 1000 + list(PATHS).index(path)
    statuses, output = run_job(path, "random", seed, count)
    assert not any(statuses), output
