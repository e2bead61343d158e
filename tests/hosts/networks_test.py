"""Tests jobs on networks as clusters have them: how they start, what they survive, and who cannot get in."""

import math
import os
import re
import signal
import subprocess
import sys
import time
from collections import Counter
from pathlib import Path

import pytest
from network import MASTER, Hosts, wait_until
from programs import BENCHMARKS, BUILD, CONFIG, RUN_MPI, TUTTI, assert_line, execute, run

pytestmark = pytest.mark.mpi("openmpi")
SHORT_RUN = (TUTTI, "train", "--model", "16", "--steps", "5", "--output-dir", "")
HEAVY_RUN = (TUTTI, "train", "--model", "512,512", "--steps", "10", "--output-dir", "")  # a rank sends 12 MB
ENDLESS_RUN = (
    TUTTI,
    *"train --model 16 --stragglers 20ms --eval-interval 0 --steps 1000000".split(),
    *("--output-dir", ""),
)

needs_tls = pytest.mark.skipif(not CONFIG.has_tls, reason="this build has no OpenSSL")


def require_completed(processes):
    for process in processes:
        assert process.status() == 0, process.output
    assert "bit-identical" in processes[0].output
    assert not [process.output for process in processes if re.search("error( on|:)", process.output)]


def require_errors(processes, pattern, seconds=60):
    for process in processes:
        assert process.status(seconds) == 1, process.output
        assert re.search(f"error.*{pattern}", process.output, re.S), process.output


def write_secret(hosts, name="secret"):
    (hosts.folder / name).write_bytes(os.urandom(32))
    return hosts.folder / name


def run_alone(*words, **variables):
    return execute(TUTTI, *words, env=variables)


# The start


@pytest.mark.root
def test_hosts_know_their_own_names_only_as_loopback_addresses():
    with Hosts(2) as hosts:
        hosts.set_names(1, {"h1": "127.0.1.1", "h2": "10.94.0.2"})
        hosts.set_names(2, {"h1": "10.94.0.1", "h2": "127.0.1.1"})
        require_completed(hosts.start_ranks(*SHORT_RUN, places=[1, 2, 1, 2], MASTER_ADDR="h1"))
        mpirun = hosts.start_mpirun(*SHORT_RUN)
        require_completed([mpirun])
        assert "warning" not in mpirun.output


@pytest.mark.root
def test_a_rank_waits_for_a_name_that_resolves_late_and_says_so():
    with Hosts(3) as hosts:
        first = hosts.start_rank(0, *SHORT_RUN, MASTER_ADDR="first")
        stopped = hosts.start_rank(2, *SHORT_RUN)
        wait_until(lambda: "bytes_received" in hosts.run(3, "ss -Htin"), lambda: stopped.output)
        early = hosts.start_rank(1, *SHORT_RUN, MASTER_ADDR="first")
        early.wait_for("cannot find the host 'first'")
        first.wait_for("for rank 1 to join")
        assert "to join" not in stopped.output  # it has waited longer than `early`, but rank 0 speaks for it
        stopped.signal(signal.SIGTERM)
        assert stopped.status(10) == -signal.SIGTERM
        hosts.set_names(2, {"first": MASTER})
        require_completed([first, early, hosts.start_rank(2, *SHORT_RUN)])


@pytest.mark.root
def test_ranks_of_other_jobs_are_told_what_is_wrong_and_do_no_harm():
    with Hosts(2) as hosts:
        first = hosts.start_rank(0, *ENDLESS_RUN, TORCHELASTIC_RESTART_COUNT=1)
        other_size = hosts.start_rank(1, *SHORT_RUN, WORLD_SIZE=3)
        first.wait_for("claims to be rank 1 of 3")
        second = hosts.start_rank(1, *ENDLESS_RUN, TORCHELASTIC_RESTART_COUNT=0)
        first.wait_for("training ")
        assert "would train again from step 0" in first.output
        require_errors(hosts.start_ranks(*SHORT_RUN, TUTTI_TIMEOUT=1), "MASTER_PORT")
        assert other_size.status() == 2 and "WORLD_SIZE" in other_size.output
        assert first.is_running and second.is_running


@pytest.mark.root
def test_a_waiting_rank_finds_the_successor_of_a_rank_0_whose_host_has_vanished():
    with Hosts(4) as hosts:
        job = {"WORLD_SIZE": 3, "MASTER_ADDR": "first"}
        hosts.set_names(2, {"first": MASTER})
        hosts.start_rank(0, *SHORT_RUN, **job)
        waiting = hosts.start_rank(1, *SHORT_RUN, **job)
        wait_until(
            lambda: "bytes_received" in hosts.run(2, "ss -Htin state established"), lambda: waiting.output
        )
        hosts.cut_off(1)
        for host in hosts.numbers:
            hosts.set_names(host, {"first": "10.94.0.4"})
        require_completed(
            [hosts.start_rank(0, *SHORT_RUN, host=4, **job), waiting, hosts.start_rank(2, *SHORT_RUN, **job)]
        )


