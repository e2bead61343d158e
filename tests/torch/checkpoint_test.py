"""Saving, resuming and loading weights under synchronize(), as programs do it."""

import contextlib
import copy
import ctypes
import functools
import io
import itertools
import json
import logging
import runpy
import sys
import warnings

import pytest
import torch
import torch.distributed.checkpoint as dcp
from parallelism_test import (
    OVER_TCP,
    adam,
    create,
    mesh_of,
    require_one_model,
    sharded,
    tensor_parallel,
    train,
    whole,
)
from programs import ROOT, is_long
from ranks import PATIENCE, PROCESSES, run_ranks
from torch import distributed, nn
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.nn.parallel import DistributedDataParallel

from tutti_torch import Membership, synchronize

STREAMING = "local:period=8:fragments=2:delay=3:outer-momentum=0.5:second-moment=1"
SAVED, END = 13, 24  # an exchange is in flight after the first
WRAPPERS = {
    "hsdp": sharded,
    "ddp": lambda model, _: DistributedDataParallel(model),
    "tp": lambda model, mesh: tensor_parallel(model, mesh["shard"]),
}


class Program:
    def __init__(self, mesh, wrapper, method=STREAMING, seed=0, codec="int4"):
        self.model = WRAPPERS[wrapper](create(seed=seed), mesh)
        self.optimizer, self.data = (
            adam(self.model),
            mesh["site"].get_local_rank() if wrapper == "tp" else None,
        )
        self.sync = synchronize(self.model, self.optimizer, method, codec, across=mesh["site"])

    def state(self, with_sync):
        return dict(zip(("model", "optimizer"), get_state_dict(self.model, self.optimizer))) | (
            {"sync": self.sync} if with_sync else {}
        )

    def load(self, folder, with_sync):
        dcp.load(state := self.state(with_sync), checkpoint_id=folder)
        set_state_dict(
            self.model, self.optimizer, model_state_dict=state["model"], optim_state_dict=state["optimizer"]
        )
        return self

    def train(self, first, end):
        train(self.model, self.optimizer, range(first, end), self.data)
        return self

    def result(self):
        self.sync.finish()
        return whole(self.model)


def outer_state(sync, key):
    """Returns the sum over all shards of the absolute values of an array."""
    total = sum(each.double().abs().sum() for each in sync.state_dict()["outer optimizer"][key].values())
    distributed.all_reduce(total)
    return total.item() / sync.replicas


@pytest.mark.scales("torch")
def test_dcp_resumes_to_the_bit_with_sync_and_sanely_without_it_or_on_other_layouts(tmp_path):
    def save_and_resume(_):
        mesh, found = mesh_of(2, 2), {}
        for wrapper in WRAPPERS:
            program = Program(mesh, wrapper).train(0, SAVED)
            sent = program.sync.statistics()["sent_bytes"]
            dcp.save(program.state(False), checkpoint_id=tmp_path / f"{wrapper} unchanged")
            saving = dcp.async_save(
                program.state(True), checkpoint_id=tmp_path / wrapper, process_group=distributed.new_group()
            )
            found[wrapper] = outer_state(program.sync, "global model"), outer_state(program.sync, "momentum")
            assert program.sync.statistics()["sent_bytes"] - sent < 2000  # the rest of the exchange in flight
            first = whole(program.model)
            distributed.broadcast(first, 0)
            expected = program.train(SAVED, END).result()
            saving.result()
            with warnings.catch_warnings():
                warnings.filterwarnings("error", "synchronize")
                resumed = Program(mesh, wrapper, seed=1).load(tmp_path / wrapper, True)
                assert resumed.sync.step == SAVED
                # The second time, it is a rollback in the middle of the run.
                resumed.train(SAVED, END - 2).load(tmp_path / wrapper, True)
                assert torch.equal(resumed.train(SAVED, END).result(), expected), wrapper
            assert torch.equal(
                whole(Program(mesh, wrapper).load(tmp_path / f"{wrapper} unchanged", False).model), first
            )
        return found

    def resume_elsewhere(shape, saved):
        mesh = mesh_of(*shape)
        for source, with_sync in itertools.product(WRAPPERS, (False, True)):
            if shape == (2, 2) and source == "hsdp" and with_sync:
                continue
            program = Program(mesh, "hsdp", seed=1).load(
                tmp_path / (source if with_sync else f"{source} unchanged"), with_sync
            )
            before = whole(program.model)
            with (
                pytest.warns(UserWarning, match="outer momentum anew")
                if not with_sync and distributed.get_rank() == 0
                else contextlib.nullcontext()
            ):
                assert not list(program.sync.batches([]))
            if with_sync:
                assert (
                    outer_state(program.sync, "global model"),
                    outer_state(program.sync, "momentum"),
                ) == pytest.approx(saved[source], rel=1e-12)
            # AdamW with a rate of 0.001.
            assert (whole(program.train(SAVED, SAVED + 1).model) - before).abs().max() < 0.0015
            program.train(SAVED + 1, END).result()
            assert program.sync.step == END - SAVED * (not with_sync)
            require_one_model(program.model)

    saved = run_ranks(4, save_and_resume, OVER_TCP)[0]
    for shape in ((2, 2), (1, 2), (3, 1)) if is_long() else [(1, 2)]:
        run_ranks(shape[0] * shape[1], lambda _, shape=shape: resume_elsewhere(shape, saved))


