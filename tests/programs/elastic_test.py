"""Tests `tutti train --elastic`: processes are killed, frozen and added, and the run ends with the hash of an
undisturbed one."""

import contextlib
import fcntl
import filecmp
import json
import os
import random
import re
import shutil
import signal
import subprocess
from pathlib import Path

import pytest
from jobs import Job, first_steps, hash_in, read_checkpoint, saved_step, train, wait_for
from ports import free_port
from programs import FAKE_TUTTI, TUTTI, Background

SHARDS = ("--shards", 16)
SLOW = ("--stragglers", "5ms")  # so that a run is far from its end when it is disturbed
# The steps of a run that a signal ends. Its learning rate must not depend on its length.
ENDLESS = 1_000_000
SHORT_LIMITS = {"TUTTI_TIMEOUT": "2", "TUTTI_HOST_TIMEOUT": "2"}
long = pytest.mark.long("elastic")


def plain(folder, steps, *options):
    """Returns the output of a run without --elastic."""
    return subprocess.check_output(
        train("--steps", steps, "--lr-schedule", "constant", *options), cwd=folder, text=True, timeout=120
    )


def lines_of(path):
    """Returns the complete lines of a log."""
    try:
        return [json.loads(line) for line in path.read_text().split("\n")[:-1]]
    except FileNotFoundError:  # not written yet, or removed by a generation that starts again from step 0
        return []


def last_line(path, event):
    """Returns the last line of this event, or {}.

    It reads only the end of the log, so that polling stays cheap.
    """
    with contextlib.suppress(FileNotFoundError), open(path, "rb") as file:
        start = file.seek(max(0, file.seek(0, os.SEEK_END) - 16384))
        for text in reversed(file.read().split(b"\n")[1 if start else 0 : -1]):
            if (line := json.loads(text))["event"] == event:
                return line
    return {}