@pytest.mark.root
def test_sigterm_ends_a_waiting_rank_that_is_the_first_process_of_a_container():
    with Hosts(2) as hosts:
        container = hosts.start_rank(0, "unshare", "--pid", "--fork", *SHORT_RUN)
        wait_until(lambda: listening_addresses(hosts, 1), lambda: container.output)
        os.kill(int(Path(f"/proc/{container.pid}/task/{container.pid}/children").read_text()), signal.SIGTERM)
        assert container.status(10) == 128 + signal.SIGTERM


def start_run_mpi(hosts, *words, **variables):
    """Starts run-mpi on host 1, with ranks on the others.

    As over ssh, these do not inherit its environment.
    """
    agent = hosts.folder / "agent"
    agent.write_text(agent.read_text().replace("exec ", 'exec env -i PATH="$PATH" '))
    mca = {"plm": "rsh", "plm_rsh_agent": agent, "btl": "tcp,self", "odls_base_sigkill_timeout": 1}
    names = ",".join(f"h{host}" for host in hosts.numbers[1:])
    return hosts.start(
        1,
        RUN_MPI,
        "--restart",
        1,
        hosts.count - 1,
        "--host",
        names,
        *words,
        MPIRUN="mpirun.openmpi",
        **{f"OMPI_MCA_{name}": value for name, value in mca.items()},
        **variables,
    )


@pytest.mark.root
def test_run_mpi_passes_the_secret_to_other_hosts():
    with Hosts(3) as hosts:
        job = start_run_mpi(hosts, *SHORT_RUN, TUTTI_SECRET_FILE="/no/such/file")
        assert job.status() == 2 and "TUTTI_SECRET_FILE" in job.output


@pytest.mark.root
@pytest.mark.long("networks")
def test_run_mpi_starts_again_while_a_host_is_still_away():
    with Hosts(4) as hosts:
        job = start_run_mpi(hosts, *ENDLESS_RUN, TUTTI_HOST_TIMEOUT=1)
        job.wait_for("training ")
        hosts.cut_off(4)
        job.wait_for("restart 1 of 1")


@pytest.mark.root
def test_ipv6():
    with Hosts(2) as hosts:
        for host in hosts.numbers:
            hosts.run(host, "ip address flush dev net0")
            hosts.run(host, f"ip address add fd94::{host}/64 dev net0 nodad")
        require_completed(hosts.start_ranks(*SHORT_RUN, places=[1, 1, 2], MASTER_ADDR="[fd94::1]"))


@pytest.mark.root
@pytest.mark.parametrize(
    "choice",
    [{"GLOO_SOCKET_IFNAME": "net1"}, {"TUTTI_INTERFACE": "ib0,10.94.1.0/24", "GLOO_SOCKET_IFNAME": "net0"}],
)
def test_gradients_use_the_chosen_network(choice):
    with Hosts(2) as hosts:
        hosts.add_network(1)
        require_completed(hosts.start_ranks(*HEAVY_RUN, **choice))
        for host in hosts.numbers:
            assert hosts.sent_bytes(host, "net0") < 100_000 < 10_000_000 < hosts.sent_bytes(host, "net1")


@pytest.mark.root
@pytest.mark.parametrize("encrypts", [False, pytest.param(True, marks=needs_tls)])
def test_under_mpi_gradients_use_the_network_of_mpi_even_if_it_is_slower(encrypts):
    with Hosts(2) as hosts:
        hosts.add_network(1)
        for host in hosts.numbers:
            hosts.run(host, "tc qdisc add dev net1 root tbf rate 500mbit burst 128kb latency 50ms")
        secret = {"TUTTI_SECRET_FILE": write_secret(hosts)} if encrypts else {}
        require_completed(
            [hosts.start_mpirun(*HEAVY_RUN, network="net1", GLOO_SOCKET_IFNAME="net0", **secret)]
        )
        assert hosts.sent_bytes(2, "net0") < 100_000 < 10_000_000 < hosts.sent_bytes(2, "net1")


