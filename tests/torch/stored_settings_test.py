"""A state means the same in every release, however a program spells its method and its codec."""

import contextlib
import itertools
import json
import logging
import os
import types
from unittest import mock

import pytest
import torch
from programs import ROOT
from ranks import run_ranks
from stored.pytorch_items import Program, loss_at, weights_of
from torch.distributed.tensor import Replicate, Shard

import tutti_torch

STORED = ROOT / "tests/stored/0.5"
STREAMING = "local:period=6:fragments=2:delay=2"
SAVED, END = 13, 20


def start(api, setting):
    return Program(types.SimpleNamespace(api=api, setting=setting), torch.distributed.get_rank())


def result_of(program, first=SAVED, end=END):
    program.train(range(first, end))
    program.finish()
    return weights_of(program.model)


def resumed(api, setting):
    program = start(api, setting)
    program.load()
    return program


def saved(api, setting):
    program = start(api, setting)
    program.train(range(SAVED))
    program.save()
    torch.distributed.barrier()
    return program


def with_header(state, change):
    """Returns a state whose JSON header has gone through change()."""
    key = "run" if "run" in state else "codec"
    header = json.dumps(change(json.loads(state[key])))
    replicas = {
        name: parts | {"rank 0": (parts["rank 0"][0] | {"run": header},)}
        for name, parts in state.items()
        if name.startswith("replica ")
    }
    return state | replicas | {key: header}


@contextlib.contextmanager
def no_inexact_start():
    with mock.patch.object(logging.getLogger("tutti"), "warning") as warning:
        yield
    warning.assert_not_called()


def test_other_spellings_and_omitted_options_resume_exactly(tmp_path):
    cases = [
        ("ranks", "local", "local:period=8"),
        ("ranks", "bsp+topk", "bsp+topk:density=0.01"),
        ("ranks", "local:period=4:delay=2+topk:density=0.1", "local+topk"),
        ("dcp", "local:outer-lr=0.7:outer-momentum=0.9:period=4", "local:outer-lr=0.70"),
        ("compress", "topk", "topk:density=1e-2"),
        ("compress", "topk:density=0.2", "topk"),
    ]

    def body(_):
        os.chdir(tmp_path)
        for api, before, after in cases:
            expected = result_of(saved(api, before))
            with (
                no_inexact_start(),
                mock.patch.object(Shard, "__repr__", lambda self: f"S{self.dim}"),  # as in another PyTorch
                mock.patch.object(Replicate, "__repr__", lambda _: "R"),
            ):
                assert result_of(resumed(api, after)) == expected, (before, after)

    run_ranks(2, body)


def test_states_of_version_1_resume_with_other_spellings():
    cases = [
        ("torch-local-default", "ranks", 402, "local:period=4", "local:delay=0"),
        ("torch-local-in-flight", "ranks", 25, f"{STREAMING}:outer-momentum=0+int4", "local+int4"),
        ("torch-diloco-rank-0", "rank-0", 24, "diloco:period=4", "diloco"),
        ("torch-distributed-checkpoint", "dcp", 22, "diloco:period=4", "diloco"),
        ("torch-compress", "compress", 22, "topk:density=0.05", "topk"),
    ]

    def body(_):
        for name, api, step, *spellings in cases:
            os.chdir(STORED / name)
            with no_inexact_start() if api != "rank-0" else contextlib.nullcontext():
                same, other = (result_of(resumed(api, each), step, step + 5) for each in spellings)
            assert same == other, name

    run_ranks(2, body)


