"""The example that gives LightGBM its network. It needs no PyTorch, only the Python of the frameworks."""

import importlib.util
import re
import sys
from pathlib import Path

import pytest
from network import Hosts
from programs import BUILD, ROOT, run

LIBRARY = BUILD / "libtutti_c.so.2"


def figure(name, output):
    return float(re.search(rf"{name}: ([\d.]+)", output)[1])


@pytest.mark.root
@pytest.mark.mpi("openmpi")
@pytest.mark.long("torch-frameworks")
@pytest.mark.skipif(not importlib.util.find_spec("lightgbm"), reason="needs scripts/setup --frameworks")
def test_lightgbm_learns_as_over_mpi_and_sends_the_minimum():
    def train(library):
        command = [sys.executable, "-B", Path(__file__).with_name("lightgbm_program.py"), library]
        with Hosts("4+4") as hosts:
            job = hosts.start_mpirun(
                *command,
                *hosts.link_counters(),
                OMP_NUM_THREADS=1,
            )
            assert job.status(1200) == 0 and "Traceback" not in job.output, job.output
            return job.output

    alone = run(sys.executable, ROOT / "examples/python/with_lightgbm.py", LIBRARY)
    over_tutti = train(LIBRARY)
    over_mpi = train("mpi")
    print(f"one rank: {alone}tutti: {over_tutti}Open MPI: {over_mpi}")
    # The two add in different orders, which can break a tie between two splits differently.
    assert figure("accuracy", over_tutti) == pytest.approx(figure("accuracy", over_mpi), abs=0.002)
    assert figure("accuracy", over_tutti) > figure("accuracy", alone) + 0.02
    assert 1 <= figure("minimum", over_tutti) <= 1.25