@pytest.mark.root
def test_a_firewall_admits_only_some_ports():
    with Hosts(2) as hosts:
        for host in hosts.numbers:
            hosts.filter_input(host, "tcp dport 29500-29502 accept; tcp flags & (syn | ack) == syn drop")
        require_completed(hosts.start_ranks(*SHORT_RUN, places=[1, 1, 2, 2], TUTTI_PORTS="29500-29502"))
        require_errors(hosts.start_ranks(*SHORT_RUN, TUTTI_TIMEOUT=2), "TUTTI_PORTS")
        crowd = hosts.start_ranks(*SHORT_RUN, places=[1, 2, 2], TUTTI_PORTS="29501")
        wait_until(
            lambda: any("has no free port on h2" in rank.output for rank in crowd),
            lambda: [rank.output for rank in crowd],
        )


def hide_behind_nat(hosts):
    """Moves host 3 into a private network behind host 2, which forwards the ports 29501 to 29509 to it."""
    hosts.add_network(1)
    hosts.run(1, "ip link del net1")
    hosts.run(3, "ip link del net0")
    hosts.run(3, "ip route add default via 10.94.1.2")
    hosts.run(2, "sysctl -qw net.ipv4.ip_forward=1")
    hosts.run(
        2,
        [
            "nft",
            """table ip nat {
      chain out { type nat hook postrouting priority 100; oifname net0 masquerade; };
      chain in { type nat hook prerouting priority -100;
                 iifname net0 tcp dport 29501-29509 dnat to 10.94.1.3; }; }""",
        ],
    )


@pytest.mark.root
def test_ranks_behind_nat():
    with Hosts(3) as hosts:
        hide_behind_nat(hosts)
        # They cannot be called, but they can call lower ranks.
        require_completed(hosts.start_ranks(*SHORT_RUN, places=[1, 1, 3, 3]))
        forwarded = {"TUTTI_ADDRESS": "10.94.0.2", "TUTTI_PORTS": "29502-29509"}
        rendezvous = {"WORLD_SIZE": 3, "MASTER_PORT": 29501}
        require_completed(
            [
                hosts.start_rank(0, *SHORT_RUN, host=3, MASTER_ADDR="10.94.0.2", **rendezvous, **forwarded),
                hosts.start_rank(1, *SHORT_RUN, host=3, MASTER_ADDR="10.94.1.3", **rendezvous, **forwarded),
                hosts.start_rank(2, *SHORT_RUN, host=1, MASTER_ADDR="10.94.0.2", **rendezvous),
            ]
        )


@pytest.mark.parametrize(
    "variables",
    [
        "RANK=1",
        "WORLD_SIZE=2",
        "RANK=0 WORLD_SIZE=2",
        "RANK=1 WORLD_SIZE=2 MASTER_ADDR=localhost",
        "RANK=1 WORLD_SIZE=1",
        *(
            f"MASTER_ADDR=localhost MASTER_PORT=29500 {rest}"
            for rest in (
                "WORLD_SIZE=2",
                "RANK=2 WORLD_SIZE=2",
                "RANK=-1 WORLD_SIZE=2",
                "RANK=one WORLD_SIZE=2",
                "RANK=0 WORLD_SIZE=0",
                "RANK=1 WORLD_SIZE=1",
                "RANK=0 WORLD_SIZE=2 MASTER_PORT=70000",
                "RANK=0 WORLD_SIZE=2 OMPI_COMM_WORLD_SIZE=1",
            )
        ),
    ],
)
def test_launcher_variables_that_are_incomplete_or_contradictory_are_refused(variables):
    result = run_alone(*SHORT_RUN[1:], **dict(word.split("=") for word in variables.split()))
    assert result.returncode == 2 and "the variables of the launcher are" in result.stderr


@pytest.mark.parametrize(
    "setting",
    [
        "TUTTI_PORTS=9-3",
        "TUTTI_PORTS=1-70000",
        "TUTTI_ADDRESS=host:80",
        "TUTTI_HOST_TIMEOUT=0",
        "TUTTI_ENCRYPT=always",
        "TUTTI_CONNECTIONS=65",
    ],
)
def test_wrong_settings_are_refused(setting):
    name, value = setting.split("=")
    result = run_alone(*SHORT_RUN[1:], **{name: value})
    assert result.returncode == 2 and name in result.stderr


def test_commands_that_need_no_ranks_work_on_any_rank(tmp_path):
    assert run_alone(*SHORT_RUN[1:-1], tmp_path / "run").returncode == 0
    (tmp_path / "new.csv").write_text(",".join("0" * 64) + "\n")
    for inherited in (
        {"RANK": "1", "WORLD_SIZE": "2", "MASTER_ADDR": "localhost", "MASTER_PORT": "9"},
        {"OMPI_COMM_WORLD_RANK": "1", "OMPI_COMM_WORLD_SIZE": "2"},
    ):
        model = tmp_path / f"{len(inherited)}.safetensors"
        assert run_alone("export", tmp_path / "run", model, **inherited).returncode == 0 and model.exists()
        assert (
            run_alone("predict", tmp_path / "run", "--data", tmp_path / "new.csv", **inherited).stdout.count(
                "\n"
            )
            == 2
        )
        assert "Usage" in run_alone("train", "--help", **inherited).stdout


