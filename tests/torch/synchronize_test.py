"""synchronize() with plain modules, DDP and FSDP2.

tests/unit/sync/synchronizer checks the methods themselves."""

import copy
import io
import itertools
import os
import re
import signal
import subprocess
import sys

import pytest
import torch
import torch.distributed.fsdp
from jobs import listed, neutral_settings
from programs import ROOT, is_long
from ranks import PATIENCE, PROCESSES, in_forked_child, run_ranks, set_timeout, tensor_device
from torch import distributed, nn
from torch.distributed.algorithms.model_averaging.averagers import PeriodicModelAverager
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.optim import PostLocalSGDOptimizer
from torch.nn.parallel import DistributedDataParallel

from tutti_torch import synchronize

NEUTRAL_GRADIENTS, NEUTRAL_PARAMETERS = (
    neutral_settings("bsp", 2),
    neutral_settings("bsp:payload=parameters", 2),
)
NEUTRAL_DELTAS = neutral_settings("bsp:payload=parameters up to rounding", 2)
# Each method with its defaults. auto keeps its neutral setting, since its plan would depend on the load.
METHODS = [
    setting if setting.startswith("auto") else setting.partition(":")[0]
    for setting in NEUTRAL_GRADIENTS + NEUTRAL_PARAMETERS + NEUTRAL_DELTAS
]
LIMIT_FOR_ALL_METHODS = 20 * len(METHODS)  # seconds; each method takes 2 or more beside other tests
STREAMING = "local:period=6:fragments=2:delay=2"
WRAPPERS = [lambda module: module, DistributedDataParallel]


def create(norm=nn.Identity, seed=0):
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(8, 16), norm(16), nn.Tanh(), nn.Linear(16, 1))


def loss_of(model, number, dtype=torch.float32):
    x = torch.randn(16, 8, generator=torch.Generator().manual_seed(1000 * number + distributed.get_rank()))
    return (model(x.to(dtype)).float()[:, 0] - x[:, 0] + x[:, 1]).square().mean()


def train(model, optimizer, numbers, scheduler=None, clips=False, dtype=torch.float32):
    for number in numbers:
        optimizer.zero_grad()
        loss_of(model, number, dtype).backward()
        if clips:
            nn.utils.clip_grad_norm_(model.parameters(), 0.1)
        optimizer.step()
        if scheduler:
            scheduler.step()


def values(model):
    return torch.cat(
        [
            getattr(tensor, "_local_tensor", tensor).flatten().double()
            for tensor in model.state_dict().values()
        ]
    )


def require_equal_replicas(model, label="", group=None):
    first = values(model)
    distributed.broadcast(first, group=group, group_src=0)
    assert torch.equal(first, values(model)), f"replicas differ: {label}"


def adam(model):
    optimizer = torch.optim.AdamW(model.parameters(), 0.02)
    return optimizer, torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 0.99**step)


def test_bsp_has_the_bits_of_ddp():
    def body(_):
        for clips in (False, True):
            reference = DistributedDataParallel(create())
            optimizer, scheduler = adam(reference)
            train(reference, optimizer, range(12), scheduler, clips)
            for wrap in WRAPPERS:
                model = wrap(create(seed=distributed.get_rank()))
                optimizer, scheduler = adam(model)
                sync = synchronize(model, optimizer)
                train(model, optimizer, range(12), scheduler, clips)
                sync.finish()
                assert torch.equal(values(model), values(reference))
        train(model, optimizer, [12])  # DDP works as before
        require_equal_replicas(model)

    run_ranks(2, body)


def test_local_equals_post_local_sgd():
    def body(_):
        reference = create()
        # It first averages after warmup_steps + 1 steps.
        train(
            reference,
            PostLocalSGDOptimizer(torch.optim.SGD(reference.parameters(), 0.05), PeriodicModelAverager(8, 7)),
            range(64),
        )
        for wrap in WRAPPERS:
            model = wrap(create())
            optimizer = torch.optim.SGD(model.parameters(), 0.05)
            sync = synchronize(model, optimizer, "local:period=8:outer-momentum=0")
            train(model, optimizer, range(64))
            sync.finish()
            assert (values(model) - values(reference)).abs().max() < 1e-6

    run_ranks(2, body)