class Run(Job):
    """The processes of an elastic run in the folder `run`. They are numbered in the order of their start."""

    patience = 30  # seconds for which a test waits for a condition

    def __init__(self, folder, *options, steps=ENDLESS, variables=None):
        super().__init__(folder / "log")
        self.folder = folder
        self.variables = variables
        self.command = train(
            "--elastic", "--output-dir", "run", "--steps", steps, "--lr-schedule", "constant", *SLOW, *options
        )

    def add(self, *options):
        return self.start([*self.command, *map(str, options)], self.folder, self.variables)

    def generations(self):
        return [line for line in lines_of(self.folder / "run/journal.jsonl") if line["event"] == "generation"]

    def epochs(self):
        return [line for line in lines_of(self.folder / "run/metrics.jsonl") if line["event"] == "epoch"]

    def wait_until(self, condition, what):
        try:
            return wait_for(condition, what, self.patience)
        except AssertionError as error:
            raise AssertionError(f"{error}\n{self.log[-4000:]}") from None

    @contextlib.contextmanager
    def change_to(self, *ranks):
        """Waits until what the body has done has led to a generation with one of these numbers of ranks."""

        def newest():
            return last_line(self.folder / "run/journal.jsonl", "generation") or {"generation": 0}

        before = newest()["generation"]
        yield
        self.wait_until(
            lambda: (line := newest())["generation"] > before and line["ranks"] in ranks,
            f"generation of {ranks} ranks",
        )

    def grow_to(self, ranks):
        with self.change_to(ranks):
            for _ in range(ranks - len(self.living())):
                self.add()

    def train_an_epoch(self):
        def newest():
            return last_line(self.folder / "run/metrics.jsonl", "epoch").get("step", 0)

        before = newest()
        self.wait_until(lambda: newest() > before, "further epoch")

    def living(self):
        return [number for number, process in enumerate(self.processes) if process.poll() is None]

    def has_open(self, number, pattern):
        """Whether a process has a file open whose name matches.

        None if it has closed a descriptor meanwhile.
        """
        with contextlib.suppress(OSError):
            return any(
                link.readlink().match(pattern)
                for link in Path(f"/proc/{self.processes[number].pid}/fd").iterdir()
            )

    def rank_0(self):
        """Rank 0 is the process that has the output directory locked."""
        return self.wait_until(
            lambda: [number for number in self.living() if self.has_open(number, ".lock")], "rank 0"
        )[0]

    def other_rank(self):
        first = self.rank_0()
        return next(number for number in self.living() if number != first)

    def usage(self, number):
        """Returns the descriptors, threads and resident KiB of a process."""
        process = Path(f"/proc/{self.processes[number].pid}")
        # The lowest of some counts leaves out files that are open for a moment.
        counts = [min(len(os.listdir(process / name)) for _ in range(20)) for name in ("fd", "task")]
        return *counts, int(re.search(r"VmRSS:\s*(\d+)", (process / "status").read_text())[1])

    def first_child(self):
        """Returns the ID of a process that --ranks has started."""
        launcher = self.processes[0].pid
        return int(Path(f"/proc/{launcher}/task/{launcher}/children").read_text().split()[0])

    def end(self, number, sent=signal.SIGKILL):
        """Returns the exit status of the process."""
        with self.change_to(len(self.living()) - 1):
            self.send(sent, number)
        return self.processes[number].wait(30)

    def stop(self):
        """Stops the whole run by a signal to one process. Returns its last step."""
        living = self.living()
        self.send(signal.SIGUSR1, self.rank_0())
        assert [self.processes[number].wait(30) for number in living] == [75] * len(living), self.log
        return saved_step(self.folder / "run")

    def check_against_undisturbed(self, *options, compares_losses=True):
        steps = self.stop()
        assert hash_in(self.log) == hash_in(plain(self.folder, steps, "--output-dir", "plain", *options)), (
            self.log
        )
        if not compares_losses:
            return
        # The sums of an epoch are handed over too.
        # Only a rank 0 that dies at the end of an epoch loses its line.
        expected = {
            line["step"]: line["train_loss"]
            for line in lines_of(self.folder / "plain/metrics.jsonl")
            if line["event"] == "epoch"
        }
        # A rank 0 that is cut off may save a step that the others lack. They then resume from that
        # checkpoint, which has no sums, so the line of that epoch covers only the rest of it.
        resumes = [step for step in first_steps(self.log) if step > 0 and step not in expected]
        partial = {min(end for end in expected if end > step) for step in resumes}
        whole = [line for line in self.epochs() if line["step"] not in partial]
        assert [line["train_loss"] for line in whole] == [expected[line["step"]] for line in whole]

    def check_against_resumed_by_hand(self, *options):
        """Stops the run, and repeats each generation of its journal without --elastic."""
        last = self.stop()
        generations = self.generations()
        for line, until in zip(generations, [line["step"] for line in generations[1:]] + [last], strict=True):
            by_hand = plain(
                self.folder,
                until,
                *options,
                "--ranks",
                line["ranks"],
                "--resume",
                "plain",
                "--output-dir",
                "plain",
            )
        assert hash_in(self.log) == hash_in(by_hand)


def etcd_command(clients, peers):
    return [
        *("etcd", "--listen-client-urls", f"http://{clients}"),
        *("--advertise-client-urls", f"http://{clients}", "--listen-peer-urls", peers),
        *("--initial-advertise-peer-urls", peers, "--initial-cluster", f"default={peers}"),
        *"--heartbeat-interval 10 --election-timeout 100".split(),
    ]


@contextlib.contextmanager
def real_etcd(scheme="http", *options):
    """Runs etcd in the current directory, and yields its address."""
    if not shutil.which("etcd"):
        pytest.skip("etcd is not installed")
    address = f"127.0.0.1:{free_port()}"
    command = etcd_command(address, f"http://127.0.0.1:{free_port()}")
    command = [word.replace(f"http://{address}", f"{scheme}://{address}") for word in command]
    server = Background(*command, *options, log="etcd.log")
    try:
        server.wait_for(server.log, "serving (insecure )?client")
        yield address
    finally:
        server.kill()
        server.wait()


@pytest.fixture
def store(request):
    """The options that select the store."""
    if request.param == "folder":
        yield ()
        return
    with real_etcd() as address:
        yield ("--store", f"etcd://{address}/run")


