"""Tests that what a codec has not sent yet reaches the model when `tutti train` resumes on other ranks."""

import numpy as np
import pytest
from predict_test import load_safetensors
from programs import TUTTI, run

TRAIN = [TUTTI, "train", "--model", 8, "--momentum", 0, "--lr-schedule", "constant", "--eval-interval", 0]


def model_in(checkpoint):
    run(TUTTI, "export", checkpoint, "model.safetensors")
    tensors, _ = load_safetensors("model.safetensors")
    return np.concatenate([tensors[name].ravel() for name in sorted(tensors)])


def train(directory, ranks, *options):
    run(*TRAIN, "--ranks", ranks, "--output-dir", directory, *options)
    return model_in(directory)


@pytest.mark.parametrize(
    ("options", "before", "after"),
    [
        (":fragments=2:delay=1", 2, 1),
        *(
            pytest.param(*case, marks=pytest.mark.long("programs"))
            for case in [("", 3, 2), (":fragments=2:delay=1", 2, 3), (":fragments=2:delay=1", 1, 2)]
        ),
    ],
)
def test_local_sgd_ends_where_it_does_on_the_same_ranks(options, before, after):
    """The resumed runs learn nothing new, so only what was unsent moves the model."""
    method = f"local:period=4:outer-momentum=0{options}+onebit"
    train("first", before, "--sync", method, "--steps", 14, "--checkpoint-interval", 10, "--keep", 2)
    checkpoint = "first/checkpoint-10.tutti"
    resume = ["--resume", checkpoint, "--lr", 1e-20, "--steps", 1000]
    expected = train("same", before, *resume)
    assert before == 1 or np.linalg.norm(expected - model_in(checkpoint)) > 0.01
    assert np.linalg.norm(train("other", after, *resume) - expected) < 1e-5
    assert np.linalg.norm(train("plain", after, *resume, "--codec", "") - expected) < 1e-5


def test_bsp_ends_where_it_does_without_a_codec():
    """With this learning rate, it hardly matters when a gradient arrives."""
    expected = train("plain", 2, "--lr", 1e-4, "--steps", 80)
    saved = train("run", 2, "--lr", 1e-4, "--steps", 40, "--codec", "topk")
    found = train("run", 3, "--resume", "run", "--steps", 80, "--codec", "")
    assert np.linalg.norm(found - expected) < 0.02 * np.linalg.norm(expected - saved)
