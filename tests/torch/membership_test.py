"""synchronize() with a Membership.

Unless a test says otherwise, all processes use the same batch in each step. The mean of one or two equal
values is exact, so a run must then end with the parameters of plain PyTorch in one process, whatever has
happened to it.
"""

import concurrent.futures
import gc
import itertools
import logging
import os
import random
import signal
import threading
import time
import traceback

import numpy
import pytest
import torch
from programs import is_long
from ranks import PATIENCE, PROCESSES, in_forked_child, run_ranks, wait_until
from torch import distributed, nn

from tutti_torch import Membership, synchronize

STEPS = 40
STREAMING = ("local:period=4:fragments=2:delay=2:outer-momentum=0.3:second-moment=2", "int4")


class Program:
    """A model with buffers, an optimizer with state, and a schedule that depends on its own past."""

    def __init__(self, seed=0, dtype=torch.float32, optimizer=torch.optim.AdamW):
        torch.manual_seed(seed)
        # A bias before the normalization would have a gradient of rounding errors, which Adam amplifies.
        layers = nn.Linear(8, 16, bias=False), nn.BatchNorm1d(16), nn.Tanh(), nn.Linear(16, 2)
        self.model = nn.Sequential(*layers).to(dtype)
        self.optimizer = optimizer(self.model.parameters(), lr=0.03)
        self.scheduler = torch.optim.lr_scheduler.ExponentialLR(self.optimizer, 0.98)
        self.sync = self.members = None

    def join(self, store, method="bsp", codec=None, **options):
        self.members = Membership(store, **options)
        self.sync = synchronize(
            self.model, self.optimizer, method, codec, scheduler=self.scheduler, across=self.members
        )
        return self

    def loss(self, batch):
        x = torch.randn(32, 8, generator=torch.Generator().manual_seed(batch)).to(self.model[0].weight.dtype)
        return (self.model(x) - x[:, :2]).square().mean()

    def take_step(self, batch):
        self.optimizer.zero_grad()
        self.loss(batch).backward()
        self.optimizer.step()

    def train(self, hook=lambda _: None, steps=STEPS, own_data=False):
        while self.sync.step < steps:
            hook(self)
            self.take_step(self.sync.step + (1000 * self.members.rank if own_data else 0))
        self.sync.finish()
        return self

    def parameters(self):
        return [parameter.tolist() for parameter in self.model.parameters()]

    def result(self):
        return {
            "parameters": self.parameters(),
            "buffers": [buffer.tolist() for buffer in self.model.buffers()],
            "loss": self.loss(-1).item(),
            "step": self.sync.step,
        }


def plain_parameters(steps=STEPS, **arguments):
    def body(_):
        program = Program(**arguments)
        for step in range(steps):
            program.take_step(step)
            program.scheduler.step()
        return program.parameters()

    return run_ranks(1, body)[0]


def require_undisturbed(found, expected, method):
    """local adds the mean delta to the global model, which rounds even if the replicas are equal."""
    torch.testing.assert_close(found, expected, atol=0 if method == "bsp" else 1e-5, rtol=0)


class Processes:
    """Processes that start and end on their own."""

    def __init__(self):
        self._all = []

    @staticmethod
    def _run(body, results):
        torch.set_num_threads(1)
        try:
            results.send((body(), None))
        except BaseException:
            results.send((None, traceback.format_exc()))

    def start(self, body):
        reader, writer = PROCESSES.Pipe(duplex=False)
        process = PROCESSES.Process(target=self._run, args=(body, writer))
        process.start()
        writer.close()
        self._all.append((process, reader))
        return process

    def results(self, progress=lambda: 0, limit=3 * PATIENCE):
        """Waits for all, and returns the results of those that were not killed.

        The limit begins anew whenever progress() rises, since a busy machine may need longer than that for
        many steps. It must not be able to rise forever, even if a process fails.
        """
        found = []
        for process, reader in self._all:
            reached, deadline = progress(), time.monotonic() + limit
            while not reader.poll(1):
                if progress() > reached:
                    reached, deadline = progress(), time.monotonic() + limit
                assert time.monotonic() < deadline, f"process {process.pid} has made no progress in {limit} s"
            try:
                result, error = reader.recv()
            except EOFError:
                process.join()
                assert process.exitcode == -signal.SIGKILL
                continue
            assert not error, error
            process.join(PATIENCE)
            assert process.exitcode == 0
            found.append(result)
        self._all = []
        return found

    def kill(self):
        for process, _ in self._all:
            process.kill()
            process.join()


