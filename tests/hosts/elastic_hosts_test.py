"""Tests `tutti train --elastic` on simulated hosts, each test with a shared folder and with etcd as the
store. All are long.

TUTTI_BUILD names the folder of the program. TUTTI_TEST_SOAK_SECONDS is the duration of the soak
test for each store.
"""

import contextlib
import ctypes
import os
import random
import re
import shutil
import signal
import subprocess
import time
from pathlib import Path

import network
import pytest
from elastic_test import SHARDS, Run, accuracy_in, etcd_command, last_line, plain
from jobs import first_steps, saved_step, train

HOSTS = (1, 2, 3, 4)
STORE_HOST = 5
SHORT_LIMITS = {"TUTTI_TIMEOUT": "8", "TUTTI_HOST_TIMEOUT": "3"}  # a partition is found by the host timeout
ETCD = f"10.94.0.{STORE_HOST}:2379"
pytestmark = [pytest.mark.long("elastic"), pytest.mark.root]


class Cluster:
    """Four hosts for ranks, and a fifth for etcd if that is the store. All share the output folder."""

    def __init__(self, hosts, uses_etcd):
        self.hosts = hosts
        self.uses_etcd = uses_etcd
        self.store_options = ("--store", f"etcd://{ETCD}/run") if uses_etcd else ()
        self.etcd = None

    def start_etcd(self):
        self.etcd = self.hosts.start(STORE_HOST, *etcd_command(ETCD, "http://127.0.0.1:2380"))
        self.etcd.wait_for("serving insecure client")

    def empty_store(self, folder):
        if not self.uses_etcd:
            for file in list((folder / "run/members").glob("key-*")):
                file.unlink()
            return
        self.etcd.signal(signal.SIGKILL)
        self.etcd.status()
        shutil.rmtree(self.hosts.folder / "default.etcd")
        self.start_etcd()

    def partition(self, side, store_on_both_sides=True):
        """Drops all packets between the hosts of `side` and the others.

        etcd is reachable from `side` in any case.
        """
        others = [host for host in HOSTS if host not in side]
        first = [*side] if store_on_both_sides else [*side, STORE_HOST]
        for receivers, senders in ((first, others), (others, first)):
            for host in receivers:
                self.hosts.filter_input(
                    host, f"ip saddr {{ {', '.join(f'10.94.0.{sender}' for sender in senders)} }} drop"
                )

    def heal(self):
        for host in self.hosts.numbers:
            self.hosts.run(host, "nft flush ruleset")


@pytest.fixture(params=["folder", "etcd"])
def cluster(request):
    if request.param == "etcd" and not shutil.which("etcd"):
        pytest.skip("needs etcd")
    with network.Hosts(STORE_HOST) as hosts:
        cluster = Cluster(hosts, request.param == "etcd")
        if cluster.uses_etcd:
            cluster.start_etcd()
        yield cluster


class ClusterRun(Run):
    """A run whose processes are on the hosts of a cluster."""

    patience = 60

    def __init__(self, cluster, folder, *options, **settings):
        super().__init__(folder, *options, *cluster.store_options, **settings)
        self.cluster = cluster
        self.host_of = []

    def add(self, *options, host=None):
        """Starts a process, by default on the first of the hosts that have the fewest."""
        self.host_of.append(host or min(HOSTS, key=lambda each: self.count_on([each])))
        enter = [self.cluster.hosts.folder / "on", f"h{self.host_of[-1]}"]
        return self.start([*enter, *self.command, *map(str, options)], self.folder, self.variables)

    def count_on(self, hosts):
        return sum(self.host_of[number] in hosts for number in self.living())

    def begin(self):
        """Starts a rank on each host."""
        self.grow_to(len(HOSTS))
        self.train_an_epoch()

    def power_off(self, *numbers):
        """Kills processes that are alone on their hosts, without a packet that would tell the others."""
        for number in numbers:
            self.cluster.hosts.cut_off(self.host_of[number])
        self.kill(*numbers)

    def freeze(self, number):
        self.send(signal.SIGSTOP, number)
        os.waitid(os.P_PID, self.processes[number].pid, os.WSTOPPED)