@pytest.mark.parametrize("store, optimizer", [("folder", "sgd"), ("etcd", "adam")], indirect=["store"])
def test_ranks_die_leave_and_join(tmp_path, store, optimizer):
    options = (*SHARDS, "--optimizer", optimizer)
    with Run(tmp_path, *options, *store) as run:
        run.grow_to(1)
        run.train_an_epoch()
        run.grow_to(4)
        first = run.rank_0()
        run.end(first)
        assert re.search(
            rf"rank 0 \(.*pid {run.processes[first].pid}\) has ended; 3 ranks continue after step", run.log
        ), run.log
        run.end(run.other_rank())
        assert saved_step(tmp_path / "run") == 0  # so no state has come from a file
        assert run.end(run.rank_0(), signal.SIGTERM) == 75
        run.grow_to(2)
        run.train_an_epoch()
        run.check_against_undisturbed(*options)


def test_a_worker_without_the_checkpoint_gets_the_stored_options(tmp_path):
    """With this outer momentum, the automatic --momentum is 0, whereas that of plain `local` is 0.9."""
    plain(tmp_path, 10, "--sync", "local:period=3:outer-momentum=0.9", "--output-dir", "run")
    with Run(tmp_path, "--sync", "local", "--store", tmp_path / "store") as run:
        run.add().wait_for("^epoch")
        run.start(run.command, tmp_path / "other").wait_for("2 ranks continue")
        run.send(signal.SIGTERM, 0)
        run.wait_for("1 rank continues")
        run.send(signal.SIGUSR1, 1)
        assert run.wait() == [75, 75], run.log
    assert run.log.count("'local' continues as 'local:period=3:outer-momentum=0.9'") == 1
    header = (tmp_path / "other/run/checkpoint.tutti").read_bytes()
    assert re.search(rb'"options/--sync":"local:[^"]*:outer-momentum=0.9:[^"]*:period=3:', header)
    assert b'"options/--momentum":"0"' in header


def test_gpus_hand_on_model_and_optimizer_by_a_join_a_kill_and_a_checkpoint(tmp_path, monkeypatch):
    monkeypatch.setattr("jobs.TUTTI", FAKE_TUTTI)
    options = ("--device", "cuda", "--shards", 2, "--optimizer", "adam")
    with Run(tmp_path, *options) as run:
        run.grow_to(1)
        run.train_an_epoch()
        run.grow_to(2)
        run.train_an_epoch()
        run.end(0)
        run.send(signal.SIGTERM, 1)
        assert run.processes[1].wait(30) == 75 and saved_step(tmp_path / "run") > 0, run.log
        run.grow_to(1)
        run.check_against_undisturbed(*options, compares_losses=False)


@long
def test_a_frozen_rank_0_is_left_behind_and_joins_again(tmp_path):
    with Run(tmp_path, *SHARDS, "--checkpoint-interval", 1, variables=SHORT_LIMITS) as run:
        run.grow_to(2)
        run.train_an_epoch()
        frozen = run.rank_0()
        with run.change_to(1):
            run.send(signal.SIGSTOP, frozen)
        assert "hangs or is cut off" in run.log
        run.train_an_epoch()
        with run.change_to(2):
            run.send(signal.SIGCONT, frozen)
        run.check_against_undisturbed(*SHARDS)


@long
def test_a_process_that_was_left_behind_prefers_a_newer_checkpoint(tmp_path):
    with Run(tmp_path, *SHARDS, variables=SHORT_LIMITS) as run:
        run.grow_to(2)
        run.train_an_epoch()
        with run.change_to(1):
            run.send(signal.SIGSTOP, 0)
        run.train_an_epoch()
        run.send(signal.SIGTERM, 1)
        assert run.processes[1].wait(30) == 75
        saved = saved_step(tmp_path / "run")
        with run.change_to(1):
            run.send(signal.SIGCONT, 0)
        assert run.generations()[-1]["step"] == saved
        run.check_against_undisturbed(*SHARDS, compares_losses=False)


def test_too_few_ranks_save_and_wait(tmp_path):
    with Run(tmp_path, *SHARDS, "--min-ranks", 2, variables={"TUTTI_HOST_TIMEOUT": "2"}) as run:
        run.grow_to(2)
        run.train_an_epoch()
        waits = run.log.count("waiting for more")
        run.kill(run.rank_0())
        run.wait_for("fewer than --min-ranks 2 processes; waiting for more", waits + 1)
        saved = saved_step(tmp_path / "run")
        with run.change_to(2):
            run.add()
        assert run.generations()[-1]["step"] == saved > 0
        run.check_against_undisturbed(*SHARDS)