# Failures


@pytest.mark.root
def test_a_silent_host_is_named_with_all_its_ranks():
    with Hosts(3) as hosts:
        ranks = hosts.start_ranks(*ENDLESS_RUN, places=[1, 1, 2, 2, 3, 3], TUTTI_HOST_TIMEOUT=1)
        ranks[0].wait_for("training ")
        hosts.cut_off(3)
        require_errors(ranks[:4], r"rank [45] \(h3, pid \d+\) does not answer")
        require_errors(ranks[4:], "does not answer")


@pytest.mark.root
def test_under_mpi_a_silent_host_is_named():
    with Hosts(3) as hosts:
        mpirun = hosts.start_mpirun(*ENDLESS_RUN, TUTTI_HOST_TIMEOUT=1, TUTTI_TCP="off")
        mpirun.wait_for("training ")
        hosts.cut_off(3)
        wait_until(
            lambda: re.search(r"error.*rank 2 \(h3, pid \d+\) does not answer", mpirun.output),
            lambda: mpirun.output,
        )


def survive_partition(uses_mpi, host_timeout, retransmissions):
    """Cuts a host off until the others have repeated a packet so often.

    The k-th time is after 0.2 * (2^k - 1) s.
    """
    with Hosts(3) as hosts:
        words = (*ENDLESS_RUN, "--steps", "100")
        limit = {"TUTTI_HOST_TIMEOUT": host_timeout}
        ranks = [hosts.start_mpirun(*words, **limit)] if uses_mpi else hosts.start_ranks(*words, **limit)
        ranks[0].wait_for("training ")
        hosts.cut_off(3)
        wait_until(
            lambda: any(f"backoff:{retransmissions}" in hosts.run(host, "ss -tin") for host in (1, 2)),
            lambda: ranks[0].output,
            200,
        )
        hosts.reconnect(3)
        ranks[0].status(300)
        require_completed(ranks)


# The partition lasts 6.4 s, and the stalled connections resume only after 13 s, which is beyond the limit.
@pytest.mark.root
def test_a_partition_that_is_shorter_than_the_limit_is_survived():
    survive_partition(False, 8, 5)


@pytest.mark.root
@pytest.mark.parametrize(("uses_mpi", "retransmissions"), [(True, 7), (False, 9)])
@pytest.mark.long("networks")
def test_partitions_of_26_and_105_seconds_are_survived_by_default(uses_mpi, retransmissions):
    survive_partition(uses_mpi, "", retransmissions)


@pytest.mark.root
@pytest.mark.long("networks")
def test_partition_of_a_host_behind_nat():
    """It lasts 13 s, and the connections resume after 26 s."""
    with Hosts(3) as hosts:
        hide_behind_nat(hosts)
        ranks = hosts.start_ranks(*ENDLESS_RUN, "--steps", "100", places=[1, 3], TUTTI_HOST_TIMEOUT=16)
        ranks[0].wait_for("training ")
        hosts.cut_off(2)
        wait_until(lambda: "backoff:6" in hosts.run(1, "ss -tin"), lambda: ranks[0].output)
        hosts.reconnect(2)
        require_completed(ranks)


@pytest.mark.root
@pytest.mark.parametrize(
    ("verdict", "message"),
    [("reject with tcp reset", "connection reset between"), ("drop", "does not answer")],
)
def test_a_broken_path_between_two_living_ranks_is_not_called_the_end_of_a_process(verdict, message):
    with Hosts(3) as hosts:
        ranks = hosts.start_ranks(*ENDLESS_RUN, TUTTI_HOST_TIMEOUT=1 if verdict == "drop" else 60)
        ranks[0].wait_for("training ")
        hosts.filter_input(3, f"ip saddr 10.94.0.2 meta l4proto tcp {verdict}")
        require_errors(ranks, message)
        assert not re.search(r"rank [12] \(h\d, pid \d+\) has ended", "".join(rank.output for rank in ranks))