@pytest.mark.parametrize(
    "cluster, store_on_both_sides", [("folder", True), ("etcd", True), ("etcd", False)], indirect=["cluster"]
)
@pytest.mark.parametrize("size", [1, 2, 3])
def test_a_partition_heals(tmp_path, cluster, size, store_on_both_sides):
    """Rank 0 is on the side of `size` hosts.

    The larger side goes on, unless only the other one reaches the store.
    """
    # Both sides must answer within the roll call, which takes half of this limit.
    with ClusterRun(cluster, tmp_path, *SHARDS, variables={"TUTTI_HOST_TIMEOUT": "8"}) as run:
        run.begin()
        first = run.host_of[run.rank_0()]
        side = sorted(HOSTS, key=lambda host: host != first)[:size]
        with run.change_to(max(size, 4 - size) if store_on_both_sides else size):
            cluster.partition(side, store_on_both_sides)
        run.train_an_epoch()
        with run.change_to(4):
            cluster.heal()
        run.train_an_epoch()
        steps = [line["step"] for line in run.epochs()]
        assert steps == sorted(set(steps))  # only one side has trained
        run.check_against_undisturbed(*SHARDS)


@pytest.mark.parametrize("victim", ["a rank", "a newcomer"])
def test_one_broken_link_leaves_out_one_process_until_it_is_repaired(tmp_path, cluster, victim):
    # Other algorithms do not use every link.
    with ClusterRun(
        cluster, tmp_path, *SHARDS, variables={**SHORT_LIMITS, "TUTTI_ALGORITHM": "direct"}
    ) as run:
        run.grow_to(4 if victim == "a rank" else 3)
        run.train_an_epoch()
        before = run.generations()
        with run.change_to(3) if victim == "a rank" else contextlib.nullcontext():
            cluster.hosts.filter_input(4, "ip saddr 10.94.0.2 drop")
        if victim == "a newcomer":
            run.add(host=4)
        run.train_an_epoch()
        run.wait_until(
            lambda: re.search("cannot connect to (the process|this one)", run.log), "warning about the link"
        )
        assert len(run.living()) == 4
        # A joining process tests its connections first, so the group does not change.
        assert victim == "a rank" or run.generations() == before
        with run.change_to(4):
            cluster.heal()
        run.train_an_epoch()
        run.check_against_undisturbed(*SHARDS)


def test_a_kill_and_a_silent_host_with_the_default_limits(tmp_path, cluster):
    """Prints the times that docs/results.md quotes.

    Each lasts until the end of an epoch, so it includes up to 23 steps.
    """
    options = (*SHARDS, "--model", 128)
    with ClusterRun(cluster, tmp_path, *options, "--stragglers", "1ms") as run:

        def recover_from(name, fail, *victims):
            with run.change_to(4 - len(victims)):
                begin = time.monotonic()
                fail(*victims)
            first = run.generations()[-1]["step"]
            run.wait_until(
                lambda: last_line(tmp_path / "run/metrics.jsonl", "epoch")["step"] > first, "further epoch"
            )
            print(f"{name}: {time.monotonic() - begin:.2f} s")
            for number in victims:
                run.processes[number].wait()
                cluster.hosts.reconnect(run.host_of[number])
            run.grow_to(4)

        run.begin()
        recover_from("kill of rank 0", run.kill, run.rank_0())
        recover_from("kill of another rank", run.kill, run.other_rank())
        recover_from("silent host of rank 0", run.power_off, run.rank_0())
        recover_from("silent host of another rank", run.power_off, run.other_rank())
        recover_from(
            "two silent hosts, so that no majority is left", run.power_off, run.rank_0(), run.other_rank()
        )
        run.check_against_undisturbed(*options)


