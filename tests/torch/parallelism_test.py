"""across= with DDP, FSDP2, HSDP and tensor parallelism.

The controls are plain PyTorch, or a layout that other tests compare with it.
"""

import collections
import contextlib
import functools
import itertools
from unittest import mock

import pytest
import torch
from ranks import run_ranks
from torch import distributed, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import FullyShardedDataParallel, fully_shard
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.nn.parallel import DistributedDataParallel
from torch.utils.checkpoint import checkpoint

from tutti_torch import compress, synchronize

STREAMING = "local:period=8:fragments=2:delay=2:outer-momentum=0.5"
OVER_TCP = {"TUTTI_SHM": "off"}  # only messages count as sent bytes
HAS_HOOKS_OF_GROUPS = hasattr(distributed.ProcessGroup, "register_pre_hook")


def create(width=33, seed=0):
    """The sizes are odd, so that shards differ, and the last layer leaves some empty."""
    torch.manual_seed(seed)
    return nn.Sequential(
        nn.Linear(8, width),
        nn.LayerNorm(width),
        nn.Linear(width, 16),
        nn.Tanh(),
        nn.Linear(16, width),
        nn.Linear(width, 1),
    )


def mesh_of(*shape, names=("site", "shard")):
    return init_device_mesh("cpu", shape, mesh_dim_names=names)


def sharded(model, mesh):
    for module in (model[2], model[4], model):
        fully_shard(module, mesh=mesh)
    return model


def tensor_parallel(model, mesh):
    return parallelize_module(model, mesh, {"2": ColwiseParallel(), "4": RowwiseParallel()})


def adam(model):
    return torch.optim.AdamW(model.parameters(), 0.001, foreach=False)


def train(model, optimizer, steps, data=None, clips=False):
    """Ranks with the same number `data` get the same batches."""
    for step in steps:
        x = torch.randn(
            4,
            8,
            generator=torch.Generator().manual_seed(
                1000 * step + (distributed.get_rank() if data is None else data)
            ),
        )
        optimizer.zero_grad()
        (model(x)[:, 0] - x[:, 0]).square().mean().backward()
        if clips:
            nn.utils.clip_grad_norm_(model.parameters(), 0.1)
        optimizer.step()


def whole(model):
    return torch.cat(
        [getattr(each, "full_tensor", each.detach)().detach().flatten() for each in model.parameters()]
    )


def require_one_model(model):
    distributed.broadcast(first := whole(model), 0)
    assert torch.equal(first, whole(model))


@contextlib.contextmanager
def collectives_between(across):
    """Counts the calls of PyTorch on all groups that have another rank of a mesh dimension."""
    others, calls = (
        set(distributed.get_process_group_ranks(across.get_group())) - {distributed.get_rank()},
        collections.Counter(),
    )
    groups = [
        each
        for each in distributed.distributed_c10d._world.pg_map
        if others.intersection(distributed.get_process_group_ranks(each))
    ]
    if not HAS_HOOKS_OF_GROUPS:
        # An older PyTorch shows only the allreduces that Python calls, such as those of HSDP.
        allreduce = distributed.ProcessGroup.allreduce

        def counting(group, *arguments):
            if group in groups:
                calls.update(["allreduce"])
            return allreduce(group, *arguments)

        with mock.patch.object(distributed.ProcessGroup, "allreduce", counting):
            yield calls
        return
    for group in groups:
        group.register_pre_hook(1, lambda call: calls.update([str(call.name)]))
    yield calls
    for group in groups:
        group.unregister_pre_hook(1)


