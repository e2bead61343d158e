"""Finds tests in Python that let Linux choose a port, which another test can get once it is released."""

from pathlib import Path

import ports
from programs import ROOT


def test_only_the_module_for_ports_reads_the_port_of_a_socket():
    readers = {file for file in (ROOT / "tests").rglob("*.py") if "getsockname(" in file.read_text()}
    assert readers == {Path(ports.__file__), Path(__file__)}, "use free_port() or reserved_port() of ports.py"