def test_a_consolidated_checkpoint_keeps_the_outer_optimizer(tmp_path):
    """All ranks have the same data, so one process without shards must continue as the whole job does."""

    def start(model):
        optimizer = torch.optim.SGD(model.parameters(), 0.05, foreach=False)
        return optimizer, synchronize(model, optimizer, "diloco:period=2")

    def save(_):
        model = sharded(create(), mesh_of(2, 2))
        optimizer, sync = start(model)
        train(model, optimizer, range(2), 0)
        dcp.save({"model": model.state_dict(), "sync": sync}, checkpoint_id=tmp_path / "shards")
        train(model, optimizer, range(2, 4), 0)
        sync.finish()
        return whole(model).tolist()

    def resume(_):
        dcp_to_torch_save(tmp_path / "shards", tmp_path / "whole.pt")
        state = torch.load(tmp_path / "whole.pt", weights_only=False)
        model = create(seed=1)
        optimizer, sync = start(model)
        model.load_state_dict(state["model"])
        sync.load_state_dict(state["sync"])
        train(model, optimizer, range(2, 4), 0)
        sync.finish()
        return whole(model).tolist()

    expected = run_ranks(4, save)[0]
    assert run_ranks(1, resume)[0] == pytest.approx(expected, abs=1e-6)


def test_the_example_of_the_guide_resumes_to_the_bit(tmp_path):
    def run(folder, steps):
        def body(_):
            sys.argv[1:] = str(tmp_path / folder), str(steps)
            with contextlib.redirect_stdout(output := io.StringIO()):
                runpy.run_path(ROOT / "examples/pytorch/hsdp.py")
            return output.getvalue()

        def set_variables(store, rank, size):
            distributed.init_process_group = functools.partial(
                distributed.init_process_group,
                init_method=f"file://{store}/store",
                rank=rank,
                world_size=size,
            )

        return run_ranks(4, body, join=set_variables)[0]

    assert (
        run("resumed", 20) + run("resumed", 40) == (output := run("whole", 40))
        and float(output.split()[-1]) < 0.2
    )


def test_dcp_takes_one_replica_also_after_finish_and_in_averaged_model(tmp_path):
    def body(_):
        model = create()
        # SGD has no state, so get_state_dict() takes an empty step each time.
        optimizer = torch.optim.SGD(model.parameters(), 0.05)
        with synchronize(model, optimizer, "local") as sync:
            train(model, optimizer, range(3))
            with sync.averaged_model():
                get_state_dict(model, optimizer)
            get_state_dict(model, optimizer)
            assert sync.step == 3
        with synchronize(model, optimizer := adam(model), "local"):
            train(model, optimizer, range(3))
        dcp.save(state := get_state_dict(model, optimizer)[1]["state"], checkpoint_id=tmp_path)
        dcp.load(loaded := copy.deepcopy(state), checkpoint_id=tmp_path)
        if distributed.get_rank() == 0:
            torch.testing.assert_close(loaded, state, rtol=0, atol=0)

    run_ranks(3, body)


def saved_files(model, optimizer, sync):
    torch.save([part.state_dict() for part in (model, optimizer, sync)], file := io.BytesIO())
    return file.getvalue()