def test_hsdp_and_ddp_stay_in_their_replica_and_have_the_bits_of_a_layout_cut_by_hand():
    def body(_):
        mesh = mesh_of(2, 2)

        def trained(model, across, adds_up=False):
            for unit in (model[2], model[4], model) if adds_up else ():
                unit.set_gradient_divide_factor(4.0)
                unit.set_force_sum_reduction_for_comms(True)
            optimizer = adam(model)
            with synchronize(model, optimizer, STREAMING, "int4", across=across) as sync:
                assert (sync.replica, sync.replicas) == (mesh["site"].get_local_rank(), 2)
                train(model, optimizer, [0])
                with collectives_between(mesh["site"]) as calls:
                    train(model, optimizer, range(1, 25))
                assert not calls
            result = whole(model)
            train(model, optimizer := torch.optim.SGD(model.parameters(), 0.1), [25])
            if across is None or getattr(model, "process_group", None) is distributed.group.WORLD:
                require_one_model(model)  # PyTorch averages over all ranks again
            return result

        expected = trained(sharded(create(), mesh["shard"]), mesh["site"])
        for across, adds_up in itertools.product((None, mesh["site"]), (False, True)):
            assert torch.equal(trained(sharded(create(), mesh), across, adds_up), expected)
        expected = trained(
            DistributedDataParallel(create(), process_group=mesh["shard"].get_group()), mesh["site"]
        )
        assert torch.equal(trained(DistributedDataParallel(create()), mesh["site"]), expected)

    run_ranks(4, body)


def test_hsdp_keeps_a_divide_factor_that_the_program_changes_in_each_step():
    def gradients(mesh, adds_up, start):
        model = sharded(create(), mesh)
        optimizer = torch.optim.SGD(model.parameters(), 0.01, foreach=False)
        _kept = start(model, optimizer)
        found = []
        for step, factor in enumerate([3.0, 2.0, 10.0]):
            for unit in (model[2], model[4], model):
                unit.set_gradient_divide_factor(factor)
                unit.set_force_sum_reduction_for_comms(adds_up)
            x = torch.randn(4, 8, generator=torch.Generator().manual_seed(4 * step + distributed.get_rank()))
            optimizer.zero_grad()
            for is_last, half in zip((False, True), x.chunk(2)):
                model.set_requires_all_reduce(is_last)
                model(half).square().mean().backward()
            found += [each.grad.to_local().clone() for each in model.parameters()]
            optimizer.step()
        return found

    def body(_):
        square = mesh_of(2, 2)
        sites = square["site"]
        for mesh, adds_up in (square, False), (mesh_of(4, 1), True):
            expected = gradients(mesh, adds_up, lambda *_: None)
            for start in (
                lambda model, optimizer: synchronize(model, optimizer, across=sites),
                lambda model, _: compress(model, "topk:density=1", across=sites),
            ):
                torch.testing.assert_close(gradients(mesh, adds_up, start), expected)

    run_ranks(4, body)


def test_hsdp_with_an_allreduce_of_the_program_is_refused():
    def body(_):
        mesh = mesh_of(2, 1)
        model = sharded(create(), mesh)
        if not hasattr(model, "set_custom_all_reduce"):  # before PyTorch 2.16
            return
        model[2].set_custom_all_reduce(lambda *_, **__: None)
        with pytest.raises(ValueError, match="synchronize: the allreduce from set_custom_all_reduce"):
            synchronize(model, torch.optim.SGD(model.parameters(), 0.01), "local")
        with pytest.raises(ValueError, match="compress: the allreduce from set_custom_all_reduce"):
            compress(model, "int8", across=mesh["site"])

    run_ranks(2, body)


def test_the_averaged_model_has_the_statistics_of_all_ranks():
    def body(rank):
        mesh = mesh_of(2, 2)
        for wrap in (lambda model: fully_shard(model, mesh=mesh), DistributedDataParallel):
            model = wrap(nn.Sequential(norm := nn.BatchNorm1d(8), nn.Linear(8, 1)))
            with synchronize(model, optimizer := adam(model), "local", across=mesh["site"]) as sync:
                train(model, optimizer, range(3))
                own = norm.running_mean.clone()
                distributed.all_reduce(mean := own.clone(), distributed.ReduceOp.AVG)
                with sync.averaged_model():
                    torch.testing.assert_close(norm.running_mean, mean)
                assert torch.equal(norm.running_mean, own)
            torch.testing.assert_close(norm.running_mean, mean)

    run_ranks(4, body)


