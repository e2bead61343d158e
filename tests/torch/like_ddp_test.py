"""What a program keeps when synchronize() takes the place of DistributedDataParallel."""

import functools

import pytest
import torch
from checks_test import no_warning
from membership_test import processes  # noqa: F401 (a fixture)
from ranks import ON_FAKE_DEVICE, run_ranks, tensor_device
from sites_test import start_site
from torch import distributed, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_wrapper
from torch.distributed.optim import _apply_optimizer_in_backward
from torch.nn.parallel import DistributedDataParallel
from torch.nn.parallel.distributed import _MixedPrecision

import tutti_torch
from tutti_torch import Membership, synchronize

STEPS = 10
STREAMING = "local:period=4:fragments=4:delay=1+int4"


class Remembering(nn.Module):
    """Has a buffer of each kind. All depend on the data, and act on the gradient."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.layer = nn.Linear(4, 4)
        self.register_buffer("steps", torch.zeros((), dtype=torch.int64))
        self.register_buffer("first", torch.zeros(4, dtype=torch.float64))
        self.register_buffer("rebound", torch.zeros(4))
        self.register_buffer("unsaved", torch.zeros(4), persistent=False)
        self.register_buffer("unversioned", torch.zeros(4, 2)[:, 0])
        self.register_buffer("large", torch.zeros(2**15))
        self.register_buffer("signs", torch.zeros(4, dtype=torch.bool))
        self.register_buffer("count", torch.tensor(2**60))

    def forward(self, x):
        if self.steps == 0:
            self.first.copy_(x[0].double() / 3)
        if self.steps == 4:
            self.unversioned.data.copy_(x[1])
        if self.steps == 6:
            self.large.data[-4:] = x[2]
        self.steps += 1
        self.rebound = self.rebound.lerp(x[3], 0.3)
        self.unsaved += x[4] / 4
        self.signs ^= x[5] > 0
        self.count += (x > 0).sum()
        shift = self.first.float() + self.rebound + self.unsaved + self.unversioned
        shift = shift + self.large[-4:] + self.signs + self.count % 3
        return (self.layer(x) - shift).square().mean()


def sgd(model):
    return torch.optim.SGD(model.parameters(), 0.1)


def train(model, optimizer, stream, steps=range(STEPS)):
    for step in steps:
        x = torch.randn(8, 4, generator=torch.Generator().manual_seed(100 * stream + step))
        optimizer.zero_grad()
        model(x.to(tensor_device())).sum().backward()
        optimizer.step()


def buffers_of(model):
    return [each.flatten()[-4:].tolist() for each in model.buffers()]


def weights_of(model):
    whole = [getattr(each, "full_tensor", each.detach)() for each in model.parameters()]
    return torch.cat([each.flatten() for each in whole]).tolist()


def buffers_alone(stream):
    model = Remembering()
    train(model, sgd(model), stream)
    return buffers_of(model)


@functools.cache
def result_of_ddp():
    def body(rank):
        model = DistributedDataParallel(Remembering())
        train(model, sgd(model), rank)
        return weights_of(model), buffers_of(model)

    weights, buffers = run_ranks(4, body)[0]
    return pytest.approx(weights, abs=1e-5), buffers


def test_buffers_of_every_kind_give_the_result_of_ddp_in_every_shape():
    expected = result_of_ddp()

    def body(rank):
        mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("site", "shard"))
        shapes = {
            "plain": (lambda model: model, None),
            "ddp": (DistributedDataParallel, None),
            "ddp in sites": (DistributedDataParallel, mesh["site"]),
            "hsdp": (functools.partial(fully_shard, mesh=mesh), None),
        }
        for shape, (wrap, across) in shapes.items():
            for method in ("bsp", "local:period=1:outer-momentum=0"):
                model = wrap(Remembering())
                optimizer = sgd(model)
                with no_warning(), synchronize(model, optimizer, method, across=across) as sync:
                    train(model, optimizer, rank, range(3))
                    with sync.averaged_model():
                        state = sync.state_dict()
                    sync.load_state_dict(state)
                    train(model, optimizer, rank, range(3, STEPS))
                assert (weights_of(model), buffers_of(model)) == expected, (shape, method)

    run_ranks(4, body)


@pytest.mark.parametrize(
    ("method", "wrap"), [("bsp", fully_shard), ("local:period=1:outer-momentum=0", DistributedDataParallel)]
)
def test_sites_have_the_result_of_ddp(processes, tmp_path, method, wrap):  # noqa: F811
    def body(wrap):
        model = wrap(Remembering())
        optimizer = sgd(model)
        members = Membership(tmp_path / "store", expected_ranks=2)
        with synchronize(model, optimizer, method, across=members) as sync:
            train(model, optimizer, 2 * sync.replica + distributed.get_rank())
        return weights_of(model), buffers_of(model)

    start_site(processes, tmp_path, 2, lambda: body(wrap))
    start_site(processes, tmp_path, 2, lambda: body(lambda model: model))
    assert processes.results() == [result_of_ddp()] * 4


def test_a_site_averages_in_the_step_what_no_sync_has_left(processes, tmp_path):  # noqa: F811
    def body():
        model = Remembering()
        optimizer = sgd(model)
        with synchronize(model, optimizer, across=Membership(tmp_path / "store")), model.no_sync():
            train(model, optimizer, distributed.get_rank())
        return weights_of(model), buffers_of(model)

    start_site(processes, tmp_path, 4, body)
    assert processes.results() == [result_of_ddp()] * 4


@pytest.mark.parametrize("environment", [{}, ON_FAKE_DEVICE], ids=["cpu", "device"])
@pytest.mark.filterwarnings("ignore:tutti. each exchange copies")
def test_a_buffer_from_the_first_batch_is_equal_from_the_second_step_on(environment):
    def body(rank):
        for method in ("auto", "local:period=50:delay=5", "selsync", "gossip:wait=on"):
            model = nn.Linear(4, 1)
            model.register_buffer("first", torch.zeros(3, dtype=torch.int64))
            model.to(tensor_device())
            model.register_forward_pre_hook(lambda self, x: (self.first.data.add_(1 + rank), x)[1])
            with synchronize(model, optimizer := sgd(model), method):
                train(model, optimizer, rank, [0])
                assert model.first.tolist() == [1, 1, 1], method

    run_ranks(2, body, environment)


@pytest.mark.parametrize("environment", [{}, ON_FAKE_DEVICE], ids=["cpu", "device"])
@pytest.mark.filterwarnings("ignore:tutti. each exchange copies")
def test_a_late_write_that_pytorch_does_not_see_is_copied_in_the_next_exchange(environment):
    def body(rank):
        for method, dtype in (("bsp", torch.float32), ("local:period=2", torch.uint8)):
            model = nn.Linear(4, 1)
            for name in ("first", "last"):
                model.register_buffer(name, torch.zeros(2**17 + 3, dtype=dtype))
            model.to(tensor_device())
            with synchronize(model, optimizer := sgd(model), method):
                for buffer, place in ((model.first, 0), (model.last, -1)):
                    train(model, optimizer, rank, range(10))
                    buffer.data[place] = 1 + rank
                    train(model, optimizer, rank, range(2))
                    assert buffer[place].item() == 1, method

    run_ranks(2, body, environment)


@pytest.mark.parametrize("resized", [(0,), (1,), (0, 1)], ids=str)
def test_a_resized_buffer_that_differs_between_ranks_is_refused(resized):
    def body(rank):
        model = nn.Linear(4, 1)
        model.register_buffer("queue", torch.empty(0))
        text = "queue differs between the ranks" if rank else "has ended with an exception"
        with pytest.raises(RuntimeError, match=text), synchronize(model, optimizer := sgd(model)):
            train(model, optimizer, rank, range(3))
            if rank in resized:
                model.queue = torch.full([3], float(rank))
            train(model, optimizer, rank, range(3))

    run_ranks(2, body)


class Autoencoder(nn.Module):
    """Its codebook follows moving averages, and replaces unused codes by samples."""

    def __init__(self):
        super().__init__()
        self.encode = nn.Linear(16, 12)
        self.decode = nn.Linear(12, 16)
        self.register_buffer("codes", torch.zeros(32, 12))
        self.register_buffer("counts", torch.zeros(32, 1))

    def forward(self, x):
        z = self.encode(x)
        with torch.no_grad():
            chosen = nn.functional.one_hot(torch.cdist(z, self.codes).argmin(1), 32).float()
            nearest = chosen @ self.codes
            sums = (self.codes * self.counts).lerp(chosen.T @ z, 0.05)
            is_unused = self.counts.lerp_(chosen.sum(0)[:, None], 0.05) < 0.1
            self.codes.copy_(torch.where(is_unused, z[:32], sums / self.counts))
            self.counts.masked_fill_(is_unused, 0.3)
        error = (self.decode(z + (nearest - z).detach()) - x).square().mean()
        return error + self.training * 0.25 * (z - nearest).square().mean()


def test_a_codebook_learns_as_well_with_delayed_exchanges_as_with_ddp():
    def error_with(method, rank):
        torch.manual_seed(0)
        samples = torch.randn(12, 16)[torch.randint(12, [4000])] + 0.3 * torch.randn(4000, 16)
        model = DistributedDataParallel(Autoencoder())
        optimizer = torch.optim.Adam(model.parameters(), 0.01)
        sync = method and synchronize(model, optimizer, method)
        torch.manual_seed(1 + rank)
        for _ in range(120):
            optimizer.zero_grad()
            model(samples[torch.randint(3000, [64])]).backward()
            optimizer.step()
        if sync:
            sync.finish()
        return model.module.eval()(samples[3000:]).item()

    def body(rank):
        assert error_with(STREAMING, rank) < 1.15 * error_with(None, rank) < 0.2

    run_ranks(2, body)


@pytest.mark.filterwarnings("ignore:`broadcast_buffers` is deprecated")
def test_ranks_keep_the_buffers_that_ddp_would_leave_alone():
    def body(rank):
        ignoring = Remembering()
        ignoring._ddp_params_and_buffers_to_ignore = list(dict(ignoring.named_buffers()))
        for model in (ignoring, DistributedDataParallel(Remembering(), broadcast_buffers=False)):
            with synchronize(model, optimizer := sgd(model)):
                train(model, optimizer, rank)
            assert buffers_of(model) == buffers_alone(rank)

    run_ranks(2, body)


def test_constant_buffers_and_statistics_are_not_sent():
    def bytes_of_eight_steps(method, has_statistics=False, has_mask=False):
        norm = nn.BatchNorm1d(4, track_running_stats=has_statistics)
        model = nn.Sequential(nn.Linear(4, 4), norm)
        model.register_buffer("mask", torch.ones(2**15) if has_mask else None)
        with synchronize(model, optimizer := sgd(model), method) as sync:
            train(model, optimizer, sync.replica, range(4))
            before = sync.statistics()["sent_bytes"]
            with pytest.MonkeyPatch.context() as patch:
                patch.delattr(tutti_torch._model.buffers.Buffer, "read")
                train(model, optimizer, sync.replica, range(8))
            return sync.statistics()["sent_bytes"] - before

    def body(_):
        for method in ("bsp", "local:period=2"):
            without = bytes_of_eight_steps(method)
            assert bytes_of_eight_steps(method, has_statistics=True) == without > 0
            assert bytes_of_eight_steps(method, has_mask=True) <= without + 8 * 4

    run_ranks(2, body, {"TUTTI_SHM": "off"})


def test_buffers_that_grow_drift_or_outweigh_the_model(capfd):
    def run(method, change, persistent=True):
        model = nn.Linear(4, 1)
        model.register_buffer("queue", torch.ones(2**18 + 5), persistent=persistent)
        model.register_forward_pre_hook(lambda self, _: setattr(self, "queue", change(self.queue)))
        with synchronize(model, optimizer := sgd(model), method) as sync:
            train(model, optimizer, sync.replica, range(3))
        return model.queue

    def body(rank):
        with no_warning():
            assert len(run("bsp", lambda queue: queue[1:])) == 2**18 + 2
        for resized in (0, 1):
            with no_warning():
                cache = run("bsp", lambda queue, cut=rank == resized: queue[cut:], persistent=False)
            assert cache.eq(1).all()
        ramp = torch.arange(2**18 + 5)
        assert torch.equal(run("bsp", lambda queue: queue + ramp + rank), 1 + 3 * ramp)
        assert run("async", lambda queue: queue + 1 + rank)[0] in (4, 7)

    run_ranks(2, body)
    log = capfd.readouterr().err
    assert "add 1.0 MB to each exchange" in log
    assert "'async' lets them drift apart" in log


def test_other_features_of_ddp_are_kept_or_reported():
    class Doubling(DistributedDataParallel):
        def forward(self, x):
            return 2 * super().forward(x)

    def add_up(_, bucket):
        return distributed.all_reduce(bucket.buffer(), async_op=True).get_future()

    def ddp(**options):
        return DistributedDataParallel(nn.Linear(4, 1), **options)

    def body(rank):
        results = []
        for synchronizes in (False, True):
            torch.manual_seed(0)
            model = Doubling(nn.Linear(4, 1))
            optimizer = sgd(model)
            sync = synchronizes and synchronize(model, optimizer)
            train(model, optimizer, rank)
            results.append(weights_of(model))
        assert results[1] == pytest.approx(results[0], abs=1e-5)
        with pytest.raises(RuntimeError, match="hook would not be called"):
            model.register_comm_hook(None, print)
        sync.finish()

        layer = nn.Linear(4, 1)
        delaying = DistributedDataParallel(
            layer, param_to_hook_all_reduce=layer.weight, delay_all_reduce_named_params=[("bias", layer.bias)]
        )
        stepping = ddp()
        _apply_optimizer_in_backward(torch.optim.SGD, stepping.parameters(), {"lr": 0.1})
        with torch._dynamo.config.patch(optimize_ddp="python_reducer"):
            compiling = ddp()
        casting = ddp()
        casting.mixed_precision = _MixedPrecision(torch.bfloat16)  # the argument needs a GPU
        layout = torch.channels_last if rank else torch.contiguous_format
        refused = {
            "delay_all_reduce": delaying,
            "optimizers in backward": stepping,
            "Python reducer": compiling,
            "mixed_precision": casting,
            "memory format": nn.Conv2d(2, 2, 2).to(memory_format=layout),
        }
        if hasattr(DistributedDataParallel, "finalize_backward"):
            refused["manual finalization"] = ddp()
            refused["manual finalization"].require_manual_backward_finalization = True
        refused["hook for buffers"] = ddp()
        refused["hook for buffers"]._register_buffer_comm_hook(None, print)
        refused["hook add_up would not be called"] = ddp()
        refused["hook add_up would not be called"].register_comm_hook(None, add_up)
        refused["hook fp16_compress_wrapper_hook would not be called"] = wrapping = ddp()
        wrapping.register_comm_hook(None, fp16_compress_wrapper(add_up))
        for text, model in refused.items():
            with pytest.raises(ValueError, match=text):
                synchronize(model, sgd(model))

        (model := ddp())._register_builtin_comm_hook(distributed.BuiltinCommHookType.FP16_COMPRESS)
        with pytest.warns(UserWarning, match="communication hook"):
            synchronize(model, sgd(model)).finish()

        model = nn.Linear(4, 1)
        model.table = nn.Parameter(torch.tensor([rank + 5]), requires_grad=False)
        with synchronize(model, optimizer := sgd(model)):
            model(torch.ones(4)).backward()
            assert model.table == 5
            optimizer.step()

    run_ranks(2, body)


def test_what_stays_with_each_rank_is_warned_of():
    def body(_):
        module = nn.BatchNorm1d(2)
        module.codebook = nn.Parameter(torch.zeros(5), requires_grad=False)
        model = DistributedDataParallel(module)
        optimizer = torch.optim.SGD(model.parameters())
        with synchronize(model, optimizer) as sync:
            with pytest.warns(UserWarning, match="frozen parameter codebook changes"):
                for _ in range(2):
                    model(torch.randn(4, 2)).sum().backward()
                    module.codebook += 1
                    optimizer.step()
            with torch.no_grad(), no_warning(), sync.averaged_model():
                model.eval()(torch.ones(4, 2))
            with torch.no_grad(), pytest.warns(UserWarning, match="its own statistics"):
                model.eval()(torch.ones(4, 2))

    run_ranks(2, body)


def test_no_buffer_changes_during_backward():
    def body(rank):
        module = nn.Linear(1, 1)
        module.register_buffer("seen", torch.zeros(1))
        model = DistributedDataParallel(module)
        optimizer = torch.optim.SGD(model.parameters())
        with synchronize(model, optimizer), pytest.warns(UserWarning, match="no_sync"):
            for _ in range(3):
                loss = model(torch.ones(1)).sum()
                module.seen.fill_(rank)
                loss.backward()
                assert module.seen == rank
            optimizer.step()
            assert module.seen == 0

    run_ranks(2, body)