class Parts(nn.Module):
    """It has no forward(), a frozen part, and statistics."""

    def __init__(self, seed):
        super().__init__()
        torch.manual_seed(0)
        self.frozen = nn.Linear(8, 5000).requires_grad_(False)
        torch.manual_seed(seed)
        self.layers = nn.Sequential(
            nn.Conv2d(2, 3, 2).to(memory_format=torch.channels_last),
            nn.BatchNorm2d(3),
            nn.Flatten(),
            nn.Linear(3, 1),
        )
        self.weight = nn.Parameter(torch.randn(8, 1))

    def by_module(self, x):
        return self.layers(self.frozen(x)[:, :8].view(-1, 2, 2, 2))

    def by_function(self, x):
        return x @ self.weight


@pytest.mark.parametrize("forward", ["by_module", "by_function"])
def test_parts_may_be_loaded_in_any_order_and_frozen_weights_are_not_saved(forward):
    def body(rank):
        def start(seed):
            model = Parts(seed)
            return model, adam(model)

        model, optimizer = start(rank)
        with synchronize(model, optimizer, STREAMING, "int4") as sync:
            train(getattr(model, forward), optimizer, range(SAVED))
            files = [saved_files(model, optimizer, sync)]
            with sync.averaged_model():
                files.append(saved_files(model, optimizer, sync))
            torch.save(sync.state_dict(), file := io.BytesIO())
            assert len(file.getvalue()) < model.frozen.weight.nbytes / 4
            train(getattr(model, forward), optimizer, range(SAVED, END))
        expected = model.state_dict()
        for file, order in itertools.product(files, itertools.permutations(range(4))):
            if order.index(3) > order.index(2):
                continue
            parts, saved = [*start(7 + rank), None], torch.load(io.BytesIO(file), weights_only=True)
            parts[0].frozen.weight.data += rank  # the checkpoint has only what is trained
            saved[0] = (
                {name: values for name, values in saved[0].items() if not name.startswith("frozen")}
                if forward == "by_function"
                else saved[0]
            )
            for number in order:
                if number == 3:
                    parts[2] = synchronize(*parts[:2], STREAMING, "int4")
                else:
                    parts[number].load_state_dict(saved[number], **({"strict": False} if number == 0 else {}))
            train(getattr(parts[0], forward), parts[1], range(SAVED, END))
            parts[2].finish()
            torch.testing.assert_close(parts[0].state_dict(), expected, rtol=0, atol=0)

    run_ranks(2, body)


def test_rank_0_saves_alone_and_any_number_of_replicas_goes_on_from_that(tmp_path):
    has_saved = PROCESSES.Event()

    def save(rank):
        sync = synchronize(model := create(), optimizer := adam(model), STREAMING, "int4")
        train(model, optimizer, range(SAVED))
        if rank == 0:
            (tmp_path / "file").write_bytes(saved_files(model, optimizer, sync))
            has_saved.set()
        assert has_saved.wait(PATIENCE)
        train(model, optimizer, range(SAVED, END))
        sync.finish()
        return whole(model).tolist()

    def undisturbed(_):
        with synchronize(model := create(), optimizer := adam(model), STREAMING, "int4"):
            train(model, optimizer, range(END))
        return whole(model).tolist()

    def resume(rank):
        lines = []
        logging.getLogger("tutti").addFilter(lambda record: lines.append(record.getMessage()))
        parts = [
            model := create(seed=rank),
            optimizer := adam(model),
            synchronize(model, optimizer, STREAMING, "int4"),
        ]
        for part, state in zip(parts, saved := torch.load(tmp_path / "file")):
            part.load_state_dict(state)
        train(model, optimizer, [SAVED])
        torch.testing.assert_close(
            parts[2].state_dict()["outer optimizer"], saved[2]["outer optimizer"], rtol=0, atol=0
        )
        train(model, optimizer, range(SAVED + 1, END))
        parts[2].finish()
        assert (
            parts[2].step == END
            and len(lines) == (rank == 0)
            and all("from the model of replica 0" in line for line in lines)
        )
        require_one_model(model)

    assert run_ranks(2, save) == run_ranks(2, undisturbed)
    for ranks in (2, 3):
        run_ranks(ranks, resume)