def test_neutral_settings_have_the_bits_of_bsp():
    def trained(method):
        model = create()
        optimizer, scheduler = adam(model)
        sync = synchronize(model, optimizer, method, steps=10, scheduler=scheduler)
        train(model, optimizer, sync.batches(itertools.count(), until=10))
        sync.finish()
        return values(model)

    def body(_):
        assert len(METHODS) == sum(
            "Only in tutti train" not in text for text in listed("--list-sync").values()
        )
        for reference, settings in (
            ("bsp", NEUTRAL_GRADIENTS),
            ("bsp:payload=parameters", NEUTRAL_PARAMETERS),
        ):
            expected = trained(reference)
            assert [method for method in settings if not torch.equal(trained(method), expected)] == []
        for method in NEUTRAL_DELTAS:
            torch.testing.assert_close(trained(method), expected, atol=1e-6, rtol=0)

    run_ranks(2, body)


# The normal tier has one method for each way to exchange.
MAIN_METHODS = METHODS if is_long() else ["bsp", "local", "async", "backup", "shadow"]


@pytest.mark.scales("torch")
@pytest.mark.parametrize("wrap", WRAPPERS, ids=["module", "ddp"])
def test_every_method_learns_from_uneven_data(wrap):
    def body(rank):
        for method, codec in [
            *((method, None) for method in MAIN_METHODS),
            (STREAMING, "int4"),
            ("local:warmup=30", "int8"),
            ("async", "int8"),
        ]:
            model = wrap(create(nn.BatchNorm1d))
            optimizer, scheduler = adam(model)
            sync = synchronize(model, optimizer, method, codec, steps=60)
            train(model, optimizer, range([45, 20, 70][rank]), scheduler, clips=True)
            # Ranks that apply the same gradients are equal without any mean, though their schedulers have
            # counted differently.
            assert not list(sync.batches([]))
            if method in ("bsp", "async", "backup"):
                require_equal_replicas(nn.ParameterList(model.parameters()), method)
            train(model, optimizer, range([10, 30, 0][rank]), scheduler)
            sync.finish()
            require_equal_replicas(model, method)
            with torch.no_grad():
                assert loss_of(model, 999) < 0.8, method  # it begins near 2

    run_ranks(3, body, limit=LIMIT_FOR_ALL_METHODS)


@pytest.mark.scales("torch")
def test_a_rank_without_data_does_not_hold_the_model_back():
    def body(rank):
        for method in MAIN_METHODS:
            model = nn.Linear(1, 1, bias=False)
            nn.init.zeros_(model.weight)
            optimizer = torch.optim.SGD(model.parameters(), 0.05)
            sync = synchronize(model, optimizer, method, steps=300)
            for _ in range(5 if rank == 1 else 300):
                optimizer.zero_grad()
                ((model(torch.ones(1)) - 1).square().sum() / 2).backward()
                optimizer.step()
            sync.finish()
            # In the background, the last steps of rank 1 may not have been sent.
            # They add at most (1 - 0.95^5) / 3 to the final mean.
            assert model.weight.item() == pytest.approx(1, abs=0.08), method

    run_ranks(3, body, limit=LIMIT_FOR_ALL_METHODS)