def test_bsp_and_compress_have_the_result_of_pytorch_also_with_clipping():
    def body(_):
        mesh, flat = mesh_of(2, 2), mesh_of(4, 1)
        # In the last, a replica spans a part of HSDP's replicate dimension.
        for wrap, across in (
            (lambda model: sharded(model, mesh), None),
            (DistributedDataParallel, mesh["site"]),
            (lambda model: sharded(model, flat), mesh["site"]),
        ):
            results = []
            for door in ("none", "synchronize", "compress"):
                model = wrap(create())
                optimizer = torch.optim.SGD(model.parameters(), 0.1, foreach=False)
                _kept = (
                    synchronize(model, optimizer, across=across)
                    if door == "synchronize"
                    else door == "compress" and compress(model, "topk:density=1", across=across)
                )
                train(model, optimizer, range(2), clips=True)
                with collectives_between(mesh["site"]) as calls:
                    train(model, optimizer, range(2, 5), clips=True)
                if wrap is not DistributedDataParallel or HAS_HOOKS_OF_GROUPS:
                    assert bool(calls) == (door == "none")
                results.append(whole(model))
            for result in results[1:]:
                torch.testing.assert_close(result, results[0], rtol=0, atol=1e-6)

    run_ranks(4, body)


def whole_gradient(model):
    return torch.cat(
        [getattr(each.grad, "full_tensor", each.grad.detach)().flatten() for each in model.parameters()]
    )


def loss_of(output, x):
    return (output[:, 0] - x[:, 0]).square().mean()


def step_of_one_process(model, step):
    """Returns the batches of four ranks, after a step with all of them."""
    x = torch.randn(16, 8, generator=torch.Generator().manual_seed(step))
    model.zero_grad()
    loss_of(model(x), x).backward()
    torch.optim.SGD(model.parameters(), 0.1).step()
    return x