@pytest.fixture
def processes():
    gc.freeze()
    started = Processes()
    yield started
    started.kill()


def die():
    os.kill(os.getpid(), signal.SIGKILL)


def with_numpy(parameters, lr):
    return torch.optim.AdamW(parameters, numpy.float64(lr))


def death_and_arrival(processes, store, method, codec=None, own_data=False, **arguments):
    """Rank 0 of two dies in step 10.

    A process with other weights joins in step 21 or soon after. Returns the results of both.
    """
    is_alone = PROCESSES.Event()

    def hook(program):
        if program.sync.step == 10 and program.members.generation == 1 and program.members.rank == 0:
            die()
        if program.sync.step == 20 and not is_alone.is_set():
            is_alone.set()
            wait_until(program.members._engine.someone_waits)

    def arrive():
        program = Program(seed=1, **arguments).join(store(), method, codec)
        assert program.members.generation == 0
        with torch.inference_mode():  # as if it joined during an evaluation
            assert 20 < program.sync.step < 25 and program.members.size == 2
        return program.train(own_data=own_data).result()

    for _ in range(2):
        processes.start(
            lambda: (
                Program(**arguments)
                .join(store(), method, codec, expected_ranks=2)
                .train(hook, own_data=own_data)
                .result()
            )
        )
    assert is_alone.wait(PATIENCE)
    processes.start(arrive)
    survivor, newcomer = processes.results()
    assert survivor == newcomer and survivor["step"] == STEPS
    return survivor


@pytest.mark.parametrize(
    ("method", "arguments"),
    [
        ("bsp", {}),
        ("bsp", {"dtype": torch.bfloat16, "optimizer": torch.optim.NAdam}),
        ("local:period=4:outer-momentum=0", {"optimizer": with_numpy}),
        ("local:period=4:warmup=12:outer-momentum=0", {"optimizer": torch.optim.Adagrad}),
    ],
)
def test_a_death_and_an_arrival_do_not_change_the_model(processes, tmp_path, method, arguments):
    found = death_and_arrival(processes, lambda: tmp_path, method, **arguments)["parameters"]
    require_undisturbed(found, plain_parameters(**arguments), method)


@pytest.mark.parametrize(("method", "codec"), [STREAMING, ("bsp", "topk:density=0.25")])
def test_codecs_end_with_equal_replicas_that_have_learned(processes, tmp_path, method, codec):
    # The loss begins above 1.
    assert death_and_arrival(processes, lambda: tmp_path, method, codec, own_data=True)["loss"] < 0.2


class PythonStore(distributed.Store):
    """A store that is written in Python, and fails now and then."""

    def __init__(self, path):
        super().__init__()
        self._file, self._calls = distributed.FileStore(path, -1), itertools.count(1)

    def _fail_sometimes(self):
        if next(self._calls) % 20 == 0:
            raise ConnectionError("the store is busy")

    def compare_set(self, key, expected, value):
        self._fail_sometimes()
        return self._file.compare_set(key, expected, value)

    def check(self, keys):
        self._fail_sometimes()
        return self._file.check(keys)

    def get(self, key):
        return self._file.get(key)


@pytest.mark.parametrize("kind", ["tcp", "python"])
def test_any_store_of_pytorch(processes, tmp_path, kind):
    ports = PROCESSES.Queue()

    def serve():
        server = distributed.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
        ports.put(server.port)
        signal.pause()

    server = Processes()
    try:
        server.start(serve)
        port = ports.get(timeout=PATIENCE)
        stores = {
            "tcp": lambda: distributed.PrefixStore("run", distributed.TCPStore("127.0.0.1", port)),
            "python": lambda: PythonStore(str(tmp_path / "store")),
        }
        assert death_and_arrival(processes, stores[kind], "bsp")["parameters"] == plain_parameters()
    finally:
        server.kill()


@pytest.mark.parametrize(("method", "codec"), [STREAMING, ("bsp", "int8")])
def test_without_failures_a_membership_changes_no_bit(processes, tmp_path, method, codec):
    def fixed(rank):
        program = Program()
        program.sync = synchronize(
            program.model, program.optimizer, method, codec, scheduler=program.scheduler
        )
        for step in range(STEPS):
            program.take_step(step + 1000 * rank)
        program.sync.finish()
        return program.result()

    def look(program):  # one rank alone may evaluate and save
        if program.members.rank == 1 and program.sync.step % 7 == 3:
            with program.sync.averaged_model():
                pass
            program.sync.state_dict()

    for _ in range(2):
        processes.start(
            lambda: Program().join(tmp_path, method, codec, min_ranks=2).train(look, own_data=True).result()
        )
    assert processes.results() == run_ranks(2, fixed)


