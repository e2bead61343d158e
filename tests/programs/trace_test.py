"""Tests --trace and TUTTI_TRACE with real processes."""

import collections
import fcntl
import itertools
import json
import os
import shlex
import shutil
import signal
import subprocess
import time
from pathlib import Path

import network
import pytest
from elastic_test import Run
from jobs import Job, hash_in, ranks_in, saved_step, train, wait_for
from programs import CONFIG, TUTTI, execute
from tutti_report.inputs import analyze

long = pytest.mark.long("networks")


class Trace:
    """Parses a file strictly, and checks what Chrome's trace format and its viewers demand."""

    def __init__(self, path):
        self.events = json.loads(Path(path).read_text())
        self.processes = {
            event["pid"]: event["args"] for event in self.events if event["name"] == "process_name"
        }
        rows = collections.defaultdict(list)
        for event in self.events:
            assert event["ph"] in "MXsf" and isinstance(event["name"], str)
            if event["ph"] != "M":
                assert event["pid"] in self.processes and isinstance(event["tid"], int) and event["ts"] >= 0
            if event["ph"] == "X":
                assert event["dur"] >= 0
                rows[event["pid"], event["tid"]].append(
                    (round(1000 * event["ts"]), round(1000 * event["dur"]))
                )
        for row in rows.values():
            assert all(
                start + duration <= after for (start, duration), (after, _) in itertools.pairwise(sorted(row))
            )

    def spans(self, category, name=None):
        return [
            event for event in self.events if event.get("cat") == category and name in (None, event["name"])
        ]

    def metadata(self, name, key):
        return sorted((event["pid"], event["args"][key]) for event in self.events if event["name"] == name)

    def names(self, category):
        return {event["name"] for event in self.spans(category)}

    def steps(self, pid):
        return [event["args"]["step"] for event in self.spans("step", "gradient") if event["pid"] == pid]

    def check_messages(self):
        """Each message was sent once and has arrived once, not before it was sent. Returns their number."""
        sends = {event["args"]["id"]: event for event in self.spans("message", "send")}
        receives = self.spans("message", "receive")
        assert len(sends) == len(self.spans("message", "send")) and sorted(sends) == sorted(
            event["args"]["id"] for event in receives
        )
        for receive in receives:
            send = sends[receive["args"]["id"]]
            assert (send["pid"], send["args"]["to"], send["args"]["bytes"]) == (
                receive["args"]["from"],
                receive["pid"],
                receive["args"]["bytes"],
            )
            assert send["ts"] <= receive["ts"] + receive["dur"]
        return len(receives)


def run(folder, *options):
    return execute(*train("--output-dir", "", *options), cwd=folder)


def pids_in(path):
    """Returns the processes that have taken a step, while the file is being written."""
    lines = path.read_text().splitlines()[:-2] if path.exists() else []
    return {json.loads(line.rstrip(","))["pid"] for line in lines if '"name":"gradient"' in line}


@pytest.mark.parametrize(
    ("options", "phases", "exchanges"),
    [
        ([], set(), 12),
        (["--codec", "int8"], {"encode", "reduce", "decode", "node"}, 12),
        (["--codec", "powersgd:warmup=0", "--emulate-link", "10gbit"], {"encode", "decode", "network"}, 12),
        (["--sync", "local:period=4"], set(), 3),
    ],
)
def test_a_trace_has_each_step_and_changes_no_bit(tmp_path, options, phases, exchanges):
    options = ["--ranks", 2, "--steps", 12, *options]
    traced = run(tmp_path, *options, "--trace", "trace.json")
    assert (
        traced.returncode == 0
        and not traced.stderr
        and hash_in(traced.stdout) == hash_in(run(tmp_path, *options).stdout)
    )
    trace = Trace(tmp_path / "trace.json")
    assert [trace.steps(pid) for pid in (1, 2)] == [list(range(12))] * 2
    assert trace.names("phase") == phases and len(trace.spans("exchange")) == 2 * exchanges
    assert trace.names("bucket") == (
        set() if "--sync" in options else {"waiting for gradients", "in flight", "exposed"}
    )
    calls = collections.Counter(
        (event["args"]["group"], event["args"]["sequence"]) for event in trace.spans("collective")
    )
    assert set(calls.values()) == {2} and len(trace.spans("late")) == len(calls)
    assert {event["args"]["group"] for event in trace.spans("step")} <= {group for group, _ in calls}
    assert trace.check_messages() > 0
    assert (
        trace.metadata("tutti_group_created", "group")
        == trace.metadata("tutti_group_destroyed", "group")
        != []
    )
    assert trace.metadata("tutti_exit", "status") == [(1, 0), (2, 0)]