def test_fast_ranks_take_the_batches_of_a_stalled_one():
    # async leaves the last of the 16 batches to the stalled rank, which would otherwise not
    # contribute at all.
    expected = {"async": 15, "backup": 16, "shadow:max-staleness=100": 16}
    done = {method: PROCESSES.Event() for method in expected}

    def body(rank):
        taken = []
        for method, has_enough in done.items():
            model = create()
            optimizer, scheduler = adam(model)
            sync = synchronize(model, optimizer, method, scheduler=scheduler)
            taken.append(0)
            for number in sync.batches(itertools.count(), until=8):
                taken[-1] += 1
                if taken[-1] == expected[method]:
                    has_enough.set()
                assert rank == 0 or has_enough.wait(PATIENCE)
                train(model, optimizer, [number])
            assert sync.step == scheduler.last_epoch == 8
            sync.finish()
            require_equal_replicas(model, method)
        return taken

    # How many batches the other rank takes until it learns of the end depends on time.
    fast, _ = run_ranks(2, body)
    assert min(fast) >= 15


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_saving_and_evaluating_change_no_bit_and_neither_does_resuming(dtype):
    def start(method, codec, wrap):
        model = wrap(create(nn.BatchNorm1d).to(dtype))
        optimizer = torch.optim.AdamW(model.parameters(), 0.02)
        return model, optimizer, synchronize(model, optimizer, method, codec)

    def body(_):
        for setting in [
            (STREAMING, "int4", WRAPPERS[0]),
            ("local:warmup=4:period=3:optimizer-state=average", None, WRAPPERS[1]),
            ("bsp", "topk:density=0.1", WRAPPERS[1]),
        ]:
            model, optimizer, sync = start(*setting)
            train(model, optimizer, range(11), dtype=dtype)
            sync.finish()
            expected, files = values(model), []
            model, optimizer, sync = start(*setting)
            for number in range(11):
                torch.save(
                    (sync.state_dict(), model.state_dict(), optimizer.state_dict()), file := io.BytesIO()
                )
                files.append(file.getvalue())
                with sync.averaged_model():
                    require_equal_replicas(model)
                train(model, optimizer, [number], dtype=dtype)
            sync.finish()
            assert torch.equal(values(model), expected), setting
            for step in (0, 3, 4, 5, 7):
                model, optimizer, sync = start(*setting)
                own = torch.load(io.BytesIO(files[step]), weights_only=True)
                model.load_state_dict(own[1])
                optimizer.load_state_dict(own[2])
                sync.load_state_dict(own[0])
                train(model, optimizer, range(step, 11), dtype=dtype)
                sync.finish()
                assert torch.equal(values(model), expected), (setting, step)

    run_ranks(2, body)


def test_methods_that_depend_on_time_are_saved_and_resumed():
    def body(rank):
        for method, codec in (("async", "int4"), ("shadow:merge=bmuf", None), ("registry:period=3", None)):
            saved = None
            for _ in range(2):
                model = create()
                optimizer = torch.optim.AdamW(model.parameters(), 0.02)
                sync = synchronize(model, optimizer, method, codec)
                if saved:
                    model.load_state_dict(saved[1])
                    optimizer.load_state_dict(saved[2])
                    sync.load_state_dict(saved[0])
                    # The loss begins near 2.
                    assert sync.step == saved[0]["step"] > 20 and loss_of(model, 999) < 1, method
                train(model, optimizer, range(40 + rank))
                saved = copy.deepcopy((sync.state_dict(), model.state_dict(), optimizer.state_dict()))
                sync.finish()

    run_ranks(2, body)


def test_a_resumed_run_continues_the_schedule_of_its_learning_rate():
    def start(method):
        model = create()
        optimizer, scheduler = adam(model)
        return model, optimizer, scheduler, synchronize(model, optimizer, method, scheduler=scheduler)

    def body(_):
        for method in ("bsp", "local:period=4"):
            model, optimizer, _, sync = start(method)
            train(model, optimizer, range(6))
            saved = copy.deepcopy([part.state_dict() for part in (sync, model, optimizer)])
            train(model, optimizer, range(6, 12))
            sync.finish()

            resumed, optimizer, scheduler, sync = start(method)
            for part, state in zip((resumed, optimizer, sync), (*saved[1:], saved[0])):
                part.load_state_dict(state)
            train(resumed, optimizer, range(6, 12))
            sync.finish()
            assert scheduler.last_epoch == 12 and torch.equal(values(resumed), values(model)), method

    run_ranks(2, body)


def test_accumulation_and_closures_change_nothing():
    def body(_):
        for method, wrap in itertools.product(("bsp", STREAMING), WRAPPERS):
            results = []
            for way in ("whole", "accumulated", "closure"):
                model = wrap(create())
                optimizer = torch.optim.SGD(model.parameters(), 0.05)
                sync = synchronize(model, optimizer, method)

                def backward(number, model=model, optimizer=optimizer, way=way):
                    optimizer.zero_grad()
                    if way == "accumulated":
                        with model.no_sync():
                            (loss_of(model, number) / 2).backward()
                    (loss_of(model, number) / (2 if way == "accumulated" else 1)).backward()

                for number in range(9):
                    optimizer.step(lambda number=number: backward(number)) if way == "closure" else (
                        backward(number),
                        optimizer.step(),
                    )
                assert sync.step == 9
                sync.finish()
                results.append(values(model))
            assert all(torch.equal(result, results[0]) for result in results), method

    run_ranks(2, body)


