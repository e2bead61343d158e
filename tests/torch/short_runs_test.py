"""In a short run of Adam, as in fine-tuning, scale-rate=on makes local steps as long as DDP's."""

import copy
import functools

import pytest
import torch
from like_ddp_test import STREAMING, weights_of
from membership_test import processes  # noqa: F401 (a fixture)
from ranks import run_ranks
from sites_test import start_site
from torch import distributed, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel
from tutti_torch import Membership, synchronize

STEPS = 10
RATE = 0.003
SCALED = STREAMING.replace("+", ":scale-rate=on+")


def fine_tune(kind, method, steps=120):
    """Returns the held-out loss of a new head on fixed features, or of a low-rank adapter."""
    torch.manual_seed(0)
    teacher = torch.randn(128, 4) @ torch.randn(4, 8) / 20
    held_out = torch.randn(4000, 128)
    layers = [nn.Linear(128, 8)] if kind == "head" else [nn.Linear(128, 4, False), nn.Linear(4, 8, False)]
    model = nn.Sequential(*layers)
    nn.init.zeros_(model[-1].weight)

    def loss(x):
        if kind == "head":
            return nn.functional.cross_entropy(model(x), (x @ teacher).argmax(1))
        return nn.functional.mse_loss(model(x), x @ teacher)

    optimizer = torch.optim.AdamW(model.parameters(), RATE)
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 - step / steps)
    sync = method and synchronize(model, optimizer, method, steps=steps)
    torch.manual_seed(1 + distributed.get_rank())
    for x in torch.randn(steps, 16, 128):
        optimizer.zero_grad()
        loss(x).backward()
        optimizer.step()
        scheduler.step()
    if sync:
        sync.finish()
    return loss(held_out).item()


@pytest.mark.parametrize("kind", ["head", "adapter"])
def test_fine_tuning_keeps_most_of_what_bsp_gains_over_one_rank(kind):
    losses = run_ranks(2, lambda _: [fine_tune(kind, method) for method in (None, "bsp", SCALED)])
    alone, bsp, local = map(sum, zip(*losses))
    assert bsp < 0.98 * alone
    assert (alone - local) / (alone - bsp) >= 0.5


def create():
    torch.manual_seed(0)
    return nn.Linear(16, 8)


def backward(model, stream, step):
    x = torch.randn(4, 24, generator=torch.Generator().manual_seed(100 * stream + step))
    model.zero_grad()
    nn.functional.mse_loss(model(x[:, :16]), x[:, 16:]).backward()


def train(model, optimizer, stream, steps=range(STEPS)):
    """Returns the rates that the optimizer has used."""
    rates = []
    with optimizer.register_step_pre_hook(lambda *_: rates.append(optimizer.param_groups[0]["lr"])):
        for step in steps:
            backward(model, stream, step)
            optimizer.step()
    return rates


@pytest.mark.parametrize(
    ("kind", "method", "steps", "advice"),
    [
        (torch.optim.Adam, STREAMING, STEPS, "add the option scale-rate=on"),
        (torch.optim.Adam, STREAMING, 0, "pass steps="),
        (torch.optim.Adam, SCALED, 0, "pass steps="),
        (torch.optim.Adam, STREAMING, 400, None),
        (torch.optim.Adam, "local:period=4:scale-rate=off", STEPS, None),
        (torch.optim.Adamax, SCALED, STEPS, None),
    ],
)
def test_the_rate_is_the_users_and_the_option_is_suggested_once(capfd, kind, method, steps, advice):
    def body(rank):
        model = create()
        optimizer = kind(model.parameters(), RATE)
        with synchronize(model, optimizer, method, steps=steps):
            assert train(model, optimizer, rank) == [RATE] * STEPS

    run_ranks(3, body)
    lines = [line for line in capfd.readouterr().err.splitlines() if "scale-rate=on" in line]
    assert [advice in line for line in lines] == ([True] if advice else [])