def test_a_process_that_was_stopped_says_so_and_checkpoints_are_recorded(tmp_path):
    command = train(
        "--ranks", 2, "--steps", 100000, "--stragglers", "5ms", "--output-dir", "run", "--trace", "trace.json"
    )
    with subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.DEVNULL) as job:
        try:
            wait_for(lambda: len(pids_in(tmp_path / "trace.json")) == 2, "step in the trace")
            victim, end = ranks_in(tmp_path)[1], time.monotonic() + 0.6
            os.kill(victim, signal.SIGSTOP)
            wait_for(lambda: time.monotonic() > end, "end of the freeze")
            os.kill(victim, signal.SIGCONT)
        finally:
            job.terminate()
    trace = Trace(tmp_path / "trace.json")
    assert any(
        trace.processes[event["pid"]]["rank"] == 1 and event["dur"] > 0.4e6
        for event in trace.spans("pause", "frozen")
    )
    assert {event["pid"] for event in trace.spans("pause", "checkpoint")} == set(trace.processes)


def test_a_file_that_cannot_be_written_is_an_error_before_training(tmp_path):
    (tmp_path / "file").touch()
    result = run(tmp_path, "--ranks", 2, "--trace", "file/trace.json")
    assert (
        result.returncode == 2
        and result.stderr.count("cannot write the trace") == 1
        and "epoch" not in result.stdout
    )


def test_groups_that_know_nothing_of_each_other_share_the_file(tmp_path):
    options = ("--ranks", 2, "--trace", "trace.json")
    with Job(tmp_path / "log") as job:
        job.start(train("--steps", 10**6, "--stragglers", "5ms", "--output-dir", "", *options), tmp_path)
        wait_for(lambda: len(pids_in(tmp_path / "trace.json")) == 2, "step in the trace")
        assert run(tmp_path, "--steps", 3, *options).returncode == 0
        job.send(signal.SIGTERM, 0)
        job.wait()
    trace = Trace(tmp_path / "trace.json")
    assert [trace.steps(pid)[:3] for pid in trace.processes] == [[0, 1, 2]] * 4
    # Another program's lock neither blocks a run nor keeps the old trace.
    with open(tmp_path / "trace.json", "a") as locked:
        fcntl.lockf(locked, fcntl.LOCK_EX)
        assert run(tmp_path, "--steps", 3, "--trace", "trace.json").returncode == 0
    assert len(Trace(tmp_path / "trace.json").processes) == 1


@pytest.mark.parametrize("victims", [[0], [1], [0, 1]])
def test_the_file_is_valid_after_a_crash_and_has_the_failure(tmp_path, victims):
    with Job(tmp_path / "log") as job:
        job.start_ranks(
            train("--steps", 10**6, "--stragglers", "5ms", "--output-dir", "", "--trace", "trace.json"),
            [tmp_path] * 2,
        )
        wait_for(lambda: len(pids_in(tmp_path / "trace.json")) == 2, "step in the trace")
        job.send(signal.SIGSTOP, *victims)  # ends a write that has begun; SIGKILL could cut its last line
        for victim in victims:
            os.waitid(os.P_PID, job.processes[victim].pid, os.WSTOPPED)
        job.kill(*victims)
        assert 0 not in job.wait()
    trace = Trace(tmp_path / "trace.json")
    failed = {
        event["pid"] - 1
        for event in trace.spans("collective")
        if f"rank {victims[0]} (" in event["args"].get("error", "")
    }
    assert trace.steps(1) and trace.steps(2) and failed == {0, 1} - set(victims)
    ends = trace.metadata("tutti_exit", "status") + trace.metadata("tutti_group_destroyed", "group")
    assert len(trace.metadata("tutti_group_created", "group")) == 2 and not [
        pid for pid, _ in ends if pid - 1 in victims
    ]