def test_batches_several_optimizers_a_closure_and_a_scaler_survive_a_dropped_step(processes, tmp_path):
    def train(store, style):
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 1))
        optimizers = [
            torch.optim.SGD(part.parameters(), lr=0.05, momentum=0.5)
            for part in (model if style == "two" else [model])
        ]
        scaler = torch.amp.GradScaler("cpu", growth_interval=3) if style == "scaler" else None
        members = Membership(store, expected_ranks=2 if store.name == style else 1)
        sync = synchronize(model, optimizers, scaler=scaler, across=members)

        def backward():
            model.zero_grad()
            loss = (model(torch.full((2, 4), sync.step / 10)) - 1).square().mean()
            (scaler.scale(loss) if scaler else loss).backward()

        batches = 0
        for _ in sync.batches(itertools.count(), until=12):
            batches += 1
            if sync.step == 5 and members.size == 2 and members.rank == 0:
                die()
            if style == "closure":
                optimizers[0].step(backward)
                continue
            backward()
            for optimizer in optimizers:
                scaler.step(optimizer) if scaler else optimizer.step()
            if scaler:
                scaler.update()
        sync.finish()
        return batches, [parameter.tolist() for parameter in model.parameters()]

    for style in ("two", "closure", "scaler"):
        for store in (style, style, f"{style} alone"):
            processes.start(lambda store=store, style=style: train(tmp_path / store, style))
        (batches, disturbed), (_, undisturbed) = processes.results()
        # There are 12 batches if step 5 has failed before it began here.
        assert disturbed == undisturbed and batches in (12, 13), style


def test_too_few_ranks_raise_an_error_and_the_newest_checkpoint_continues(processes, tmp_path):
    def save(program, name):
        torch.save(
            [program.sync.state_dict(), program.model.state_dict(), program.optimizer.state_dict()],
            tmp_path / name,
        )

    def first():
        def hook(program):
            if program.sync.step == 5 and program.members.rank == 0:
                save(program, "old")
            if program.sync.step == 10 and program.members.rank == 0:
                die()

        program = Program().join(tmp_path / "store", min_ranks=2, host_timeout=0.1)
        with pytest.raises(distributed.DistBackendError, match="fewer than 2 processes"):
            program.train(hook)
        assert program.sync.step in (9, 10)
        save(program, "new")

    def resume(name):
        program = Program(seed=1).join(tmp_path / "store", min_ranks=2)
        state, model, optimizer = torch.load(tmp_path / name)
        program.model.load_state_dict(model)
        program.optimizer.load_state_dict(optimizer)
        program.sync.load_state_dict(state)
        assert program.sync.step in (9, 10)
        with pytest.raises(ValueError, match="after this process has joined"):
            program.sync.load_state_dict(state)
        return program.train().parameters()

    processes.start(first)
    processes.start(first)
    assert processes.results() == [None]
    for name in ("old", "new"):
        processes.start(lambda name=name: resume(name))
    assert processes.results() == [plain_parameters()] * 2


def test_a_process_that_differs_or_comes_too_late_gets_an_error_and_disturbs_nobody(processes, tmp_path):
    is_training, was_refused = PROCESSES.Event(), PROCESSES.Event()

    def hook(program):
        is_training.set()
        assert was_refused.wait(PATIENCE) and program.members.generation == 1

    def differ():
        assert is_training.wait(PATIENCE)
        for arguments, text in [
            ({"method": "local"}, "has method 'local'.*the run has method 'bsp'"),
            ({"identity": "other data"}, "other data"),
        ]:
            with pytest.raises(ValueError, match=text):
                Program().join(tmp_path, **arguments).train()
        program = Program()
        program.model.append(nn.BatchNorm1d(2, affine=False))
        with pytest.raises(ValueError, match="hash of all names and shapes"):
            program.join(tmp_path).train()
        with pytest.raises(
            ValueError, match="has tensors of torch.bfloat16.*the run has tensors of torch.float32"
        ):
            Program(dtype=torch.bfloat16).join(tmp_path).train()
        with pytest.raises(ValueError, match="hash of their order"):
            Program(optimizer=lambda parameters, lr: torch.optim.AdamW([*parameters][::-1], lr)).join(
                tmp_path
            ).train()
        members = Membership(tmp_path)
        program = Program()
        with pytest.raises(ValueError, match="no scheduler.*the run has a scheduler"):
            assert synchronize(program.model, program.optimizer, across=members).step
        was_refused.set()

    def come_late():
        with pytest.raises(distributed.DistBackendError, match="the run has ended without this process"):
            Program().join(tmp_path).train()

    processes.start(lambda: Program().join(tmp_path).train(hook).parameters())
    processes.start(differ)
    assert processes.results() == [plain_parameters(), None]
    processes.start(come_late)
    processes.results()