@pytest.mark.parametrize("fused", [False, True])
def test_a_step_that_the_scaler_skips_on_one_rank_does_no_harm(fused):
    def body(rank):
        for method, wrap in itertools.product(("bsp", STREAMING, "async:quorum=2"), WRAPPERS):
            model = wrap(create())
            optimizer, scaler = (
                torch.optim.AdamW(model.parameters(), 0.02, fused=fused),
                torch.amp.GradScaler("cpu"),
            )
            sync = synchronize(
                model, optimizer, method, scaler=scaler if wrap is DistributedDataParallel else None
            )
            for number in range(48):
                optimizer.zero_grad()
                scaler.scale(
                    loss_of(model, number) * (torch.inf if (rank, number) == (1, 5) else 1)
                ).backward()
                scaler.step(optimizer)
                scaler.update()
                if wrap is DistributedDataParallel and not sync.depends_on_time:
                    # A rank that fell behind would wait here for one that waits in an exchange.
                    distributed.barrier()
            assert not list(sync.batches([]))
            if method != STREAMING:
                require_equal_replicas(model, method)
            sync.finish()
            assert loss_of(model, 999) < 0.2, method

    run_ranks(2, body)


class NestedAdam(torch.optim.AdamW):
    def step(self, closure=None):
        return super().step(closure)


@pytest.mark.parametrize(
    "options",
    [{}, {"find_unused_parameters": True}, {"static_graph": True}, {"gradient_as_bucket_view": True}],
    ids=str,
)
def test_the_loops_of_ddp_programs_keep_their_results(options):
    def loop(model, optimizers, numbers):
        for number in numbers:
            model.zero_grad()
            loss_of(model, number).backward()
            for optimizer in optimizers:
                optimizer.param_groups[0]["lr"] = 0.001 * (number + 1)  # after backward has sent the old one
                optimizer.step()

    def start(wrap):
        module = create()
        return wrap(module), [
            NestedAdam(module[0].parameters()),
            torch.optim.SGD(module[3].parameters(), momentum=0.5),
        ]

    def body(rank):
        # From now on, hooks also run for the step() of the base class.
        torch.optim.AdamW(create().parameters())
        reference, optimizers = start(DistributedDataParallel)
        loop(reference, optimizers, range(8))
        for wrap in (WRAPPERS[0], lambda module: DistributedDataParallel(module, **options)):
            model, optimizers = start(wrap)
            for numbers in (range(3), range(3, 8)):
                sync = synchronize(model, optimizers)
                loop(model, optimizers, numbers)
                sync.finish()
            assert torch.equal(values(model), values(reference))
            for method, batches in itertools.product(("bsp", "selsync", "local:period=2", "async"), (0, 1)):
                model, optimizers = start(wrap)
                sync = synchronize(model, optimizers, method)
                torch.save(copy.deepcopy(getattr(model, "module", model)), io.BytesIO())
                loop(model, optimizers, range([5, batches][rank]))
                sync.finish()
                require_equal_replicas(model, method)

    run_ranks(2, body)


def test_identical_replicas_stay_so_after_an_uneven_epoch():
    def body(rank):
        for wrap in WRAPPERS:
            model = wrap(create())
            optimizer, scaler = (
                torch.optim.AdamW(model.parameters()),
                torch.amp.GradScaler("cpu", init_scale=4, growth_interval=4),
            )
            # This scheduler also changes Adam's first beta.
            scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.02, 40)
            sync = synchronize(model, optimizer, scaler=scaler)
            for count in ([3, 9][rank], 10):
                for number in sync.batches(range(count)):
                    optimizer.zero_grad()
                    scaler.scale(loss_of(model, number)).backward()
                    scaler.step(optimizer)
                    scaler.update()
                    scheduler.step()
                    next(model.parameters()).detach().clamp_(-0.3, 0.3)
                require_equal_replicas(model)
            sync.finish()

    run_ranks(2, body)


