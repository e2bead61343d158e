"""Long tests that build and run programs outside pytest.

Each is short enough for one run, or continues where it was stopped.
"""

import json
import re

import pytest
from programs import BUILD, ROOT, SCRIPTS, execute, is_long, run

pytestmark = pytest.mark.long("unit")  # unless a test names another part
HOUR = 3600
SLICES = 12
FUZZ_TARGETS = re.findall(
    r"^tutti_fuzz_program\w*\((\w+)", (ROOT / "tests/fuzz/CMakeLists.txt").read_text(), re.MULTILINE
)
SANITIZERS = [
    pytest.param("asan", marks=pytest.mark.long("asan")),
    pytest.param("ubsan", marks=pytest.mark.long("ubsan")),
    pytest.param("tsan", marks=pytest.mark.long("tsan")),
]


def long_entries_of_ctest():
    listing = (
        run("ctest", "--test-dir", BUILD, "--show-only=json-v1", "-L", "^long$")
        if is_long()
        else '{"tests": []}'
    )
    return [test["name"] for test in json.loads(listing)["tests"]]


def build(preset):
    run(SCRIPTS / "build", preset, timeout=HOUR)


@pytest.mark.parametrize("name", long_entries_of_ctest())
def test_catch2(name):
    run(
        "ctest",
        "--test-dir",
        BUILD,
        "--output-on-failure",
        "--no-tests=error",
        "-R",
        f"^{re.escape(name)}$",
        timeout=HOUR,
    )


@pytest.mark.parametrize("preset", SANITIZERS)
def test_a_sanitizer_builds(preset):
    build(preset)


@pytest.mark.parametrize("first", range(1, SLICES + 1))
@pytest.mark.parametrize("preset", SANITIZERS)
def test_with_a_sanitizer(preset, first):
    """Runs every twelfth test of the preset."""
    run(
        "ctest",
        "--preset",
        preset,
        "-LE",
        "^long$",
        "-I",
        f"{first},,{SLICES}",
        cwd=ROOT,
        env={"TUTTI_TEST_LONG": None},
        timeout=HOUR,
    )


@pytest.fixture(scope="module")
def fuzzers():
    if execute(SCRIPTS / "setup", "--fuzz", "--check").returncode != 0:
        pytest.skip("scripts/setup --fuzz installs libFuzzer")
    build("fuzz")
    return ROOT / "build-fuzz"


@pytest.mark.long("fuzz")
@pytest.mark.parametrize("target", FUZZ_TARGETS)
def test_fuzz(fuzzers, target):
    """The input of a finding stays in build-fuzz/."""
    result = execute(
        fuzzers / f"tests/fuzz/fuzz_{target}",
        "-max_total_time=20",
        "-print_funcs=0",
        f"-artifact_prefix={fuzzers}/fuzz_{target}-",
    )
    if "needs a network namespace" in result.stdout + result.stderr:
        pytest.skip("needs a network namespace")
    assert result.returncode == 0 and "DONE" in result.stderr, result.stderr[-10000:]


@pytest.mark.long("lint")
@pytest.mark.parametrize("first", range(4 * SLICES))
@pytest.mark.parametrize("check", ["compile", "clang-tidy"])
def test_lint(check, first):
    """Before a commit, only the changed sources get these two checks.

    Other headers than the public ones are checked with their users.
    """
    files = run("git", "ls-files", "*.cpp", "*.c", "include", cwd=ROOT).splitlines()[first :: 4 * SLICES]
    run(SCRIPTS / "lint", "--all", "--only", check, *files, cwd=ROOT, timeout=HOUR)
