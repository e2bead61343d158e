"""Polling with a timeout, for tests that run programs."""

import time

HANG_SECONDS = 600  # a backstop against hangs, far beyond what a command takes on a busy machine


def wait_until(condition, what, seconds=HANG_SECONDS):
    """Returns the first true result of `condition`.

    `what` explains a timeout: a string, or a function that returns one.
    """
    deadline = time.monotonic() + seconds
    while not (result := condition()):
        assert time.monotonic() < deadline, f"timeout after {seconds} s: {what() if callable(what) else what}"
        time.sleep(0.01)
    return result
