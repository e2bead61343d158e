"""Tests `tutti train --elastic` between hosts that share no folder: firewalls, slow and long links, and an
etcd that is protected or lost.

Host 1 has etcd.
"""

import json
import shutil
import signal
import subprocess

import network
import pytest
from elastic_test import etcd_command, last_line, lines_of
from jobs import saved_step, train
from programs import CONFIG
from waiting import wait_until

pytestmark = [pytest.mark.root, pytest.mark.skipif(not shutil.which("etcd"), reason="needs etcd")]
long = pytest.mark.long("elastic")
LOCAL = ("--sync", "local:period=8:fragments=2:delay=2", "--codec", "int4")


class Run:
    """Each host has an output folder of its own."""

    def __init__(self, hosts, *options, address="10.94.0.1", **variables):
        self.hosts, self.address, self.options, self.variables = (
            hosts,
            f"{address}:2379",
            options,
            {"TUTTI_HOST_TIMEOUT": 6, **variables},
        )
        self.store, self.etcd, self.processes = f"etcd://{self.address}/run", None, []

    def start_etcd(self, *options):
        shutil.rmtree(self.hosts.folder / "default.etcd", ignore_errors=True)
        self.etcd = self.hosts.start(1, *etcd_command(self.address, "http://127.0.0.1:2380"), *options)
        self.etcd.wait_for("ready to serve")
        return self

    def add(self, host, *options, **variables):
        command = train(
            *("--elastic", "--store", self.store, "--output-dir", f"run{host}", "--steps", 10**6),
            *"--lr-schedule constant --stragglers 20ms --log-steps".split(),
            *self.options,
            *options,
        )
        self.processes.append(self.hosts.start(host, *command, **{**self.variables, **variables}))
        return self.processes[-1]

    def lines(self, name):
        return [line for path in self.hosts.folder.glob(f"run*/{name}.jsonl") for line in lines_of(path)]

    def generations(self):
        return sorted(
            (line for line in self.lines("journal") if line["event"] == "generation"),
            key=lambda line: line["generation"],
        )

    def step(self):
        return max(
            (
                last_line(path, "epoch").get("step", 0)
                for path in self.hosts.folder.glob("run*/metrics.jsonl")
            ),
            default=0,
        )

    def wait_until(self, condition):
        return wait_until(condition, lambda: "\n".join(each.output[-1500:] for each in self.processes), 120)

    def await_ranks(self, ranks, after=0):
        """Waits until a generation of this size has completed an epoch, and returns it."""
        found = self.wait_until(
            lambda: [
                each
                for each in self.generations()[-1:]
                if each["ranks"] == ranks and each["generation"] > after
            ]
        )[0]
        self.wait_until(lambda: self.step() > found["step"])
        return found

    def longest_step(self, after):
        return max(line["step_ms"] / 1000 for line in self.lines("steps") if line["step"] > after)


def test_a_host_that_cannot_be_reached_is_refused_and_one_that_cannot_reach_waits(hosts):
    run = Run(hosts, *LOCAL).start_etcd()
    run.add(2)
    first = run.await_ranks(1)
    hosts.filter_input(3, "ct state new drop")  # as behind NAT
    refused = run.add(3)
    assert (
        refused.status() == 2
        and "cannot connect to this one at 10.94.0.3" in refused.output
        and "overlay network" in refused.output
    )

    hosts.run(3, "nft flush ruleset")
    # A reset looks like a process that has ended.
    hosts.filter_input(2, "ct state new meta l4proto tcp reject with tcp reset")
    waiting = run.add(3)
    waiting.wait_for("cannot connect to the process (h2")
    step = run.step()
    # Twice the time after which a newcomer takes silence for the end.
    run.wait_until(lambda: run.step() > step + 150)
    assert run.generations() == [first] and waiting.is_running
    hosts.run(2, "nft flush ruleset")
    assert run.await_ranks(2)["step"] > step


