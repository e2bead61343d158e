"""Runs functions of this process on simulated nodes.

Forking saves the seconds that each rank would need to import PyTorch.
"""

import ctypes
import functools
import multiprocessing
import os
import sys

from tutti_report.command_line import Failure

PROCESSES = multiprocessing.get_context("fork")


class EndedEarly(Failure):
    """A process exited unexpectedly. The message is its log."""


@functools.cache
def resident_of(hosts, host):
    """Returns a process whose namespaces are those of the host."""
    resident = hosts.start(host, "sh", "-c", "echo ready; exec sleep infinity")
    resident.wait_for("ready")
    return resident


class Fork:
    """Calls body(pipe) in a fork of this process on a host. Waits for its first message."""

    def __init__(self, hosts, host, body):
        def run():
            os.dup2(
                os.open(hosts.folder / f"fork-{os.getpid()}.log", os.O_WRONLY | os.O_CREAT),
                sys.stderr.fileno(),
            )
            libc = ctypes.CDLL(None, use_errno=True)
            for kind in ("net", "uts", "mnt"):
                with open(f"/proc/{resident.pid}/ns/{kind}") as namespace:
                    if libc.setns(namespace.fileno(), 0) != 0:
                        raise OSError(ctypes.get_errno(), f"cannot enter {namespace.name}")
            body(other_end)

        resident = resident_of(hosts, host)
        self.pipe, other_end = PROCESSES.Pipe()
        self.process = PROCESSES.Process(target=run)
        self.process.start()
        self.log = hosts.folder / f"fork-{self.process.pid}.log"
        other_end.close()
        self.receive()

    def receive(self):
        try:
            return self.pipe.recv()
        except EOFError:
            raise EndedEarly(self.log.read_text()) from None