@pytest.mark.parametrize("method", ["local:period=4", "local:period=4:delay=1:fragments=2"])
def test_weights_stay_where_the_program_has_frozen_or_reset_them(method):
    def body(rank):
        model = nn.Sequential(nn.Linear(16, 64), nn.Linear(64, 8))
        optimizer = torch.optim.SGD(model.parameters(), 0.01)
        with synchronize(model, optimizer, method) as sync:
            for step in range(160):
                backward(model, rank, step)
                model[0].bias.grad.fill_(-1)
                model[1].bias.grad.fill_(-1)
                if step == 120:
                    model[1].bias.data.zero_()
                if step >= 120:
                    model[0].bias.grad = model[1].bias.grad = None
                optimizer.step()
                if step == 131:  # the deltas from before the freeze have arrived
                    frozen = model[0].bias.detach().clone()
            sync.finish()
        assert frozen.min() > 1 and torch.equal(model[0].bias, frozen)
        assert model[1].bias.abs().max() < 0.1

    run_ranks(2, body)


def test_schedulers_and_checkpoints_never_see_the_factor():
    def body(rank):
        model = create()
        optimizers = [
            torch.optim.Adam([model.weight], 0.25),
            torch.optim.AdamW([model.bias], torch.tensor(0.25)),
        ]
        schedulers = [torch.optim.lr_scheduler.ExponentialLR(each, 0.5) for each in optimizers]
        with synchronize(model, optimizers, SCALED, steps=STEPS) as sync:
            for step in range(STEPS):
                backward(model, rank, step)
                for optimizer, scheduler in zip(optimizers, schedulers):
                    optimizer.step()
                    assert optimizer.state_dict()["param_groups"][0]["lr"] == 0.25 * 0.5**step
                    scheduler.step()
        assert sync.statistics()["shortfall"] > 1.1

    run_ranks(2, body)


def test_the_ranks_of_a_replica_have_the_same_rates_and_resume_to_the_bit():
    def run(wrap, mesh):
        def start():
            model = wrap(create())
            optimizer = torch.optim.AdamW(model.parameters(), RATE)
            return model, optimizer, synchronize(model, optimizer, SCALED, across=mesh["site"], steps=14)

        rank = distributed.get_rank()
        model, optimizer, sync = start()
        rates = train(model, optimizer, rank)
        state = copy.deepcopy(sync.state_dict())
        train(model, optimizer, rank, range(STEPS, 12))
        weights = weights_of(model)
        sync.finish()

        model, optimizer, sync = start()
        sync.load_state_dict(state)
        train(model, optimizer, rank, range(STEPS, 12))
        assert weights_of(model) == weights
        sync.finish()
        assert max(rates) > 1.1 * RATE
        return rates, weights

    def body(_):
        mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("site", "shard"))
        return run(DistributedDataParallel, mesh), run(functools.partial(fully_shard, mesh=mesh), mesh)

    found = run_ranks(4, body)
    assert found[0] == found[1] != found[2] == found[3]


def test_the_ranks_of_an_elastic_site_have_the_same_rates(processes, tmp_path):  # noqa: F811
    def body(wrap):
        model = wrap(create())
        optimizer = torch.optim.AdamW(model.parameters(), RATE)
        members = Membership(tmp_path / "store", expected_ranks=2)
        with synchronize(model, optimizer, SCALED, across=members, steps=STEPS) as sync:
            rates = train(model, optimizer, 2 * sync.replica + distributed.get_rank())
        shortfall = sync.statistics()["shortfall"]
        assert 1.05 < shortfall == pytest.approx(sum(rates) / STEPS / RATE)
        return rates

    start_site(processes, tmp_path, 2, lambda: body(fully_shard))
    start_site(processes, tmp_path, 2, lambda: body(DistributedDataParallel))
    found = processes.results()
    assert found[0] == found[1] == found[2] == found[3]
