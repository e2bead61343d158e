"""Tests that a job is what its launcher says: it never falls apart, never mixes with another, and says how it
is connected.

The variables of Slurm are imitated here. tests/torch/clusters_test.py has the real launchers.
"""

import contextlib
import json
import os
import re
import shutil
import socket
import sys
from pathlib import Path

import pytest
from jobs import hash_in
from launchers import slurm_variables
from network import UCX
from network import Hosts, with_rdma_device
from programs import ANY_FAILURE, BUILD, TUTTI, Background, assert_lines, mpirun, run, text_of
from waiting import wait_until

TRAIN = [TUTTI, "train", "--steps", 5, "--output-dir", ""]
FAULTS = BUILD / "tests/programs/mpi_faults"
ONLY_PMIX = ["env", "-u", "OMPI_COMM_WORLD_SIZE", "-u", "OMPI_COMM_WORLD_RANK"]


def with_modules(*libraries):
    """Returns a copy of the program that finds only the MPI modules for these libraries."""
    code = TUTTI.read_bytes()
    for library in {"openmpi", "mpich"} - set(libraries):
        code = code.replace(f"libtutti-mpi-{library}.so".encode(), f"libtutti-not-{library}.so".encode())
    Path("tutti").write_bytes(code)
    Path("tutti").chmod(0o755)
    return Path("tutti").absolute()


def listening_port(process):
    """Reads /proc, since a user without root may have no `ss`."""
    folder = Path(f"/proc/{process.pid}")

    def find():
        with contextlib.suppress(FileNotFoundError):  # a file was closed meanwhile
            files = {os.readlink(path) for path in (folder / "fd").iterdir()}
            rows = [
                line.split()
                for table in (folder / "net").glob("tcp*")
                for line in table.read_text().splitlines()[1:]
            ]
            for _, address, _, state, _, _, _, _, _, inode, *_ in rows:
                if state == "0A" and f"socket:[{inode}]" in files:  # TCP_LISTEN
                    return int(address.rpartition(":")[2], 16)
        return None

    return wait_until(find, lambda: text_of(process.log))


@pytest.mark.mpi("openmpi")
def test_a_launcher_with_only_pmix_starts_one_job():
    assert_lines(run(*mpirun(3, "openmpi"), *ONLY_PMIX, *TRAIN), once=["^training .* on 3 ranks"])


@pytest.mark.mpi("openmpi")
@pytest.mark.mpi("mpich")
@pytest.mark.parametrize(
    "libraries, error", [((), "cannot load its MPI library"), (("mpich",), "belongs to another MPI library")]
)
def test_a_launcher_with_only_pmix_and_no_fitting_library_fails(libraries, error):
    output = run(*mpirun(2, "openmpi"), *ONLY_PMIX, with_modules(*libraries), *TRAIN[1:], status=ANY_FAILURE)
    assert_lines(output, some=[error], never=["on 1 rank"])


@pytest.mark.parametrize(
    "library", [pytest.param(name, marks=pytest.mark.mpi(name)) for name in ("openmpi", "mpich")]
)
def test_on_one_host_a_missing_module_costs_nothing(library):
    found = json.loads(run(*mpirun(2, library), with_modules(), "info", "--json"))
    assert (found["ranks"], found["MPI"], found["transport"]) == (2, "none", "TCP")


@pytest.mark.mpi("openmpi")
@pytest.mark.parametrize(
    "options, error",
    [("--ranks 2", "has already started the processes"), ("--elastic", "cannot be used under")],
)
def test_options_that_would_make_several_jobs_are_refused_under_pmix(options, error):
    assert error in run(
        *mpirun(2, "openmpi"), *ONLY_PMIX, *TRAIN[:-1], "run", *options.split(), status=ANY_FAILURE
    )


@pytest.mark.parametrize(
    "library", [pytest.param(name, marks=pytest.mark.mpi(name)) for name in ("openmpi", "mpich")]
)
def test_a_rank_can_run_several_programs(library):
    output = run(*mpirun(2, library), "sh", "-c", '"$0" info && "$0" info', TUTTI)
    # Open MPI 5 lets a second process of the same rank call MPI_Init.
    # With other libraries, that process falls back to TCP.
    found = re.findall(r"^(?:ranks|transport) +(\w+)", output, re.MULTILINE)
    version = re.search(r"\(Open MPI\) (\d+)", run(mpirun(2, library)[0], "--version"))
    assert found == ["2", "MPI", "2", "MPI" if version and int(version[1]) >= 5 else "TCP"]