@pytest.mark.parametrize("sent", [signal.SIGTERM, signal.SIGUSR1])
@pytest.mark.parametrize("has_trained", [False, True])
def test_a_signal_ends_the_wait_for_more_ranks(tmp_path, sent, has_trained):
    with Run(tmp_path, "--min-ranks", 2) as run:
        run.add()
        run.wait_for("waiting for more", 1)
        if has_trained:
            run.grow_to(2)
            run.train_an_epoch()
            waits = run.log.count("waiting for more")
            run.kill(1)
            run.wait_for("waiting for more", waits + 1)
        run.send(sent, 0)
        assert run.processes[0].wait(run.patience) == 75
        left = f" after step {saved_step(tmp_path / 'run')}" if has_trained else ""
        assert f"this process has left the run{left}. To continue" in run.log


@long
def test_too_few_ranks_give_up(tmp_path):
    with Run(tmp_path, "--min-ranks", 2, variables={"TUTTI_HOST_TIMEOUT": "2"}) as run:
        run.grow_to(2)
        run.train_an_epoch()
        run.kill(0)
        assert run.processes[1].wait(120) == 75
        assert "fewer than 2 processes have joined" in run.log and saved_step(tmp_path / "run") > 0


def test_the_same_command_continues_after_all_have_ended(tmp_path):
    with Run(tmp_path, *SHARDS) as run:
        run.grow_to(2)
        run.train_an_epoch()
        run.send(signal.SIGTERM, 0, 1)
        assert run.wait() == [75, 75], run.log
        saved = saved_step(tmp_path / "run")
        run.grow_to(1)
        assert run.generations()[-1]["step"] == saved > 0
        # A checkpoint lacks the sums of its epoch.
        run.check_against_undisturbed(*SHARDS, compares_losses=False)


def test_the_launcher_replaces_a_process_even_after_a_logout_under_nohup(tmp_path):
    with Run(tmp_path, *SHARDS, "--ranks", 2) as run:
        run.command.insert(0, "nohup")
        with run.change_to(2):
            run.add()
        run.send(signal.SIGHUP, 0)
        with run.change_to(2):
            os.kill(run.first_child(), signal.SIGKILL)
        run.send(signal.SIGUSR1, 0)
        assert run.wait() == [75] and "a new one replaces it" in run.log, run.log
        assert hash_in(run.log) == hash_in(
            plain(tmp_path, saved_step(tmp_path / "run"), "--output-dir", "", *SHARDS)
        )


def test_a_complete_run_is_not_trained_again_unless_it_gets_more_steps(tmp_path):
    with Run(tmp_path, *SHARDS, "--ranks", 2, steps=10) as run:
        assert run.add().wait() == [0], run.log
        assert (
            run.add().wait() == [0, 0]
            and "nothing is left to train" in run.log
            and len(run.generations()) == 1
        )
        assert run.add("--steps", 20).wait() == [0, 0, 0] and run.generations()[-1]["step"] == 10
        assert hash_in(run.log) == hash_in(plain(tmp_path, 20, "--output-dir", "", *SHARDS))


# Rank 0 still tests and saves a model of this size when the other members have learned of the end.
LARGE = ("--sync", "local", "--model", "1024,2048")


def assert_final_model_is_that_of_a_fixed_job(folder):
    plain(folder, 2, "--output-dir", "fixed", "--ranks", 2, *LARGE)
    for name in ("run", "fixed"):
        subprocess.check_call([TUTTI, "export", name, f"{name}.safetensors"], cwd=folder)
    assert filecmp.cmp(folder / "run.safetensors", folder / "fixed.safetensors", shallow=False)


def test_the_launcher_waits_for_the_final_model(tmp_path):
    with Run(tmp_path, "--ranks", 2, *LARGE, steps=2) as run:
        assert run.add().wait() == [0], run.log
        assert "bit-identical on 2 ranks" in run.log, run.log
    assert_final_model_is_that_of_a_fixed_job(tmp_path)


