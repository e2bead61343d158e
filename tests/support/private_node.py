"""Runs a function with a network and a host name of its own, so that it reaches no port of this machine."""

import ctypes
import multiprocessing
import os
import socket
import subprocess
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

import pytest

CLONE_NEWUTS, CLONE_NEWUSER, CLONE_NEWNET = 0x04000000, 0x10000000, 0x40000000


def enter(name):
    """A user other than root needs a user namespace for this."""
    user, group = os.getuid(), os.getgid()
    if ctypes.CDLL(None, use_errno=True).unshare(
        CLONE_NEWNET | CLONE_NEWUTS | (CLONE_NEWUSER if user else 0)
    ):
        raise OSError(os.strerror(ctypes.get_errno()))
    if user:
        for file, text in {"setgroups": "deny", "uid_map": f"0 {user} 1", "gid_map": f"0 {group} 1"}.items():
            Path("/proc/self", file).write_text(text)
    socket.sethostname(name)
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)


def call(function, *arguments):
    try:
        return function(*arguments)
    except pytest.fail.Exception as error:  # it cannot be pickled
        raise AssertionError(error.msg) from error


def on_private_node(name, function, *arguments):
    """Returns the result of the function, which a child process calls. Skips the test if it may not do so."""
    with ProcessPoolExecutor(1, multiprocessing.get_context("fork")) as child:
        try:
            child.submit(enter, name).result()
        except OSError as error:
            pytest.skip(f"needs iproute2, and the permission to create a network namespace: {error}")
        return child.submit(call, function, *arguments).result()