@pytest.mark.parametrize("has_parts_of_ranks", [True, False])
def test_local_without_a_stored_momentum_continues_as_plain_averaging(has_parts_of_ranks):
    """In tutti 0.4, that was the default. Its states differ from this one only in the spelling."""

    def body(rank):
        results = []
        for option in (":outer-momentum=0", ""):
            states = torch.load(STORED / f"torch-local-in-flight/rank-{rank}.pt")
            state = with_header(
                states["tutti"],
                lambda old, option=option: (
                    old | {"layout": old["layout"].replace(":outer-momentum=0", option)}
                ),
            )
            del state[f"replica {rank}"]["rank 0"][0]["engine"][f"rank/{rank}/checksum"]  # of the spelling
            if not has_parts_of_ranks:
                del state[f"replica {rank}"]
            program = start("ranks", f"{STREAMING}{option}+int4")
            for key, part in program.parts.items():
                part.load_state_dict(state if key == "tutti" else states[key])
            with no_inexact_start() if has_parts_of_ranks else contextlib.nullcontext():
                program.train(range(25, 40))
            assert list(program.tutti.state_dict()["outer optimizer"]) == ["global model"]
            results.append(result_of(program, 40, 41))
        assert results[0] == results[1]

    run_ranks(2, body)


def test_stored_options_outlast_an_inexact_start_a_restart_and_the_end_of_a_run(tmp_path):
    def exchanges_in_six_steps(program):
        program.train([0])
        before = program.tutti.statistics()["exchanges"]
        program.train(range(6))
        return program.tutti.statistics()["exchanges"] - before

    def body(_):
        os.chdir(tmp_path)
        saved("rank-0", "local:period=2").finish()
        program = resumed("rank-0", "local")
        assert exchanges_in_six_steps(program) == 3
        program.tutti.restart()
        assert exchanges_in_six_steps(program) == 3
        program.finish()
        for setting, expected in [("local", 3), ("local:period=3", 2)]:
            later = start("ranks", setting)
            later.tutti.load_state_dict(program.tutti.state_dict())
            assert exchanges_in_six_steps(later) == expected
            later.finish()

    run_ranks(2, body)


@pytest.mark.parametrize("api, pace", [("ranks", "1,0.5"), ("elastic", "auto")])
def test_the_loop_follows_a_stored_pace(tmp_path, api, pace):
    """With the api "elastic", both ranks are one worker, and only its leader has a state."""

    def train(program, until):
        for _ in program.tutti.batches(itertools.count(), until):
            program.optimizer.zero_grad()
            loss_at(program.tutti.step, program.rank, program.model).backward()
            program.optimizer.step()

    def body(_):
        os.chdir(tmp_path)
        train(first := start(api, f"local:period=4:pace={pace}"), 8)
        first.save()
        train(first, 16)
        first.finish()
        torch.distributed.barrier()
        (tmp_path / "later").mkdir(exist_ok=True)
        os.chdir(tmp_path / "later")  # for a new store
        second = start(api, "local")
        assert not second.tutti.steps_differ
        os.symlink(tmp_path / second.file, second.file)
        second.load()
        train(second, 16)
        assert second.tutti.steps_differ and second.tutti.depends_on_time == first.tutti.depends_on_time
        second.finish()
        assert api == "elastic" or weights_of(second.model) == weights_of(first.model)

    run_ranks(2, body)


@pytest.mark.parametrize("api, setting", [("ranks", "local"), ("compress", "topk")])
def test_a_header_names_its_format_and_may_have_other_fields(tmp_path, api, setting):
    def with_other_fields(header):
        assert (header["version"], header["release"]) == (2, tutti_torch.__version__)
        header.pop("plan", None)
        return header | {"unknown": 1}

    def body(_):
        os.chdir(tmp_path)
        state = (program := saved(api, setting)).tutti.state_dict()
        expected = result_of(program)
        program = resumed(api, setting)
        with pytest.raises(ValueError, match=r"^load_state_dict: the state was .* newer release .*\(9\.1\)"):
            program.tutti.load_state_dict(
                with_header(state, lambda old: old | {"version": 3, "release": "9.1"})
            )
        with pytest.raises(ValueError, match="has the format 'other'"):
            program.tutti.load_state_dict(with_header(state, lambda old: old | {"kind": "other"}))
        program.tutti.load_state_dict(with_header(state, with_other_fields))
        assert result_of(program) == expected

    run_ranks(2, body)