class Wrapped(torch.Tensor):
    """A tensor class that nobody has declared safe."""

    def __tensor_flatten__(self):
        return [], None


def with_extra_state(make, first_step=1):
    """Returns an optimizer class that adds the result of make() to the state of its second parameter."""

    class Exotic(torch.optim.AdamW):
        def __init__(self, parameters, lr):
            super().__init__(parameters, lr)
            self.register_step_post_hook(self.add_state)

        def add_state(self, *_):
            state = self.state[self.param_groups[0]["params"][1]]
            if state.get("step", 0) >= first_step:
                state["extra"] = make()

    return Exotic


@pytest.mark.filterwarnings("ignore:Sparse CSR tensor")
@pytest.mark.parametrize(
    "make, kind",
    [
        (object, "object, and .* not builtins.object"),
        (lambda: [{"inner": len}], "list, and .* not builtins.builtin_function"),
        (lambda: torch.eye(2).to_sparse_csr(), "Tensor, and .* torch.sparse_csr"),
        (lambda: torch.ones(2).as_subclass(Wrapped), "Wrapped, and .*add_safe_globals"),
    ],
)
def test_optimizer_state_that_cannot_be_sent_fails_before_any_join(tmp_path, make, kind):
    def refusal():
        text = f"in Exotic, the entry 'extra' of the parameter 1.weight is a {kind}.*load_state_dict"
        return pytest.raises(ValueError, match=text)

    def body(_):
        for method, first_step, failing_step in (("bsp", 1, 1), ("auto", 1, 1), ("local:warmup=9", 3, 4)):
            program = Program(optimizer=with_extra_state(make, first_step)).join(tmp_path / method, method)
            for step in range(1, failing_step):
                program.take_step(step)
            with refusal():
                program.take_step(failing_step)

        trained = Program(optimizer=with_extra_state(make))
        trained.take_step(0)
        with refusal():
            trained.join(tmp_path / "trained")

        resumed = Program(optimizer=with_extra_state(make)).join(tmp_path / "resumed")
        resumed.optimizer.state[resumed.model[1].weight]["extra"] = make()
        with refusal():
            resumed.loss(0)

    run_ranks(1, body)


def test_a_newcomer_of_local_sgd_does_without_optimizer_state_that_cannot_be_sent(processes, tmp_path):
    death_and_arrival(processes, lambda: tmp_path, "local:period=4", optimizer=with_extra_state(object))


def test_invalid_arguments(tmp_path):
    def body(_):
        program = Program()
        members = Membership(tmp_path)
        with pytest.raises(
            ValueError, match="'gossip' cannot be used with a membership; use one of auto, bsp, diloco, local"
        ):
            synchronize(program.model, program.optimizer, "gossip", across=members)
        with pytest.raises(TypeError, match="or a tutti_torch.Membership"):
            synchronize(program.model, program.optimizer, across=str(tmp_path))
        with pytest.raises(ValueError, match="invalid store 'redis://host'"):
            Membership("redis://host")
        with pytest.raises(ValueError, match="min_ranks 3 or max_ranks 2"):
            Membership(tmp_path, 3, 2)
        program = Program()
        program.scheduler.warm_up = lambda step: step / 10
        with pytest.raises(ValueError, match="ExponentialLR cannot be sent to a joining worker"):
            synchronize(program.model, program.optimizer, scheduler=program.scheduler, across=members)
        sync = synchronize(program.model, program.optimizer, across=members)
        with pytest.raises(ValueError, match="has been used already"):
            synchronize(program.model, program.optimizer, across=members)
        members.close()
        with pytest.raises(RuntimeError, match="has been closed"):
            sync.finish()

    run_ranks(1, body)