@pytest.mark.root
@pytest.mark.parametrize("victim", [0, 5])
def test_all_ranks_name_the_process_that_was_killed_first(victim):
    with Hosts(8) as hosts:
        ranks = hosts.start_ranks(*ENDLESS_RUN, "--algorithm", "recursive_doubling")
        ranks[0].wait_for("training ")
        ranks.pop(victim).signal(signal.SIGKILL)
        require_errors(ranks, "has ended")
        assert {re.search(r"the process of rank (\d+)", rank.output)[1] for rank in ranks} == {str(victim)}


@pytest.mark.root
@pytest.mark.parametrize(
    ("places", "algorithm"), [(range(1, 9), "recursive_doubling"), ([1, 1, 2, 2, 3, 3, 4, 4], "")]
)
def test_all_ranks_name_a_frozen_one_although_they_wait_for_others(places, algorithm):
    with Hosts(8) as hosts:
        # A frozen process is no silent host.
        ranks = hosts.start_ranks(
            *ENDLESS_RUN, places=places, TUTTI_ALGORITHM=algorithm, TUTTI_TIMEOUT=5, TUTTI_HOST_TIMEOUT=1
        )
        ranks[0].wait_for("training ")
        ranks.pop().signal(signal.SIGSTOP)
        require_errors(ranks, r"timeout.*the cause is probably rank 7 \(")


@pytest.mark.root
def test_hosts_without_a_shared_folder_continue_after_the_host_of_rank_0_is_replaced():
    words = (*ENDLESS_RUN, "--steps", "60")
    with Hosts(4) as hosts:
        undisturbed = hosts.start_ranks(*words, places=[1, 2, 3])
        require_completed(undisturbed)
        in_own_folder = (
            *("sh", "-c", 'cd "$TMPDIR" && exec "$@"', "sh"),
            *words,
            *"--resume run --output-dir run --checkpoint-interval 10".split(),
        )
        first, *others = hosts.start_ranks(*in_own_folder, places=[1, 2, 3])
        wait_until((hosts.folder / "h1/run/checkpoint-10.tutti").exists, lambda: first.output)
        first.signal(signal.SIGKILL)
        require_errors(others, "rank 0")
        again = hosts.start_ranks(*in_own_folder, places=[4, 3, 2], MASTER_ADDR="h4")
        require_completed(again)
        assert int(re.search(r"continuing after step (\d+)", again[0].output)[1]) >= 10
        assert re.search(r"hash \w+", undisturbed[0].output)[0] in again[0].output


# Strangers


def listening_addresses(hosts, host):
    return {line.split()[3] for line in hosts.run(host, "ss -Htln").splitlines()}


@pytest.mark.root
def test_a_job_on_one_machine_listens_only_on_loopback():
    with Hosts(1) as hosts:
        waiting = hosts.start_rank(0, *ENDLESS_RUN, WORLD_SIZE=2, MASTER_ADDR="127.0.0.1")
        assert wait_until(lambda: listening_addresses(hosts, 1), lambda: waiting.output) == {
            "127.0.0.1:29500"
        }
        hosts.start_rank(1, *ENDLESS_RUN, host=1, WORLD_SIZE=2, MASTER_ADDR="127.0.0.1")
        by_name = hosts.start_ranks(
            *ENDLESS_RUN, places=[1, 1], MASTER_ADDR="h1", MASTER_PORT=29501, TUTTI_INTERFACE="net0"
        )
        for first in (waiting, by_name[0], hosts.start(1, *ENDLESS_RUN, "--ranks", "2")):
            first.wait_for("training ")
        addresses = listening_addresses(hosts, 1)
        assert len(addresses) == 6 and all(
            re.fullmatch(r"127.0.0.1:(?!2950[01])\d+", address) for address in addresses
        )


CROWD = """
import os, socket, sys, time
held = []
for i in range(1100):
    held.append(socket.socket())
    held[-1].setblocking(False)
    held[-1].connect_ex((sys.argv[1], int(sys.argv[2])))
    if i % 2:
        try:
            held[-1].send(os.urandom(i))
        except OSError:
            pass
print("holding", flush=True)
time.sleep(600)
"""


@pytest.mark.root
def test_a_crowd_of_strangers_takes_neither_descriptors_nor_the_log():
    with Hosts(3) as hosts:
        ranks = hosts.start_ranks(
            "prlimit", "--nofile=256", *ENDLESS_RUN, "--output-dir", "run", places=[1, 2]
        )
        ranks[0].wait_for("training ")
        (address,) = listening_addresses(hosts, 1)
        hosts.start(3, "prlimit", "--nofile=2048", sys.executable, "-c", CROWD, *address.split(":")).wait_for(
            "holding"
        )
        ranks[0].wait_for("refused a connection from 10.94.0.3")
        ranks[0].signal(signal.SIGTERM)
        assert ranks[0].status() == 75 and (hosts.folder / "run/checkpoint.tutti").exists()
        assert ranks[0].output.count("refused a connection") <= 11


