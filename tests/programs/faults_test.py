"""Fails the n-th system call of one process of `tutti train`, or kills the process there, with
inject_fault.cpp.

Each run must end with the hash of an undisturbed one or with an error that names the cause, and its output
folder must resume to the right hash. In an elastic run, the other processes must complete the run.

The long tier tries every n.
"""

import base64
import collections
import concurrent.futures
import dataclasses
import errno
import functools
import itertools
import json
import os
import random
import re
import shutil
import signal
import subprocess
import tempfile
import urllib.request
from pathlib import Path

import pytest
from elastic_test import plain, store  # noqa: F401 (store is a fixture)
from jobs import SAME_COMMAND, Job, first_steps, hash_in, saved_step, train
from ports import reserved_port
from programs import TUTTI
from waiting import wait_until

LIBRARY = TUTTI.parent / "tests/programs/libinject_fault.so"
STEPS = 4
CHECKPOINT_INTERVAL = 2
KILL = 0  # instead of an errno
SAMPLED_FUNCTIONS = 2  # for each scenario
PARALLEL_RUNS = 8  # most of the time of a failing run is waiting

ERRORS = {
    call: errors
    for calls, errors in [
        ("socket eventfd epoll_create1 accept4 memfd_create", [errno.EMFILE]),
        ("bind listen", [errno.EADDRINUSE]),
        ("connect", [errno.ECONNREFUSED, errno.EADDRNOTAVAIL]),
        ("getsockname getpeername", [errno.ENOBUFS]),
        ("send sendmsg recv recvmsg", [errno.ECONNRESET, errno.ENOMEM]),
        ("poll ppoll epoll_ctl mmap madvise", [errno.ENOMEM]),
        ("epoll_wait", [errno.EINTR]),
        ("open openat fopen64", [errno.EMFILE]),
        ("write pwrite fallocate posix_fallocate ftruncate mkdir link rename", [errno.ENOSPC]),
        ("read pread readdir fsync close stat lstat fstat access truncate unlink remove", [errno.EIO]),
        ("flock", [errno.ENOLCK]),
    ]
    for call in calls.split()
}
# Other words in which an error may name its cause.
OTHER_WORDS = {errno.ECONNRESET: "|has ended|has left", errno.ENOSPC: "|has no room"}
# A kill before any other call leaves the same to the other processes as one before the next of these.
KILL_POINTS = ("connect", "accept4", "send", "sendmsg", "write", "link", "rename", "remove")


@dataclasses.dataclass(frozen=True)
class Scenario:
    processes: int
    victims: tuple  # the processes that get faults, one in each run
    shards: int = 4
    variables: tuple = ()
    resumes: bool = False  # from a checkpoint
    # Unless process 0 is the victim, it is killed at its first checkpoint, so that the state is transferred.
    is_elastic: bool = False
    kills: bool = False


TCP = (("TUTTI_SHM", "off"),)  # each message is a system call
SCENARIOS = {
    "plain-alone": Scenario(1, victims=(0,), resumes=True),  # no other rank finds the checkpoint
    "plain-shm": Scenario(2, victims=(0, 1), resumes=True),
    "plain-tcp": Scenario(2, victims=(0, 1), variables=TCP),
    # Process 2 is a spare, and receives the state from process 1.
    "elastic": Scenario(3, victims=(1, 2), shards=2, is_elastic=True),
    "kill-with-spare": Scenario(3, victims=(1, 2), shards=2, variables=TCP, is_elastic=True, kills=True),
    # Here a collective can complete on some survivors only.
    "kill-of-four": Scenario(4, victims=(0, 3), variables=TCP, is_elastic=True, kills=True),
}


@dataclasses.dataclass(frozen=True)
class Fault:
    victim: int
    kind: str
    call: str
    number: int
    error: int

    def __str__(self):
        return (
            f"process {self.victim}, {self.kind} {self.call} {self.number}, "
            f"{errno.errorcode.get(self.error, 'SIGKILL')}"
        )


def prepare(folder, shards):
    """Writes a table, which loads faster than the digits. Returns the options for training on it."""
    (folder / "table.csv").write_text(
        "x,y,label\n" + "".join(f"{row * 7 % 11},{row * 5 % 13},{row % 2}\n" for row in range(40))
    )
    return "--data", "table.csv", "--shards", shards, "--global-batch-size", 8, "--optimizer", "adam"