def test_a_program_returns_to_its_best_checkpoint_of_rank_0():
    def body(_):
        for finishes_first in (False, True):
            sync = synchronize(model := create(), optimizer := adam(model), STREAMING, "int4")
            train(model, optimizer, range(5))
            with sync.averaged_model():
                distributed.broadcast_object_list(files := [saved_files(model, optimizer, sync)])
                best = whole(model)
            train(model, optimizer, range(5, 12))
            if finishes_first:
                sync.finish()
            for part, state in zip((model, optimizer, sync), torch.load(io.BytesIO(files[0]))):
                part.load_state_dict(state)
            sync.finish()
            assert torch.equal(whole(model), best)

    run_ranks(2, body)


def test_states_that_do_not_fit():
    def body(rank):
        def resumed(state, method=STREAMING):
            sync = synchronize(model := create(), optimizer := adam(model), method, "int4")
            if state is not None:
                sync.load_state_dict(state)
            train(model, optimizer, [0])
            sync.finish()
            return sync.step

        sync = synchronize(model := create(), optimizer := adam(model), STREAMING, "int4")
        train(model, optimizer, range(4))
        earlier = sync.state_dict()
        train(model, optimizer, range(4, SAVED))
        good = sync.state_dict()
        for bad in ({}, None, {**good, "step": -1}, {**good, "run": "?"}, model.state_dict()):
            with pytest.raises(ValueError, match="not a result of the Synchronizer's state_dict"):
                sync.load_state_dict(bad)
        with pytest.raises(ValueError, match="another model"):
            synchronize(other := create(34), adam(other), STREAMING, "int4").load_state_dict(good)
        for other in (earlier, None):
            with (
                pytest.warns(UserWarning, match="missing on some ranks, or of different steps")
                if rank == 0
                else contextlib.nullcontext()
            ):
                assert resumed([good, other][rank]) == SAVED + 1
        assert resumed(good, "bsp") == resumed(good, "local") == SAVED + 1
        good["outer optimizer"]["global model"]["0.bias"][0] += rank
        with pytest.raises(ValueError, match="rank 1 .* incomplete"):
            resumed(good)

    run_ranks(2, body)


def test_weights_that_all_ranks_load_are_kept_and_swaps_for_an_evaluation_change_nothing(tmp_path):
    method, codec = "local:period=4:delay=2:outer-momentum=0.9", "blocktopk:values=2bit:density=0.1"

    def body(rank):
        dcp.save((other := create(seed=1)).state_dict(), checkpoint_id=tmp_path)
        loads = [
            lambda model: model.load_state_dict(other.state_dict()),
            lambda model: dcp.load(model.state_dict(), checkpoint_id=tmp_path),
        ]
        for load, before, after in itertools.product(loads, (0, 5, 6 + rank), (0, 9)):
            model = create()
            optimizer = torch.optim.SGD(model.parameters(), 0.1)
            with synchronize(model, optimizer, method, codec) as sync:
                train(model, optimizer, range(before))
                load(model)
                with sync.averaged_model() if before == 5 else contextlib.nullcontext():
                    assert torch.equal(whole(model), whole(other))
                if before and after:
                    sync.restart()
                optimizer.param_groups[0]["lr"] = 0.0
                train(model, optimizer, range(after))
            assert torch.equal(whole(model), whole(other)), (before, after)

        results = []
        for swaps in (False, True):
            with synchronize(model := create(), optimizer := adam(model), method, codec) as sync:
                for step in range(9):
                    train(model, optimizer, [step])
                    own = copy.deepcopy(model.state_dict())
                    if swaps and rank == 0:
                        model.load_state_dict(other.state_dict())
                        model.load_state_dict(own)
                    if swaps:
                        with sync.averaged_model():  # an EMA inside the block
                            common = copy.deepcopy(model.state_dict())
                            model.load_state_dict(other.state_dict())
                            model.load_state_dict(common)
                        nn.utils.vector_to_parameters(
                            whole(other) + rank, (copied := copy.deepcopy(model)).parameters()
                        )
                        model.load_state_dict(copied.state_dict())
                        # An EMA that was swapped in before this block is swapped out inside.
                        with sync.averaged_model():
                            assert (whole(model) - whole(other) - 0.5).abs().max() < 0.5
                            model.load_state_dict(own)
            results.append(whole(model))
        assert torch.equal(*results)

        with synchronize(model := create(), optimizer := adam(model), method, codec) as sync:
            train(model, optimizer, range(3))
            own = whole(model)
            with (
                pytest.raises(RuntimeError, match=r"changed inside averaged_model\(\)"),
                sync.averaged_model(),
            ):
                model.load_state_dict(other.state_dict())
            assert torch.equal(whole(model), own)

    run_ranks(2, body)