@pytest.mark.parametrize("asker", [0, 1])
@pytest.mark.parametrize("start", ["tcp", "mpi", "elastic"])
def test_no_peer_chooses_the_file(tmp_path, start, asker):
    """The process that has asked for a trace dies.

    By then its path names a file of the user, as it may on another host.
    """
    if start == "mpi" and not (
        shutil.which("mpirun.openmpi") and (TUTTI.parent / "libtutti-mpi-openmpi.so").exists()
    ):
        pytest.skip("needs Open MPI")
    path = tmp_path / "notes.txt"
    command = train(
        "--steps",
        10**6,
        "--stragglers",
        "5ms",
        *(["--elastic", "--output-dir", "run"] if start == "elastic" else ["--output-dir", ""]),
    )
    commands = [
        [
            "sh",
            "-c",
            f'echo $$ >pid{rank}; exec "$@"',
            "sh",
            *command,
            *(["--trace", str(path)] if rank == asker else []),
        ]
        for rank in (0, 1)
    ]
    with Job(tmp_path / "log") as job:
        if start == "mpi":
            job.start(
                [
                    *"mpirun.openmpi --allow-run-as-root --oversubscribe".split(),
                    *network.RECOVERY,
                    *("-n", "1"),
                    *commands[0],
                    *": -n 1".split(),
                    *commands[1],
                ],
                tmp_path,
            )
        elif start == "tcp":
            job.start_ranks(
                [
                    "sh",
                    "-c",
                    f"[ $RANK = 0 ] && exec {shlex.join(commands[0])} || exec {shlex.join(commands[1])}",
                ],
                [tmp_path] * 2,
            )
        else:
            job.start(commands[0], tmp_path).wait_for("1 rank begins")
            job.start(commands[1], tmp_path)
        try:
            wait_for(lambda: len(pids_in(path)) == 2, "step in the trace")
            path.rename(tmp_path / "trace.json")
            path.write_text("my thesis")
        finally:
            os.kill(int((tmp_path / f"pid{asker}").read_text()), signal.SIGKILL)
        if start == "elastic":
            job.wait_for("1 rank continues")
            job.send(signal.SIGTERM, 1 - asker)
        job.wait()
        assert path.read_text() == "my thesis" and "this one stops tracing" in job.log


def test_a_process_that_loses_the_writer_uses_its_own_file_and_a_newcomer_can_trace_again(tmp_path):
    with Run(tmp_path, "--shards", 16) as elastic:
        for ranks, options in enumerate([["--trace", "first.json"], [], ["--trace", "third.json"]], 1):
            with elastic.change_to(ranks):
                elastic.add(*options)
            wait_for(lambda ranks=ranks: len(pids_in(tmp_path / "first.json")) == ranks, "step in the trace")
        assert not (tmp_path / "third.json").exists()
        elastic.end(0, signal.SIGKILL)
        wait_for(lambda: pids_in(tmp_path / "third.json"), "step in the file of the third process")
        elastic.end(2, signal.SIGKILL)
        with elastic.change_to(2):
            elastic.add("--trace", "fourth.json")
        wait_for(lambda: pids_in(tmp_path / "fourth.json"), "step in the file of the newcomer")
        elastic.stop()


def test_one_trace_has_all_generations_of_an_elastic_run(tmp_path):
    with Run(tmp_path, "--shards", 16, "--trace", "trace.json") as elastic:
        elastic.add()
        wait_for(lambda: pids_in(tmp_path / "trace.json"), "step in the trace")
        elastic.grow_to(2)
        elastic.end(0, signal.SIGTERM)
        elastic.grow_to(2)
        elastic.train_an_epoch()
        last = elastic.stop()
    trace = Trace(tmp_path / "trace.json")
    assert len(trace.processes) == 3
    starts = {event["args"]["step"]: event["ts"] for event in trace.spans("step", "gradient")}
    assert sorted(starts, key=starts.get) == list(range(last))  # the clock has survived its collector
    assert 75 in dict(trace.metadata("tutti_exit", "status")).values()
    assert len(analyze([tmp_path / "trace.json"]).sections[0].charts[0].marks["change of workers"]) >= 2


