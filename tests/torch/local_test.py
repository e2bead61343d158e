"""Own pace, diverged replicas and "auto" through PyTorch.

tests/unit/sync/synchronizer checks their arithmetic."""

import copy
import itertools
import json
import logging
import math
import time
import warnings

import pytest
import torch
from ranks import run_ranks
from synchronize_test import WRAPPERS, adam, create, loss_of, require_equal_replicas, train, values
from torch import distributed, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

from tutti_torch import Membership, synchronize

PACED = "local:period=8:fragments=2:delay=2:pace=1,1,0.2+int4"


def test_a_slow_rank_skips_steps_follows_the_schedule_and_resumes_to_the_bit():
    def start(wrap):
        model = wrap(create())
        optimizer, scheduler = adam(model)
        return model, optimizer, synchronize(model, optimizer, PACED, scheduler=scheduler)

    def run(model, optimizer, sync, until):
        steps = []
        for _ in sync.batches(itertools.count(), until=until):
            assert optimizer.param_groups[0]["lr"] == pytest.approx(0.02 * 0.99**sync.step)
            steps.append(sync.step)
            train(model, optimizer, [sync.step])
        return steps

    def body(rank):
        warnings.simplefilter("error")
        for wrap in WRAPPERS:
            model, optimizer, sync = start(wrap)
            assert sync.steps_differ and not sync.depends_on_time and sync.statistics()["drops"] == 0
            assert run(model, optimizer, sync, 21) == ([4, 9, 14, 19] if rank == 2 else list(range(21)))
            with sync.averaged_model():
                require_equal_replicas(model)
            assert sync.step == 21
            saved = copy.deepcopy((sync.state_dict(), model.state_dict(), optimizer.state_dict()))
            run(model, optimizer, sync, 60)
            sync.finish()
            require_equal_replicas(model)
            assert loss_of(model, 0) < 0.3
            resumed, optimizer, sync = start(wrap)
            resumed.load_state_dict(saved[1])
            optimizer.load_state_dict(saved[2])
            sync.load_state_dict(saved[0])
            run(resumed, optimizer, sync, 60)
            sync.finish()
            assert torch.equal(values(resumed), values(model))

    run_ranks(3, body)


def test_all_shards_of_a_slow_replica_skip_the_same_steps():
    def body(rank):
        mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("replicate", "shard"))
        model = fully_shard(create(), mesh=mesh["shard"])
        optimizer, _ = adam(model)
        sync = synchronize(
            model, optimizer, "local:period=4:pace=1,0.5", across=mesh["replicate"].get_group()
        )
        taken = []
        train(
            model,
            optimizer,
            (taken.append(batch) or batch for batch in sync.batches(itertools.count(), until=12)),
        )
        sync.finish()
        assert len(taken) == (12 if rank < 2 else 6)
        require_equal_replicas(model, group=mesh["replicate"].get_group())

    run_ranks(4, body)


@pytest.mark.parametrize("method", ["local:period=8:delay=2:pace=auto+int4", "auto:pace=on"])
def test_measured_decisions_are_journaled_and_replayed(method, tmp_path):
    def trained(is_slow, **files):
        model = create()
        optimizer, scheduler = adam(model)
        sync = synchronize(model, optimizer, method, scheduler=scheduler, **files)
        # Rank 1 becomes slower and slower, until that shows in its pace however busy the machine is.
        batches, pace = itertools.count(), torch.ones(1)
        for turn in itertools.takewhile(lambda _: pace > 0.5, range(1, 40)):
            for batch in sync.batches(batches, until=32 * turn):
                time.sleep(0.01 * turn * is_slow)
                train(model, optimizer, [batch])
            pace.fill_(sync.statistics()["pace"])
            distributed.broadcast(pace, 1)
        sync.finish()
        return values(model).tolist(), pace.item(), sync.plan

    def body(rank):
        recorded = trained(rank == 1, journal=tmp_path / "journal")
        assert trained(False, replay=tmp_path / "journal") == recorded
        return recorded

    (_, _, plan), (_, pace, _) = run_ranks(2, body)
    assert pace <= 0.5 and ("pace=auto" in plan) == method.startswith("auto")
    assert "pace" in {json.loads(line)["event"] for line in (tmp_path / "journal").read_text().splitlines()}


