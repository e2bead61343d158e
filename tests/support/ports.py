"""Chooses ports for the jobs and servers that tests start."""

import contextlib
import secrets
import socket


def free_port():
    """Returns a port below Linux's ephemeral range, and below those that tutti derives from a job's name.

    Another test can get one of those ports at any time. One of the two tests would then fail.
    """
    while True:
        port = 10_000 + secrets.randbelow(5_000)
        with contextlib.suppress(OSError), socket.create_server(("", port)):
            return port


@contextlib.contextmanager
def reserved_port():
    """Yields a port that Linux gives to no other test meanwhile. Only a server that sets SO_REUSEADDR, as
    those of tutti and PyTorch do, can listen on it."""
    with socket.socket() as reservation:
        reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reservation.bind(("", 0))
        yield reservation.getsockname()[1]
