"""Tests jobs of Open MPI on several hosts: their results, their failures, and the bytes that the network
interfaces count."""

import os
import re
import signal

import pytest
from jobs import hash_in, ranks_in, saved_step
from network import RECOVERY, wait_until, with_rdma_device
from programs import BUILD, TUTTI, assert_line, assert_lines, text_of

pytestmark = [pytest.mark.root, pytest.mark.mpi("openmpi")]
TWO_BY_TWO = (1, 1, 2, 2)
THREE_BY_TWO = (1, 1, 2, 2, 3, 3)


def output_of(job, status=0):
    assert job.status() == status, job.output
    return job.output


@pytest.mark.parametrize("places, size", [((1, 2), 4 << 20), ((1, 2, 3), 4 << 20), (TWO_BY_TWO, 8 << 20)])
def test_an_allreduce_sends_at_most_7_percent_more_than_it_must(hosts, places, size):
    def bench(*options):
        return output_of(hosts.start_mpirun(TUTTI, "bench", "-b", size, "-e", size, *options, places=places))

    def sent():
        return sum(hosts.sent_bytes(host, "net0") for host in set(places))

    def traffic(iterations):
        before = sent()
        assert_line(
            f"^{size},.*,0,[0-9.]*,,,,0,,[0-9]+,[0-9]+$",
            bench("-n", iterations, "-w", 1, "-c", 1, "--format", "csv"),
        )
        return sent() - before

    needed = 2 * size * (max(places) - 1)
    # An iteration has two calls, out of place and in place. Other traffic is the same in both runs.
    assert needed <= (traffic(10) - traffic(2)) / 16 <= 1.07 * needed
    assert_line(rf'"sent_bytes": {needed}\b', bench("-n", 1, "-w", 0, "-c", 0, "--format", "json"))


@pytest.mark.parametrize(
    "case, places, options, survivors",
    [
        *((case, TWO_BY_TWO, (), 4) for case in ("roots", "counts", "uneven", "outlive")),
        ("roots", (1, 2, 3), (), 3),
        ("killed", (1, 2, 3), RECOVERY, 2),  # with several ranks on a host, mpirun itself would not end
        ("killed_outside_the_group", (1, 2, 3), RECOVERY, 2),
    ],
)
def test_all_ranks_learn_of_a_fault(hosts, case, places, options, survivors):
    job = hosts.start_mpirun(*options, BUILD / "tests/programs/mpi_faults", case, places=places)
    job.status()
    assert len(re.findall(r"^rank \d+: right$", job.output, re.MULTILINE)) == survivors, job.output


def test_a_kill_inside_mpi_finalize_does_not_hang_the_others(hosts):
    job = hosts.start_mpirun(
        *RECOVERY, BUILD / "tests/programs/mpi_faults", "killed_in_finalize", places=(1, 2, 3)
    )
    job.status()
    for rank in 0, 2:
        assert f"rank {rank}: finalizes" in job.output
        # Open MPI 4.1 hangs in MPI_Finalize here. Returning normally would be correct, too.
        assert re.search(
            rf"rank {rank}: right|rank {rank} of 3.*rank 1 has ended, and MPI_Finalize has not returned",
            job.output,
        )


def test_behind_a_firewall_mpi_sends_all_messages(hosts):
    def bench(**variables):
        job = hosts.start_mpirun(
            TUTTI, "bench", "-b", 4, "-e", 4, "-n", 10, places=(1, 2), TUTTI_LOG_LEVEL="info", **variables
        )
        assert "Out of bounds values : 0 OK" in output_of(job)
        return job.output

    # Without the firewall, tutti tries its own TCP, also if MPI could send GPU memory.
    assert_line("by MPI, and .* by TCP", bench(TUTTI_CUDA_AWARE="on"))
    hosts.filter_input(1, "tcp dport 29500 reject")
    assert_line("cannot connect the ranks by TCP, on rank 1:.*TUTTI_PORTS", bench(TUTTI_PORTS=29500))


