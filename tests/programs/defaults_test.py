"""Trains with default options, and checks that every model, codec and synchronization method learns enough.

With -s, pytest shows the accuracy of each run. Example: pytest --long=all -s tests/programs/defaults_test.py
-k "lenet or topk"
"""

import functools
from pathlib import Path
from statistics import fmean

import pytest
from jobs import accuracy_in, listed_names
from programs import TUTTI, run

SETTINGS = [(4, 64, 2), (4, 32, 2), (4, 256, 2), (2, 64, 10), (1, 32, 2), (1, 64, 2), (1, 256, 2)]
pytestmark = pytest.mark.long("defaults")
in_all_settings = pytest.mark.parametrize("ranks, batch, seeds", SETTINGS)
needs_fashion_mnist = pytest.mark.skipif(
    not Path("/usr/share/datasets/fashion-mnist").exists(), reason="run scripts/setup --data"
)


@functools.cache
def accuracies(ranks, batch, seeds, options):
    command = [
        TUTTI,
        *("train", "--ranks", ranks, "--output-dir", "", "--eval-interval", 0),
        *("--global-batch-size", batch),
        *options.split(),
    ]
    found = [accuracy_in(run(*command, "--seed", seed, timeout=1800)) for seed in range(1, seeds + 1)]
    print(f"{ranks} ranks, batch {batch}, {options}:", *found)
    return found


def assert_within_3_points_of_bsp(ranks, batch, seeds, options):
    assert (
        min(accuracies(ranks, batch, seeds, f"--epochs 10 {options}"))
        >= fmean(accuracies(ranks, batch, 2, "--epochs 10")) - 3
    )


@in_all_settings
def test_digits(ranks, batch, seeds):
    assert min(accuracies(ranks, batch, seeds, "--data digits")) >= 96


@pytest.mark.long("data")
@needs_fashion_mnist
@in_all_settings
def test_lenet(ranks, batch, seeds):
    assert min(accuracies(ranks, batch, seeds, "--data fashion-mnist --model lenet --epochs 2")) >= 85


@pytest.mark.parametrize("codec", listed_names("--list-codecs"))
@in_all_settings
def test_codecs(ranks, batch, seeds, codec):
    assert_within_3_points_of_bsp(ranks, batch, seeds, f"--codec {codec}")


@pytest.mark.parametrize("method", listed_names("--list-sync"))
@in_all_settings
def test_methods(ranks, batch, seeds, method):
    assert_within_3_points_of_bsp(ranks, batch, seeds, f"--sync {method}")


@pytest.mark.long("data")
@needs_fashion_mnist
@pytest.mark.parametrize(
    "option",
    [
        *(f"--codec {name}" for name in listed_names("--list-codecs")),
        *(f"--sync {name}" for name in listed_names("--list-sync")),
    ],
)
def test_on_a_task_that_tells_them_apart(option):
    """Nearly everything reaches 96 % on the digits, even a codec whose defaults lose 7 points here."""
    task = "--data fashion-mnist --model 256,256 --epochs 1"
    # Replicas that drift apart, or train a part of the model, learn less in an epoch.
    points = 3 if option.startswith("--codec") else 5
    assert accuracies(4, 64, 1, f"{task} {option}")[0] >= accuracies(4, 64, 1, task)[0] - points