def start_with_plan(sync, plan, step=0):
    state = sync.state_dict() | {"step": step}
    if "run" in state:  # in a site, only the leader has it
        state["run"] = json.dumps(json.loads(state["run"]) | {"plan": plan})
    sync.load_state_dict(state)


def test_auto_returns_to_bsp_if_it_can_merge_the_optimizers():
    cases = [
        (torch.optim.AdamW, {}, False, True),
        (torch.optim.SGD, {"momentum": 0.9}, False, True),
        (torch.optim.SGD, {}, False, True),
        (torch.optim.Adam, {"amsgrad": True}, False, False),
        (torch.optim.Adagrad, {}, False, False),
        (torch.optim.AdamW, {}, True, False),
    ]

    def body(rank):
        for kind, settings, has_scaler, returns in cases:
            model = create()
            model.rare = nn.Parameter(torch.ones(3))  # only rank 0 trains it
            optimizer = kind(model.parameters(), 0.01, **settings)
            scaler = torch.amp.GradScaler("cpu") if has_scaler else None
            # With this overhead, every review prefers bsp, however busy the machine is.
            with synchronize(model, optimizer, "auto:overhead=1e12", scaler=scaler) as sync:
                start_with_plan(sync, "local:period=2:delay=1:pace=1,0.5+int4")
                for batch in sync.batches(itertools.count(), until=30):
                    optimizer.zero_grad()
                    (loss_of(model, batch) + (model.rare.sum() if rank == 0 else 0)).backward()
                    optimizer.step()
                assert (sync.plan == "bsp") == returns, (kind, settings, sync.plan)
                if returns:
                    require_equal_replicas(model, f"{kind} {settings}")

    run_ranks(2, body)


def test_a_replica_that_diverges_before_the_return_to_bsp_gets_the_merged_optimizer():
    def train_with_divergence(rank, bad_step):
        """Returns the step after which the plan is bsp, and Adam's count of steps then."""
        model = create()
        optimizer = torch.optim.Adam(model.parameters(), 0.01)
        with synchronize(model, optimizer, "auto:overhead=1e12") as sync:
            start_with_plan(sync, "local:period=2+int4")
            while sync.plan != "bsp":
                optimizer.zero_grad()
                (
                    loss_of(model, sync.step) * (math.nan if (rank, sync.step) == (1, bad_step) else 1)
                ).backward()
                optimizer.step()
            assert sync.statistics()["drops"] == (rank == 1 and bad_step is not None)
            return sync.step, optimizer.state[model[0].weight]["step"].item()

    def body(rank):
        last_step, _ = train_with_divergence(rank, None)
        return [train_with_divergence(rank, last_step - back) for back in (1, 2, 3)]

    first, second = run_ranks(2, body)
    assert first == second and all(count > 0 for _, count in first)


def test_auto_keeps_to_local_steps_with_a_scaler_that_it_does_not_know(capfd):
    def body(rank):
        model = WRAPPERS[1](create())
        optimizer = torch.optim.SGD(model.parameters(), 0.01, momentum=0.9)
        scaler = torch.amp.GradScaler("cpu", init_scale=2.0**rank)  # as after an overflow on one rank
        with synchronize(model, optimizer, "auto:overhead=1e12") as sync:
            start_with_plan(sync, "local:period=1+int4")
            for _ in range(2):
                for batch in sync.batches(itertools.count(), until=sync.step + 20):
                    optimizer.zero_grad()
                    scaler.scale(loss_of(model, batch)).backward()
                    scaler.step(optimizer)
                    scaler.update()
                assert sync.plan.startswith("local")
                sync.load_state_dict(sync.state_dict())
        require_equal_replicas(model)

    run_ranks(2, body)
    assert capfd.readouterr().err.count("the replicas differ after the return to bsp") == 1


