"""Runs the steps of clean_debian.sh, each group on a system of its own."""

import pytest
from programs import ROOT, run, run_or_skip

pytestmark = [pytest.mark.long("debian"), pytest.mark.timeout(10800)]


@pytest.mark.parametrize(
    "steps",
    [
        "demo test",  # as in the README
        "test all",
        "pip",
        "deb",
        pytest.param("wheel", marks=pytest.mark.long("wheel")),
        pytest.param("conda", marks=pytest.mark.long("conda")),
        pytest.param("conda-test", marks=pytest.mark.long("conda")),
    ],
)
def test_a_new_user_follows_the_instructions(steps):
    """The system of an interrupted test stays, so that the next run continues with its packages and
    its build."""
    system, is_interrupted = f"/var/tmp/tutti-debian-{steps.split()[0]}", False
    try:
        run_or_skip(ROOT / "tests/package/clean_debian.sh", "--keep", system, *steps.split(), timeout=10700)
    except KeyboardInterrupt:
        is_interrupted = True
        raise
    finally:
        if not is_interrupted:
            run("rm", "-rf", "--one-file-system", system, timeout=1800)  # gigabytes of small files