def load_far_and_then_near(model, _=None):
    own = copy.deepcopy(model.state_dict())
    for factor in (5, 1.001):
        model.load_state_dict({name: factor * values for name, values in own.items()})


@pytest.mark.parametrize("wrapper", ["ddp", "hsdp"])
def test_a_step_after_a_load_is_refused_until_the_restart(wrapper):
    def body(_):
        program = Program(mesh_of(2, 2), wrapper).train(0, SAVED)
        load_far_and_then_near(program.model)
        distributed.broadcast(expected := whole(program.model), 0)
        with pytest.raises(RuntimeError, match=rf"after step {SAVED}.*sync\.restart\(\)"):
            program.train(SAVED, END)
        with pytest.raises(RuntimeError, match=r"sync\.restart\(\)"):
            next(program.sync.batches([0]))
        program.sync.restart()
        program.optimizer.param_groups[0]["lr"] = 0.0
        assert torch.equal(program.train(SAVED, END).result(), expected)
        assert program.sync.step == END

    run_ranks(4, body)


def test_the_last_checkpoint_of_replica_0_is_the_result():
    def body(_):
        with synchronize(model := create(), optimizer := adam(model), STREAMING, "int4"):
            train(model, optimizer, range(SAVED))
            distributed.broadcast_object_list(states := [model.state_dict()])
            model.load_state_dict(states[0])
            expected = whole(model)
        assert torch.equal(whole(model), expected)

    run_ranks(2, body)


def test_auto_keeps_its_local_steps_after_a_restart():
    def body(_):
        with synchronize(model := create(), optimizer := adam(model), "auto:overhead=1e12") as sync:
            state = sync.state_dict()
            state["run"] = json.dumps(json.loads(state["run"]) | {"plan": "local:period=4"})
            sync.load_state_dict(state)
            train(model, optimizer, range(2))
            assert sync.plan.startswith("local")
            sync.restart()
            train(model, optimizer, range(2))
            assert sync.plan.startswith("local")

    run_ranks(2, body)


@pytest.mark.parametrize("method", ["bsp", STREAMING])
def test_a_member_may_swap_weights_but_not_restart(method, tmp_path):
    def body(_):
        model = create()
        optimizer = adam(model)
        with synchronize(model, optimizer, method, across=Membership(tmp_path)) as sync:
            sync.restart()  # the process has not joined yet
            train(model, optimizer, range(3))
            own = copy.deepcopy(model.state_dict())
            load_far_and_then_near(model)
            for call in (optimizer.step, sync.finish):
                with pytest.raises(RuntimeError, match="load weights before the first step"):
                    call()
            with pytest.raises(RuntimeError, match="with a new store"):
                sync.restart()
            model.load_state_dict(own)
            train(model, optimizer, range(3))
        assert sync.step == 6

    run_ranks(1, body)


