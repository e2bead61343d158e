"""The rows of the table of guarantees for the preloaded library. Every cell also checks values and bounds."""

import itertools
import re
from pathlib import Path

import pytest
from jobs import Job
from mpi_programs import compile_with, preloading, taken
from network import RECOVERY
from programs import mpirun

CALLS = ["Allreduce", "Reduce", "Reduce_scatter", "Reduce_scatter_block", "Allgather", "Alltoall", "Barrier"]
# For each promise, the number of ranks that survive, and the error that each of them prints.
PROMISES = {
    "bits": (3, None),
    "disagreement": (3, "error: .* called .* instead"),
    "dead-rank": (2, "error: .*rank 2"),
    "fork": (3, "error: .*fork"),
}
# CI runs every call and every promise once.
IN_CI = set(zip(itertools.cycle(PROMISES), CALLS))


@pytest.mark.parametrize(
    ("promise", "call"),
    [
        pytest.param(*cell, marks=() if cell in IN_CI else pytest.mark.long("guarantees"))
        for cell in itertools.product(PROMISES, CALLS)
    ],
)
def test_a_call_keeps_a_promise(promise, call):
    compile_with("openmpi", "promises", link=None)
    survivors, error = PROMISES[promise]
    with Job(Path("log")) as job:
        job.start(
            [*map(str, mpirun(3, "openmpi")), *RECOVERY, *preloading(), "./promises", promise, call], Path()
        )
        job.wait_for("verdict: (kept|broken)", survivors)
        if error:
            job.processes[0].terminate()
        job.wait()
    assert job.log.count("verdict: kept") == survivors, job.log
    if error:
        assert len(re.findall(error, job.log)) >= survivors, job.log
    else:
        assert "error: " not in job.log
        # MPI may give the same bits, so only the report shows that tutti has made both calls.
        assert taken(job.log)[call.removesuffix("_block")] == 2, job.log