@pytest.mark.root
@needs_tls
def test_only_ranks_with_the_secret_get_in():
    with Hosts(2) as hosts:
        secret = write_secret(hosts)
        first = hosts.start_rank(0, *SHORT_RUN, TUTTI_SECRET_FILE=secret)
        strangers = [
            hosts.start_rank(1, *SHORT_RUN, TUTTI_SECRET_FILE=file)
            for file in ("", write_secret(hosts, "other"))
        ]
        for stranger in strangers:
            assert stranger.status() == 2 and "it has a different secret" in stranger.output
        require_completed([first, hosts.start_rank(1, *SHORT_RUN, TUTTI_SECRET_FILE=secret)])


def bits_per_byte(data):
    return -sum(count / len(data) * math.log2(count / len(data)) for count in Counter(data).values())


# Writes each direction of each TCP connection to a file, until it sees a UDP packet.
LISTENER = """
import os, socket, struct
tap = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(3))
tap.setsockopt(socket.SOL_SOCKET, 33, 256 << 20)  # SO_RCVBUFFORCE
tap.bind(("port0-2", 0))
print("listening", flush=True)
streams, protocol = {}, None
while protocol != socket.IPPROTO_UDP:
    packet = tap.recv(1 << 17)
    protocol = packet[23] if packet[12:14] == bytes([8, 0]) else None  # of IPv4
    if protocol == socket.IPPROTO_TCP:
        sequence, header, flags = struct.unpack_from("!I4xBB", packet, 38)
        name = f"stream-{packet[26:38].hex()}"  # addresses and ports
        if flags & 2:  # SYN
            streams[name] = os.open(name, os.O_WRONLY | os.O_CREAT), sequence + 1
        elif payload := packet[34 + header // 4:]:
            file, first = streams[name]
            os.pwrite(file, payload, (sequence - first) % 2**32)
"""
LAST_PACKET = "import socket; socket.socket(type=socket.SOCK_DGRAM).sendto(b'', ('h2', 9))"


def split_tls(stream):
    """Returns the contents of the encrypted records, and all that follows the last TLS record.

    Headers are left out: in a burst of short messages, they alone would make ciphertext look readable.
    """
    encrypted, start = [], 0
    while stream[start : start + 2] in (b"\x14\x03", b"\x16\x03", b"\x17\x03"):
        end = start + 5 + int.from_bytes(stream[start + 3 : start + 5], "big")
        if stream[start] == 0x17:
            encrypted.append(stream[start + 5 : end])
        start = end
    return b"".join(encrypted), stream[start:]


def readable_share(data):
    """Gradients have few different exponents, and many zeros.

    A block of random bytes has 7.98 bits per byte.
    """
    blocks = re.findall(b".{8192}", data, re.S)
    return sum(bits_per_byte(block) < 7.9 for block in blocks) / len(blocks)


@pytest.mark.root
@needs_tls
@pytest.mark.parametrize("uses_mpi", [False, True])
@pytest.mark.parametrize("encrypt", ["", "off"])
def test_a_listener_finds_gradients_only_if_encryption_is_off(uses_mpi, encrypt):
    with Hosts(2) as hosts:
        listener = hosts.start("switch", sys.executable, "-c", LISTENER)
        listener.wait_for("listening")
        variables = {"TUTTI_SECRET_FILE": write_secret(hosts), "TUTTI_ENCRYPT": encrypt}
        require_completed(
            [hosts.start_mpirun(*HEAVY_RUN, **variables)]
            if uses_mpi
            else hosts.start_ranks(*HEAVY_RUN, **variables)
        )
        assert hosts.start(1, sys.executable, "-c", LAST_PACKET).status() == 0
        assert listener.status() == 0, listener.output
        encrypted, clear = map(
            b"".join, zip(*(split_tls(file.read_bytes()) for file in hosts.folder.glob("stream-*")))
        )
        if encrypt == "off":
            assert len(clear) > 20_000_000 and readable_share(clear) > 0.5
        else:
            assert len(encrypted) > 20_000_000 and readable_share(encrypted) == 0
            # The limit allows for mpirun's own messages, and those that start the job.
            assert len(clear) <= (100_000 if uses_mpi else 0)


# Many ranks, and long links


def train_with_few_descriptors(ranks, soft_limit):
    result = subprocess.run(
        [
            "prlimit",
            f"--nofile={soft_limit}:",
            *SHORT_RUN,
            "--ranks",
            str(ranks),
            "--global-batch-size",
            "512",
        ],
        capture_output=True,
        text=True,
        timeout=1200,
    )
    assert result.returncode == 0 and f"bit-identical on {ranks} ranks" in result.stdout, result.stderr