def test_a_newcomer_that_cannot_write_its_trace_does_not_end_an_elastic_run(tmp_path):
    with Run(tmp_path, "--shards", 16) as elastic:
        elastic.grow_to(1)
        with elastic.change_to(2):
            elastic.add("--trace", tmp_path)
        assert "cannot write the trace" in elastic.log
        elastic.stop()


@long
@pytest.mark.root
@pytest.mark.parametrize("ends_at_once", [False, True])
def test_the_others_write_by_themselves_if_the_host_of_the_collector_vanishes(ends_at_once):
    with network.Hosts(2) as hosts:
        path = hosts.folder / "trace.json"
        command = train(
            *("--elastic", "--shards", 16, "--steps", 10**6, "--stragglers", "5ms", "--output-dir", "run"),
            *("--trace", path),
        )
        first = hosts.start(1, *command, TUTTI_HOST_TIMEOUT=3)
        wait_for(lambda: pids_in(path), "step in the trace")
        second = hosts.start(2, *command, TUTTI_HOST_TIMEOUT=3)
        wait_for(lambda: len(pids_in(path)) == 2, "step of the second process")
        hosts.cut_off(1)
        first.signal(signal.SIGKILL)
        second.wait_for("1 rank continues" if ends_at_once else "does not answer; this one appends")
        second.signal(signal.SIGTERM)
        assert second.status() == 75
        trace = Trace(path)
        assert max(trace.steps(max(trace.processes))) + 1 == saved_step(hosts.folder / "run")


def trace_on_hosts(hosts, places, *options, steps=30, **variables):
    """Each host has a clock of its own, hours from the others, and its own folder.

    Only rank 0 is told to trace.
    """
    ranks = []
    for rank, host in enumerate(places):
        (hosts.folder / f"disk{host}").mkdir(exist_ok=True)
        enter = [
            "unshare",
            "--time",
            "--monotonic",
            7_654 * host,
            "--fork",
            "--kill-child",
            "env",
            "-C",
            f"disk{host}",
        ]
        command = train(
            "--steps", steps, "--output-dir", "", *options, *(["--trace", "trace.json"] if rank == 0 else [])
        )
        ranks.append(hosts.start_rank(rank, *enter, *command, host=host, WORLD_SIZE=len(places), **variables))
    assert [rank.status(120) for rank in ranks] == [0] * len(ranks), [rank.output for rank in ranks]
    return hosts.folder / f"disk{places[0]}/trace.json", ranks


@pytest.mark.root
@pytest.mark.parametrize("places", [(1, 2, 3, 4), (1, 1, 2, 2)])
def test_no_message_between_hosts_arrives_before_it_was_sent(places):
    with network.Hosts(max(places)) as hosts:
        (hosts.folder / "secret").write_text("0123456789abcdef0123456789abcdef")
        secret = {"TUTTI_SECRET_FILE": hosts.folder / "secret"} if places[1] == 1 and CONFIG.has_tls else {}
        path, _ = trace_on_hosts(
            hosts, places, "--model", 256, "--stragglers", "1ms:persistent=2x40", **secret
        )
        trace = Trace(path)
    assert [(each["rank"], each["host"]) for _, each in sorted(trace.processes.items())] == [
        (rank, f"h{host}") for rank, host in enumerate(places)
    ]
    assert trace.check_messages() >= 4 * 30 and all(
        trace.steps(pid) == list(range(30)) for pid in trace.processes
    )
    # Corrections must not hide clocks that were never aligned, which here would be hours apart.
    assert max(event["args"].get("corrected_us", 0) for event in trace.spans("message")) < 20_000
    assert places[1] == 2 or trace.names("phase") == {"node", "network"}
    waits = collections.Counter()
    for event in trace.spans("late"):
        waits[event["name"]] += event["dur"] > 20_000
    assert waits.most_common(1)[0][0] == "rank 2 came last"