def test_a_command_in_the_terminal_of_a_step_is_a_single_process():
    variables = slurm_variables(0, [2]) | {"SLURM_PTY_PORT": 4711, "TUTTI_TIMEOUT": 0.3}
    in_terminal = ["script", "--quiet", "--return", "/dev/null", "--command"]
    assert_lines(
        run(*in_terminal, f"""bash -mc '"$0" info; true' {TUTTI}""", env=variables), once=[r"^ranks +1\s*$"]
    )
    # A task of that step, and one of a step that its shell has started.
    for command in (
        [*in_terminal, f"exec {TUTTI} info"],
        ["setsid", "--wait", "sh", "-c", 'timeout 60 "$0" info; exit', TUTTI],
    ):
        assert "waiting for rank 1" in run(*command, env=variables | {"SHELL": "/bin/sh"}, status=ANY_FAILURE)


@pytest.mark.mpi
def test_mpi_can_be_turned_off():
    assert_lines(
        run(*mpirun(2), TUTTI, "info", env={"TUTTI_MPI": "off"}),
        once=["^MPI +none$", "^ranks +2$"],
        never=["warning"],
    )


def test_a_rank_of_slurm_does_not_run_alone():
    output = run(*TRAIN, env=slurm_variables(0, [2]) | {"TUTTI_TIMEOUT": 0.3}, status=ANY_FAILURE)
    assert "timed out after 0.3 s waiting for rank 1 to join" in output


def test_the_ports_that_tutti_picks_may_be_taken_by_anything():
    def start(rank, job, name, *options, **variables):
        return Background(*TRAIN, *options, env=slurm_variables(rank, [2], job) | variables, log=name)

    def next_port_of_job():
        probe = start(0, 1, "probe")
        port = listening_port(probe)
        probe.kill()
        probe.wait()
        return port

    Path("secret").write_text("a secret that only the other job has")
    Path("secret").chmod(0o600)
    with contextlib.ExitStack() as stack:
        # This server accepts, but never answers.
        stack.enter_context(socket.create_server(("127.0.0.1", next_port_of_job())))
        # Other jobs wait for their rank 1 at the next ports, with the same secret, another one and none.
        for variables in ({}, {"TUTTI_SECRET_FILE": "secret"}, {"TUTTI_SECRET_FILE": "off"}):
            port = next_port_of_job()
            address = {"RANK": 0, "WORLD_SIZE": 2, "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": port}
            other = Background(*TRAIN, "--seed", 9, env=address | variables, log=f"other {port}")
            stack.callback(other.wait)
            stack.callback(other.kill)
            assert listening_port(other) == port
        ranks = [start(rank, 1, f"rank {rank}") for rank in (1, 0)]
        outputs = [rank.finish(0) for rank in ranks]
    assert hash_in(outputs[1]) == hash_in(run(*TRAIN, "--ranks", 2))


def test_jobs_of_slurm_with_the_same_master_port_do_not_mix():
    address = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": 29500, "WORLD_SIZE": 2}
    # Rank 1 of the first job is there when rank 0 of the second one comes.
    order = [(1, 1), (2, 0), (2, 1), (1, 0)]
    ranks = {
        (job, rank): Background(
            *TRAIN,
            "--seed",
            job,
            env=slurm_variables(rank, [2], job) | address | {"RANK": rank},
            log=f"{job}.{rank}",
        )
        for job, rank in order
    }
    outputs = {place: process.finish(0) for place, process in ranks.items()}
    for job in 1, 2:
        assert hash_in(outputs[job, 0]) == hash_in(run(*TRAIN, "--seed", job, "--ranks", 2))


@pytest.mark.root
@pytest.mark.parametrize("store", [False, True], ids=["rendezvous", "store of torchrun"])
def test_a_waiting_rank_does_not_connect_to_itself(store):
    """With only a few ports for outgoing connections, an attempt soon gets the very port that it dials."""
    with Hosts(1) as hosts:
        hosts.run(1, ["sysctl", "-qw", "net.ipv4.ip_local_port_range=40000 40015"])
        job = {"WORLD_SIZE": 2, "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": 40004, "host": 1}

        def attempts():
            names, values = (line.split() for line in hosts.run(1, "grep ^Tcp: /proc/net/snmp").splitlines())
            return int(values[names.index("ActiveOpens")])

        waiting = hosts.start_rank(1, *TRAIN, **job, TORCHELASTIC_USE_AGENT_STORE=store)
        wait_until(lambda: attempts() > 40 or not waiting.is_running, lambda: waiting.output, 30)
        assert waiting.is_running, waiting.output
        if store:
            # Unlike tutti, other servers cannot take over a port that lingers.
            hosts.run(1, [sys.executable, "-c", "import socket; socket.socket().bind(('127.0.0.1', 40004))"])
        else:
            first = hosts.start_rank(0, *TRAIN, **job)
            assert first.status() == 0 and "bit-identical on 2 ranks" in first.output, first.output