def test_a_majority_does_not_wait_for_a_silent_host_again(tmp_path, cluster):
    """After one long step, a complete roll call would last longer than this test waits."""
    with ClusterRun(cluster, tmp_path, *SHARDS, variables={"TUTTI_HOST_TIMEOUT": "3"}) as run:
        run.begin()
        run.freeze(0)
        time.sleep(run.patience / 2)  # the long step
        run.send(signal.SIGCONT, 0)
        run.train_an_epoch()
        with run.change_to(3):
            run.power_off(run.rank_0())
        run.check_against_undisturbed(*SHARDS)


def test_rank_0_is_frozen_during_a_checkpoint_and_wakes_after_two_newer_ones(tmp_path, cluster):
    with ClusterRun(cluster, tmp_path, *SHARDS, "--checkpoint-interval", 5, variables=SHORT_LIMITS) as run:
        run.begin()
        first = run.rank_0()
        others = [number for number in run.living() if number != first]

        def freeze_in_checkpoint():
            run.freeze(first)
            if run.has_open(first, "checkpoint-*.new"):
                return True
            run.send(signal.SIGCONT, first)

        with run.change_to(3):
            run.wait_until(freeze_in_checkpoint, "checkpoint")
        run.wait_until(
            lambda: saved_step(tmp_path / "run") >= run.generations()[-1]["step"] + 10,
            "second newer checkpoint",
        )
        # The others pause, so that no further checkpoint hides what the old rank 0 does to the folder.
        for number in others:
            run.freeze(number)
        newest = saved_step(tmp_path / "run")
        run.send(signal.SIGCONT, first)
        run.wait_until(
            lambda: (
                "has formed without this process" in run.log and run.has_open(first, "checkpoint-*") is False
            ),
            "end of the old generation",
        )
        assert first_steps(plain(tmp_path, newest + 1, "--resume", "run", "--output-dir", "resumed")) == [
            newest
        ]
        with run.change_to(4):
            run.send(signal.SIGCONT, *others)
        run.check_against_undisturbed(*SHARDS)


def stop_main_thread(pid):
    """Stops one thread of a child process, as a debugger does. A signal would stop them all."""
    seize, interrupt = 0x4206, 0x4207
    libc = ctypes.CDLL(None, use_errno=True)
    for request in (seize, interrupt):
        assert libc.ptrace(request, pid, None, None) == 0, os.strerror(ctypes.get_errno())
    os.waitpid(pid, 0)


def test_a_training_thread_sleeps_for_ever(tmp_path, cluster):
    with ClusterRun(cluster, tmp_path, *SHARDS, variables=SHORT_LIMITS) as run:
        run.begin()
        for ranks, victim in ((3, run.rank_0), (2, run.other_rank)):
            number = victim()
            pid = run.processes[number].pid
            with run.change_to(ranks):
                stop_main_thread(pid)
            run.train_an_epoch()
            assert f"pid {pid}) hangs or is cut off; {ranks} ranks continue" in run.log
            states = [
                re.search(r"State:\s(.)", path.read_text())[1]
                for path in Path(f"/proc/{pid}/task").glob("*/status")
            ]
            assert states.count("t") == 1 < len(states), states  # its other threads have run all the time
            run.kill(number)
            run.processes[number].wait()
        run.check_against_undisturbed(*SHARDS)