@functools.cache
def undisturbed(steps, shards):
    with tempfile.TemporaryDirectory() as folder:
        return hash_in(plain(folder, steps, "--output-dir", "", *prepare(Path(folder), shards)))


class Trial(Job):
    """One run of a scenario. `injection` is the INJECT_FAULT of the process `victim`."""

    def __init__(self, folder, scenario, store_options, victim, injection):
        super().__init__(folder / "log")
        self.folder = folder
        self.scenario = scenario
        self.etcd = re.fullmatch(r"etcd://(.*:(\d+))/.*", store_options[1]) if store_options else None
        self.options = prepare(folder, scenario.shards)
        # The first rename only tests the directory.
        self.injections = {0: f"checkpoint rename 2 {KILL}"} if scenario.is_elastic else {}
        self.injections[victim] = injection

    def read(self, key):
        """Returns a value of the store without its header and signature, or None."""
        if self.etcd:
            request = json.dumps(
                {"key": base64.b64encode(f"{self.folder.name}/{key}".encode()).decode()}
            ).encode()
            with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(
                f"http://{self.etcd[1]}/v3/kv/range", request
            ) as answer:
                found = json.load(answer).get("kvs")
            stored = found and base64.b64decode(found[0]["value"])
        else:
            path = self.folder / "run/members" / f"key-{key.replace('/', '.')}"
            stored = path.exists() and path.read_bytes()
        return json.loads(stored.split(b"\n", 2)[2]) if stored else None

    def find(self, key):
        """Like read(), under the prefix of the run."""
        root = self.read("root/0")
        return root and self.read(f"{root['prefix']}/{key}")

    def add(self, options, variables):
        variables = dict(self.scenario.variables) | variables
        if injection := self.injections.get(len(self.processes)):
            variables |= {
                "LD_PRELOAD": str(LIBRARY),
                "INJECT_FAULT": injection,
                "INJECT_ETCD_PORT": self.etcd[2] if self.etcd else "0",
            }
        command = train(
            "--steps",
            STEPS,
            "--lr-schedule",
            "constant",
            "--checkpoint-interval",
            CHECKPOINT_INTERVAL,
            *self.options,
        )
        self.start([*command, *options], self.folder, variables)

    def statuses(self):
        return [process.poll() for process in self.processes]

    def wait_until(self, condition):
        wait_until(condition, lambda: f"the run hangs: {self.statuses()}")

    def run_plain(self):
        if self.scenario.resumes:
            plain(self.folder, CHECKPOINT_INTERVAL, *SAME_COMMAND, *self.options)
            (self.folder / "run/checkpoint-best.tutti").unlink()  # so that there is no second copy
        with reserved_port() as port:
            group = {
                "WORLD_SIZE": str(self.scenario.processes),
                "MASTER_ADDR": "127.0.0.1",
                "MASTER_PORT": str(port),
            }
            for rank in range(self.scenario.processes):
                self.add(SAME_COMMAND, group | {"RANK": str(rank)})
            self.wait_until(self.has_ended)

    def has_ended(self):
        """Whether all ranks have exited, or wait on purpose: after status 2 for a launcher to end them, and
        in the rendezvous for a restart of the rank that has failed."""
        statuses = self.statuses()
        return (
            None not in statuses
            or statuses[0] == 2
            or (any(statuses) and "(the timeout is 300 s) for rank" in self.log)
        )

    def run_elastic(self):
        location = ["--store", f"etcd://{self.etcd[1]}/{self.folder.name}"] if self.etcd else []
        # The roll call waits for half of this time if the victim has ended before it could answer.
        limits = {} if "trace" in self.injections.values() else {"TUTTI_HOST_TIMEOUT": "4"}
        answers = 0
        for number in range(self.scenario.processes):
            # As under srun, the first roll call waits for all. The order of their answers gives the ranks.
            self.add(
                ["--elastic", "--output-dir", "run", *location],
                limits | {"SLURM_STEP_NUM_TASKS": str(self.scenario.processes), "SLURM_PROCID": str(number)},
            )
            self.wait_until(
                lambda: (
                    self.processes[-1].poll() is not None
                    or self.find(f"1/0/entry/{answers}")  # noqa: B023
                    or self.find("1/decision")
                )
            )
            answers += bool(self.find(f"1/0/entry/{answers}"))
        self.wait_until(lambda: None not in self.statuses())

    def run(self):
        (self.run_elastic if self.scenario.is_elastic else self.run_plain)()

    def generations(self):
        """Yields the member list of each generation, in rank order."""
        for generation in itertools.count(1):
            if not (decision := self.find(f"{generation}/decision")):
                return
            if ranks := decision["ranks"]:  # the end of the run has none
                yield [json.loads(entry) for entry in ranks]

    def was_last_rank_0(self, number):
        *_, ranks = self.generations()
        return bool(re.search(rf"pid {self.processes[number].pid}\b", str(ranks[0])))

    def were_one_step_apart(self):
        """Whether the survivors of some generation have answered the roll call with two consecutive steps."""
        for before, ranks in itertools.pairwise(self.generations()):
            steps = {entry["step"] for entry in ranks if entry["name"] in {each["name"] for each in before}}
            if any(step + 1 in steps for step in steps):
                return True
        return False

    def check(self, fault):
        """Returns the outcome in words."""
        log, statuses, scenario = self.log, self.statuses(), self.scenario
        killed = [number for number, injection in self.injections.items() if injection.endswith(f" {KILL}")]
        others = {
            number: status
            for number, status in enumerate(statuses)
            if not (number in killed and status == -signal.SIGKILL)
        }
        assert all(status in (None, 0, 1, 2, 3) for status in others.values()), (
            f"a process has crashed: {statuses}"
        )
        failed = [number for number, status in others.items() if status]
        assert set(re.findall(r"hash ([0-9a-f]{16})", log)) <= {undisturbed(STEPS, scenario.shards)}, (
            "wrong hash"
        )
        if failed:
            assert fault.error != KILL, f"a survivor has failed: {statuses}"
            assert not scenario.is_elastic or failed == [fault.victim], (
                f"the others have not gone on: {statuses}"
            )
            cause = os.strerror(fault.error) + OTHER_WORDS.get(fault.error, "")
            assert re.search(f"^tutti: error.*({cause})", log, re.MULTILINE), (
                f"no error names the cause: {statuses}"
            )
        if scenario.is_elastic or not failed:
            # Only rank 0 prints the summary. If it is killed after the last step, no other rank takes over.
            may_lack_summary = fault.error == KILL and self.was_last_rank_0(fault.victim)
            assert ("hash" in log or may_lack_summary) and saved_step(self.folder / "run") == STEPS, (
                f"the run is not complete: {statuses}"
            )
        saved = saved_step(self.folder / "run")
        if scenario.resumes:
            assert saved >= CHECKPOINT_INTERVAL and 0 not in first_steps(log), (
                "the checkpoint of the earlier run is lost"
            )
        resumed = plain(self.folder, STEPS + 1, *SAME_COMMAND, *self.options)
        assert first_steps(resumed) == [saved] and hash_in(resumed) == undisturbed(
            STEPS + 1, scenario.shards
        ), resumed
        if f"injected in {self.processes[fault.victim].pid}: " not in log:
            return "not reached"
        if failed:
            return "error"
        return (
            "same hash, survivors one step apart"
            if scenario.kills and self.were_one_step_apart()
            else "same hash"
        )


