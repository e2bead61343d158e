"""Makes the package tutti_torch of the build available to the tests and to their processes."""

import os
import sys

import pytest
from programs import BUILD

os.environ["OMP_NUM_THREADS"] = "1"
os.environ["PYTHONPATH"] = str(BUILD / "python")
sys.path.insert(0, str(BUILD / "python"))  # before an installed tutti_torch


@pytest.fixture(autouse=True)
def folder():
    """Unlike other tests, these need no folder of their own: run_ranks() makes one, and ends its
    processes."""
