"""Elastic runs on machines that are taken away: notices, stops, resumes, and the data of the members."""

import collections
import contextlib
import itertools
import json
import os
import signal
import subprocess
import sys
import time
import warnings

import pytest
import torch
from membership_test import processes  # noqa: F401 (a fixture)
from programs import TUTTI, execute
from ranks import PATIENCE, PROCESSES, run_ranks, wait_until
from sites_test import start_site
from torch import distributed
from torch.utils.data import DataLoader

import tutti_torch
from tutti_torch import Membership, synchronize

# ruff: noqa: F811 (the fixture)

STEPS = 40


def status(store):
    return json.loads(execute(TUTTI, "status", store, "--json").stdout or '{"members": []}')


def alone(count, body):
    """Runs processes that are no job."""
    return run_ranks(count, body, join=lambda *_: None)


class Ramp(torch.nn.Module):
    """Its gradient is -1, so its weight counts the steps that the model has."""

    def __init__(self, size=4):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(size))
        self.optimizer = torch.optim.SGD(self.parameters(), lr=1)

    def forward(self, factor=1.0):
        return -factor * self.weight.sum()

    def take_step(self, factor=1.0):
        self.optimizer.zero_grad()
        self(factor).backward()
        self.optimizer.step()


# ---- Loops of the program


@pytest.mark.parametrize("method", ["bsp", "local:period=8:delay=2:outer-momentum=0"])
@pytest.mark.parametrize("ending", ["finish", "leave", "request_stop"])
def test_a_run_that_ends_early_is_resumed_without_losing_a_step(processes, tmp_path, method, ending):
    have_saved = PROCESSES.Barrier(3)

    def life(is_first):
        rank = 1 + distributed.get_rank() if distributed.is_initialized() else 0
        model = Ramp()
        members = Membership(tmp_path / "store", min_ranks=2)
        planned = 0 if ending == "request_stop" else STEPS
        with synchronize(model, model.optimizer, method, across=members, steps=planned) as sync:
            for part, state in zip((model, sync), () if is_first else torch.load(tmp_path / f"{rank}.pt")):
                part.load_state_dict(state)
            first_step = sync.step
            for _ in sync.batches(itertools.count(), until=13 if is_first and planned else STEPS):
                if sync.step == 9 and rank == 2 and ending == "request_stop":
                    sync.request_stop()
                model.take_step()
            torch.save([model.state_dict(), sync.state_dict()], tmp_path / f"{rank}.pt")
            if is_first and ending == "leave":
                have_saved.wait(PATIENCE)
                sync.leave()
        return first_step, sync.step, round(model.weight[0].item(), 3)

    def run(is_first):
        for size in (1, 2):
            start_site(processes, tmp_path, size, lambda: life(is_first))
        results = processes.results()
        assert results == results[:1] * 3
        return *results[0], status(tmp_path / "store")["state"]

    _, step, weight, state = run(is_first=True)
    assert 9 < step == weight < STEPS and state == "stopped"
    assert run(is_first=False) == (step, STEPS, STEPS, "complete")


@pytest.mark.parametrize("method", ["bsp", "local:period=8:outer-momentum=0"])
def test_a_site_that_leaves_and_lives_on_holds_up_nobody(processes, tmp_path, method):
    is_complete = PROCESSES.Event()

    def life():
        model = Ramp()
        members = Membership(tmp_path / "store", expected_ranks=2, host_timeout=600)
        with synchronize(model, model.optimizer, method, across=members, steps=STEPS) as sync:
            for _ in sync.batches(itertools.count(), until=STEPS):
                model.take_step()
                if sync.step == 11 and distributed.is_initialized():
                    assert sorted(each["ranks"] for each in status(tmp_path / "store")["members"]) == [1, 2]
                    sync.leave()
                    assert is_complete.wait(PATIENCE)
        is_complete.set()
        return model.weight[0].item()

    for size in (1, 2):
        start_site(processes, tmp_path, size, life)
    assert processes.results() == pytest.approx([STEPS, 11, 11])