@long
@pytest.mark.root
@pytest.mark.parametrize("own", ["own.json", "off"])
def test_a_rank_that_cannot_reach_the_collector_says_so_and_writes_only_a_file_of_its_own(own):
    with network.Hosts(2) as hosts:
        hosts.filter_input(1, "tcp dport 29602-29610 drop")  # the ports that are left for the trace
        path, ranks = trace_on_hosts(
            hosts, (1, 2), TUTTI_PORTS="29601-29610", TUTTI_TIMEOUT=4, TUTTI_TRACE=own
        )
        assert "cannot connect to the process that writes the trace" in ranks[1].output
        assert Trace(path).steps(1) == list(range(30))
        assert [Trace(file).steps(2) for file in (hosts.folder / "disk2").iterdir()] == (
            [list(range(30))] if own == "own.json" else []
        )


@long
@pytest.mark.root
@pytest.mark.mpi("openmpi")
def test_open_mpi_on_hosts():
    with network.Hosts(3) as hosts:
        job = hosts.start_mpirun(*train("--steps", 30, "--output-dir", ""), TUTTI_TRACE="trace.json")
        assert job.status(120) == 0, job.output
        trace = Trace(hosts.folder / "trace.json")
    assert trace.check_messages() > 30 and len(trace.processes) == 3


class Browser:
    """A headless Chromium with one page, driven by its DevTools protocol."""

    def __init__(self, folder):
        command = [
            "chromium",
            "--headless",
            "--no-sandbox",
            "--disable-gpu",
            f"--user-data-dir={folder}",
            "--remote-debugging-pipe",
        ]
        self.process = subprocess.Popen(
            ["sh", "-c", 'exec "$@" 3<&0 4>&1 </dev/null >/dev/null 2>&1', "sh", *command],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        )
        self._numbers, self._unread, self._session = itertools.count(1), b"", {}

    def call(self, method, **parameters):
        number = next(self._numbers)
        self.process.stdin.write(
            json.dumps({"id": number, "method": method, "params": parameters, **self._session}).encode()
            + b"\0"
        )
        self.process.stdin.flush()
        while True:
            while b"\0" not in self._unread:
                more = self.process.stdout.read1()
                assert more, "Chromium has ended"
                self._unread += more
            message, self._unread = self._unread.split(b"\0", 1)
            if (answer := json.loads(message)).get("id") == number:
                return answer.get("result", {})

    def open_performance_panel(self):
        page = self.call("Target.createTarget", url="about:blank")
        tools = self.call("Target.openDevTools", panelId="timeline", **page)
        self._session = self.call("Target.attachToTarget", flatten=True, **tools)

    def evaluate(self, expression):
        """Returns a false value if the expression throws."""
        return (
            self.call("Runtime.evaluate", expression=expression, returnByValue=True, awaitPromise=True)
            .get("result", {})
            .get("value")
        )


@pytest.mark.long("browser")
@pytest.mark.root
@pytest.mark.skipif(not shutil.which("chromium"), reason="needs chromium")
def test_the_viewer_of_chromium_shows_all_spans(tmp_path):
    """That is the Performance panel, since Debian builds Chromium without chrome://tracing."""
    with network.Hosts(4) as hosts:
        path, _ = trace_on_hosts(hosts, (1, 2, 3, 4), "--model", "512,512", "--codec", "int8", steps=4)
        trace, text = Trace(path), path.read_text()
    browser = Browser(tmp_path)

    def on_panel(function):
        return browser.evaluate(
            "import('./panels/timeline/timeline.js').then(module => "
            f"({function})(module.TimelinePanel.TimelinePanel.instance()))"
        )

    try:
        browser.open_performance_panel()
        wait_for(lambda: on_panel("panel => panel.isShowing()"), "Performance panel")
        on_panel(f"panel => panel.loadFromFile(new File([{json.dumps(text)}], 'trace.json'))")
        shown = wait_for(
            lambda: on_panel("""panel => {
            const {Meta, Renderer} = panel.model.parsedTrace().data;
            return Object.fromEntries([...Renderer.processes].map(([pid, process]) =>
                [Meta.processNames.get(pid).args.name,
                 [...process.threads.values()].flatMap(thread => thread.entries).length]));
        }"""),
            "parsed trace",
        )
    finally:
        browser.process.terminate()
        browser.process.wait()
    assert shown == collections.Counter(
        trace.processes[event["pid"]]["name"] for event in trace.events if event["ph"] == "X"
    )