def test_the_engine_decides_from_facts_whether_auto_may_return_to_bsp():
    def body(_):
        scaler = torch.amp.GradScaler("cpu")
        for method, make, facts, may_return, lists_step_counts in (
            ("auto", torch.optim.AdamW, {}, True, True),
            ("auto", torch.optim.SGD, {}, True, False),
            ("auto", torch.optim.RMSprop, {}, False, False),
            ("auto", torch.optim.AdamW, {"scaler": scaler}, False, False),
            ("auto", torch.optim.AdamW, {"scales_loss": True}, False, False),
            ("auto:back-to-bsp=auto", torch.optim.AdamW, {"scales_loss": True}, False, False),
            ("auto:back-to-bsp=on", torch.optim.AdamW, {"scales_loss": True}, True, True),
            ("auto:back-to-bsp=on", torch.optim.RMSprop, {}, True, False),
            ("auto:back-to-bsp=off", torch.optim.AdamW, {}, False, False),
            ("local", torch.optim.AdamW, {}, False, False),
        ):
            model = create()
            with synchronize(model, make(model.parameters()), method, **facts) as sync:
                run = sync._run
                found = run.method, run.own_engine.traits().may_return_to_bsp, bool(run.replica._step_counts)
                assert found == (method, may_return, lists_step_counts), (make, facts)

    run_ranks(2, body)


def test_a_state_of_auto_with_other_options_resumes_from_replica_0_and_says_so():
    def body(rank):
        lines = []
        model = create()
        optimizer, _ = adam(model)
        with synchronize(model, optimizer, "auto:back-to-bsp=off") as sync:
            start_with_plan(sync, "local:period=8")
            train(model, optimizer, range(3))
            state = sync.state_dict()
        logging.getLogger("tutti").addFilter(lambda record: lines.append(record.getMessage()))
        with synchronize(model, optimizer, "auto:back-to-bsp=auto", scales_loss=True) as sync:
            sync.load_state_dict(state)
            model(torch.ones(1, 8))
            assert (sync.step, sync.plan) == (3, "local:period=8")
            require_equal_replicas(model)
        return lines

    [line], other_lines = run_ranks(2, body)
    assert "at step 3 from the model of replica 0" in line and "of 'auto:back-to-bsp=off:" in line
    assert not other_lines


def test_ranks_must_agree_on_whether_auto_may_return_to_bsp():
    def body(rank):
        model = create()
        with pytest.raises(torch.distributed.DistBackendError, match="back-to-bsp"):
            synchronize(model, torch.optim.SGD(model.parameters()), "auto", scales_loss=rank == 1)

    run_ranks(2, body)


def test_only_methods_that_weight_replicas_take_a_batch_size():
    def body(_):
        model = create()
        optimizer = torch.optim.SGD(model.parameters())
        for method in ("bsp", "local:warmup=2", "diloco", "auto"):
            synchronize(model, optimizer, method, batch_size=4).finish()
        for method in ("easgd", "gossip", "selsync"):
            with pytest.raises(ValueError, match="does not weight replicas by batch_size="):
                synchronize(model, optimizer, method, batch_size=4)

    run_ranks(2, body)


def test_auto_without_a_return_takes_members_with_and_without_a_scaler(tmp_path):
    def body(rank):
        model = create()
        optimizer, _ = adam(model)
        scaler = torch.amp.GradScaler("cpu", init_scale=1.0, enabled=rank == 1)
        members = Membership(str(tmp_path), expected_ranks=2)
        with synchronize(model, optimizer, "auto:back-to-bsp=off", across=members, scaler=scaler):
            scaler.scale(model(torch.full((8,), 1.0 + rank)).sum()).backward()
            scaler.step(optimizer)
            scaler.update()
        return values(model).tolist()

    first, second = run_ranks(2, body, join=lambda *_: torch.set_num_threads(1))
    assert first == second


@pytest.mark.long("torch")
def test_auto_is_back_at_bsp_after_a_cold_start():
    def body(rank):
        model = WRAPPERS[1](create())
        optimizer, scheduler = adam(model)
        with synchronize(model, optimizer, "auto:overhead=0.2", scheduler=scheduler) as sync:
            has_left = False
            # The return takes about a dozen periods. The overhead leaves room for a busy machine.
            for _ in range(50):
                for batch in sync.batches(itertools.count(), until=sync.step + 8):
                    time.sleep(0.4 if rank == 1 and not has_left else 0.1)
                    train(model, optimizer, [batch])
                has_left |= sync.plan.startswith("local")
                if has_left and sync.plan.startswith("bsp"):
                    break
            assert has_left and sync.plan.startswith("bsp"), sync.plan
            require_equal_replicas(model)

    run_ranks(2, body)