@pytest.mark.parametrize("method", ["bsp", "local:period=1:outer-momentum=0"])
@pytest.mark.parametrize("ending", ["leave", "request_stop"])
@pytest.mark.parametrize(("size", "steps"), [(1, 0), (1, 9), (2, 0), (2, 9)])
def test_a_notice_ends_the_wait_for_min_ranks(processes, tmp_path, method, ending, size, steps):
    have_trained = PROCESSES.Barrier(size + 1)

    def life(leaves_first=False):
        def on_wait(has_too_few):
            if has_too_few and (steps == 0 or members.generation > 0):
                getattr(sync, ending)()

        model = Ramp()
        members = Membership(tmp_path / "store", min_ranks=2, on_wait=on_wait)
        with synchronize(model, model.optimizer, method, across=members, steps=STEPS) as sync:
            if steps > 0:
                for _ in sync.batches(itertools.count(), until=steps):
                    model.take_step()
                have_trained.wait(PATIENCE)
            if leaves_first:
                return sync.leave()
            while not sync.is_stopped:
                model.take_step()
            return sync.state_dict()["step"], model.weight[0].item()

    start_site(processes, tmp_path, size, life)
    if steps > 0:
        start_site(processes, tmp_path, 1, lambda: life(leaves_first=True))
    [(step, weight)] = set(processes.results()[:size])
    # A local step needs no other member, so one more may precede the wait.
    assert step == weight and step in ({steps} if method == "bsp" or steps == 0 else {steps, steps + 1})
    assert status(tmp_path / "store")["state"] == "stopped"


def test_training_on_after_a_notice_has_ended_the_wait_is_an_error(tmp_path):
    def body(_):
        model = Ramp()
        members = Membership(tmp_path, min_ranks=2, on_wait=lambda _: sync.leave())
        sync = synchronize(model, model.optimizer, "bsp", across=members, steps=STEPS)
        model.take_step()
        with pytest.raises(RuntimeError, match="has left the run after step 0.*sync.is_stopped"):
            model.take_step()
        return model.weight[0].item()

    assert alone(1, body) == [0]


@pytest.mark.parametrize("method", ["bsp", "local:period=4:pace=1,0.5,1", "async"])
def test_one_rank_stops_a_fixed_job(method):
    def body(rank, planned_end=None):
        model = Ramp()
        with synchronize(model, model.optimizer, method) as sync:
            with pytest.raises(RuntimeError, match="needs a Membership"):
                sync.leave()
            for _ in range(2):
                for batch in sync.batches(
                    range(2) if rank == 2 else itertools.count(), until=planned_end or 10**9
                ):
                    if rank == 1 and batch == 5 and not planned_end:
                        sync.request_stop()
                    model.take_step()
                assert sync.is_stopped == (not planned_end)
        return sync.step, model.weight[0].item()

    [(step, weight)] = set(run_ranks(3, body))
    if method != "async":
        assert 5 < step <= 16 and set(run_ranks(3, lambda rank: body(rank, step))) == {(step, weight)}


@pytest.mark.parametrize("uses_until", [False, True])
def test_a_loop_whose_step_skips_values_gets_one_warning(tmp_path, uses_until):
    def body(_):
        model = Ramp()
        members = Membership(tmp_path, min_ranks=2)
        with (
            warnings.catch_warnings(record=True) as caught,
            synchronize(model, model.optimizer, "local:pace=1,0.5", across=members) as sync,
        ):
            warnings.simplefilter("always")
            while sync.step < STEPS:
                for _ in sync.batches(itertools.count(), until=sync.step + 2) if uses_until else [0]:
                    model.take_step()
        return sum("sync.step skips values" in str(each.message) for each in caught)

    assert sorted(alone(2, body)) == [0, 0 if uses_until else 1]


@pytest.mark.parametrize("method", ["bsp", "local:period=4", "local:period=4:delay=1+int4"])
def test_only_a_member_with_the_data_of_another_is_warned(tmp_path, capfd, method):
    def body(number):
        model = Ramp()
        torch.manual_seed(min(number, 1))
        with synchronize(model, model.optimizer, method, across=Membership(tmp_path, min_ranks=3)):
            for factor in torch.rand(STEPS):
                model.take_step(factor)

    alone(3, body)
    assert capfd.readouterr().err.count("seems to train on the same batches") == 1


@pytest.mark.parametrize("leaves", [False, True])
def test_the_status_tells_a_failed_program_from_one_that_has_left(tmp_path, leaves):
    def body(_):
        model = Ramp()
        with (
            contextlib.suppress(MemoryError),
            synchronize(model, model.optimizer, "local", across=Membership(tmp_path)) as sync,
        ):
            model.take_step()
            if leaves:
                sync.leave()
            raise MemoryError

    alone(1, body)
    findings = status(tmp_path)["findings"]
    assert ["its program has failed" in each for each in findings] == ([] if leaves else [True])


