"""Runs each fuzzer for a minute. The input of a finding stays in build-fuzz/."""

import re

import pytest
from programs import ROOT, SCRIPTS, execute, run

pytestmark = pytest.mark.long("fuzz")
TARGETS = re.findall(
    r"^tutti_fuzz_program\((\w+)", (ROOT / "tests/fuzz/CMakeLists.txt").read_text(), re.MULTILINE
)


@pytest.fixture(scope="module")
def build():
    if execute(SCRIPTS / "setup", "--fuzz", "--check").returncode != 0:
        pytest.skip("scripts/setup --fuzz installs libFuzzer")
    run(SCRIPTS / "build", "fuzz", timeout=3600)
    return ROOT / "build-fuzz"


@pytest.mark.parametrize("target", TARGETS)
def test_fuzz(build, target):
    result = execute(
        build / f"tests/fuzz/fuzz_{target}",
        "-max_total_time=60",
        "-print_funcs=0",
        f"-artifact_prefix={build}/fuzz_{target}-",
    )
    if "needs a network namespace" in result.stdout + result.stderr:
        pytest.skip("needs a network namespace")
    assert result.returncode == 0 and "DONE" in result.stderr, result.stderr[-10000:]