@pytest.mark.parametrize("codec", ["", "int8", "topk", "powersgd"])
def test_failures_without_shards_cost_no_accuracy(tmp_path, cluster, codec):
    with ClusterRun(cluster, tmp_path, "--codec", codec) as run:
        run.begin()
        for victim in (run.rank_0, run.other_rank) * 2:
            run.end(victim())
            run.train_an_epoch()
            run.grow_to(4)
            run.train_an_epoch()
        run.wait_until(lambda: run.epochs()[-1]["epoch"] >= 60, "60 epochs")
        run.stop() if codec else run.check_against_resumed_by_hand()
        steps = saved_step(tmp_path / "run")
        seeds = [
            accuracy_in(
                plain(tmp_path, steps, "--codec", codec, "--ranks", 4, "--seed", seed, "--output-dir", "")
            )
            for seed in range(1, 6)
        ]
        print(f"accuracy {accuracy_in(run.log)} %; undisturbed, with this seed first: {seeds}")
        assert abs(accuracy_in(run.log) - seeds[0]) <= max(seeds) - min(seeds)


@pytest.mark.parametrize("cluster", ["etcd"], indirect=True)
@pytest.mark.parametrize("kills", [False, True])
@pytest.mark.parametrize("sent", [signal.SIGKILL, signal.SIGSTOP], ids=["refuses", "hangs"])
def test_etcd_is_stopped_for_a_minute(tmp_path, cluster, sent, kills):
    """Training needs no store.

    But after a kill in the middle of that minute, the survivors and a newcomer must wait for it.
    """
    with ClusterRun(cluster, tmp_path, *SHARDS, "--stragglers", "20ms") as run:
        run.begin()
        before = run.generations()
        cluster.etcd.signal(sent)
        end = time.monotonic() + 60
        while time.monotonic() < end - (30 if kills else 0):
            run.train_an_epoch()
        if kills:
            run.kill(run.rank_0())
            run.add()
            time.sleep(max(0, end - time.monotonic()))  # the rest of the outage
        assert run.generations() == before and len(run.living()) == 4, run.log[-4000:]
        trained = run.epochs()[-1]["step"]
        with run.change_to(4 if kills else 5):
            if sent == signal.SIGKILL:
                cluster.start_etcd()
            else:
                cluster.etcd.signal(signal.SIGCONT)
            if not kills:
                run.add()
        assert run.generations()[len(before)]["step"] >= trained and "hangs or is cut off" not in run.log, (
            run.log[-4000:]
        )
        run.check_against_undisturbed(*SHARDS)


def disturb(run, choices, permanent):
    """Causes a random event, and waits until all processes train together again.

    Returns the name of the event.
    """
    living = run.living()
    mortal = [number for number in living if number not in permanent]
    event = choices.choices(
        ["kill", "restart", "join", "old checkpoint", "other run", "empty store", "freeze", "partition"],
        [3 * bool(mortal), bool(mortal), 2 * (len(living) < 6), len(living) < 6, 0.5, 1, 1, 1],
    )[0]
    if event == "kill":
        run.end(run.rank_0() if run.rank_0() in mortal else choices.choice(mortal))
    elif event == "join":
        with run.change_to(len(living) + 1):
            run.add(host=choices.choice(HOSTS))
    elif event == "restart":  # the successor gets the same ports
        victim = choices.choice(mortal)
        with run.change_to(len(living)):
            run.kill(victim)
            run.processes[victim].wait()
            run.add(host=run.host_of[victim])
    elif event in ("old checkpoint", "other run"):
        folder = shutil.copytree(run.folder / event, run.folder / f"copy-{len(run.processes)}")
        before = run.log.count(" has joined; ")
        run.add("--output-dir", folder, *(() if run.cluster.uses_etcd else ("--store", "run/members")))
        if event == "other run":
            assert run.processes[-1].wait(run.patience) == 2 and "is training in this store" in run.log
        else:  # it would take the logs to its own folder as rank 0
            run.wait_for(" has joined; ", before + 1)
            run.end(len(run.processes) - 1)
    # A newcomer that comes at once may begin a run in a folder, which then gives way.
    elif event == "empty store":
        run.cluster.empty_store(run.folder)
        if not run.cluster.uses_etcd:
            run.wait_until((run.folder / "run/members/key-root.0").exists, "restored store")
        with run.change_to(len(living) + 1):
            run.add()
    elif event == "freeze":
        victim = choices.choice([run.rank_0(), *living])
        with run.change_to(len(living) - 1):
            run.send(signal.SIGSTOP, victim)
        run.train_an_epoch()
        with run.change_to(len(living)):
            run.send(signal.SIGCONT, victim)
    else:
        while not 0 < run.count_on(side := choices.sample(HOSTS, choices.randint(1, 3))) < len(living):
            pass
        with run.change_to(run.count_on(side), len(living) - run.count_on(side)):
            run.cluster.partition(side, store_on_both_sides=choices.random() < 0.5)
        run.train_an_epoch()
        with run.change_to(len(living)):
            run.cluster.heal()
    run.train_an_epoch()
    return event