class Sweep:
    """Runs one scenario with many faults."""

    def __init__(self, folder, name, store_options):
        self.folder = folder
        self.name = name
        self.scenario = SCENARIOS[name]
        self.store_options = store_options

    def trial(self, victim, injection):
        return Trial(
            Path(tempfile.mkdtemp(dir=self.folder)).resolve(),
            self.scenario,
            self.store_options,
            victim,
            injection,
        )

    def last_faults(self, victim):
        """Returns a fault for the last call of each function in a run without one."""
        with self.trial(victim, "trace") as trial:
            trial.run()
            assert trial.statuses()[victim] == 0, trial.log
            counts = collections.Counter(re.findall(r"call: (\w+) (\w+)", trial.log))
        # Otherwise the program calls other functions than the library replaces.
        assert ("checkpoint", "rename") in counts or victim > 0, counts
        has_rendezvous = self.scenario.processes > 1 and not self.scenario.is_elastic
        assert {("socket", "sendmsg"), ("socket", "recv")} <= set(counts) or not (
            has_rendezvous or self.scenario.variables == TCP
        ), counts
        assert (
            not self.scenario.is_elastic or ("store", "send" if self.store_options else "link") in counts
        ), counts
        shutil.rmtree(trial.folder)
        if self.scenario.kills:
            return [
                Fault(victim, *key, count, KILL)
                for key, count in sorted(counts.items())
                if key[1] in KILL_POINTS
            ]
        # The store changes nothing about the other kinds.
        return [
            Fault(victim, kind, call, count, error)
            for (kind, call), count in sorted(counts.items())
            for error in ERRORS[call]
            if kind == "store" or not self.store_options
        ]

    def outcome(self, fault):
        """Returns the outcome in words. That of a failed test begins with FAILED, and its folder stays."""
        with self.trial(fault.victim, f"{fault.kind} {fault.call} {fault.number} {fault.error}") as trial:
            try:
                trial.run()
                outcome = trial.check(fault)
            except (AssertionError, subprocess.SubprocessError) as error:
                problem = f"FAILED {self.name}: {fault}: {str(error).splitlines()[0]}; see {trial.path}"
                # The folder is gone when somebody reads the output of CI.
                return "\n  ".join([problem, *re.findall(r"^tutti: .*", trial.log, re.MULTILINE)[-8:]])
        shutil.rmtree(trial.folder)
        return outcome


