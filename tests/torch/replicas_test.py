"""Replicas of several ranks: those that the engine forms of a node, and "auto" across those of a mesh."""

import contextlib
import functools
import itertools
import os
import time

import pytest
import torch
import torch.distributed.checkpoint as dcp
from local_test import start_with_plan
from parallelism_test import adam, create, mesh_of, require_one_model, sharded, train, whole
from ranks import join, run_ranks
from torch import distributed
from torch.nn.parallel import DistributedDataParallel

from tutti_torch import Membership, synchronize

LOCAL = "local:period=4:delay=1"


def join_in_pairs(folder, rank, size):
    os.environ["TUTTI_SITE"] = f"site{rank // 2}"
    os.environ["TUTTI_EMULATE_LINK"] = "100gbit"  # makes each rank a host
    join(folder, rank, size)


def test_a_site_learns_as_it_would_with_ddp_inside():
    def trained(model, method, **options):
        optimizer = adam(model)
        with synchronize(model, optimizer, method, **options):
            train(model, optimizer, range(22))
        return whole(model)

    def body(_):
        expected = trained(DistributedDataParallel(create()), LOCAL, across=mesh_of(2, 2)["site"])
        for model in create(), DistributedDataParallel(create()):
            assert (trained(model, f"{LOCAL}:replica=site") - expected).abs().max() < 1e-5
        assert (trained(create(), LOCAL) - expected).abs().max() > 1e-3

    run_ranks(4, body, join=join_in_pairs)


def test_the_ranks_of_a_site_stay_together_through_accumulation_overflows_and_uneven_data():
    def body(rank):
        model = DistributedDataParallel(create())
        optimizer, scaler = adam(model), torch.amp.GradScaler("cpu")
        torch.manual_seed(rank)
        with synchronize(model, optimizer, f"{LOCAL}:replica=site", scaler=scaler, steps=30) as sync:
            for step, x in enumerate(sync.batches(torch.randn([13, 22, 22][rank], 2, 4, 8))):
                optimizer.zero_grad()
                for half in x:  # without no_sync()
                    factor = torch.inf if (rank, step) == (1, 6) else 1
                    scaler.scale(model(half).square().mean() * factor).backward()
                scaler.step(optimizer)
                scaler.update()
            assert sync.step == 22 and sync.statistics()["shortfall"] > 1
            assert optimizer.param_groups[0]["lr"] == 0.001
            return whole(model).tolist()

    first, second, alone = map(torch.tensor, run_ranks(3, body, join=join_in_pairs))
    assert torch.equal(first, second) and 1e-4 < (first - alone).abs().max() < 0.1


def test_a_member_of_an_elastic_run_is_always_one_replica(tmp_path):
    def body(_):
        with pytest.raises(ValueError, match="each worker is a replica"):
            synchronize(model := create(), adam(model), "local:replica=node", across=Membership(tmp_path))

    run_ranks(1, body)


def model_on(mesh, kind):
    if kind == "ddp":
        return DistributedDataParallel(create())
    return sharded(create(), mesh if kind == "hsdp" else mesh["shard"])


@pytest.mark.parametrize("kind", ["ddp", "fsdp", pytest.param("hsdp", marks=pytest.mark.long("torch"))])
def test_auto_takes_a_mesh_from_local_steps_through_a_checkpoint_back_to_bsp(kind, tmp_path):
    @contextlib.contextmanager
    def started(mesh):
        model = model_on(mesh, kind)
        optimizer = adam(model)
        with synchronize(model, optimizer, "auto:overhead=1e12", across=mesh["site"]) as sync:
            yield model, optimizer, sync

    def body(_):
        mesh = mesh_of(2, 2)
        with started(mesh) as (model, optimizer, sync):
            start_with_plan(sync, "local:period=2:delay=1:pace=auto+int4")
            train(model, optimizer, range(3))
            dcp.save(sync.state_dict(), checkpoint_id=tmp_path)
        with started(mesh) as (model, optimizer, sync):
            dcp.load(state := sync.state_dict(), checkpoint_id=tmp_path)
            sync.load_state_dict(state)
            train(model, optimizer, [3])
            assert sync.plan.startswith("local") and sync.step == 4
            train(model, optimizer, sync.batches(itertools.count(4), until=36))
            assert sync.plan == "bsp"
            require_one_model(model)
        control = DistributedDataParallel(create())
        train(control, adam(control), range(36))
        assert (whole(model) - whole(control)).norm() < 0.7 * (whole(create()) - whole(control)).norm()

    run_ranks(4, body)


@pytest.mark.parametrize("kind", [torch.optim.AdamW, functools.partial(torch.optim.SGD, momentum=0.9)])
def test_copies_within_a_replica_stay_equal_if_only_one_rail_drops_it_or_gets_new_state(kind):
    def body(rank):
        mesh, module = mesh_of(2, 2), create()
        module.rare = torch.nn.Parameter(torch.ones(1))  # only the first rail has a row of it
        if rank < 2:
            module.register_forward_hook(lambda _, __, output: output + 0.1 * module.rare)
        model = DistributedDataParallel(
            module, process_group=mesh["shard"].get_group(), find_unused_parameters=True
        )
        optimizer = kind(model.parameters(), 0.001)
        with synchronize(model, optimizer, "auto:overhead=1e12", across=mesh["site"]) as sync:
            start_with_plan(sync, "local:period=4+int4")
            for step in range(40):
                if step == 5 and rank >= 2:
                    module.rare.data.fill_(1e6)
                train(model, optimizer, [step])
                distributed.broadcast(first := whole(model), rank // 2 * 2, mesh["shard"].get_group())
                assert torch.equal(first, whole(model)), step
            assert sync.plan == "bsp" and sync.statistics()["drops"] == (rank == 2)

    run_ranks(4, body)


@pytest.mark.long("torch")
def test_auto_paces_a_sharded_replica_with_one_slow_rank_and_replays_that(tmp_path):
    def trained(mesh, is_slow, **files):
        model = model_on(mesh, "fsdp")
        optimizer = adam(model)
        batches, pace = itertools.count(), torch.ones(1)
        with synchronize(model, optimizer, "auto:pace=on", across=mesh["site"], **files) as sync:
            # The rank becomes slower and slower, until that shows in its pace however busy the machine is.
            for turn in itertools.takewhile(lambda _: pace > 0.7, range(1, 40)):
                for batch in sync.batches(batches, until=16 * turn):
                    time.sleep(0.05 * turn * is_slow)
                    train(model, optimizer, [batch])
                distributed.broadcast(pace.fill_(sync.statistics()["pace"]), 2)
        assert pace <= 0.7
        return whole(model).tolist(), sync.plan

    def body(rank):
        mesh = mesh_of(2, 2)
        recorded = trained(mesh, rank == 3, journal=tmp_path / "journal")
        assert trained(mesh, False, replay=tmp_path / "journal") == recorded
        return recorded

    results = run_ranks(4, body)
    assert all(each == results[0] for each in results)
