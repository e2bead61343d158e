"""What a training loop sees between backward() and step() in an elastic run, against one process."""

import contextlib
import functools
import os

import pytest
import torch
from backward_test import Wide
from membership_test import processes  # noqa: F401 (a fixture)
from ranks import PATIENCE, PROCESSES, run_ranks, wait_until
from sites_test import Job, start_site
from torch.amp import GradScaler

from tutti_torch import Membership, synchronize

STEPS = 6


def plain_gradient(model):
    return [getattr(each.grad, "full_tensor", each.grad.detach)() for each in model.parameters()]


def clip(model):
    """Unlike clip_grad_norm_(), this accepts a mix of DTensors and tensors."""
    norm = torch.cat([each.flatten() for each in plain_gradient(model)]).norm().item()
    for parameter in model.parameters():
        parameter.grad.mul_(min(1, 0.1 / norm))
    return norm


def expected(workers_in_step):
    """Returns the parameters and the norms of one process with the batches of these workers."""

    def body(_):
        job = Job("one process")
        optimizer = torch.optim.SGD(job.model.parameters(), 0.5)
        norms = []
        for step, workers in enumerate(workers_in_step):
            optimizer.zero_grad()
            if workers:
                (sum(job.loss(10 * step + worker) for worker in workers) / len(workers)).backward()
                norms.append(clip(job.model))
                optimizer.step()
        return job.values().tolist(), norms

    values, norms = run_ranks(1, body)[0]
    return pytest.approx(values, abs=1e-5), pytest.approx(norms, rel=1e-4)


def train(store, worker, kind="one process", method="bsp", steps=STEPS, passes=1):
    job = Job(kind)
    optimizer = torch.optim.SGD(job.model.parameters(), 0.5)
    norms = []
    members = Membership(store, expected_ranks=2)
    with synchronize(job.model, optimizer, method, across=members, batch_size=12) as sync:
        while sync.step < steps:
            optimizer.zero_grad()
            with pytest.warns(match="no_sync") if passes > 1 and not norms else contextlib.nullcontext():
                for _ in range(passes):
                    (job.loss(10 * sync.step + worker, job.divides_batch) / passes).backward()
            norms.append(clip(job.model))
            optimizer.step()
        assert sync.statistics()["exchanges"] == steps
    return job.values().tolist(), norms


@pytest.mark.parametrize(
    ("kind", "method", "passes"),
    [("ddp", "local:warmup=20", 1), ("fsdp", "bsp", 2), ("tensor", "auto:overhead=1e12", 2)],
)
def test_clipping_sees_the_mean_of_all_workers(processes, tmp_path, kind, method, passes):  # noqa: F811
    worker = functools.partial(train, tmp_path / "store", method=method, passes=passes)
    start_site(processes, tmp_path, 1, lambda: worker(0))
    start_site(processes, tmp_path, 2, lambda: worker(1, kind))
    assert processes.results() == [expected([(0, 1)] * STEPS)] * 3


def test_a_worker_without_data_applies_the_clipped_gradient(processes, tmp_path):  # noqa: F811
    processes.start(lambda: train(tmp_path, 0))
    processes.start(lambda: train(tmp_path, 1, steps=2))
    (values, norms), (of_idle, _) = processes.results()
    assert (values, norms) == expected([(0, 1)] * 2 + [(0,)] * (STEPS - 2))
    assert of_idle == values


def test_a_worker_that_steps_without_backward_applies_the_clipped_gradient(processes, tmp_path):  # noqa: F811
    def body(worker, runs_backward):
        job = Job("one process")
        members = Membership(tmp_path / str(runs_backward), expected_ranks=2)
        with synchronize(job.model, job.optimizer, across=members) as sync:
            while (step := sync.step) < STEPS:
                job.optimizer.zero_grad()
                has_loss = (worker, step) != (1, 2)
                if has_loss or runs_backward:
                    (job.loss(10 * step + worker) * has_loss).backward()
                    clip(job.model)
                job.optimizer.step()
        return job.values().tolist()

    for runs_backward in (False, True):
        for worker in range(2):
            processes.start(functools.partial(body, worker, runs_backward))
    *others, last = processes.results()
    assert others == [last] * 3


