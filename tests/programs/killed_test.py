"""Kills a random rank of a benchmark. The job must end soon, and leave no process and no file of tutti."""

import contextlib
import os
import random
import signal
import subprocess
from pathlib import Path

import pytest
from jobs import ranks_in
from programs import NO_GRACE_PERIOD, TUTTI, Background, mpirun, processes_in, wait_for_no_process
from waiting import wait_until

pytestmark = pytest.mark.mpi


@pytest.mark.parametrize("seed", [*range(6), pytest.param(None, id="no kill")])
def test_a_job_leaves_nothing_behind(folder, seed):
    def files():
        found = {path for place in (Path("/dev/shm"), folder) for path in place.rglob("*tutti*")}
        # The markers of initialized ranks must outlive them, so they are in mpirun's session directory.
        # mpirun deletes that, unless a kill makes it crash.
        return found - set(folder.glob("ompi.*/pid.*/tutti-*-[0-3]") if seed is not None else ())

    before = files()
    # Open MPI itself may leave files, so they go into the folder of the test.
    variables = {
        "TMPDIR": str(folder),
        "OMPI_MCA_btl_vader_backing_directory": str(folder),
        **NO_GRACE_PERIOD,
    }
    job = Background(
        *mpirun(4),
        TUTTI,
        *"bench -b 4 -e 256K -f 4 -n 40 --buffer symmetric".split(),
        env=variables,
    )
    if seed is None:
        job.finish(0)
    else:
        chance = random.Random(seed)
        wait_until(lambda: ranks_in(folder), "no rank starts")
        with contextlib.suppress(subprocess.TimeoutExpired):
            job.wait(chance.uniform(0, 0.5))  # any moment will do
        if ranks := list(ranks_in(folder).values()):
            with contextlib.suppress(ProcessLookupError):
                os.kill(chance.choice(ranks), signal.SIGKILL)
        try:
            job.wait(20)
        except subprocess.TimeoutExpired:
            # After a kill during MPI_Init, mpirun of Open MPI 4.1 can deadlock in PMIx_server_finalize(),
            # when all ranks have exited. It does so with any MPI program.
            assert list(processes_in(".")) == [job.pid]
            job.kill()
            job.wait()
    wait_for_no_process()
    assert not files() - before
