"""Finds a Python that can draw."""

import importlib.util
import os
import sys

SYSTEM_PYTHON = "/usr/bin/python3"


def restart_with_matplotlib() -> None:
    """Runs this script again in the system's Python, for which scripts/setup installs matplotlib, if the
    current one lacks it."""
    if (
        importlib.util.find_spec("matplotlib") is None
        and sys.executable != SYSTEM_PYTHON
        and os.path.exists(SYSTEM_PYTHON)
    ):
        os.execv(SYSTEM_PYTHON, [SYSTEM_PYTHON, *sys.argv])
