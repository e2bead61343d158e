"""Gives the benchmarks the simulated nodes of the tests."""

import argparse
import sys

from tutti_report.command_line import ROOT

sys.path += [str(ROOT / "tests/hosts"), str(ROOT / "tests/support")]
import network  # noqa: E402
from network import MASTER, is_available, parse_shape, wait_until  # noqa: E402

__all__ = ["MASTER", "SHAPE_HELP", "Hosts", "is_available", "shape", "wait_until"]
SHAPE_HELP = (
    "4 is four nodes with a rank each, 6+6 two nodes with six ranks each, and 1+1/2+3 two sites of two nodes"
)


class Hosts(network.Hosts):
    """The nodes use CUBIC, the default congestion control of Linux, whatever this machine uses.

    BBR would slow down the libraries that use one connection, and so favor tutti.
    """

    def __enter__(self) -> "Hosts":
        super().__enter__()
        for host in self.numbers:
            self.run(host, "ip route replace 10.94.0.0/24 dev net0 congctl cubic")
        return self


def shape(text):
    """The type of an option whose value is the argument of Hosts."""
    try:
        parse_shape(text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(error) from None
    return text
