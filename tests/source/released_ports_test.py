"""Finds tests in Python that read the port of a socket which they cannot keep open for a later server."""

from programs import ROOT


def test_a_port_that_linux_has_chosen_stays_reserved():
    """A socket that is bound with SO_REUSEADDR can stay open while a server listens on its port."""
    sources = {file: file.read_text() for file in (ROOT / "tests").rglob("*.py")}
    releasing = [
        file for file, text in sources.items() if "getsockname(" in text and "SO_REUSEADDR" not in text
    ]
    assert not releasing, "use free_port() of tests/support/ports.py"