def test_the_status_shows_a_download_a_pause_and_a_slow_member(processes, tmp_path):
    may_train = PROCESSES.Event()
    is_seen = PROCESSES.Event()

    def life(seconds):
        model = Ramp(140_000)
        with synchronize(model, model.optimizer, "local:period=4", across=Membership(tmp_path)) as sync:
            for _ in sync.batches(itertools.count()):
                assert may_train.wait(3 * PATIENCE)
                time.sleep(seconds)
                model.take_step()
                if is_seen.is_set():
                    sync.request_stop()

    def await_states(*states):
        wait_until(lambda: tuple(each["state"] for each in status(tmp_path)["members"]) == states)

    processes.start(lambda: life(0))
    await_states("busy")
    processes.start(lambda: life(0.2))
    await_states("busy", "downloading")
    wait_until(lambda: status(tmp_path)["members"][0]["is_uploading"])
    may_train.set()
    await_states("training", "slow")
    is_seen.set()
    assert len(processes.results()) == 2


def test_a_worker_of_a_loader_and_its_subprocess_can_still_be_terminated(tmp_path):
    def end_subprocess(_):
        with subprocess.Popen(["sleep", str(PATIENCE)]) as process:
            process.terminate()
        return process.returncode

    def body(_):
        Membership(tmp_path)
        batches = iter(DataLoader([0], num_workers=1, collate_fn=end_subprocess))
        status_of_subprocess = next(batches)
        [worker] = PROCESSES.active_children()
        worker.terminate()
        worker.join(PATIENCE)
        return status_of_subprocess, worker.exitcode

    assert alone(1, body) == [(-signal.SIGTERM, 0)]


LOADING_PROGRAM = """
import multiprocessing, os, signal, subprocess, sys
import torch
import tutti_torch

def give_notice():
    subprocess.run(["sh", "-c", "trap '' TERM; kill 0"], check=True)

def load(loader):
    batches = iter(loader)
    if "own" not in sys.argv:
        give_notice()  # a spawned worker is still importing PyTorch
    found = [next(batches)]
    give_notice()
    return found + list(batches)

if __name__ == "__main__":
    os.setsid()
    signal.signal(signal.SIGTERM, lambda *_: None)
    store, default, chosen = sys.argv[1:]
    multiprocessing.set_start_method(default)
    if chosen == "own":
        chosen = type("Own", (multiprocessing.context.ForkContext,), {})()
    loader = torch.utils.data.DataLoader(
        range(8), batch_size=None, num_workers=1, multiprocessing_context=chosen or None
    )
    members = tutti_torch.Membership(store)
    if not chosen:  # a loader without workers accepts the settings of another one
        torch.utils.data.DataLoader(range(8), multiprocessing_context=loader.multiprocessing_context)
    print("batches:", load(loader))
    unused = iter(loader)  # its worker must not keep the program from ending
    give_notice()
"""


@pytest.mark.parametrize(
    "default, chosen", [("fork", ""), ("fork", "spawn"), ("fork", "own"), ("forkserver", "")]
)
def test_the_workers_of_a_loader_survive_a_notice_to_the_process_group(tmp_path, default, chosen):
    program = tmp_path / "program.py"
    program.write_text(LOADING_PROGRAM)
    command = [sys.executable, program, tmp_path / "store", default, chosen]
    output = subprocess.run(command, check=False, capture_output=True, text=True, timeout=10 * PATIENCE)
    assert (output.returncode, output.stdout) == (0, f"batches: {list(range(8))}\n"), output.stderr
    assert ("are spawned instead" in output.stderr) == (default == "forkserver")


def test_a_worker_does_not_outlive_a_program_that_is_killed_while_it_starts(tmp_path):
    program = tmp_path / "program.py"
    program.write_text(LOADING_PROGRAM.replace("found = [next(batches)]", "os.kill(os.getpid(), 9)"))
    command = [sys.executable, program, tmp_path / "store", "spawn", ""]
    # The worker has the same pipe, so this waits for it too.
    output = subprocess.run(command, check=False, stdout=subprocess.PIPE, timeout=10 * PATIENCE)
    assert output.returncode == -signal.SIGKILL


# ---- The Trainer