@pytest.mark.parametrize("has_writer", [True, False])
def test_a_new_rank_0_removes_an_unfinished_final_model_only_if_its_writer_is_gone(tmp_path, has_writer):
    unfinished = tmp_path / "run/checkpoint-4.tutti.other.1.new"
    unfinished.parent.mkdir()
    unfinished.touch()
    with open(tmp_path / "run/.final-model.lock", "w") as lock:
        if has_writer:
            fcntl.flock(lock, fcntl.LOCK_EX)
        plain(tmp_path, 4, "--elastic", "--output-dir", "run")
    assert unfinished.exists() == has_writer and saved_step(tmp_path / "run") == 4


@pytest.mark.parametrize("sent", [signal.SIGKILL, pytest.param(signal.SIGSTOP, marks=long)])
def test_another_member_saves_the_final_model_if_rank_0_fails_after_the_end(tmp_path, sent):
    options = ("--min-ranks", 2, "--stragglers", "300ms", *LARGE)
    with Run(tmp_path, *options, steps=2) as run:
        run.grow_to(2)
        first = run.rank_0()
        run.wait_until(
            lambda: len(list((tmp_path / "run/members").rglob("*decision"))) == 2, "end of the run"
        )
        run.processes[first].send_signal(sent)
        if sent == signal.SIGSTOP:  # without a signal, the other member would wait for the whole timeout
            run.processes[1 - first].terminate()
        assert run.processes[1 - first].wait(60) == 0, run.log
        assert_final_model_is_that_of_a_fixed_job(tmp_path)


@pytest.mark.parametrize("interval", [0, 3])
def test_no_member_saves_a_final_model_that_has_diverged(tmp_path, interval):
    with Run(tmp_path, "--ranks", 2, steps=100) as run:
        assert run.add().wait() == [0], run.log
        good = (tmp_path / "run/checkpoint.tutti").read_bytes()
        run.add("--steps", 106, "--lr", 20, "--checkpoint-interval", interval)
        assert run.wait() == [0, 3] and "tutti: error: " in run.log, run.log
        assert (tmp_path / "run/checkpoint.tutti").read_bytes() == good


@long
@pytest.mark.parametrize(("is_killed", "interval"), [(False, 0), (False, 3), (True, 0)])
def test_members_with_folders_of_their_own_save_no_model_that_has_diverged(tmp_path, is_killed, interval):
    """A run that was killed has had no final test, whose loss the members could compare with."""
    folders = [tmp_path / "a", tmp_path / "b"]

    def start(run, *options):
        for folder in folders:
            run.add("--min-ranks", 2, "--output-dir", folder, *options)

    with Run(tmp_path, steps=ENDLESS if is_killed else 200) as run:
        start(run, "--store", "first", "--checkpoint-interval", 200)
        run.wait_until(
            lambda: all((folder / "checkpoint.tutti").exists() for folder in folders), "checkpoints"
        )
        assert is_killed or run.wait() == [0, 0], run.log
    good_step = max(map(saved_step, folders))
    with Run(tmp_path, steps=good_step + 6) as run:
        start(run, "--store", "second", "--lr", 300, "--checkpoint-interval", interval)
        assert sorted(run.wait()) == [1, 3], run.log
        assert max(read_checkpoint(folder / "checkpoint.tutti")[0] for folder in folders) <= good_step, (
            run.log
        )


@long
def test_the_launcher_does_not_wait_for_a_frozen_process(tmp_path):
    with Run(tmp_path, *SHARDS, "--ranks", 2, steps=1000, variables=SHORT_LIMITS) as run:
        with run.change_to(2):
            run.add()
        os.kill(run.first_child(), signal.SIGSTOP)
        assert run.wait() == [0] and "bit-identical on 1 rank," in run.log, run.log


@long
def test_a_spare_takes_the_place_of_a_rank(tmp_path):
    with Run(tmp_path, "--shards", 2) as run:
        run.grow_to(2)
        run.add()
        with run.change_to(2):
            run.kill(0)
        run.processes[0].wait()
        run.check_against_undisturbed("--shards", 2)


def test_a_process_with_other_options_is_refused_alone(tmp_path):
    with Run(tmp_path) as run:
        run.grow_to(1)
        assert run.add("--lr", 0.01).processes[1].wait(30) == 2
        assert "this process has --lr '0.01', but the run has --lr 'auto'" in run.log
        run.train_an_epoch()
        assert len(run.generations()) == 1
        run.stop()