def test_meetings_inside_batches_and_after_uneven_steps():
    def start(method):
        model = create()
        optimizer = torch.optim.SGD(model.parameters(), 0.05)
        scheduler = torch.optim.lr_scheduler.ChainedScheduler(
            [torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)]
        )
        return model, optimizer, synchronize(model, optimizer, method, scheduler=scheduler)

    def body(rank):
        for method in ("bsp", STREAMING, "async:quorum=2", "shadow:max-staleness=0"):
            model, optimizer, sync = start(method)
            for number in sync.batches(itertools.count(), until=12):
                train(model, optimizer, [number])
                if number == 3:
                    with sync.averaged_model():
                        pass
            assert sync.step == 12
            train(model, optimizer, range(1 + 2 * rank))
            saved = copy.deepcopy((sync.state_dict(), model.state_dict(), optimizer.state_dict()))
            sync.finish()
            model, optimizer, sync = start(method)
            model.load_state_dict(saved[1])
            optimizer.load_state_dict(saved[2])
            sync.load_state_dict(saved[0])
            train(model, optimizer, sync.batches(itertools.count(), until=20))
            assert optimizer.param_groups[0]["lr"] == pytest.approx(0.05 * 0.9**20), method
            sync.finish()

    run_ranks(2, body)


def test_unusual_tensors():
    class Model(nn.Module):
        def __init__(self):
            super().__init__()
            self.convolution = nn.Conv2d(2, 4, 2).to(memory_format=torch.channels_last)
            self.unused, self.sometimes = nn.Parameter(torch.ones(3)), nn.Parameter(torch.ones(()))
            self.frozen, self.empty = (
                nn.Parameter(torch.rand(5), requires_grad=False),
                nn.Parameter(torch.ones(0, 4)),
            )
            self.words, self.out = nn.Embedding(4, 4), nn.Linear(4, 4)
            self.out.weight = self.words.weight
            self.register_buffer("mask", torch.tensor([0, -torch.inf]))
            self.register_buffer("seen", torch.zeros((), dtype=torch.int64))

        def forward(self, x):
            self.seen = self.seen + 1 + distributed.get_rank()
            y = self.out(self.convolution(x.view(-1, 2, 2, 2)).flatten(1))
            return y * self.sometimes if distributed.get_rank() == 1 else y

    def body(rank):
        for method, codec in (
            ("bsp", None),
            ("async", None),
            (STREAMING, "powersgd"),
            ("local:period=9:fragments=9", None),
        ):
            torch.manual_seed(rank)
            model = Model()
            optimizer = torch.optim.AdamW(
                [{"params": [model.unused], "lr": 0.5}, {"params": list(model.parameters())[1:]}], 0.01
            )
            sync = synchronize(model, optimizer, method, codec)
            with sync.averaged_model():
                require_equal_replicas(model)
            train(model, optimizer, range(14))
            sync.finish()
            require_equal_replicas(model, method)
            assert model.unused.tolist() == [1, 1, 1] and model.sometimes != 1 and model.mask[1] == -torch.inf

    run_ranks(2, body)


def test_fsdp2_exchanges_each_shard_within_its_group():
    def body(_):
        mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("replicate", "shard"))
        group = mesh["replicate"].get_group()

        def sharded():
            # The last layer leaves one rank empty shards.
            model = torch.distributed.fsdp.fully_shard(create(), mesh=mesh["shard"])
            return model, torch.optim.AdamW(model.parameters(), 0.02)

        with pytest.raises(ValueError, match="pass across="):
            synchronize(*sharded(), "local")
        with pytest.raises(ValueError, match="has another shard"):
            synchronize(*sharded(), "local", across=distributed.group.WORLD)
        with pytest.raises(ValueError, match="depends on time"):
            synchronize(*sharded(), "shadow", across=group)
        for method, codec in (("bsp", None), (STREAMING, "int4")):
            results = []
            for evaluates in (False, True):
                model, optimizer = sharded()
                sync = synchronize(model, optimizer, method, codec, across=group)
                train(model, optimizer, range(20))
                if evaluates:
                    with sync.averaged_model(), torch.no_grad():
                        output = model(torch.ones(8))
                        distributed.broadcast(first := output.clone(), 0)
                        assert first == output
                train(model, optimizer, range(20, 40))
                sync.finish()
                require_equal_replicas(model, method, group)
                results.append(values(model))
            assert torch.equal(*results) and loss_of(model, 999) < 0.3

    run_ranks(4, body)