def test_the_soft_limit_of_descriptors_is_raised():
    train_with_few_descriptors(20, 24)


@pytest.mark.long("networks")
def test_512_ranks():
    train_with_few_descriptors(512, 1024)


@pytest.mark.root
def test_rank_0_sends_the_address_book_only_to_its_children():
    with Hosts("1+23") as hosts:
        # A contact has about 130 bytes, so only the book makes a packet of this length.
        hosts.filter_input(2, "tcp sport 29500 meta length > 1400 counter")
        for rank in hosts.start_ranks(TUTTI, "info"):
            assert rank.status(300) == 0, rank.output
        books = int(re.search(r"bytes (\d+)", hosts.run(2, "nft list ruleset"))[1]) / (24 * 130)
        assert 3 < books < 12  # five children, and retransmissions


@pytest.mark.root
@pytest.mark.long("networks")
def test_the_bytes_of_a_start_grow_slowly_and_the_benchmark_counts_them():
    run("cmake", "--build", BUILD, "--target", "bench_ranks", "bench_ranks_mpi", timeout=1200)
    options = ("--ranks", "12 48", "--ranks-per-host", 1, "--max-mpi-ranks", 12, "--bytes", "64K")
    table = run(BENCHMARKS / "collectives/many_ranks.py", *options, timeout=1200)
    few, many = (int(kib.replace(",", "")) for kib in re.findall(r"\| tutti \| (\S+)", table))
    assert few < many <= 8 * few, table  # n log n is a factor of 6.2
    assert "| 12 | Open MPI |" in table


@pytest.mark.root
@pytest.mark.long("networks")
@pytest.mark.parametrize("victim", [0, 3])
def test_one_rank_warns_for_all_that_wait_for_a_frozen_one(victim):
    with Hosts("2+2+2") as hosts:
        ranks = hosts.start_ranks(*ENDLESS_RUN)
        ranks[0].wait_for("training ")
        ranks[victim].signal(signal.SIGSTOP)

        def speakers():
            return [rank.output for rank in ranks if "no progress for" in rank.output]

        wait_until(speakers, "no rank warns", 200)
        time.sleep(5)  # the warnings of the other ranks are due by now
        # Some ranks may have completed the operation in which the victim froze, and wait in the next one.
        operations = [
            set(re.findall(r"no progress for \d+ s: operation #(\d+)", text)) for text in speakers()
        ]
        assert all(operations) and sum(map(len, operations)) == len(set.union(*operations)), speakers()
        assert f"the cause is probably rank {victim} (" in "".join(speakers())


@pytest.mark.root
@pytest.mark.long("networks")
def test_a_waiting_rank_speaks_for_itself_if_rank_0_freezes():
    with Hosts(3) as hosts:
        first, second = (hosts.start_rank(rank, *SHORT_RUN) for rank in range(2))
        first.wait_for("for rank 2 to join")
        first.signal(signal.SIGSTOP)
        second.wait_for("has accepted this rank and then stopped answering", 200)


def packets_for_a_start(count, **variables):
    with Hosts(count) as hosts:
        for rank in hosts.start_ranks(TUTTI, "info", **variables):
            assert rank.status(300) == 0, rank.output
        return sum(hosts.tcp_counter(host, "TCPOrigDataSent") for host in hosts.numbers)


@pytest.mark.root
@pytest.mark.long("networks")
def test_the_packets_of_a_start_grow_slowly():
    half, full = packets_for_a_start(64), packets_for_a_start(128)
    print(f"TCP data packets: {half} for 64 hosts, {full} for 128")
    assert full <= 2.5 * half
    # The default secret adds a handshake to each connection.
    without_secret = packets_for_a_start(128, TUTTI_SECRET_FILE="off")
    assert without_secret <= 30_000 and full <= 1.3 * without_secret


@pytest.mark.root
def test_more_segments_are_in_flight_on_a_long_link():
    with Hosts(2) as hosts:
        hosts.add_long_link(round_trip=0.05, mtu=65000)
        explanation = hosts.start_ranks(TUTTI, "explain", "--bytes", "1M", MASTER_ADDR="10.94.9.1")[0]
        assert explanation.status() == 0 and "64 in flight" in explanation.output, explanation.output