@long
def test_a_newcomer_is_not_refused_while_its_download_advances(hosts):
    """On a full link, new connections time out although the download advances.

    Firewalls bring that about without relying on chance.
    """
    run = Run(hosts, *LOCAL, "--model", "800,800").start_etcd()
    run.add(2)
    run.await_ranks(1)
    hosts.run("switch", "tc qdisc replace dev port0-3 root tbf rate 500kbit burst 8kb latency 50ms")
    newcomer = run.add(3)

    def await_bytes(count):
        goal = hosts.sent_bytes("switch", "port0-3") + count
        run.wait_until(lambda: hosts.sent_bytes("switch", "port0-3") > goal or not newcomer.is_running)
        assert newcomer.is_running, newcomer.output

    await_bytes(300_000)
    for host in (2, 3):
        hosts.filter_input(host, "tcp flags == syn drop")
    await_bytes(400_000)  # The newcomer's probe fails, so it asks the member to connect again.
    hosts.run(2, "nft flush ruleset")
    await_bytes(1_000_000)  # The member fails to connect several times.
    hosts.run(3, "nft flush ruleset")
    hosts.run("switch", "tc qdisc del dev port0-3 root")
    run.await_ranks(2)


def test_restarts_on_the_same_ports_an_emptied_store_and_the_end_of_all(hosts):
    # Waiting for a successor on the same port would outlast this test.
    run = Run(
        hosts, *LOCAL, "--checkpoint-interval", 8, TUTTI_PORTS="29601-29602", TUTTI_TIMEOUT=1000
    ).start_etcd()
    processes = {2: run.add(2)}
    run.await_ranks(1)
    processes[3] = run.add(3)
    before = run.await_ranks(2)
    processes[3].signal(signal.SIGKILL)
    processes[3].status()
    processes[3] = run.add(3)
    before = run.await_ranks(2, before["generation"])

    run.etcd.signal(signal.SIGKILL)
    run.etcd.status()
    run.start_etcd()
    processes[1] = run.add(1)
    assert (
        run.await_ranks(3)["step"] > before["step"]
        and "is written to it again" in processes[2].output + processes[3].output
    )

    # Each host has checkpoints. One without any comes back first, and needs seconds to get that far.
    run.wait_until(
        lambda: all(saved_step(hosts.folder / f"run{host}") > max(before["step"], 400) for host in processes)
    )
    for process in processes.values():  # or the survivors of the first kill could begin a generation
        process.signal(signal.SIGSTOP)
    for process in processes.values():
        process.signal(signal.SIGKILL)
        process.status()
    saved, last = saved_step(hosts.folder / "run3"), run.generations()[-1]["generation"]
    shutil.rmtree(hosts.folder / "run1")
    run.add(1).wait_for("since no process has a checkpoint")
    run.add(3).wait_for(f"to its step {saved}")
    assert (
        run.wait_until(lambda: [each for each in run.generations() if each["generation"] == last + 2])[0][
            "step"
        ]
        == saved
    )


@pytest.mark.skipif(not shutil.which("openssl") or not CONFIG.has_tls, reason="needs OpenSSL and its program")
def test_etcd_with_certificates_and_a_password(hosts):
    def certificate(name, *options):
        subprocess.run(
            [
                *"openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes".split(),
                *("-subj", "/O=test", "-keyout", f"{name}.key", "-out", f"{name}.crt"),
                *options,
            ],
            cwd=hosts.folder,
            check=True,
            capture_output=True,
        )

    def post(path, **fields):
        program = (
            "import ssl, sys, urllib.request as r; c = ssl.create_default_context(cafile=sys.argv[1]); "
            "c.load_cert_chain(*sys.argv[1:3]);r.build_opener(r.ProxyHandler({}), "
            "r.HTTPSHandler(context=c)).open(sys.argv[3], sys.argv[4].encode())"
        )
        hosts.run(
            1,
            [
                CONFIG.python,
                "-c",
                program,
                hosts.folder / "etcd.crt",
                hosts.folder / "etcd.key",
                f"{url}/v3/auth/{path}",
                json.dumps(fields),
            ],
        )

    certificate("etcd", "-addext", "subjectAltName=IP:10.94.0.1")
    certificate("other")
    run = Run(hosts, "--steps", 3)
    url = "https://10.94.0.1:2379"
    run.start_etcd(
        *("--listen-client-urls", url, "--advertise-client-urls", url, "--cert-file", "etcd.crt"),
        *"--key-file etcd.key --client-cert-auth --trusted-ca-file etcd.crt".split(),
    )
    run.store = "etcds://10.94.0.1:2379/run"
    trusted = {"ETCDCTL_CACERT": "etcd.crt", "ETCDCTL_CERT": "etcd.crt", "ETCDCTL_KEY": "etcd.key"}

    def refuses(message, *options, **variables):
        process = run.add(2, *options, **variables)
        assert process.status() == 2 and message in process.output and "hunter" not in process.output, (
            process.output
        )

    refuses("ETCDCTL_CACERT", **{**trusted, "ETCDCTL_CACERT": "other.crt"})
    refuses("ETCDCTL_CACERT", "--store", "etcds://h1:2379/run", **trusted)  # its certificate lacks this name
    post("user/add", name="root", password="hunter2")
    post("user/grant", user="root", role="root")
    post("enable")
    refuses("ETCDCTL_USER", **trusted)
    refuses("ETCDCTL_USER", **trusted, ETCDCTL_USER="root:hunter3")
    process = run.add(2, **trusted, ETCDCTL_USER="root:hunter2")
    assert process.status() == 0, process.output