def sockets_of(pid):
    """Returns the state and the addresses of each TCP socket of a process."""
    command = ["nsenter", "--target", str(pid), "--net", "ss", "--tcp", "--all", "--numeric", "--processes"]
    rows = [line.split() for line in subprocess.check_output(command, text=True).splitlines()]
    return [" ".join([row[0], *row[3:5]]) for row in rows if f"pid={pid}," in row[-1]]


@pytest.mark.timeout(9000)  # leaves room for TUTTI_TEST_SOAK_SECONDS=3600
def test_soak(tmp_path, cluster):
    """Random events, one after each recovery.

    Two processes are frozen and cut off but never killed, so a leak adds up in them.
    """
    seconds = float(os.environ.get("TUTTI_TEST_SOAK_SECONDS", 180))
    choices = random.Random(cluster.uses_etcd)
    options = (*SHARDS, "--optimizer", "adam" if cluster.uses_etcd else "sgd")
    timing = ("--stragglers", "40ms", "--checkpoint-interval", 100)
    subprocess.run(
        train("--elastic", "--output-dir", "other run", "--steps", 9, "--lr-schedule", "constant", *options),
        cwd=tmp_path,
        check=True,
    )
    with ClusterRun(
        cluster, tmp_path, *options, *timing, variables={**SHORT_LIMITS, "TUTTI_PORTS": "29601-29630"}
    ) as run:
        run.grow_to(2)
        permanent = run.living()
        run.wait_until((tmp_path / "run/checkpoint.tutti").exists, "checkpoint")
        (tmp_path / "old checkpoint").mkdir()
        shutil.copy(tmp_path / "run/checkpoint.tutti", tmp_path / "old checkpoint")
        events, usages = [], []

        def usage():
            return [sum(both) for both in zip(*map(run.usage, permanent), strict=True)]

        begin = time.monotonic()
        while len(usages) < 3 or time.monotonic() < begin + seconds:
            events += [disturb(run, choices, permanent) for _ in range(12)]
            # Usage depends on the other ranks, and on who is rank 0.
            # So the two are measured alone, and together.
            for number in run.living()[2:]:
                run.end(number)
            run.train_an_epoch()
            assert run.living() == permanent, run.log[-4000:]
            usages.append(usage())
            print(
                f"{time.monotonic() - begin:.0f} s, {len(events)} events: descriptors, threads and KiB "
                f"{usages[-1]}",
                *(sockets_of(run.processes[number].pid) for number in permanent),
                sep="\n",
                flush=True,
            )
        # The first round is left out, in which code is still paged in.
        # A request to etcd holds a descriptor for a moment.
        descriptors, threads, memory = usages[1]
        run.wait_until(lambda: usage()[0] <= descriptors, f"return to {descriptors} descriptors")
        run.check_against_undisturbed(*options)
        steps = [line["step"] for line in run.generations()]
        assert steps == sorted(steps)  # no step was lost, and no second model has begun
        print({event: events.count(event) for event in sorted(set(events))}, run.generations()[-1])
        assert usages[-1][1] <= threads and usages[-1][2] < memory + 2048, usages