@pytest.mark.parametrize("factor", [math.nan, 1e30])
def test_a_diverged_replica_restarts_with_a_new_optimizer_and_healthy_statistics(factor, capfd):
    def body(rank):
        for method in ("local:period=4", "local:period=4:fragments=2:delay=1+int4"):
            model = create(nn.BatchNorm1d)
            optimizer = torch.optim.Adam(model.parameters(), 0.02, amsgrad=True)
            sync = synchronize(model, optimizer, method)
            train(model, optimizer, range(9))
            if rank == 1:
                model[0].weight.data.mul_(factor)
            train(model, optimizer, range(9, 80))
            sync.finish()
            assert sync.statistics()["drops"] == (rank == 1)
            state = optimizer.state[model[0].weight]
            assert (state["step"] < 80) == (rank == 1) and state["max_exp_avg_sq"].max() < 100
            require_equal_replicas(model)
            assert loss_of(model.eval(), 0) < 0.3

    run_ranks(3, body)
    assert capfd.readouterr().err.count("the replica of rank 1") == 4  # on rank 0 and on rank 1


def test_a_member_that_stays_bad_gets_an_error_and_the_others_finish(tmp_path):
    def body(rank):
        model = create()
        optimizer, _ = adam(model)
        members = Membership(str(tmp_path), expected_ranks=3)
        sync = synchronize(model, optimizer, "local:period=4:delay=1+int4", across=members)
        try:
            while sync.step < 60:
                x = torch.randn(16, 8)
                optimizer.zero_grad()
                (
                    (model(x)[:, 0] - x[:, 0]).square().mean()
                    * (math.nan if rank == 0 and sync.step > 10 else 1)
                ).backward()
                optimizer.step()
        except ValueError as error:
            return str(error)
        sync.finish()
        return values(model).tolist()

    error, first, second = run_ranks(3, body, join=lambda *_: torch.set_num_threads(1))
    assert "diverged 3 times" in error and first == second and all(map(math.isfinite, first))


def test_bsp_names_the_rank_of_a_gradient_that_is_not_finite(capfd):
    def body(rank):
        model = create()
        optimizer, _ = adam(model)
        sync = synchronize(model, optimizer)
        for step in range(8):
            optimizer.zero_grad()
            if (rank, step) == (2, 3):
                model[0].bias.register_hook(
                    lambda gradient: gradient.index_fill(0, torch.tensor(1), math.nan)
                )
            loss_of(model, step).backward()
            optimizer.step()
        with pytest.raises(ValueError, match="not finite"):
            sync.finish()

    run_ranks(3, body)
    [line] = [line for line in capfd.readouterr().err.splitlines() if "the gradient of" in line]
    assert "[rank 2 of 3" in line and "step 4: the gradient of '0.bias'" in line


def test_a_codec_in_the_method_gets_its_advice():
    def body(_):
        model = create()
        with pytest.warns(UserWarning, match="use momentum=0"):
            synchronize(model, torch.optim.SGD(model.parameters(), 0.1, momentum=0.9), "bsp+dgc").finish()

    run_ranks(1, body)


def test_a_nan_in_one_shard_does_not_pass_back_and_forth_between_the_shards():
    def body(rank):
        mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("replicate", "shard"))
        for bad_step in range(8, 12):
            model = fully_shard(create(), mesh=mesh["shard"])
            optimizer, _ = adam(model)
            sync = synchronize(
                model,
                optimizer,
                "local:period=4:fragments=4:delay=1+int4",
                across=mesh["replicate"].get_group(),
            )
            train(model, optimizer, range(bad_step))
            loss_of(model, bad_step).backward()
            if rank == 3:
                model[0].weight.grad.to_local()[0, 0] = math.nan
            optimizer.step()
            train(model, optimizer, range(bad_step + 1, 24))
            sync.finish()
            assert sync.statistics()["drops"] <= (rank >= 2) and values(model).isfinite().all()

    run_ranks(4, body)