@pytest.mark.mpi("openmpi")
@pytest.mark.parametrize(
    "ranks, command",
    [
        (4, TRAIN),
        (2, [FAULTS, "own_messages"]),
        (3, [FAULTS, "groups"]),
        (3, [FAULTS, "groups_and_finalize"]),
    ],
    ids=["train", "own_messages", "groups", "groups_and_finalize"],
)
def test_a_job_over_ucx_receives_all_its_messages(ranks, command):
    if not shutil.which("ompi_info") or "pml: ucx" not in run("ompi_info"):
        pytest.skip("Open MPI has no UCX")
    assert_lines(
        run(*mpirun(ranks, "openmpi"), *command, env=UCX | {"TUTTI_SHM": "off"}), never=["UCX +WARN", "wrong"]
    )


@pytest.mark.mpi
def test_a_low_thread_level_gets_one_warning_if_calls_could_overlap():
    assert_lines(run(*mpirun(2), FAULTS, "own_messages"), never=["thread level"])
    assert_lines(
        run(*mpirun(2), FAULTS, "work_beside_a_group"),
        once=["thread level funneled.* cannot overlap.*MPI_THREAD_MULTIPLE"],
    )
    assert_lines(run(*mpirun(2), FAULTS, "uneven"), never=["thread level"])


def info_on(job):
    assert job.status() == 0, job.output
    return job.output


@pytest.mark.root
@pytest.mark.mpi("openmpi")
@pytest.mark.parametrize("tcp, transport", [("off", "MPI"), ("on", "(MPI|TCP)")])
def test_info_and_the_trace_name_the_network_of_mpi(tcp, transport):
    with Hosts(2) as hosts:
        hosts.add_network(1)
        output = info_on(
            hosts.start_mpirun(
                TUTTI, "info", places=(1, 1, 2), network="net1", TUTTI_TCP=tcp, TUTTI_TRACE="trace.json"
            )
        )
        trace = text_of(hosts.folder / "trace.json")
    assert_lines(
        output,
        once=[f"^transport +{transport}$", "^interface +net1$", "^layout +h1: ranks 0, 1; h2: rank 2$"],
        never=["warning"],
    )
    assert len(re.findall(f'"transport":"{transport}","interface":"net1"', trace)) == 3
    assert sorted(re.findall(r'"host":"(\w+)"', trace)) == ["h1", "h1", "h2"]


def start_step_of_slurm(hosts, *command, **variables):
    return [
        hosts.start(host, *command, **slurm_variables(host - 1, [1, 1], hosts="h[1-2]"), **variables)
        for host in (1, 2)
    ]


@pytest.mark.root
def test_slurm_without_pmi_keeps_to_the_ports_of_a_firewall():
    with Hosts(2) as hosts:
        for host in hosts.numbers:
            hosts.filter_input(
                host, "ct state established accept; tcp dport 29501-29504 accept; meta l4proto tcp drop"
            )
        first, _ = map(info_on, start_step_of_slurm(hosts, TUTTI, "info", TUTTI_PORTS="29501-29504"))
    assert_lines(
        first,
        once=["^launcher +Slurm without PMI$", "^transport +TCP$", "^interface +net0$"],
        never=["warning"],
    )


@pytest.mark.root
@pytest.mark.parametrize(
    "state, variables, warnings",
    [("4: ACTIVE", {}, 1), ("1: DOWN", {}, 0), ("4: ACTIVE", {"TUTTI_INTERFACE": "net0"}, 0)],
)
def test_an_idle_rdma_device_gets_one_warning(state, variables, warnings):
    with Hosts(2) as hosts:
        output = "".join(
            map(info_on, start_step_of_slurm(hosts, *with_rdma_device(state), TUTTI, "info", **variables))
        )
    assert (
        len(re.findall("TCP on net0, and the RDMA device mlx5_0 stays idle; .*srun --mpi=pmix", output))
        == warnings
    ), output


@pytest.mark.root
@pytest.mark.skipif(len(os.sched_getaffinity(0)) < 2, reason="needs two processors")
def test_ranks_on_several_hosts_that_are_bound_to_one_core_get_one_warning():
    with Hosts(2) as hosts:
        ranks = start_step_of_slurm(hosts, "taskset", "-c", min(os.sched_getaffinity(0)), TUTTI, "info")
        assert_lines("".join(map(info_on, ranks)), once=[r"bound to one core.*srun --cpus-per-task \d"])


@pytest.mark.root
@pytest.mark.mpi("openmpi")
def test_on_several_hosts_a_missing_module_is_an_error_or_with_an_address_a_warning():
    with Hosts(2) as hosts:
        command = [with_modules(), "info"]
        job = hosts.start_mpirun(*command)
        assert job.status() != 0
        assert_lines(
            job.output,
            some=["Open MPI has started this process as rank 0", "module for Open MPI: ", "set MASTER_ADDR"],
        )
        assert_lines(
            info_on(hosts.start_mpirun(*command, MASTER_ADDR="h1")),
            once=["cannot load its MPI library", "^ranks +2$"],
        )
