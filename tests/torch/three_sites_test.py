"""Runs benchmarks/three_sites.py in a tiny shape. Its times are not judged."""

import json
import subprocess
import sys

import pytest
from programs import BENCHMARKS, ROOT

pytestmark = [pytest.mark.long("torch-frameworks"), pytest.mark.root]
SETTINGS = [
    "tutti",
    "torchft:period=4:delay=1",
    "post-local:period=2:balanced",
    "ddp:fp16",
    "ddp:powersgd=4:balanced",
]


def benchmark(folder, *arguments):
    pytest.importorskip("torchft", reason="`scripts/setup --frameworks` installs it")
    command = [sys.executable, BENCHMARKS / "three_sites.py", "--text", ROOT / "README.md", *arguments]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True)


@pytest.mark.timeout(1200)
def test_each_contender_reaches_the_target_and_is_measured_once(tmp_path):
    options = [
        "--ranks=2/1/1",
        "--mbit=200",
        "--pace=100",
        "--batch=3",
        "--kill=5",
        "--downtime=3",
        "--interval=1",
        "--target=3.9",
        "--held-out=32",
        "--seeds=1",
        *SETTINGS,
    ]
    first = benchmark(tmp_path, *options)
    assert first.returncode == 0, first.stderr
    saved = (tmp_path / "three-sites.jsonl").read_text()
    _, *results = map(json.loads, saved.splitlines())
    assert [result["setting"] for result in results] == SETTINGS
    for result in results:
        _, loss, megabytes = result["curve"][-1]
        assert loss <= 3.9 and megabytes > 0 and 0 < result["computing"] < 1, result
    assert "a site is down" in (tmp_path / "three-sites.svg").read_text()

    assert benchmark(tmp_path, *options).stdout == first.stdout
    assert "was measured with --mbit 200, not 50" in benchmark(tmp_path, *options, "--mbit=50").stderr
    assert (tmp_path / "three-sites.jsonl").read_text() == saved


@pytest.mark.parametrize(
    ("argument", "message"),
    [
        ("horovod", "unknown contender 'horovod'"),
        ("ddp:period=4", "unknown option 'period'"),
        ("torchft:period=x", "period takes a number"),
        ("--ranks=4/4", "sizes of three sites"),
    ],
)
def test_bad_input(tmp_path, argument, message):
    result = benchmark(tmp_path, argument)
    assert result.returncode == 1 and message in result.stderr