def test_the_gradient_of_a_replica_of_several_ranks_is_the_average_when_backward_returns():
    @contextlib.contextmanager
    def without_reduction(model):
        model.set_requires_gradient_sync(False)
        yield
        model.set_requires_gradient_sync(True)

    def reentrant():
        model = create()
        model[4].forward = functools.partial(checkpoint, model[4].forward, use_reentrant=True)
        return model

    def body(rank):
        mesh = mesh_of(2, 2)
        inner = mesh["shard"]
        for wrap, accumulating, part, parts in (
            (lambda model: sharded(model, inner), without_reduction, rank, 4),
            (lambda model: DistributedDataParallel(model, process_group=inner.get_group()), None, rank, 4),
            (DistributedDataParallel, None, rank, 4),
            (lambda model: tensor_parallel(model, inner), None, rank // 2, 2),
        ):
            for make, waits_for_last in itertools.product((create, reentrant), (False, True)):
                expected, model = create(), wrap(make())
                optimizer = torch.optim.SGD(model.parameters(), 0.1, foreach=False)
                no_sync = accumulating or (lambda model: model.no_sync())
                with synchronize(model, optimizer, across=mesh["site"]) as sync:
                    for step in range(2):
                        first, last = step_of_one_process(expected, step).chunk(parts)[part].chunk(2)
                        optimizer.zero_grad()
                        with no_sync(model) if waits_for_last else contextlib.nullcontext():
                            (loss_of(model(first), first) / 2).backward()
                        (loss_of(model(last), last) / 2).backward()
                        torch.testing.assert_close(whole_gradient(model), whole_gradient(expected))
                        optimizer.step()
                    assert sync.statistics()["exchanges"] == (2 if waits_for_last else 4)

    run_ranks(4, body)


def test_the_program_may_reduce_a_gradient_that_fsdp_ignores_after_backward():
    def body(rank):
        mesh = mesh_of(2, 2)
        expected, model = create(), create()
        ignored = list(model[0].parameters())
        fully_shard(model, mesh=mesh["shard"], ignored_params=set(ignored))
        optimizer = torch.optim.SGD(model.parameters(), 0.1, foreach=False)
        with synchronize(model, optimizer, across=mesh["site"]):
            for step in range(2):
                x = step_of_one_process(expected, step).chunk(4)[rank]
                optimizer.zero_grad()
                loss_of(model(x), x).backward()
                for each in ignored:
                    distributed.all_reduce(each.grad, distributed.ReduceOp.AVG, mesh["shard"].get_group())
                optimizer.step()
        torch.testing.assert_close(whole(model), whole(expected))

    run_ranks(4, body)


def test_the_gradient_of_a_stage_is_the_average_when_its_schedule_returns():
    from torch.distributed import pipelining

    def body(_):
        mesh = mesh_of(2, 2, names=("site", "stage"))
        site, number = mesh.get_coordinate()
        layers = [slice(0, 3), slice(3, 6)][number]
        for create_schedule in (
            pipelining.Schedule1F1B,
            lambda stage, *others: pipelining.ScheduleInterleavedZeroBubble([stage], *others),
        ):
            expected, part = create(), create()[layers]
            group = mesh["stage"].get_group()
            stage = pipelining.PipelineStage(part, number, 2, torch.device("cpu"), group=group)
            schedule = create_schedule(stage, 2, loss_of)
            optimizer = torch.optim.SGD(part.parameters(), 0.1)
            with synchronize(part, optimizer, across=mesh["site"]) as sync:
                for step in range(3):
                    x = step_of_one_process(expected, step).chunk(2)[site]
                    optimizer.zero_grad()
                    schedule.step(x) if number == 0 else schedule.step(target=x)
                    torch.testing.assert_close(whole_gradient(part), whole_gradient(expected[layers]))
                    optimizer.step()
                assert sync.statistics()["exchanges"] == 3

    run_ranks(4, body)


def test_what_tensor_parallelism_replicates_takes_one_rail_and_keeps_equal_bits():
    def body(_):
        mesh = mesh_of(2, 2, names=("site", "tp"))
        site = mesh["site"].get_local_rank()
        for method, codec in (
            ("local:period=4:fragments=4:delay=1", "int4"),
            ("local:period=4:fragments=4:delay=1:second-moment=1", None),
            ("bsp", "topk:density=0.1"),
            ("local:period=2:optimizer-state=average", None),
        ):
            model = tensor_parallel(create(2001), mesh["tp"])
            optimizer = adam(model)
            with synchronize(model, optimizer, method, codec, across=mesh["site"]) as sync:
                train(model, optimizer, range(12), site)
                if codec == "int4":
                    distributed.all_reduce(
                        sent := torch.tensor(sync.statistics()["sent_bytes"]), group=mesh["tp"].get_group()
                    )
                    assert 0.5 < sent / 3 / len(whole(model)) < 0.62
            require_one_model(model)

        # Without a codec, the result is that of whole replicas.
        results = []
        for model in (create(), tensor_parallel(create(), mesh["tp"])):
            optimizer = torch.optim.SGD(model.parameters(), 0.05, foreach=False)
            with synchronize(model, optimizer, "local:period=3", across=mesh["site"]):
                train(model, optimizer, range(7), site)
            results.append(whole(model))
        torch.testing.assert_close(*results)

        model = tensor_parallel(create(), mesh["tp"])
        model[0].weight.data += distributed.get_rank()
        synchronize(model, optimizer := adam(model), "local", across=mesh["site"])
        with pytest.raises(ValueError, match=r"0\.weight differs between the ranks .* of one replica"):
            train(model, optimizer, [0], site)

    run_ranks(4, body, OVER_TCP)


@pytest.mark.long("torch")
def test_hsdp_with_tensor_parallelism_on_eight_ranks():
    def body(rank):
        mesh = mesh_of(2, 2, 2, names=("site", "shard", "tp"))
        for door in ("synchronize", "compress"):
            model = sharded(tensor_parallel(create(), mesh["tp"]), mesh["site", "shard"])
            optimizer = adam(model)
            with (
                synchronize(model, optimizer, STREAMING, "int4")
                if door == "synchronize"
                else contextlib.nullcontext(compress(model, "int4"))
            ):
                train(model, optimizer, [0], rank // 2)
                with collectives_between(mesh["site"]) as calls:
                    train(model, optimizer, range(1, 10), rank // 2)
                assert not calls
            require_one_model(model)

    run_ranks(8, body)


def test_each_stage_of_a_pipeline_exchanges_along_its_own_rail():
    from torch.distributed.pipelining import PipelineStage, ScheduleGPipe

    def body(_):
        mesh = mesh_of(2, 2, names=("site", "stage"))
        site, number = mesh.get_coordinate()
        expected, part = create(), create()[[slice(0, 3), slice(3, 6)][number]]
        with pytest.raises(ValueError, match="leave out pace="):
            synchronize(part, adam(part), "auto:pace=on", across=mesh["site"])
        stage = PipelineStage(part, number, 2, torch.device("cpu"), group=mesh["stage"].get_group())
        schedule = ScheduleGPipe(stage, 2, loss_fn=lambda output, x: (output[:, 0] - x[:, 0]).square().mean())
        with synchronize(
            expected,
            optimizer := torch.optim.SGD(expected.parameters(), 0.05),
            "local:period=3",
            across=mesh["site"],
        ):
            train(expected, optimizer, range(7), site)
        with synchronize(
            part, optimizer := torch.optim.SGD(part.parameters(), 0.05), "local:period=3", across=mesh["site"]
        ):
            for step in range(7):
                x = torch.randn(4, 8, generator=torch.Generator().manual_seed(1000 * step + site))
                optimizer.zero_grad()
                schedule.step(x) if number == 0 else schedule.step(target=x)
                optimizer.step()
        torch.testing.assert_close(whole(part), whole(expected[[slice(0, 3), slice(3, 6)][number]]))

    run_ranks(4, body)


def test_what_is_not_supported_is_refused_with_the_remedy():
    def body(_):
        mesh = mesh_of(2, 2)
        for text, model, across in (
            ("use its successor", FullyShardedDataParallel(create(), device_id=torch.device("cpu")), None),
            ("has another shard of 0.weight", sharded(create(), mesh), mesh["shard"]),
            ("pass the slow one", sharded(create(), mesh), mesh),
            ("pass across=mesh", tensor_parallel(create(), mesh["shard"]), None),
        ):
            with pytest.raises(ValueError, match=text):
                synchronize(model, adam(model), "local", across=across)
        with pytest.raises(ValueError, match=r"synchronize\(\) takes other models"):
            compress(tensor_parallel(create(), mesh["shard"]), "int8", across=mesh["site"])
        with pytest.raises(ValueError, match="broadcasts the weights between the replicas"):
            synchronize(
                model := create(), ZeroRedundancyOptimizer(model.parameters(), torch.optim.AdamW), "local"
            )

        results = []
        for shards_optimizer in (False, True):  # inside a replica, it is PyTorch's business
            model = DistributedDataParallel(create(), process_group=mesh["shard"].get_group())
            optimizer = (
                ZeroRedundancyOptimizer(model.parameters(), torch.optim.AdamW, model.process_group, lr=0.001)
                if shards_optimizer
                else adam(model)
            )
            with synchronize(model, optimizer, STREAMING, "int4", across=mesh["site"]) as sync:
                train(model, optimizer, range(5))
                sync.load_state_dict(sync.state_dict())
                train(model, optimizer, range(5, 12))
            results.append(whole(model))
        assert torch.equal(*results)

    run_ranks(4, body)