@long
@pytest.mark.parametrize("method", ["local:period=16:fragments=4:delay=4+int4", "auto"])
def test_a_newcomer_on_a_slow_link_downloads_while_the_others_train(hosts, method):
    run = Run(
        hosts,
        "--model",
        "1376,1376",
        "--optimizer",
        "adam",
        "--sync",
        method,
        "--stragglers",
        "250ms",
        TUTTI_TIMEOUT=5,
        TUTTI_HOST_TIMEOUT=20,
    ).start_etcd()
    parameters = 2_000_000
    for place, interface in ((3, "net0"), ("switch", "port0-3")):
        hosts.run(place, f"tc qdisc replace dev {interface} root tbf rate 10mbit burst 32kb latency 100ms")
    run.add(1), run.add(2)
    run.await_ranks(2)
    begin, bytes_before = run.step(), hosts.sent_bytes("switch", "port0-3")
    run.add(3)
    joined = run.wait_until(lambda: [each for each in run.generations() if each["ranks"] == 3])[0]
    received = (hosts.sent_bytes("switch", "port0-3") - bytes_before) / parameters
    # The center and its momentum have 6 bytes, and take 10 s.
    # auto leaves bsp while it sends up to 4 more, which measure the link.
    assert joined["step"] > begin + 30 and 6 < received < (16 if method == "auto" else 10)
    assert run.await_ranks(3) == joined
    print(
        f"it has received {received:.1f} bytes for each parameter; the longest step of the others took "
        f"{run.longest_step(begin):.2f} s"
    )


@long
def test_a_join_does_not_measure_a_thin_link_again():
    with network.Hosts(3) as hosts:
        hosts.add_long_link(0.05, rate=10**6)
        # The model is tiny, so that its exchanges hardly count, however late the bytes are read.
        run = Run(hosts, *LOCAL, "--model", "2", address="10.94.9.1", TUTTI_HOST_TIMEOUT=20).start_etcd()
        sent = {}
        for host in hosts.numbers:
            run.add(host)
            run.await_ranks(host)
            sent[host] = hosts.sent_bytes(host, f"far{host}")
        print(f"bytes that each host has sent by its first epoch: {sent}")
        assert sent[3] < 540 << 10 < sent[2]  # the long messages of one measurement


@long
def test_a_kill_at_a_round_trip_of_100_ms():
    with network.Hosts(2) as hosts:
        hosts.add_long_link(0.1)
        run = Run(
            hosts, *LOCAL, "--stragglers", "100ms", address="10.94.9.1", TUTTI_HOST_TIMEOUT=20
        ).start_etcd()
        run.add(1), run.add(2)
        run.await_ranks(2)
        victim = run.add(2, "--output-dir", "run3")
        before = run.await_ranks(3)
        begin = run.step()
        victim.signal(signal.SIGKILL)
        assert run.await_ranks(2)["generation"] == before["generation"] + 1
        print(f"the longest step of the others took {run.longest_step(begin):.2f} s")