def test_local_steps_send_nothing_also_with_ddp_and_gloo():
    def body(_):
        model = DistributedDataParallel(create(nn.BatchNorm1d))
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        sync = synchronize(model, optimizer, "local:period=8", across=distributed.new_group(backend="gloo"))
        backend = distributed.group.WORLD._get_backend(torch.device("cpu"))
        train(model, optimizer, [0])
        before = backend._get_sequence_number_for_group(), sync.statistics()["sent_bytes"]
        train(model, optimizer, range(1, 7))
        assert (backend._get_sequence_number_for_group(), sync.statistics()["sent_bytes"]) == before
        train(model, optimizer, [7])
        assert sync.statistics()["exchanges"] == 1 and sync.statistics()["sent_bytes"] > before[1]
        sync.finish()

    run_ranks(2, body, environment={"TUTTI_SHM": "off"})


def test_weights_travel_in_their_own_type_and_must_keep_it():
    def create_wide(seed, dtype):
        torch.manual_seed(seed)
        return nn.Sequential(nn.Linear(8, 4096), nn.Linear(4096, 8).requires_grad_(False)).to(dtype)

    def body(rank):
        for dtype in (torch.float32, torch.float16, torch.bfloat16):
            model = create_wide(rank, dtype)
            optimizer = torch.optim.SGD(model[0].parameters(), 0)
            sync = synchronize(model, optimizer, "local:period=2")
            train(model, optimizer, [0], dtype=dtype)
            assert all(map(torch.equal, model.parameters(), create_wide(0, dtype).parameters()))
            size = sum(each.nbytes for each in model.parameters())
            assert rank > 0 or size <= sync.statistics()["sent_bytes"] < 1.05 * size
        with pytest.raises(ValueError, match=r"0\.weight has changed from torch.bfloat16 to torch.float32"):
            train(model.float(), optimizer, [1])

    run_ranks(2, body, environment={"TUTTI_SHM": "off"})


def test_mistakes_are_explained():
    def body(rank):
        def start(method="local", model=None, **options):
            model = model or create()
            optimizer = torch.optim.SGD(model.parameters(), 0.1)
            return model, optimizer, synchronize(model, optimizer, method, **options)

        for message, arguments in (
            ("expected bsp, local, diloco, auto", {"method": "fedavg"}),
            ("only tutti train", {"method": "subnet"}),
            ("number of steps", {"method": "sync-switch"}),
            ("whole replicas", {"method": "gossip", "codec": "int8"}),
            ("float64", {"model": create().double()}),
        ):
            with pytest.raises(ValueError, match=message):
                start(**arguments)
        with pytest.raises(distributed.DistBackendError, match="rank 1 has method 'bsp'"):
            start(["local", "bsp"][rank])
        with pytest.raises(ValueError, match="model does not have"):
            synchronize(
                model := create(), torch.optim.SGD([*model.parameters(), *create().parameters()], 0.1)
            )
        with pytest.raises(ValueError, match=r"no optimizer has the parameter 3\.weight"):
            synchronize(model, torch.optim.SGD(model[0].parameters(), 0.1))
        model[0].requires_grad_(False)
        model, optimizer, sync = start(model=DistributedDataParallel(model))
        with pytest.raises(RuntimeError, match=r"remove model\.join"), model.join():
            pass
        with pytest.raises(
            RuntimeError, match=r"replica 0 is at finish\(\), but replica 1 is at the end of batches"
        ):
            (sync.finish, lambda: list(sync.batches([])))[rank]()
        with pytest.raises(RuntimeError, match=r"0\.weight was frozen"):
            train(model.requires_grad_(), optimizer, [0])
        synchronize(model := create(), optimizer := torch.optim.LBFGS(model.parameters()))
        with pytest.raises(ValueError, match="several gradients"):
            optimizer.step(lambda: (loss := loss_of(model, 0), loss.backward())[0])

        model, optimizer, sync = start()
        with sync.averaged_model(), pytest.raises(RuntimeError, match="inside averaged_model"):
            train(model, optimizer, [0])

        def child():
            with pytest.raises(RuntimeError, match="fork"):
                train(model, optimizer, [0])

        in_forked_child(child)
        model[0].weight.data = model[0].weight.data.clone()
        with pytest.raises(ValueError, match=r"0\.weight has been reallocated"):
            train(model, optimizer, [0])

        model, optimizer, sync = start("easgd:period=1")
        train(model, optimizer, [0])
        model[0].bias.data[0] = torch.nan if rank == 1 else 0
        with pytest.raises(ValueError, match="rank 1 .* not finite"):
            train(model, optimizer, [0])
        model, optimizer, sync = start()
        distributed.destroy_process_group()
        with pytest.raises(RuntimeError, match="shut down|closed|destroyed"):
            optimizer.step()

    run_ranks(2, body)


