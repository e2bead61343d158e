"""Gives the benchmarks the simulated hosts of the tests."""

import sys

from .command_line import ROOT

sys.path += [str(ROOT / "tests/hosts"), str(ROOT / "tests/support")]
from network import MASTER, Hosts, is_available, wait_until  # noqa: E402

__all__ = ["MASTER", "Hosts", "is_available", "wait_until"]