@pytest.mark.filterwarnings("ignore:synchronize. the program communicates")
def test_every_kind_of_load_in_the_middle_of_a_run(tmp_path):
    def reload_own_checkpoint(model, _):  # replica 0 gets the weights that it has
        dcp.save(model.state_dict(), checkpoint_id=tmp_path)
        dcp.load(state := model.state_dict(), checkpoint_id=tmp_path)
        model.load_state_dict(state)

    def reload_first_replica_layer_by_layer(model, _):
        for layer in model:
            distributed.broadcast_object_list(states := [copy.deepcopy(layer.state_dict())])
            layer.load_state_dict(states[0])

    def swap_and_then_roll_back(model, _):
        for state in (create(seed=1).state_dict(), copy.deepcopy(model.state_dict()), create().state_dict()):
            model.load_state_dict(state)

    def load_and_save(model, sync):
        model.load_state_dict(create(seed=1).state_dict())
        sync.load_state_dict(sync.state_dict())

    def load_state_and_then_one_layer(model, sync):
        sync.load_state_dict(sync.state_dict())
        load_one_layer(model, sync)
        assert model[1].weight[0] == 3

    def load_one_layer(model, _):
        model[1].load_state_dict({"weight": torch.full([33], 3.0), "bias": torch.ones(33)})

    def write_in_place(model, _):
        torch._foreach_mul_([each.data for each in model.parameters()], -1)

    def load_state_and_then_other_weights(model, sync):
        sync.load_state_dict(sync.state_dict())
        model.load_state_dict(create(seed=1).state_dict())
        assert torch.equal(whole(model), whole(create(seed=1)))  # a program may evaluate them now

    def body(rank):
        loads = (
            reload_own_checkpoint,
            reload_first_replica_layer_by_layer,
            swap_and_then_roll_back,
            load_one_layer,
            write_in_place,
            load_far_and_then_near,
        )
        with_state = (load_and_save, load_state_and_then_other_weights, load_state_and_then_one_layer)
        for load, pace in itertools.product(loads + with_state, ("1", "1,0.1")):
            with synchronize(
                model := create(), optimizer := adam(model), f"diloco:period=4:delay=1:pace={pace}"
            ) as sync:
                train(model, optimizer, sync.batches(itertools.count(), until=6))
                load(model, sync)
                distributed.broadcast(expected := whole(model), 0)
                if load not in with_state:
                    sync.restart()
                optimizer.param_groups[0]["lr"] = 0.0
                train(
                    model,
                    optimizer,
                    sync.batches(itertools.count(), until=15) if sync.steps_differ else range(9),
                )
                distributed.barrier()  # a rank that waited for a restart alone would never come here
            assert torch.equal(whole(model), expected) and sync.state_dict()["step"] == 15, load.__name__

        with synchronize(model := create(), optimizer := adam(model), "diloco:period=4"):
            for step in range(9):  # none of this is a load, or a jump
                train(model, optimizer, [step])
                for each in model.parameters():
                    each.data.clamp_(-0.05, 0.05)
                own = copy.deepcopy(list(model.parameters()))
                if rank == 0:
                    model.load_state_dict(create(seed=1).state_dict())
                    torch._foreach_copy_([each.data for each in model.parameters()], own)
                distributed.barrier()
            for _ in range(2):
                optimizer.param_groups[0]["lr"] /= 10
                train(model, optimizer, [9])
            torch._foreach_mul_([each.data for each in model.parameters()], -1)
            with pytest.raises(RuntimeError, match="could amplify that jump.*restart"):
                train(model, optimizer, [9])

    run_ranks(2, body)


def test_each_value_of_the_outer_optimizer_reaches_its_place_in_other_shards(tmp_path):
    """After an exact exchange, the global model equals the weights, which PyTorch reshards by itself."""
    method = "local:period=2:outer-momentum=0.5"

    def body(_):
        saver = Program(mesh_of(2, 2), "tp", method, codec=None).train(0, 2)
        # This writer stages copies of the tensors, which have none of their attributes.
        writer = dcp.FileSystemWriter(tmp_path)
        dcp.async_save(saver.state(True), storage_writer=writer).result()
        saver.result()
        for shape in (2, 2), (4, 1):
            loader = Program(mesh_of(*shape), "hsdp", method, seed=1).load(tmp_path, True)
            global_model, _momentum = loader.sync.state_dict()["outer optimizer"].values()
            for shard, parameter in zip(global_model.values(), loader.model.parameters(), strict=True):
                assert torch.equal(shard, parameter.to_local())
            loader.result()
        wider = sharded(create(width=35), mesh_of(2, 2))
        with synchronize(wider, adam(wider), method) as sync:
            with pytest.raises(dcp.CheckpointException, match="of the 136 values of .*another model"):
                dcp.load({"sync": sync}, checkpoint_id=tmp_path)

    run_ranks(4, body)


def test_an_evaluation_may_overlap_with_an_asynchronous_save(tmp_path):
    def body(_):
        with synchronize(model := create(), optimizer := adam(model), STREAMING, "int4") as sync:
            for step in range(6):
                train(model, optimizer, [step])
                saving = dcp.async_save(
                    {"model": model.state_dict(), "sync": sync}, checkpoint_id=tmp_path / str(step)
                )
                with sync.averaged_model():
                    pass
                saving.result()

    run_ranks(3, body)