def require_no_failure(outcomes):
    failures = [outcome for outcome in outcomes if outcome.startswith("FAILED")]
    if failures:
        pytest.fail("\n".join(failures), pytrace=False)


ELASTIC = [name for name, scenario in SCENARIOS.items() if scenario.is_elastic]


@pytest.mark.parametrize(
    "store, names",
    [("folder", list(SCENARIOS)), ("etcd", ["elastic", "kill-with-spare"])],
    indirect=["store"],
    ids=["folder", "etcd"],
)
def test_a_sample_of_faults(tmp_path, store, names):  # noqa: F811
    def sample(name):
        sweep = Sweep(tmp_path, name, store)
        lasts = sweep.last_faults(sweep.scenario.victims[0])
        # Each function has its own seed, so that the sample stays the same if timing adds or
        # removes another one.
        choices = {last: random.Random(f"{name} {last.kind} {last.call} {last.error}") for last in lasts}
        chosen = sorted(lasts, key=lambda last: choices[last].random())[:SAMPLED_FUNCTIONS]
        faults = [
            dataclasses.replace(last, number=1 + int(choices[last].random() * last.number)) for last in chosen
        ]
        return list(pool.map(sweep.outcome, faults))

    with concurrent.futures.ThreadPoolExecutor((1 + SAMPLED_FUNCTIONS) * len(names)) as pool:
        outcomes = [outcome for some in pool.map(sample, names) for outcome in some]
    require_no_failure(outcomes)
    assert set(outcomes) != {"not reached"}


@pytest.mark.long("faults")
@pytest.mark.parametrize(
    "store, name",
    [*(("folder", name) for name in SCENARIOS), *(("etcd", name) for name in ELASTIC)],
    indirect=["store"],
)
def test_a_fault_at_every_call(tmp_path, store, name):  # noqa: F811
    sweep = Sweep(tmp_path, name, store)
    lasts = [last for victim in sweep.scenario.victims for last in sweep.last_faults(victim)]

    def stride(last):
        """Each poll of etcd is several calls.

        So only the errors of one process are tried for every n there.
        """
        return 4 if store and (last.error == KILL or last.victim != sweep.scenario.victims[0]) else 1

    faults = [
        dataclasses.replace(last, number=number)
        for last in lasts
        for number in range(last.number, 0, -stride(last))
    ]
    outcomes = {}
    with concurrent.futures.ThreadPoolExecutor(PARALLEL_RUNS) as pool:
        # The number of calls depends on timing, so each series goes on until a run makes fewer.
        while faults:
            outcomes.update(zip(faults, pool.map(sweep.outcome, faults), strict=True))
            lasts = faults = [
                dataclasses.replace(last, number=last.number + 1)
                for last in lasts
                if outcomes[last].startswith(("same", "error"))
            ]
    counts = collections.Counter(
        (fault.kind, outcome.partition(f" {name}: ")[0]) for fault, outcome in outcomes.items()
    )
    print(
        f"\n{name}, {'etcd' if store else 'folder'}:",
        *(f"\n  {kind}: {count} {outcome}" for (kind, outcome), count in sorted(counts.items())),
    )
    require_no_failure(outcomes.values())
    if name == "kill-of-four":
        assert any("one step apart" in outcome for outcome in outcomes.values())
