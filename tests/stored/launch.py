"""Starts the ranks of a program without MPI, which saves most of a second for each item."""

from pathlib import Path

from jobs import Job
from ports import free_port
from programs import execute


def variables_of(ranks):
    """Returns the variables that torchrun would give to each rank."""
    job = {"WORLD_SIZE": str(ranks), "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port())}
    return [job | {"RANK": str(rank)} for rank in range(ranks)]


def run_ranks(ranks, *command, **variables):
    """Returns the CompletedProcess of rank 0. All ranks must succeed."""
    first, *others = (own | variables for own in variables_of(ranks))
    with Job(Path("../log")) as job:
        for own in others:
            job.start(list(map(str, command)), Path(), own)
        result = execute(*command, env=first)
        assert result.returncode == 0 and not any(job.wait()), result.stderr + job.log
    return result