def test_an_asynchronous_save_needs_a_group_of_its_own_while_training_goes_on(tmp_path):
    def body(rank):
        model = DistributedDataParallel(nn.Linear(2, 2))
        state, path = model.state_dict(), tmp_path / "separate"
        checkpoint_group = distributed.new_group()  # once, on all ranks
        saving = dcp.async_save(state, checkpoint_id=path, process_group=checkpoint_group)
        model(torch.ones(1, 2)).sum().backward()
        saving.result()
        dcp.load(loaded := {name: torch.zeros_like(each) for name, each in state.items()}, checkpoint_id=path)
        torch.testing.assert_close(loaded, dict(state), rtol=0, atol=0)

        # On the training group, the order of the two threads is up to chance. Here it differs for sure.
        with pytest.raises((distributed.DistBackendError, dcp.CheckpointException)) as raised:
            if rank == 0:
                distributed.all_reduce(torch.ones(3))
            dcp.async_save(state, checkpoint_id=tmp_path / "shared").result()
        assert "second thread" in str(raised.value) and "async_save()" in str(raised.value)

    run_ranks(2, body)


@pytest.mark.long("torch")  # each process of the checkpointer imports PyTorch
def test_a_save_from_another_process_takes_one_replica_too(tmp_path):
    def body(_):
        with synchronize(model := create(), optimizer := adam(model), "local"):
            train(model, optimizer, range(3))
        state = get_state_dict(model, optimizer)[1]["state"]
        dcp.async_save(
            state,
            checkpoint_id=tmp_path,
            async_checkpointer_type=dcp.state_dict_saver.AsyncCheckpointerType.PROCESS,
        ).result()
        dcp.load(loaded := copy.deepcopy(state), checkpoint_id=tmp_path)
        if distributed.get_rank() == 0:
            torch.testing.assert_close(loaded, state, rtol=0, atol=0)

    run_ranks(2, body, {"MASTER_ADDR": "127.0.0.1"})


def test_saving_takes_at_most_one_copy_of_what_is_saved(tmp_path):
    def resident_bytes(field):
        with open("/proc/self/status") as status:
            return next(1024 * int(line.split()[1]) for line in status if line.startswith(field))

    def body(_):
        # By default, malloc keeps freed blocks, so the resident size would depend on the layout of the heap.
        # With a fixed threshold, it unmaps every large block when it is freed.
        libc, m_mmap_threshold = ctypes.CDLL(None), -3
        assert libc.mallopt(m_mmap_threshold, 64 << 10)
        model = nn.Sequential(nn.Linear(8, 512), *(nn.Linear(512, 512) for _ in range(24)))
        sync = synchronize(model, optimizer := adam(model), STREAMING, "int4")
        train(model, optimizer, range(5))
        dcp.save({"warm-up": torch.zeros(1)}, checkpoint_id=tmp_path / "small")
        torch.save(sync.state_dict()["replica 0"]["rank 0"], tmp_path / "largest")

        def extra_memory(save):
            libc.malloc_trim(0)
            with open("/proc/self/clear_refs", "w") as file:
                file.write("5")  # resets the peak
            before = resident_bytes("VmRSS")
            save()
            return resident_bytes("VmHWM") - before

        # Before the start, a state has only zeros, which a checkpoint may be loaded into.
        other = nn.Linear(2048, 2048)
        not_started = synchronize(other, adam(other), STREAMING)
        assert extra_memory(not_started.state_dict) < 0.1 * other.weight.nbytes
        with_torch = extra_memory(lambda: torch.save(sync.state_dict(), tmp_path / "file"))
        with_dcp = extra_memory(
            lambda: dcp.save({"sync": sync}, no_dist=True, checkpoint_id=tmp_path / "dcp")
        )
        # DCP serializes each opaque value in memory. The largest has the exchange in flight.
        with_dcp -= (tmp_path / "largest").stat().st_size
        return [each / (tmp_path / "file").stat().st_size for each in (with_torch, with_dcp)]

    assert run_ranks(1, body)[0] == pytest.approx([1, 1], abs=0.05)


@pytest.mark.parametrize("before, after", [([1.0, 0.0], [0.0, 1.0]), ([1], [256])])
def test_a_buffer_whose_bytes_have_only_moved_is_saved(before, after):
    def life(saved):
        model = nn.Linear(2, 1)
        model.register_buffer("mask", torch.tensor(before))
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        with synchronize(model, optimizer, "local:period=4") as sync:
            if saved:
                model.load_state_dict(saved[0] | {"mask": torch.tensor(before)})  # as from another replica
                sync.load_state_dict(saved[1])
            model(torch.ones(2)).backward()
            if not saved:
                model.mask.copy_(torch.tensor(after))
            optimizer.step()
            return model.mask.tolist() if saved else copy.deepcopy([model.state_dict(), sync.state_dict()])

    assert run_ranks(2, lambda _: life(life(None))) == [after] * 2
