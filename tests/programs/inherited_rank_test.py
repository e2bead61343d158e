"""Tests programs that a rank starts, and that inherit the variables of its launcher."""

import shlex
import sys
from pathlib import Path

import pytest
from launchers import slurm_variables
from ports import free_port
from programs import BUILD, TUTTI, Background, mpirun, run

TRAIN = [str(TUTTI), "train", "--model", "4", "--steps", "2", "--output-dir", ""]
IMPATIENT = {"TUTTI_TIMEOUT": "0.2"}
# In the middle of its session, some ranks run a shell command.
PARENT = """
import ctypes, os, sys
tutti = ctypes.CDLL(sys.argv[1])
world, rank = ctypes.c_void_p(), ctypes.c_int32()
assert tutti.tutti_init(None, ctypes.byref(world)) == tutti.tutti_comm_rank(world, ctypes.byref(rank)) == 0
if str(rank.value) in sys.argv[3]:
    os.system(sys.argv[2])
assert tutti.tutti_barrier(world) == tutti.tutti_finalize() == 0
"""


def test_a_wait_names_the_wrapper_from_which_the_rank_comes():
    place = {"RANK": "1", "WORLD_SIZE": "2", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port())}
    script = ["sh", "-c", f"{shlex.join(TRAIN)}; exit $?"]
    output = run(*script, env=place | IMPATIENT, status=1)
    assert "inherited rank 1 from its parent sh" in output and "still in the job" not in output
    assert "inherited" not in run(*TRAIN, env=place | IMPATIENT, status=1)


@pytest.mark.parametrize("launcher", ["srun", pytest.param("mpirun", marks=pytest.mark.mpi)])
def test_the_child_of_one_rank_names_its_parent_or_runs_alone(launcher):
    train = shlex.join(TRAIN)
    children = f"TUTTI_TIMEOUT=0.2 {train} >waiting 2>&1; TUTTI_ALONE=on {train} >alone 2>&1"
    parent = [sys.executable, "-c", PARENT, BUILD / "libtutti_c.so", children, "1"]
    if launcher == "mpirun":
        run(*mpirun(2), *parent)
    else:
        other = Background(*parent, env=slurm_variables(0, [2]))
        run(*parent, env=slurm_variables(1, [2]))
        other.finish(0)
    waiting = Path("waiting").read_text()
    assert "which is still in the job" in waiting and "TUTTI_ALONE=on" in waiting
    assert "hash" in Path("alone").read_text()


@pytest.mark.long("launchers")
def test_children_that_all_ranks_start_wait_for_each_other_like_any_job():
    train = shlex.join(TRAIN)
    # The second child starts only when the first one has said how long it will wait.
    children = f"""if [ $SLURM_PROCID = 0 ]; then {train} >first 2>&1
        else until grep -qs 'has waited' first; do sleep 0.1; done; {train}; fi"""
    parent = [sys.executable, "-c", PARENT, BUILD / "libtutti_c.so", children, "0,1"]
    other = Background(*parent, env=slurm_variables(0, [2]) | {"TUTTI_TIMEOUT": None})
    run(*parent, env=slurm_variables(1, [2]) | {"TUTTI_TIMEOUT": None})
    other.finish(0)
    first = Path("first").read_text()
    assert "the timeout is 300 s" in first and "which is still in the job" in first and "hash" in first
