"""Tests benchmarks/fault_tolerance/life.py with a tiny model. Its times are not judged."""

import re
import sys

import pytest
from programs import BENCHMARKS, BUILD, run

PHASES = ["start", "period", "evaluation", "checkpoint", "kill", "join", "newcomer", "finish"]


@pytest.mark.parametrize("options", [[], ["--type", "bf16", "--lora", "--library", BUILD / "libtutti.so"]])
def test_the_model_moves_the_right_distance_through_all_phases(options):
    output = run(BENCHMARKS / "fault_tolerance/life.py", "--models", "tiny", *options)
    assert re.findall(r"^\| (\w+)(?: \| [-\d.]+){3} \|$", output, re.MULTILINE) == PHASES
    assert re.findall(r"has moved by (\d+)", output) == ["34", "38"]


@pytest.mark.parametrize(
    ("right", "wrong"),
    [
        ("delay=1", "delay=1:outer-lr=0.98"),
        ("delay=1", "delay=1:outer-momentum=0"),
        ("period=8", "period=800"),  # the replicas never exchange
    ],
)
def test_a_wrong_distance_fails(right, wrong):
    script = (
        f"import life; life.METHOD = life.METHOD.replace({right!r}, {wrong!r}); life.run_script(life.main)"
    )
    output = run(
        sys.executable,
        "-Bc",
        script,
        "--models",
        "tiny",
        env={"PYTHONPATH": BENCHMARKS / "fault_tolerance"},
        status=1,
    )
    assert "in the evaluation, the parameters of fragment" in output