@pytest.mark.parametrize("method", ["bsp", STREAMING, "async", "shadow", "registry"])
def test_a_killed_rank_is_named(method):
    def body(rank):
        model = create()
        optimizer = torch.optim.SGD(model.parameters(), 0.01)
        synchronize(model, optimizer, method)
        with pytest.raises(distributed.DistBackendError, match="rank 1"):
            train(model, optimizer, range(3) if rank == 1 else itertools.count())
            os.kill(os.getpid(), signal.SIGKILL)

    run_ranks(2, body, killed=[1], limit=PATIENCE)


@pytest.mark.parametrize("method", ["local:period=2", "async:quorum=2"])
def test_the_time_limit_of_the_group_applies(method):
    failed = PROCESSES.Event()

    def body(rank):
        model = create()
        optimizer = torch.optim.SGD(model.parameters(), 0.01)
        synchronize(model, optimizer, method)
        train(model, optimizer, range(2))
        if rank == 1:
            return failed.wait(PATIENCE)
        set_timeout(distributed.group.WORLD, 0.3)
        with pytest.raises(distributed.DistBackendError, match="timeout|within"):
            train(model, optimizer, range(2))
        return failed.set()

    assert run_ranks(2, body)[1]


def test_an_exchange_may_take_longer_than_the_time_limit():
    def body(rank):
        model = torch.nn.Linear(1024, 1024, bias=False)
        torch.nn.init.zeros_(model.weight)
        optimizer = torch.optim.SGD(model.parameters(), 1)
        sync = synchronize(model, optimizer, "local:period=2:outer-momentum=0")
        for _ in range(2):
            optimizer.zero_grad()
            model(torch.full([1024], rank + 1.0)).sum().backward()
            optimizer.step()
            set_timeout(distributed.group.WORLD, 2)
        sync.finish()
        return model.weight.unique().tolist()

    slow_link = {"TUTTI_EMULATE_LINK": "10mbit,1ms"}  # 3.5 s for the model
    assert run_ranks(2, body, slow_link) == [[-3], [-3]]


def test_the_example_of_the_readme():
    example = ROOT / "examples/pytorch/synchronize.py"
    command = [
        sys.executable,
        "-m",
        "torch.distributed.run",
        "--standalone",
        "--nproc-per-node",
        "2",
        example,
    ]
    output = subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True, timeout=100).stdout
    first, second = map(float, re.findall(r"weight is (\d\.\d\d)", output))
    assert first == second == pytest.approx(1, abs=0.05)


def test_parameters_that_share_memory_train_like_separate_ones_and_are_refused_in_fragments():
    def train_pair(method, dtype, view, is_tied):
        torch.manual_seed(0)
        weights = torch.randn(4, 4).to(tensor_device(), dtype)
        other = view(weights if is_tied else weights.clone())
        model = nn.ParameterDict({"embedding": nn.Parameter(weights), "head": nn.Parameter(other)})
        optimizer = torch.optim.SGD(model.parameters(), lr=0.125)
        with synchronize(model, optimizer, method):
            for step in range(7):
                for parameter in model.values():
                    parameter.grad = torch.zeros_like(parameter)
                model["embedding"].grad += step + distributed.get_rank()
                if not is_tied:  # the same change that a tied head would get
                    model["head"].grad += step + distributed.get_rank()
                optimizer.step()
        return weights.cpu()

    def body(_):
        views = torch.Tensor.detach, torch.Tensor.t, lambda weights: weights[2:]
        for dtype, view in itertools.product((torch.float32, torch.bfloat16), views):
            for method in "local:period=2", "local:period=2:delay=1":
                tied, separate = (train_pair(method, dtype, view, is_tied) for is_tied in (True, False))
                assert torch.equal(tied, separate), (method, dtype, view)
            train_pair("local:period=2:fragments=2", dtype, view, False)
            with pytest.raises(ValueError, match="'embedding' and 'head' share memory"):
                train_pair("local:period=2:fragments=2", dtype, view, True)

    run_ranks(2, body)