@pytest.mark.root
@pytest.mark.parametrize(
    ("places", "options"), [([1, 2], []), ([1, 1, 2, 2], []), ([1, 2], ["--codec", "fp16"])]
)
def test_messages_use_many_connections_on_a_long_link(places, options):
    with Hosts(2) as hosts:
        hosts.add_long_link(round_trip=0.02, mtu=65000)
        ranks = hosts.start_ranks(
            *ENDLESS_RUN, "--model", "2048,2048", *options, places=places, MASTER_ADDR="10.94.9.1"
        )

        def busy_connections():
            return sum(
                int(sent) > 200_000 for sent in re.findall(r"bytes_acked:(\d+)", hosts.run(2, "ss -Htin"))
            )

        wait_until(lambda: busy_connections() >= 8, lambda: ranks[0].output)


@pytest.mark.root
@pytest.mark.parametrize("model", ["128,64", pytest.param("384,384", marks=pytest.mark.long("networks"))])
def test_short_messages_of_a_codec_use_many_connections_on_a_long_link(model):
    """The messages have about 4 and 45 KiB, which is less and more than TCP's initial window."""
    with Hosts(2) as hosts:
        hosts.add_long_link(round_trip=0.005, loss=0.001)
        ranks = hosts.start_ranks(*ENDLESS_RUN, "--model", model, "--codec", "int4", MASTER_ADDR="10.94.9.1")
        ranks[0].wait_for("training")

        def sent_by_ports():
            found = re.findall(r":(\d+ +\S+) *\n.* bytes_acked:(\d+)", hosts.run(2, "ss -Htin"))
            return Counter({tuple(ports.split()): int(sent) for ports, sent in found})

        before = sent_by_ports()

        def is_spread():
            sent = sent_by_ports() - before
            return sent.total() > 100_000 and max(sent.values()) < sent.total() / 4

        wait_until(is_spread, lambda: f"{sent_by_ports() - before} {ranks[0].output}")


@pytest.mark.root
@pytest.mark.long("networks")
def test_short_messages_to_many_peers_open_few_connections_to_each():
    """A rank needs 22 descriptors. It would need 52 if the number of peers did not count."""
    with Hosts(6) as hosts:
        hosts.add_long_link(round_trip=0.006)
        command = (*SHORT_RUN, "--model", "256,128", "--codec", "int4", "--steps", 60)
        require_completed(hosts.start_ranks("prlimit", "--nofile=40", *command, MASTER_ADDR="10.94.9.1"))


@pytest.mark.root
@pytest.mark.parametrize(
    ("route", "shown"),
    [
        ("cubic", "bbr$"),
        ("lock cubic", "cubic .*modprobe tcp_bbr"),
        pytest.param("reno", "bbr$", marks=pytest.mark.long("networks")),
        pytest.param("dctcp", "dctcp$", marks=pytest.mark.long("networks")),
    ],
    ids=["cubic", "locked", "reno", "dctcp"],
)
def test_both_ends_of_a_long_link_replace_only_cubic_and_reno_by_bbr(route, shown):
    available = Path("/proc/sys/net/ipv4/tcp_available_congestion_control").read_text()
    if "lock" not in route and "bbr" not in available:
        pytest.skip("run modprobe tcp_bbr")
    with Hosts(2) as hosts:
        prefix = []
        if route == "dctcp":
            library = hosts.folder / "pretend_dctcp.so"
            run("cc", "-shared", "-fPIC", Path(__file__).with_name("pretend_dctcp.c"), "-o", library)
            prefix = ["env", f"LD_PRELOAD={library}"]
            route = "cubic"
        hosts.add_long_link(round_trip=0.012, congestion_control=route)
        ranks = hosts.start_ranks(*prefix, TUTTI, "info", MASTER_ADDR="10.94.9.1")
        assert [rank.status() for rank in ranks] == [0, 0], ranks[0].output
        assert_line(f"^links .*; congestion control {shown}", ranks[0].output)


@pytest.mark.long("networks")
@needs_tls
def test_ranks_wait_for_a_visit_to_a_registry_while_its_transfers_advance(hosts):
    """Each of the four transfers of the model takes about twice the timeout."""
    secret = hosts.folder / "secret"
    secret.write_text("a secret of more than sixteen bytes")
    secret.chmod(0o600)
    hosts.limit_links("3mbit")
    hosts.start(1, TUTTI, "registry", "--listen", "*", "--port", 17110, "--secret-file", secret).wait_for(
        "listening on"
    )
    method = f"registry:address=10.94.0.1:17110:secret={secret}"
    job = hosts.start(
        2, TUTTI, "train", "--ranks", 2, "--model", "800,800", "--steps", 2, "--sync", method, TUTTI_TIMEOUT=4
    )
    assert job.status(200) == 0, job.output