@pytest.mark.parametrize("is_fused", [False, True])
def test_workers_with_other_loss_scales_skip_the_same_step(processes, tmp_path, is_fused):  # noqa: F811
    def body(worker):
        job = Job("one process")
        optimizer = torch.optim.SGD(job.model.parameters(), 0.5, fused=is_fused)
        scaler = GradScaler("cpu", enabled=worker == 0)
        members = Membership(tmp_path, expected_ranks=2)
        norms = []
        with synchronize(job.model, optimizer, scaler=scaler, across=members) as sync:
            while (step := sync.step) < STEPS:
                optimizer.zero_grad()
                factor = torch.inf if (worker, step) == (0, 2) else 1
                scaler.scale(factor * job.loss(10 * step + worker)).backward()
                scaler.unscale_(optimizer)
                if step != 2:
                    norms.append(clip(job.model))
                scaler.step(optimizer)
                scaler.update()
        return job.values().tolist(), norms

    for worker in range(2):
        processes.start(functools.partial(body, worker))
    assert processes.results() == [expected([() if step == 2 else (0, 1) for step in range(STEPS)])] * 2


def test_a_scaler_that_the_program_has_not_passed_is_found(processes, tmp_path):  # noqa: F811
    def body(worker):
        job = Job("one process")
        optimizer = torch.optim.SGD(job.model.parameters(), 0.5)
        kind = type("DerivedScaler", (GradScaler,), {}) if worker else GradScaler
        scaler = kind("cpu", init_scale=64.0**worker)
        norms = []
        with synchronize(job.model, optimizer, across=Membership(tmp_path, expected_ranks=2)) as sync:
            while sync.step < STEPS:
                optimizer.zero_grad()
                scaler.scale(job.loss(10 * sync.step + worker)).backward()
                scaler.unscale_(optimizer)
                norms.append(clip(job.model))
                scaler.step(optimizer)
                scaler.update()
        return job.values().tolist(), norms

    for worker in range(2):
        processes.start(functools.partial(body, worker))
    assert processes.results() == [expected([(0, 1)] * STEPS)] * 2


@pytest.mark.filterwarnings("ignore:.*no_sync")
def test_a_worker_with_more_backward_passes_is_refused(processes, tmp_path):  # noqa: F811
    def body(worker):
        job = Job("one process")
        optimizer = torch.optim.SGD(job.model.parameters(), 0.5)
        with synchronize(job.model, optimizer, across=Membership(tmp_path, expected_ranks=2)) as sync:
            while sync.step < STEPS:
                optimizer.zero_grad()
                for _ in range(1 + worker):
                    job.loss(10 * sync.step + worker).backward()
                optimizer.step()
        return sync.step

    def accumulate():
        with pytest.raises(RuntimeError, match="more backward passes than .*no_sync"):
            body(1)

    processes.start(lambda: body(0))
    processes.start(accumulate)
    assert processes.results() == [STEPS, None]


def test_the_exchange_begins_in_backward_and_a_worker_can_save_after_ctrl_c(processes, tmp_path):  # noqa: F811
    def body():
        os.environ["TUTTI_SHM"] = "off"  # only messages count as sent bytes
        model = Wide()
        optimizer = torch.optim.SGD(model.parameters(), 0.01)
        sync = synchronize(model, optimizer, across=Membership(tmp_path, expected_ranks=2))
        while sync.step < 2:
            model(torch.ones(Wide.WIDTH)).backward()
            optimizer.step()
        before = sync.statistics()["sent_bytes"]

        def interrupt(_):
            wait_until(lambda: sync.statistics()["sent_bytes"] > before + model[0].weight.nbytes / 2)
            raise KeyboardInterrupt

        model[0].weight.register_hook(interrupt)
        with pytest.raises(KeyboardInterrupt):
            model(torch.ones(Wide.WIDTH)).backward()
        with sync.averaged_model():
            step = sync.state_dict()["step"]
        sync.finish()
        return step

    processes.start(body)
    processes.start(body)
    assert processes.results() == [2, 2]


@pytest.mark.parametrize("steps_per_epoch", [1, 3, 100])
def test_a_newcomer_is_refused_if_its_scheduler_is_behind(processes, tmp_path, steps_per_epoch):  # noqa: F811
    has_begun = PROCESSES.Event()

    def body(is_newcomer):
        job = Job("one process")
        scheduler = torch.optim.lr_scheduler.StepLR(job.optimizer, 8)
        members = Membership(tmp_path)
        with synchronize(job.model, job.optimizer, across=members) as sync:
            while sync.step < 12:
                if sync.step == 5 and not is_newcomer and not has_begun.is_set():
                    has_begun.set()
                    wait_until(members._engine.someone_waits)
                job.take_step(sync.step)
                if sync.step % steps_per_epoch == 0:
                    scheduler.step()
        return sync.step

    def arrive():
        refusal = pytest.raises(RuntimeError, match="at step [67], but its scheduler is at 0 .*scheduler=")
        with refusal if steps_per_epoch < 100 else contextlib.nullcontext():
            body(True)

    processes.start(lambda: body(False))
    assert has_begun.wait(PATIENCE)
    processes.start(arrive)
    assert processes.results() == [12, None]