@long
def test_frequent_changes_do_not_put_off_the_checkpoint(tmp_path):
    with Run(tmp_path, *SHARDS, "--checkpoint-seconds", 1) as run:
        run.grow_to(1)

        def is_saved_after_two_changes():
            run.grow_to(2)
            run.end(run.rank_0())
            return saved_step(tmp_path / "run") > 0

        run.wait_until(is_saved_after_two_changes, "checkpoint")
        run.check_against_undisturbed(*SHARDS)


def test_divergence_ends_all_ranks(tmp_path):
    with Run(tmp_path, "--ranks", 2, "--lr", 1e30) as run:
        assert run.add().wait() == [3], run.log


@pytest.mark.parametrize(
    "options, variables, message",
    [
        (("--sync", "gossip"), {}, "cannot be used with --sync gossip"),
        (("--layout", "tensor"), {}, "cannot be used with --layout tensor"),
        (("--device", "cuda"), {"CUDA_VISIBLE_DEVICES": ""}, "has no device: "),
        (("--output-dir", ""), {}, "needs an --output-dir"),
        (("--overwrite",), {}, "remove the directory run first"),
        (("--resume", "other"), {}, "always continues the run in its --output-dir"),
        (("--shards", 2, "--min-ranks", 3), {}, "work for at most 2 ranks"),
        (("--elastic=off", "--min-ranks", 2), {}, "need --elastic"),
        ((), {"OMPI_COMM_WORLD_SIZE": "2", "OMPI_COMM_WORLD_RANK": "0"}, "cannot be used under Open MPI"),
    ],
)
def test_what_cannot_be_elastic_is_refused(tmp_path, options, variables, message):
    with Run(tmp_path, *options, variables=variables) as run:
        assert run.add().wait() == [2] and message in run.log, run.log
        assert "epoch" not in run.log


def test_planned_changes_equal_runs_that_are_resumed_by_hand(tmp_path):
    """Without shards the result depends on the ranks of each step."""
    with Run(tmp_path) as run:
        for ranks in (1, 3):
            run.grow_to(ranks)
            run.train_an_epoch()
        run.end(run.rank_0(), signal.SIGTERM)
        run.check_against_resumed_by_hand()


def accuracy_in(log):
    return float(re.findall(r"^test accuracy +([\d.]+) %", log, re.MULTILINE)[-1])


@pytest.mark.parametrize(
    "options",
    [
        ("--codec", "topk"),
        ("--sync", "local:period=4:fragments=2:delay=1:pace=auto", "--codec", "int4"),
        pytest.param(("--sync", "auto"), marks=long),
        pytest.param(("--sync", "local:period=3:warmup=30", "--optimizer", "adam"), marks=long),
        pytest.param(("--codec", "powersgd"), marks=long),
    ],
    ids=lambda options: options[1],
)
def test_methods_and_codecs_learn_through_changes_and_a_restart(tmp_path, options):
    with Run(tmp_path, *options) as run:
        run.grow_to(3)
        run.train_an_epoch()
        run.end(run.rank_0())
        assert run.end(run.rank_0(), signal.SIGTERM) == 75
        run.grow_to(2)
        run.train_an_epoch()
        stopped = run.stop()
        assert "bit-identical on 2 ranks" in run.log
        run.grow_to(1)
        assert run.generations()[-1]["step"] == stopped
        run.wait_until(lambda: run.epochs()[-1]["epoch"] >= 8, "eighth epoch")
        run.stop()
        assert accuracy_in(run.log) > 85, run.log


def test_a_checkpoint_of_another_run_is_refused_and_kept(tmp_path):
    (tmp_path / "other").mkdir()
    with Run(tmp_path / "other") as other:
        other.grow_to(1)
        other.train_an_epoch()
        saved = other.stop()
    with Run(tmp_path) as run:
        run.grow_to(1)
        stranger = run.start(
            [*run.command, "--store", str(tmp_path / "run/members")], tmp_path / "other"
        ).processes[1]
        assert stranger.wait(30) == 2 and f"this process has step {saved} of the run" in run.log, run.log
        assert len(run.generations()) == 1 and saved_step(tmp_path / "other/run") == saved
        run.stop()


