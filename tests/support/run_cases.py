"""Runs a Catch2 program for ctest, and shows the log of only those test cases that fail, crash or hang.

Usage: run_cases.py SECONDS PROGRAM [ARGUMENT]...

SECONDS limits each test case, not the whole program. A program that makes progress on a busy machine is
therefore never stopped. To see the log of every test case, start the program directly.

Many test cases provoke warnings on purpose, and those would bury the report of a failure. CaseMarker in
catch_session.cpp marks where each test case begins and ends in the output. The filter is a separate process
so that the log survives a crash.
"""

import os
import re
import shlex
import signal
import subprocess
import sys
import tempfile

CASE = re.compile(r"\x1ebegin (?P<name>[^\n]*)\n(?P<log>[^\x1e]*)(?:\x1e(?P<outcome>passed|failed)\n)?")


def describe_end(status, seconds):
    if status == -signal.SIGALRM:
        return f"did not finish within {seconds} s"
    if status < 0:
        return f"was ended by signal {-status} ({signal.strsignal(-status)})"
    return f"ended the program with exit status {status}"


def report(output, program, status, seconds):
    """Returns the output of the program without the logs of the test cases that have passed."""
    # The thread sanitizer lets a test case pass, and fails the program only at its end. If no test case has
    # failed, the reason can therefore be in any log.
    shows_all = status != 0 and all(case["outcome"] == "passed" for case in CASE.finditer(output))

    def replace(case):
        name, log = case["name"], case["log"]
        if case["outcome"] == "passed":
            return f'==== Test case "{name}" passed. Its log:\n{log}' if shows_all and log else ""
        what = case["outcome"] or describe_end(status, seconds)
        command = shlex.join([program, re.sub(r"(^-|[\\,\[\]~\"])", r"\\\1", name)])
        return f'==== Test case "{name}" {what}. Its log:\n{log}==== To run it again: {command}\n\n'

    return CASE.sub(replace, output)


def main(seconds, program, *arguments):
    # Unlike a pipe, a file does not make this script wait for a child that a crashed test has left behind.
    with tempfile.TemporaryFile("a+", encoding="utf-8", errors="replace") as log:
        status = subprocess.call(
            [program, *arguments],
            stdout=log,
            stderr=log,
            env=os.environ | {"TUTTI_TEST_CASE_SECONDS": seconds},
        )
        log.seek(0)
        output = log.read()
    sys.stdout.buffer.write(report(output, program, status, seconds).encode())
    if status == 0 and {case["outcome"] for case in CASE.finditer(output)} != {"passed"}:
        return 1  # no test case matches the filter, or one has called exit(0) before the later ones could run
    return status if status >= 0 else 128 - status


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
