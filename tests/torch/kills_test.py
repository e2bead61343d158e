"""The examples continue from their last complete checkpoint after a kill during a save."""

import contextlib
import functools
import io
import os
import runpy
import signal
import sys

import pytest
import torch
from programs import ROOT
from ranks import PROCESSES, run_ranks
from torch import distributed
from torch.distributed.checkpoint import CheckpointException

pytestmark = pytest.mark.long("torch")


def die():
    os.kill(os.getpid(), signal.SIGKILL)


def kill_in_save(moment, is_target=lambda _name: True):
    """Returns a function that makes rank 1 die in torch.save(), after rank 0 has made the same call.

    Rank 1 has then written "half" of its file, or it is "between" the two saves and has written nothing.
    """
    has_saved = PROCESSES.Event()

    def install(rank):
        save = torch.save

        def dying_save(value, file, **options):
            if not is_target(str(file)):
                return save(value, file, **options)
            if rank == 0:
                save(value, file, **options)
                return has_saved.set()
            has_saved.wait()
            if moment == "half":
                save(value, whole := io.BytesIO())
                with open(file, "wb") if isinstance(file, (str, os.PathLike)) else file as stream:
                    stream.write(whole.getvalue()[: whole.tell() // 2])
            return die()

        torch.save = dying_save

    return install


def run_example(name, directories, stop, kill=None):
    """Returns what rank 0 has printed. There is a rank for each of the directories."""

    def body(rank):
        sys.argv[1:] = str(directories[rank]), str(stop)
        if kill:
            kill(rank)
        with (
            contextlib.redirect_stdout(output := io.StringIO()),
            pytest.raises((RuntimeError, CheckpointException)) if kill else contextlib.nullcontext(),
        ):
            runpy.run_path(ROOT / "examples/pytorch" / name)
        return output.getvalue().splitlines()

    def join(store, rank, size):
        distributed.init_process_group = functools.partial(
            distributed.init_process_group, init_method=f"file://{store}/store", rank=rank, world_size=size
        )

    return run_ranks(len(directories), body, killed=[1] if kill else [], join=join, limit=600)[0]


@pytest.fixture(scope="module")
def two_epochs(tmp_path_factory):
    return run_example("training_loop.py", [tmp_path_factory.mktemp("whole")] * 2, 2)


@pytest.mark.parametrize("moment", ["half", "between"])
def test_the_training_loop_repeats_the_epoch_that_was_not_saved(tmp_path, two_epochs, moment):
    run = functools.partial(run_example, "training_loop.py", [tmp_path] * 2)
    run(1)
    run(2, kill_in_save(moment))
    assert run(2) == two_epochs[1:]
    assert [each.name for each in tmp_path.iterdir()] == ["step-256"]


def test_an_interrupted_second_save_of_a_step_leaves_the_first(tmp_path):
    def body(_):
        sys.argv[1:] = str(tmp_path), "1"
        distributed.init_process_group = distributed.destroy_process_group = lambda *_: None
        example = runpy.run_path(ROOT / "examples/pytorch/training_loop.py")
        with pytest.raises(AttributeError):  # this fails after the file has been opened
            example["save_checkpoint"]({"model": None}, example["sync"].step)
        [file] = tmp_path.glob(f"step-*/rank-{distributed.get_rank()}.pt")
        assert "model" in torch.load(file)

    run_ranks(2, body)


def test_the_training_loop_resumes_if_only_one_node_has_marked_its_checkpoint(tmp_path, two_epochs):
    run = functools.partial(run_example, "training_loop.py", [tmp_path / "a", tmp_path / "b"])
    run(1)
    (tmp_path / "a/step-128/complete").unlink()
    assert run(2) == two_epochs[1:]


@pytest.mark.parametrize("moment", ["half", "between"])
def test_the_example_of_hsdp_repeats_the_steps_that_were_not_saved(tmp_path, moment):
    run = functools.partial(run_example, "hsdp.py", [tmp_path / "killed"] * 2)
    run(20)
    run(40, kill_in_save(moment))
    assert run(40) == run_example("hsdp.py", [tmp_path / "whole"] * 2, 40)[1:]
    assert [each.name for each in (tmp_path / "killed").iterdir()] == ["step-000000040"]


@pytest.mark.parametrize("name, first, second", [("training_loop.py", 1, 2), ("hsdp.py", 20, 40)])
def test_the_examples_find_a_checkpoint_without_a_subdirectory(tmp_path, name, first, second):
    run_example(name, [tmp_path / "new"] * 2, first)
    [checkpoint] = (tmp_path / "new").iterdir()
    checkpoint.rename(tmp_path / "flat")
    assert len(run_example(name, [tmp_path / "flat"] * 2, second)) == 1
    assert run_example(name, [tmp_path / "flat"] * 2, second) == []