@long
@pytest.mark.parametrize("store, optimizer", [("folder", "adam"), ("etcd", "sgd")], indirect=["store"])
def test_random_kills_freezes_and_joins(tmp_path, store, optimizer):
    options = (*SHARDS, "--optimizer", optimizer)
    choices = random.Random(optimizer)
    with Run(tmp_path, *options, *store, "--checkpoint-interval", 10, variables=SHORT_LIMITS) as run:
        run.grow_to(3)
        for _ in range(100):
            ranks = len(run.living())
            victim = run.rank_0() if choices.random() < 1 / 3 else run.other_rank()
            event = choices.choices(
                ["kill", "two kills", "join", "freeze"],
                [6 * (ranks > 2), 2 * (ranks > 3), 10 * (ranks < 8), 1],
            )[0]
            if event == "kill":
                run.end(victim)
            # The second kill hits the roll call, the join or the transfer of the state.
            elif event == "two kills":
                with run.change_to(ranks - 2):
                    decisions = run.log.count(" after step ")
                    run.kill(victim)
                    run.processes[victim].wait()
                    if choices.random() < 0.5:
                        run.wait_for(" after step ", decisions + 1)
                    run.kill(second := choices.choice(run.living()))
                    run.processes[second].wait()
            elif event == "join":
                run.grow_to(ranks + 1)
            else:
                with run.change_to(ranks - 1):
                    run.send(signal.SIGSTOP, victim)
                with run.change_to(ranks):
                    run.send(signal.SIGCONT, victim)
        run.check_against_undisturbed(*options)


@long
@pytest.mark.parametrize("store", ["etcd"], indirect=True)
def test_processes_without_a_shared_folder(tmp_path, store):
    with Run(tmp_path, *SHARDS, *store) as run:
        run.start(run.command, tmp_path / "first").wait_for("^epoch")
        run.add().wait_for("2 ranks continue")
        run.wait_for("^epoch", run.log.count("\nepoch") + 2)
        run.end(0)
        assert run.generations()[-1]["step"] > 0
        run.check_against_undisturbed(*SHARDS)


@long
def test_a_hundred_generations_leave_nothing_behind(tmp_path):
    with Run(tmp_path, *SHARDS) as run:
        run.grow_to(1)

        def usage_after(generations):
            """Returns the usage of the first process, when it is alone again."""
            for _ in range(generations // 2):
                run.grow_to(2)
                run.end(run.living()[-1])
            run.train_an_epoch()
            return run.usage(0)

        before, after = usage_after(20), usage_after(100)
        print(f"descriptors, threads and KiB: {before}, then {after}")
        assert after[:2] == before[:2] and after[2] < before[2] + 1024


def test_a_stalled_member_is_named_and_the_summary_counts_the_exchanges(tmp_path):
    limits = {"TUTTI_TIMEOUT": "1", "TUTTI_HOST_TIMEOUT": "60"}
    with Run(tmp_path, "--sync", "local:period=100", "--min-ranks", 2, variables=limits) as run:
        run.grow_to(2)
        run.train_an_epoch()
        keys = set((tmp_path / "run/members").rglob("*"))
        stalled = run.processes[run.other_rank()]
        with run.change_to(2):
            stalled.send_signal(signal.SIGSTOP)
            run.wait_until(lambda: set((tmp_path / "run/members").rglob("*")) - keys, "roll call")
            stalled.send_signal(signal.SIGCONT)
        stalled.send_signal(signal.SIGUSR1)
        run.wait()
        assert re.search(f"was dropped, and is repeated: .*pid {stalled.pid}", run.log), run.log
        due = last_line(tmp_path / "run/metrics.jsonl", "summary")["steps"] // 100
        assert re.search(f"exchanges +{due} due, {due} made, [1-9] dropped", run.log), run.log


def test_survivors_regroup_before_their_next_exchange(tmp_path):
    with Run(tmp_path, "--sync", f"local:period={ENDLESS}") as run:
        run.grow_to(2)
        run.train_an_epoch()
        with run.change_to(1):
            run.processes[run.other_rank()].kill()
