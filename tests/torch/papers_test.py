"""The parts of the published systems that need PyTorch: the example of subnetworks, and the tasks of
scripts/reproduce."""

import contextlib
import csv
import io
import math
import re
import runpy
import sys
from pathlib import Path

import pytest
import tutti_torch
from programs import ROOT, run
from ranks import run_ranks
from torch import distributed

needs_fashion_mnist = pytest.mark.skipif(
    not Path("/usr/share/datasets/fashion-mnist").exists(), reason="run scripts/setup --data"
)


def test_the_example_of_subnetworks_ends_with_one_model_that_is_as_good_as_its_parts():
    def body(_):
        distributed.init_process_group = lambda _: None  # run_ranks has called it
        with contextlib.redirect_stdout(io.StringIO()) as output:
            runpy.run_path(str(ROOT / "examples/pytorch/subnetworks.py"))
        return [float(line.split()[-1]) for line in output.getvalue().splitlines()]

    parts, whole = zip(*run_ranks(4, body))
    assert len(set(whole)) == 1 and whole[0] <= sum(parts) / len(parts) < 0.1


def converge(folder, *arguments):
    """Returns the last result of each setting."""
    run(
        sys.executable,
        ROOT / "benchmarks/training/convergence.py",
        "--csv",
        folder / "runs.csv",
        *arguments,
        env={"PYTHONPATH": Path(tutti_torch.__file__).parents[1]},
        timeout=280,
    )
    with open(folder / "runs.csv") as file:
        return {row["method"]: row for row in csv.DictReader(file, delimiter=";")}


def test_convergence_counts_samples_and_bytes(tmp_path):
    text = ("--data", f"text:{ROOT / 'README.md'}", "--width", 16, "--layers", 1, "--ranks", 2)
    results = converge(tmp_path, *text, "--steps", 40, "bsp", "local:period=8", "alone")
    assert [row["samples"] for row in results.values()] == ["640", "640", "320"]
    assert (
        6 < int(results["bsp"]["sent_bytes"]) / int(results["local:period=8"]["sent_bytes"]) < 9
        and results["alone"]["sent_bytes"] == "0"
    )
    assert re.fullmatch(
        r"convergence.py --data \S+ --width 16 --layers 1 --steps 40", results["bsp"]["options"]
    )
    assert all(2 < float(row["loss"]) < 4 for row in results.values())


@pytest.mark.long("torch")
@needs_fashion_mnist
@pytest.mark.parametrize(
    ("task", "options", "least"),
    [
        *(
            (task, "", 0.6)
            for task in ("cnn", "recommender", "bf16", "sites", "regression", "vqvae", "short")
        ),
        ("short --lr 0.03", "", 0.5),  # scaling a learning rate that is high already does little harm
        ("short --steps 600", ":pace=1" + ",0.1" * 7, 0),  # slow ranks do not hold a fast one back
    ],
)
def test_local_sgd_keeps_the_gain_of_ddp_without_tuning(tmp_path, task, options, least):
    results = converge(tmp_path, "--task", *task.split(), "alone", "bsp", f"local:period=4{options}+int4")
    alone, bsp, local = (math.log(float(row["loss"])) for row in results.values())
    assert alone > bsp
    assert alone - local > least * (alone - bsp)


@pytest.mark.long("torch")
@needs_fashion_mnist
def test_second_moments_let_local_sgd_learn_from_data_that_are_split_by_label(tmp_path):
    streaming = "local:fragments=4:delay=2"
    results = converge(
        tmp_path,
        *"--data fashion-mnist --by-label --steps 250 local local:second-moment=1".split(),
        f"{streaming}+int4",
        f"{streaming}:second-moment=4+int4",
    )
    plain, averaged, compressed, both = results.values()
    assert float(averaged["accuracy"]) >= 0.72
    for before, after in ((plain, averaged), (compressed, both)):
        assert float(after["accuracy"]) >= float(before["accuracy"]) + 0.08
        assert int(after["sent_bytes"]) <= 2 * int(before["sent_bytes"])