def test_a_forked_child_gets_errors_and_does_not_hide_the_death_of_its_parent(processes, tmp_path):
    def refuse(program):
        with pytest.raises(RuntimeError, match="fork"):
            program.take_step(0)
        program.members.close()

    def hook(program):
        if program.sync.step == 3:
            in_forked_child(lambda: refuse(program))
        if program.sync.step == 10 and program.members.size == 2 and program.members.rank == 0:
            if os.fork() == 0:  # such as a worker of a DataLoader
                os.closerange(1, 3)
                wait_until((tmp_path / "done").exists)
                os._exit(0)
            die()

    def body():
        parameters = (
            Program()
            .join(tmp_path / "store", expected_ranks=2, host_timeout=10 * PATIENCE)
            .train(hook)
            .parameters()
        )
        (tmp_path / "done").touch()
        return parameters

    processes.start(body)
    processes.start(body)
    assert processes.results() == [plain_parameters()]


def test_a_rank_that_hangs_is_left_behind_and_catches_up(processes, tmp_path):
    is_left_behind, start = PROCESSES.Event(), PROCESSES.Barrier(2)

    def hook(program):
        step, members = program.sync.step, program.members
        if step == 5 and members.generation == 1 and members.rank == 0:
            assert is_left_behind.wait(PATIENCE)
        if step == 15 and members.size == 1:
            is_left_behind.set()
            wait_until(members._engine.someone_waits)

    def body():
        changes = []
        logging.getLogger("tutti").addFilter(lambda record: changes.append(record.getMessage()))
        program = Program().join(tmp_path, expected_ranks=2, timeout=1, host_timeout=3)
        start.wait(PATIENCE)
        return program.train(hook).parameters(), changes[-1]

    processes.start(body)
    processes.start(body)
    for parameters, change in processes.results():
        assert parameters == plain_parameters() and "has joined; 2 ranks continue after step 17" in change


def test_a_newcomer_changes_nothing_while_a_program_saves_or_evaluates(processes, tmp_path):
    is_due = PROCESSES.Event()

    def look(program):
        before = program.parameters()
        with program.sync.averaged_model():
            pass
        program.sync.state_dict()
        assert program.members.generation == 1 and program.parameters() == before

    def body():
        program = Program().join(tmp_path, *STREAMING)
        for batch in program.sync.batches(itertools.count(), until=6):
            program.take_step(batch)
            if batch == 4:  # an exchange is in flight
                is_due.set()
                wait_until(program.members._engine.someone_waits)
                look(program)
            if batch == 5:  # no request is open
                break
        look(program)
        return program.train().result()

    processes.start(body)
    assert is_due.wait(PATIENCE)
    processes.start(lambda: Program().join(tmp_path, *STREAMING).train().result())
    first, second = processes.results()
    assert first == second


def test_a_signal_handler_can_save_while_the_process_waits(processes, tmp_path):
    def body():
        def save(*_):
            raise InterruptedError(program.sync.state_dict()["step"])

        def hook(program):
            if program.sync.step == 10 and program.members.rank == 0:
                die()

        signal.signal(signal.SIGTERM, save)
        logging.getLogger("tutti").addFilter(
            lambda record: (
                program.members.generation > 0
                and "min_ranks" in record.msg
                and signal.raise_signal(signal.SIGTERM)
            )
        )
        program = Program().join(tmp_path, min_ranks=2)
        with pytest.raises(InterruptedError, match="^(9|10)$"):
            program.train(hook)

    processes.start(body)
    processes.start(body)
    assert processes.results() == [None]


def test_a_second_membership_with_the_same_store_replaces_the_first(processes, tmp_path):
    def body():
        first = Program().join(tmp_path, host_timeout=10 * PATIENCE)
        first.take_step(first.sync.step)
        return Program().join(tmp_path, host_timeout=10 * PATIENCE).train().parameters()

    processes.start(body)
    assert processes.results() == [plain_parameters()]


def test_a_store_that_never_answers_does_not_block_the_process(processes, tmp_path):
    class FrozenStore(distributed.Store):
        def check(self, _):
            threading.Event().wait()

    def body():
        with pytest.raises(
            distributed.DistBackendError,
            match="^the store has been unreachable.*has not answered within 5 s$",
        ):
            Program().join(FrozenStore(), host_timeout=0.1).train()

    processes.start(body)
    processes.results()


