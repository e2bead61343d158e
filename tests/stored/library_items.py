"""What programs in C and C++ save through the library."""

import shutil
from pathlib import Path

from jobs import Job
from programs import BUILD, run

from stored.launch import run_ranks, variables_of

C_PROGRAM = BUILD / "tests/stored/stored_c_program"
CPP_PROGRAM = BUILD / "tests/stored/stored_cpp_program"


def outcome_of(ranks, *command):
    lines = map(str.split, run_ranks(ranks, *command).stdout.splitlines())
    return {key: list(map(float, values)) for key, *values in lines}


def write_c(item):
    outcome_of(item.ranks, C_PROGRAM, item.setting, item.at)


def read_c(item):
    return outcome_of(item.ranks, C_PROGRAM, item.setting, item.until)


def saving(item):
    return [CPP_PROGRAM, "save", item.api, item.setting, str(item.at)]


def resuming(item):
    return [CPP_PROGRAM, "resume", item.api, item.setting, str(item.until)]


def write_cpp(item):
    outcome_of(item.ranks, *saving(item))


def read_cpp(item):
    return outcome_of(item.resume_ranks or item.ranks, *resuming(item))


def write_elsewhere(item):
    """The item is the directory of a second node, which cannot see the checkpoint on the first one."""
    first, second = variables_of(2)
    on_second_node = ["unshare", "--uts", "sh", "-c", 'hostname node2 && exec "$@"', "sh"]
    with Job(Path("../log")) as job:
        job.start(saving(item), Path("node1"), first)
        job.start([*on_second_node, *saving(item)], Path(), second)
        assert job.wait() == [0, 0], job.log
    shutil.rmtree("node1")


def read_elsewhere(item):
    """A job on that node alone must not start over, but say where the checkpoint is."""
    error = run(*resuming(item), env=variables_of(1)[0], status=1)
    assert all(text in error for text in item.shows), error
    return {"names": item.shows}
