"""Compiles the C programs of this directory with an MPI library, and runs them with tutti preloaded."""

import re
import shutil
from pathlib import Path

import pytest
from programs import BUILD, ROOT, run

FUNCTIONS = "Allreduce Reduce Reduce_scatter Allgather Alltoall Barrier".split()


def compile_with(library, name, link="tutti_c"):
    """The program gets the name of its source. `link` is a library of tutti, or None."""
    if not (shutil.which(f"mpicc.{library}") and (BUILD / f"libtutti-mpi-{library}.so").exists()):
        pytest.skip(f"{library} is not installed")
    run(
        f"mpicc.{library}",
        *"-std=c99 -Wall -Wextra -pedantic".split(),
        *("-Werror", f"-I{ROOT}/include"),
        Path(__file__).with_name(f"{name}.c"),
        *([f"-L{BUILD}", f"-Wl,-rpath,{BUILD}", f"-l{link}"] if link else []),
        *("-pthread", "-ldl", "-o", name),
    )


def preloading(*before):
    """Returns the words that start a program with the library, and with a report."""
    files = [*before, BUILD / "libtutti_preload.so"]
    return ["env", f"LD_PRELOAD={':'.join(map(str, files))}", "TUTTI_PRELOAD_REPORT=on"]


def taken(report):
    counts = {name: int(count) for name, count in re.findall(r"MPI_(\w+)\S*: (\d+) taken", report)}
    assert list(counts) == FUNCTIONS, report
    return counts
