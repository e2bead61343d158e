"""Tests benchmarks/collectives/against_mpi.py, whose program verifies the result of every operation."""

import json
import os
import shutil
import sys
from pathlib import Path

import pytest
from programs import BENCHMARKS, run

AGAINST_MPI = (sys.executable, BENCHMARKS / "collectives/against_mpi.py")


@pytest.mark.long("programs")
@pytest.mark.mpi
@pytest.mark.skipif(not shutil.which("mpicxx"), reason="there is no compiler for MPI")
@pytest.mark.parametrize("interface", ["c++", "c"])
def test_every_cell_gets_a_ratio(interface):
    # With more ranks than cores, no sample is dropped on a busy machine.
    ranks = os.cpu_count() + 1
    options = ("--ranks", ranks, "--interface", interface, "--bytes", "24 70000", "--results", "out.jsonl")
    table = run(*AGAINST_MPI, "--rounds", 1, *options)
    settings, *results = map(json.loads, Path("out.jsonl").read_text().splitlines())
    assert settings["libraries"] == ["tutti", "MPI"]
    assert len(results) == 2 * 25 + 3
    assert all(f"| {result['cell']} |" in table and result["ratio"] > 0 for result in results)


@pytest.mark.parametrize(
    "options, cause",
    [
        ("--cells scan", "unknown cell 'scan'"),
        ("--ranks 1", "at least 2"),
        ("--rate 1gbit", "needs --nodes"),
        ("--mpi tutti", "a name of its own"),
    ],
)
def test_wrong_options_are_refused(options, cause):
    assert cause in run(*AGAINST_MPI, *options.split(), status=1)