Life = collections.namedtuple("Life", "first_step last_step weight samples saves")
SAMPLES = [{"x": torch.tensor(each)} for each in range(20_000)]


class Crash(Exception):
    pass


def crash(*_, **__):
    raise Crash


def give_notice():
    """Sends SIGTERM as launchers do: from outside, and also to the workers of loaders."""
    workers = [each.pid for each in PROCESSES.active_children()]
    execute("sh", "-c", 'kill "$@"', "sh", *workers, os.getpid())


def fit_trainer(folder, members, method, has_notice, stop_step=None, adapt=lambda _: None):
    import transformers

    class Model(Ramp):
        def forward(self, x):
            steps.append(trainer.state.global_step)
            samples.extend(x.tolist())
            if steps[-1] == stop_step:
                callbacks[0].sync.request_stop()
            if has_notice(steps[-1]):
                manager = signal.getsignal(signal.SIGTERM).__self__
                manager.kill_wait = 0
                give_notice()
                wait_until(lambda: manager.is_checkpoint_requested)
            loss = super().forward()
            return {"loss": loss - loss.detach() + 1}

    steps = []
    samples = []
    model = Model()
    settings = transformers.TrainingArguments(
        folder,
        max_steps=STEPS,
        save_steps=10,
        logging_steps=10,
        max_grad_norm=0,
        lr_scheduler_type="constant",
        data_seed=1,
        dataloader_num_workers=1,
        enable_jit_checkpoint=True,
        use_cpu=True,
        disable_tqdm=True,
        report_to=[],
    )
    callbacks = [tutti_torch.trainer_callback(method, across=members)]
    trainer = transformers.Trainer(
        model, settings, train_dataset=SAMPLES, callbacks=callbacks, optimizers=(model.optimizer, None)
    )
    adapt(trainer)
    with contextlib.suppress(Crash):
        trainer.train(tutti_torch.last_checkpoint(folder))
    assert all(each.get("loss", 1) == pytest.approx(1) for each in trainer.state.log_history)
    first_step = min(steps, default=None)
    return Life(
        first_step, trainer.state.global_step, model.weight[0].item(), samples, len(os.listdir(folder))
    )


@pytest.fixture
def fit(processes, tmp_path):
    """Returns a function that runs two members with one script. has_notice(member, step) sends SIGTERM."""
    import frameworks_test  # noqa: F401 (imports the frameworks before the fork, or skips the test)

    def life(number, method, has_notice, options):
        warnings.filterwarnings("error", "synchronize|tutti: the checkpoint")
        members = Membership(tmp_path / "store", expected_ranks=2, host_timeout=600)
        folder = tmp_path / str(number)
        method = method.replace("local", "local:outer-momentum=0")  # so that the weight counts the steps
        return fit_trainer(folder, members, method, lambda step: has_notice(number, step), **options)

    def run(method, has_notice=lambda *_: False, **options):
        for number in range(2):
            processes.start(lambda number=number: life(number, method, has_notice, options))
        return processes.results()

    return run


def test_the_script_of_the_trainer_resumes_after_notices_with_new_samples(fit, tmp_path):
    first = fit("local:period=4", lambda number, step: step >= (12, 24)[number])
    assert [(each.last_step, each.weight) for each in first] == [(13, 13), (25, 25)]
    assert status(tmp_path / "store")["state"] == "stopped"

    second = fit("local:period=4")
    assert [(each.first_step, each.last_step) for each in second] == [(25, STEPS)] * 2
    assert [each.weight for each in second] == pytest.approx([STEPS] * 2)
    assert status(tmp_path / "store")["state"] == "complete"
    samples = [sample for each in first + second for sample in each.samples]
    assert len(set(samples)) > 0.9 * len(samples)


def test_the_trainer_saves_at_a_stop_and_resumes_there(fit, tmp_path):
    first = fit("local:period=4", stop_step=13)
    assert [(each.last_step, each.weight) for each in first] == [(16, 16)] * 2
    assert status(tmp_path / "store")["state"] == "stopped"
    assert [(each.first_step, each.weight) for each in fit("local:period=4")] == [(16, STEPS)] * 2


