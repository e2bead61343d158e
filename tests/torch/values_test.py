"""What a rank receives from a peer runs no code."""

import contextlib
import os
import pickle
import re
from pathlib import Path

import pytest
import torch
from ranks import run_ranks
from torch import distributed

import tutti_torch
from tutti_torch._backend import values


def test_the_package_unpickles_nothing_of_a_peer():
    unsafe = re.compile(r"_object(_list)?\(|pickle\.load|weights_only=False")
    assert not [
        path.name
        for path in Path(tutti_torch.__file__).parent.rglob("*.py")
        if unsafe.search(path.read_text())
    ]


def test_values_of_any_size_arrive_and_code_does_not(tmp_path):
    class Attack:
        def __reduce__(self):
            return os.mkdir, (str(tmp_path / "attacked"),)

    def value_of(rank):
        return {
            "name": "x" * 1000 * rank,
            "numbers": (rank, 2**64 - 1, [0.5, None]),
            "tensor": torch.full([rank], 7.0),
        }

    def body(rank):
        group, expected = distributed.group.WORLD, [value_of(each) for each in range(3)]
        assert repr(values.broadcast_value(value_of(rank), 1, group)) == repr(expected[1])
        assert repr(values.all_gather_values(value_of(rank), group)) == repr(expected)
        for send in (
            lambda value: values.broadcast_value(value, 1, group),
            lambda value: values.all_gather_values(value, group),
        ):
            if rank == 0:
                with pytest.raises(pickle.UnpicklingError):
                    send(None)
            else:
                with contextlib.suppress(pickle.UnpicklingError):
                    send(Attack())

    run_ranks(3, body)
    assert not (tmp_path / "attacked").exists()
