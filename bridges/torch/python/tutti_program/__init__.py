"""Starts the program tutti, which pip has installed into this folder.

It is a package of its own, so that it imports no PyTorch.
"""

import os
import signal
import sys


def main() -> None:
    """Replaces this process by the program."""
    if sys.argv[1:2] == ["report"]:  # needs the Python of this environment, which the program does not know
        from tutti_report.command import main as report

        sys.exit(report(sys.argv[2:]))
    # Python ignores these, and the program would inherit that.
    for number in (signal.SIGPIPE, signal.SIGXFSZ):
        signal.signal(number, signal.SIG_DFL)
    program = os.path.join(os.path.dirname(__file__), "tutti")
    os.execv(program, [program, *sys.argv[1:]])