def test_a_trainer_with_its_own_flow_callback_follows_the_run(fit):
    import transformers

    class OwnFlow(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            control.should_training_stop = state.global_step >= STEPS

    def replace_flow(trainer):
        trainer.remove_callback(transformers.DefaultFlowCallback)
        trainer.add_callback(OwnFlow)

    lives = fit("local:period=8:pace=1,0.25", adapt=replace_flow)
    assert sorted(len(each.samples) for each in lives) == [8 * STEPS // 4, 8 * STEPS]


def test_a_crash_leaves_the_last_complete_checkpoint_in_place(fit):
    fit("local:period=4", lambda _, step: step == 25 and crash())
    assert [(each.first_step, each.weight) for each in fit("local:period=4")] == [(20, STEPS)] * 2


def test_a_run_that_has_crashed_after_its_last_checkpoint_ends_without_a_step(fit, tmp_path):
    def crash_in_finish(_):
        tutti_torch.Synchronizer.finish = crash

    fit("local:period=16", adapt=crash_in_finish)
    assert status(tmp_path / "store")["state"] == "stopped"
    assert [each[:3] for each in fit("local:period=16")] == [(None, STEPS, STEPS)] * 2
    assert status(tmp_path / "store")["state"] == "complete"


def test_a_checkpoint_of_the_trainer_that_looks_complete_has_the_state_of_tutti(fit):
    fit("local:period=4", adapt=lambda trainer: setattr(trainer.callback_handler, "on_save", crash))
    assert [each.first_step for each in fit("local:period=4")] == [10, 10]


def test_a_trainer_saves_if_a_failed_step_has_used_up_its_last_batch(fit, tmp_path):
    def one_epoch(trainer):
        trainer.train_dataset = SAMPLES[: 8 * STEPS]

    survivor, _ = fit("bsp", lambda number, step: (number, step) == (1, 5) and crash(), adapt=one_epoch)
    assert survivor.last_step == STEPS - 1
    assert tutti_torch.last_checkpoint(tmp_path / "0").endswith(f"checkpoint-{STEPS - 1}")


def test_the_trainer_saves_as_often_on_a_slow_member(fit):
    slow, fast = sorted(fit("local:period=8:pace=1,0.25"), key=lambda each: len(each.samples))
    assert 4 * len(slow.samples) == len(fast.samples)
    assert slow.saves == fast.saves == STEPS // 10


def test_the_notice_of_one_rank_makes_its_site_save_and_leave(tmp_path):
    from frameworks_test import set_variables

    def body(rank):
        set_variables(rank)
        members = Membership(tmp_path / "store")
        return fit_trainer(tmp_path / "site", members, "local", lambda step: rank == 1 and step == 6)

    lives = run_ranks(2, body)
    assert [each.last_step for each in lives] == [7, 7]
    assert lives[0].saves == 1 and not set(lives[0].samples) & set(lives[1].samples)
    assert [each["state"] for each in status(tmp_path / "store")["members"]] == ["left"]


@pytest.mark.parametrize("steps", [0, 5])
def test_a_notice_ends_the_wait_of_a_trainer_for_min_ranks(processes, tmp_path, steps):
    import frameworks_test  # noqa: F401 (imports the frameworks before the fork, or skips the test)

    def life(number):
        def on_wait(has_too_few):
            if has_too_few and (steps == 0 or members.generation > 0):
                signal.getsignal(signal.SIGTERM).__self__.kill_wait = 0
                signal.raise_signal(signal.SIGTERM)

        members = Membership(tmp_path / "store", min_ranks=2, on_wait=on_wait)
        folder = tmp_path / str(number)
        return fit_trainer(folder, members, "bsp", lambda step: (number, step) == (1, steps) and crash())

    for number in range(2 if steps else 1):
        processes.start(lambda number=number: life(number))
    waiter = processes.results()[0]
    assert (waiter.last_step, waiter.weight) == (steps, steps)
    saved = str(tmp_path / f"0/checkpoint-{steps}") if steps else None
    assert tutti_torch.last_checkpoint(tmp_path / "0") == saved


def test_a_checkpoint_that_a_kill_has_cut_short_is_passed_over(tmp_path):
    assert tutti_torch.last_checkpoint(tmp_path / "missing") is None
    for step, state in {9: '{"global_step": 9}', 10: '{"global_step": 10}', 11: '{"glo', 12: None}.items():
        (tmp_path / f"checkpoint-{step}").mkdir()
        if state:
            (tmp_path / f"checkpoint-{step}/trainer_state.json").write_text(state)
    assert tutti_torch.last_checkpoint(tmp_path) == str(tmp_path / "checkpoint-10")