@pytest.mark.parametrize("waits_for", ["a generation", "a rank"])
def test_close_ends_the_wait_of_another_thread_and_returns_after_it(processes, tmp_path, waits_for):
    """The end of the interpreter calls close(), and would then abort the process if a thread were
    still in the engine."""
    is_closed = PROCESSES.Event()

    def body():
        program = Program().join(tmp_path, min_ranks=2)
        if waits_for == "a rank" and program.sync.step == 0 and program.members.rank == 1:
            return is_closed.wait(PATIENCE)
        lock = program.members._waiting.lock
        with concurrent.futures.ThreadPoolExecutor() as threads:
            training = threads.submit(program.train)
            wait_until(lambda: not lock.acquire(blocking=False) or lock.release())
            program.members.close()
            assert "has been closed" in str(training.exception(PATIENCE))
        is_closed.set()
        return True

    for _ in range(1 if waits_for == "a generation" else 2):
        processes.start(body)
    assert all(processes.results())


@pytest.mark.parametrize("waits_for", ["a generation", "a rank"])
def test_ctrl_c_ends_a_wait(processes, tmp_path, waits_for):
    was_interrupted = PROCESSES.Event()

    def interrupt_soon():
        threading.Timer(0.1, os.kill, [os.getpid(), signal.SIGINT]).start()

    def hook(program):
        if program.members.rank == 1:
            assert was_interrupted.wait(PATIENCE)
            die()
        # On a busy machine, the step itself may take longer than the timer.
        steps = program.sync._steps
        complete = steps._complete_pass
        steps._complete_pass = lambda: (interrupt_soon(), complete())[1]

    def body():
        signal.signal(signal.SIGINT, signal.default_int_handler)
        program = Program().join(tmp_path, min_ranks=2)
        with pytest.raises(KeyboardInterrupt):
            if waits_for == "a generation":
                interrupt_soon()
            program.train(hook)
        was_interrupted.set()
        return program.sync.state_dict()["step"]

    for _ in range(1 if waits_for == "a generation" else 2):
        processes.start(body)
    assert processes.results() == [0]


@pytest.mark.parametrize("call", ["_complete_pass", "_submit_gradient"])
def test_a_member_can_save_after_ctrl_c_just_before_an_exchange(processes, tmp_path, call):
    def interrupt():
        raise KeyboardInterrupt

    def body():
        program = Program().join(tmp_path)
        with pytest.raises(KeyboardInterrupt):
            program.train(lambda _: setattr(program.sync._steps, call, interrupt))
        return program.sync.state_dict()["step"]

    processes.start(body)
    assert processes.results() == [0]


@pytest.mark.parametrize(
    ("method", "codec"),
    [("bsp", None), ("local:period=3:outer-momentum=0", None), STREAMING] if is_long() else [STREAMING],
)
@pytest.mark.scales("torch")
def test_kills_at_random_moments(processes, tmp_path, method, codec):
    """Kills hit collectives, roll calls and transfers.

    One of the two ranks always has the state, but either may be killed.
    """
    kills, chance = 60 if is_long() else 3, random.Random(0)
    last_step = PROCESSES.RawValue("q", 2**62)  # without a lock, which a killed process could keep

    def body(has_state, step):
        program = Program().join(tmp_path, method, codec, max_ranks=2)
        while program.sync.step < last_step.value:
            step.value, has_state.value = program.sync.step, True
            program.take_step(program.sync.step)
        program.sync.finish()
        return program.result()

    def start():
        flags = PROCESSES.RawValue("b", False), PROCESSES.RawValue("q", 0)
        return processes.start(lambda: body(*flags)), *flags

    alive = [start()]
    for _ in range(kills):
        wait_until(lambda: all(has_state.value for _, has_state, _ in alive))
        alive.append(start())
        time.sleep(chance.uniform(0, 0.4))  # only selects the moment
        victim = chance.choice(alive) if alive[1][1].value else alive[1]
        victim[0].kill()
        alive.remove(victim)
        step = alive[0][2]
        before = step.value
        wait_until(lambda step=step, before=before: step.value > before + 2)
    alive.append(start())
    wait_until(lambda: alive[1][1].value)
    last_step.value = alive[1][2].value + 200
    first, second = processes.results(lambda: min(step.value for _, _, step in alive))
    assert first == second and first["loss"] < 0.1
    if not codec:
        require_undisturbed(first["parameters"], plain_parameters(first["step"]), method)
