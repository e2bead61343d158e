"""No codec may ruin a run with momentum without a warning, whichever way it was set up."""

import contextlib
import functools
import warnings

import torch
from jobs import listed
from ranks import run_ranks
from torch import distributed, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.nn.parallel import DistributedDataParallel
from tutti_torch import compress, synchronize

CODECS = listed("--list-codecs")


@contextlib.contextmanager
def momentum_warnings():
    """Yields a list, which has the warnings about momentum after the block."""
    found = []
    with warnings.catch_warnings(record=True) as seen:
        warnings.simplefilter("always")
        yield found
    found += [str(each.message) for each in seen if "momentum" in str(each.message)]


def create():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(64, 128), nn.ReLU(), nn.Linear(128, 10))


def train(model, optimizer, steps):
    """Returns the loss on other samples."""
    teacher, held_out = torch.randn(64, 10, generator=torch.Generator().manual_seed(1)), torch.randn(500, 64)
    for x in torch.randn(steps, 32, 64, generator=torch.Generator().manual_seed(2 + distributed.get_rank())):
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(x), (x @ teacher).argmax(1)).backward()
        optimizer.step()
    with torch.no_grad():
        return nn.functional.cross_entropy(model(held_out), (held_out @ teacher).argmax(1)).item()


def test_each_codec_warns_as_the_trainer_advises_or_else_learns_with_momentum():
    def run(codec):
        model = create()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
        with momentum_warnings() as found:
            sync = synchronize(model, optimizer, "bsp", codec)
        loss = train(model, optimizer, 1 if found else 100)
        sync.finish()
        return loss, found

    def body(_):
        plain, found = run(None)
        assert not found
        for codec, description in CODECS.items():
            loss, found = run(codec)
            assert len(found) == ("without momentum:" in description), codec
            assert found or loss < 2 * plain, codec
        assert "'dgc'" in run("dgc")[1][0]
        assert run("topk:density=0.1")[1][0].endswith("use momentum=0 and about 4 times the learning rate")

    run_ranks(2, body, limit=300)


def test_synchronize_warns_once_and_only_about_momentum_on_compressed_parameters():
    def count(make_optimizer, method="bsp", afterwards=lambda _optimizer: None):
        model = create()
        optimizer = make_optimizer(model)
        with momentum_warnings() as found:
            sync = synchronize(model, optimizer, method, "topk")
            afterwards(optimizer)
            train(model, optimizer, 3)
            sync.finish()
            train(model, torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9), 1)  # without a codec
        return len(found)

    def sgd(first, second, freezes_first=False):
        return lambda model: torch.optim.SGD(
            [
                {"params": model[0].requires_grad_(not freezes_first).parameters(), "momentum": first},
                {"params": model[2].parameters(), "momentum": second},
            ],
            lr=0.1,
        )

    def body(_):
        assert (
            count(sgd(0, 0))
            == count(sgd(0.9, 0, freezes_first=True))
            == count(lambda model: torch.optim.Adam(model.parameters()))
            == 0
        )
        assert count(sgd(0, 0.9)) == count(sgd(0.9, 0.9), "local:warmup=2") == 1
        assert count(sgd(0.9, 0.9), "local:period=2") == 0
        assert (
            count(
                sgd(0, 0),
                afterwards=lambda optimizer: torch.optim.lr_scheduler.OneCycleLR(
                    optimizer, 0.1, total_steps=9
                ),
            )
            == 1
        )

    run_ranks(2, body)


def test_local_sgd_keeps_the_momentum_of_the_optimizer_with_every_codec():
    def body(_):
        for codec in [*CODECS, "dgc:density=0.1", "topk:density=0.1"]:
            model = create()
            optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
            with momentum_warnings() as found:
                synchronize(model, optimizer, "local", codec).finish()
            assert not found, codec

    run_ranks(2, body)


def test_momentum_that_is_turned_on_later_warns_once():
    def body(_):
        for make in (
            torch.optim.SGD,
            functools.partial(ZeroRedundancyOptimizer, optimizer_class=torch.optim.SGD),
        ):
            model = DistributedDataParallel(create())
            optimizer = make(model.parameters(), lr=0.01, momentum=0)
            compress(model, "dgc")
            for momentum, expected in ((0, 0), (0.9, 1), (0.8, 0)):
                optimizer.param_groups[0]["momentum"] = momentum
                with momentum_warnings() as found:
                    train(model, optimizer, 2)
                assert len(found) == expected, (make, momentum)

    run_ranks(2, body)


def test_momentum_of_other_parameters_does_not_hide_a_later_one():
    def body(_):
        for is_added in (False, True):
            model = DistributedDataParallel(create())
            optimizer = torch.optim.SGD(create().parameters(), lr=0.01, momentum=0.9)
            compress(model, "dgc")
            if not is_added:
                optimizer.add_param_group({"params": model.parameters(), "momentum": 0})
            train(model, optimizer, 1)
            if is_added:
                optimizer.add_param_group({"params": model.parameters()})
            optimizer.param_groups[1]["momentum"] = 0.9
            with momentum_warnings() as found:
                train(model, optimizer, 2)
            assert len(found) == 1, is_added

    run_ranks(2, body)


def test_compress_warns_at_the_first_step_of_the_optimizer_of_its_model():
    def body(_):
        mesh = init_device_mesh("cpu", (2, 1), mesh_dim_names=("replicate", "shard"))
        for wrap in (DistributedDataParallel, lambda model: fully_shard(model, mesh=mesh)):
            for codec, momentum, expected in (("dgc", 0.9, 1), ("dgc", 0, 0), ("int8", 0.9, 0)):
                model, other = wrap(create()), create()
                with momentum_warnings() as found:
                    compress(model, codec)
                    train(other, torch.optim.SGD(other.parameters(), lr=0.01, momentum=0.9), 1)
                    train(model, torch.optim.SGD(model.parameters(), lr=0.01, momentum=momentum), 3)
                assert [text.partition(":")[0] for text in found] == ["compress"] * expected, (
                    codec,
                    momentum,
                )

    run_ranks(2, body)


def test_a_method_warns_if_its_outer_momentum_would_overshoot_with_that_of_sgd():
    def body(_):
        for method, warns in {"diloco": 1, "local:outer-momentum=0.9": 1, "local": 0, "auto": 0}.items():
            model = create()
            with momentum_warnings() as found:
                synchronize(
                    model, torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9), method
                ).finish()
            assert [f"the method {method!r}" in each for each in found] == [True] * warns

    run_ranks(2, body)