@pytest.mark.parametrize("tcp", ["on", pytest.param("off", marks=pytest.mark.long("networks"))])
def test_an_rdma_device_that_mpi_leaves_idle_gets_one_warning(hosts, tcp):
    job = hosts.start_mpirun(*with_rdma_device(), TUTTI, "info", places=(1, 2), TUTTI_TCP=tcp)
    assert_lines(output_of(job), once=["TCP on net0, and the RDMA device mlx5_0 stays idle; .*--mca pml ucx"])


@pytest.mark.long("networks")
@pytest.mark.parametrize("variables", [{}, {"TUTTI_INTERFACE": "net0"}])
def test_gradients_stay_on_a_network_that_is_not_ip(hosts, variables):
    fabric = hosts.fabric("sysv,self")
    # On one processor, MPI's latency is as high as that of TCP.
    info = ("taskset", "-c", min(os.sched_getaffinity(0)), *with_rdma_device(), TUTTI, "info")
    job = hosts.start_mpirun(*info, places=(1, 2), TUTTI_LOG_LEVEL="info", **fabric, **variables)
    assert_lines(output_of(job), once=["MPI's own network"], never=["us by TCP", "stays idle"])


def test_training_has_the_same_result_with_and_without_mpi(hosts):
    train = [TUTTI, "train", "--steps", 60, "--output-dir", ""]
    with_mpi = output_of(hosts.start_mpirun(*train, places=THREE_BY_TWO))
    # Ranks share /dev/shm only if one command starts them.
    pair = ["sh", "-c", 'RANK=$((RANK + 1)) "$@" & "$@" && wait $!', "sh", *train]
    without, *_ = map(
        output_of, [hosts.start_rank(2 * host - 2, *pair, host=host, WORLD_SIZE=6) for host in hosts.numbers]
    )
    assert all("bit-identical on 6 ranks" in output for output in (with_mpi, without)) and hash_in(
        with_mpi
    ) == hash_in(without)


def stop_last_rank(hosts, job):
    ranks = ranks_in(hosts.folder)
    os.kill(ranks[max(ranks)], signal.SIGTERM)
    assert_line("tutti: stopped by SIGTERM .*--resume run/", output_of(job, 75))
    assert saved_step(hosts.folder / "run") > 0


def test_a_signal_to_one_rank_stops_all_hosts(hosts):
    job = hosts.start_mpirun(
        TUTTI, "train", "--steps", 10**6, "--stragglers", "5ms", "--output-dir", "run", places=THREE_BY_TWO
    )
    wait_until(lambda: text_of(hosts.folder / "run/metrics.jsonl"), lambda: job.output)
    stop_last_rank(hosts, job)


def test_the_layout_is_chosen_again_when_the_network_becomes_slower(hosts):
    job = hosts.start_mpirun(
        TUTTI,
        *"train --model 512,512 --global-batch-size 16".split(),
        *("--steps", 10**6, "--layout", "auto:again=20", "--output-dir", "run"),
        places=(1, 2),
    )
    journal = hosts.folder / "run/journal.jsonl"
    wait_until(lambda: "layout_duration" in text_of(journal), lambda: job.output)
    hosts.limit_links("20mbit")
    wait_until(lambda: text_of(journal).count("layout_choice") >= 2, lambda: text_of(journal))
    stop_last_rank(hosts, job)


def test_the_error_names_an_address_that_all_hosts_have(hosts):
    """Docker gives its network the same address on every host, so MPI connects to the wrong one and hangs."""
    for host in (1, 2):
        hosts.run(host, "ip link add docker0 up type bridge")
        hosts.run(host, "ip address add 172.17.0.1/16 dev docker0")
    job = hosts.start_mpirun(
        TUTTI,
        "train",
        "--steps",
        1,
        "--output-dir",
        "",
        places=(1, 2),
        network="net0,docker0",
        TUTTI_TIMEOUT=2,
    )
    assert job.status(30) != 0
    assert_line("btl_tcp_if_include .* docker0 172.17.0.1/16", job.output)
