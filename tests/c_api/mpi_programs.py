"""Compiles the C programs of this directory with the compiler of an MPI library."""

import shutil
from pathlib import Path

import pytest
from programs import BUILD, ROOT, run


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
