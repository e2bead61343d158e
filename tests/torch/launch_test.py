"""Tests init_process_group under mpirun and srun, without any variable of torch.distributed."""

import concurrent.futures
import ctypes
import json
import os
import re
import signal
import sys

import pytest
import torch
from launchers import slurm_variables
from ports import free_port
from network import Hosts
from programs import ANY_FAILURE, BUILD, NO_GRACE_PERIOD, ROOT, assert_lines, mpirun, run
from ranks import PATIENCE, PROCESSES, in_forked_child, over_mpi, run_ranks, seconds, wait_until
from torch import distributed

import tutti_torch
from tutti_torch._backend import launch

JOB = [sys.executable, ROOT / "tests/torch/job_program.py"]
OPEN_MPI = {"TUTTI_TEST_MPI": "openmpi"}


def by_default(*_):
    torch.set_num_threads(1)
    distributed.init_process_group("tutti", timeout=seconds(60))


def not_at_all(*_):
    """Leaves init_process_group to the body of a test."""


def under_srun(job=1):
    """Returns the argument `join` of run_ranks()."""
    places = {rank: slurm_variables(rank, [2], job) for rank in range(2)}

    def join(_, rank, _size):
        os.environ.update(places[rank])
        by_default()

    return join


def sum_of(value, group=None):
    total = torch.tensor(value)
    distributed.all_reduce(total, group=group)
    return total.item()


def result_in(output):
    return json.loads(re.search("^result (.*)", output, re.MULTILINE)[1])


@pytest.mark.parametrize("launcher", ["openmpi", "mpich", "srun"])
def test_a_job_can_start_again_and_so_can_its_children(launcher):
    def body(rank):
        found = [(tutti_torch.network().transport, sum_of(rank + 1))]
        distributed.destroy_process_group()

        def child():
            by_default()
            assert (tutti_torch.network().transport, sum_of(rank + 1)) == ("TCP", 3)

        in_forked_child(child)
        by_default()
        return [*found, (tutti_torch.network().transport, sum_of(rank + 1))]

    options = (
        {"join": under_srun()}
        if launcher == "srun"
        else {"environment": {"TUTTI_TEST_MPI": launcher}, "join": by_default}
    )
    assert run_ranks(2, body, **options) == [[("TCP" if launcher == "srun" else "MPI", 3)] * 2] * 2


def under_open_mpi(rank, size, local_rank, local_size, nodes=""):
    names = ("RANK", "SIZE", "LOCAL_RANK", "LOCAL_SIZE")
    place = zip(names, (rank, size, local_rank, local_size), strict=True)
    return {f"OMPI_COMM_WORLD_{name}": str(value) for name, value in place} | {
        "OMPI_MCA_orte_num_nodes": nodes
    }


@pytest.mark.parametrize(
    "variables, node",
    [
        (slurm_variables(3, [3, 1]), "1"),
        (slurm_variables(2, [1, 1, 3]), "2"),
        (under_open_mpi(3, 4, 1, 2, nodes="2"), "1"),
        (under_open_mpi(3, 4, 0, 1, nodes="2"), None),
        (under_open_mpi(3, 4, 0, 1), None),
        (under_open_mpi(3, 4, 3, 4), "0"),
    ],
)
def test_group_rank_is_the_number_of_the_node_or_unset(variables, node):
    def body():
        os.environ.update(variables)
        launch.read_launcher()
        assert os.environ.get("GROUP_RANK") == node

    in_forked_child(body)


@pytest.mark.parametrize("rank", range(4))
@pytest.mark.parametrize("launcher", ["Open MPI 4", "Open MPI 5", "MPICH"])
def test_lightning_computes_the_rank_of_the_launcher_on_two_nodes(launcher, rank):
    environments = pytest.importorskip("lightning.fabric.plugins.environments")
    of_hydra = {"PMI_RANK": rank, "PMI_SIZE": 4, "MPI_LOCALRANKID": rank % 2, "MPI_LOCALNRANKS": 2}
    of_open_mpi = under_open_mpi(rank, 4, rank % 2, 2, nodes="2" if launcher == "Open MPI 4" else "")
    variables = of_hydra if launcher == "MPICH" else of_open_mpi

    def body():
        os.environ.update({name: str(value) for name, value in variables.items()})
        launch.read_launcher()
        cluster = environments.LightningEnvironment()
        assert (cluster.node_rank(), cluster.local_rank()) == divmod(rank, 2)
        for name in variables:  # as in a batch job that this rank submits
            del os.environ[name]
        launch.read_launcher()
        assert (cluster.node_rank(), cluster.local_rank()) == (0, 0)

    in_forked_child(body)


@pytest.mark.parametrize("launcher", ["openmpi", "mpich", "srun"])
def test_jobs_on_one_node_do_not_mix(launcher):
    all_have_started = PROCESSES.Barrier(4)

    def job(value):
        def body(_):
            all_have_started.wait(3 * PATIENCE)
            return sum_of(value)

        options = (
            {"join": under_srun(value)}
            if launcher == "srun"
            else {"environment": {"TUTTI_TEST_MPI": launcher}, "join": by_default}
        )
        assert run_ranks(2, body, **options) == [2 * value] * 2

    if launcher != "srun":
        mpirun(1, launcher)  # skips the test if there is no launcher
    other = PROCESSES.Process(target=job, args=(100,))
    other.start()
    job(1)
    other.join()
    assert other.exitcode == 0


@pytest.mark.parametrize("scheme", ["env", "tcp", "file"])
def test_ranks_of_two_jobs_at_the_same_address_do_not_meet(scheme, tmp_path):
    port, both_have_failed = free_port(), PROCESSES.Barrier(2)
    places = [
        slurm_variables(rank, [2], job=rank) | {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(port)}
        for rank in range(2)
    ]

    def body(rank):
        os.environ.update(places[rank])
        url = {"env": "env://", "tcp": f"tcp://127.0.0.1:{port}", "file": f"file://{tmp_path}/store"}[scheme]
        with pytest.raises(distributed.DistError):
            distributed.init_process_group("tutti", url, seconds(1), 2, rank)
        both_have_failed.wait(PATIENCE)

    run_ranks(2, body, join=not_at_all)


@pytest.mark.parametrize("launcher", ["openmpi", "srun"])
def test_each_rank_may_start_a_group_as_large_as_the_job(launcher):
    ports, places = [free_port(), free_port()], [slurm_variables(rank, [2]) for rank in range(2)]

    def body(task):
        os.environ.update(
            places[task] if launcher == "srun" else {}, MASTER_ADDR="127.0.0.1", MASTER_PORT=str(ports[task])
        )

        def child(rank):
            distributed.init_process_group("tutti", timeout=seconds(PATIENCE), rank=rank, world_size=2)
            assert sum_of(100**task) == 2 * 100**task

        with concurrent.futures.ThreadPoolExecutor(2) as threads:
            list(threads.map(lambda rank: in_forked_child(lambda: child(rank)), range(2)))

    run_ranks(2, body, OPEN_MPI if launcher == "openmpi" else {}, join=not_at_all)


@pytest.mark.parametrize(
    "inherited",
    [
        {"RANK": "0"},
        {"RANK": "0", "WORLD_SIZE": "1", "LOCAL_RANK": "0"},
        {
            "RANK": "0",
            "WORLD_SIZE": "2",
            "LOCAL_RANK": "0",
            "MASTER_ADDR": "gone",
            "MASTER_PORT": "4711",
            "_TUTTI_JOB": "0 2 Slurm test 1.0 ",
            "_TUTTI_STORE": "prefix 4711 gone",
            "_TUTTI_SESSION": "1",
        },
    ],
    ids=["a rank", "a job of one", "those of the job that has submitted this one"],
)
def test_inherited_variables_give_way_to_the_launcher(inherited):
    places = [slurm_variables(rank, [2]) for rank in range(2)]

    def body(rank):
        os.environ.update(places[rank] | inherited)
        launch.read_launcher()  # as at the import
        assert [os.environ[name] for name in ("RANK", "WORLD_SIZE", "LOCAL_RANK", "GROUP_RANK")] == [
            str(rank),
            "2",
            str(rank),
            "0",
        ]
        for size in 1, 4:  # neither has an address of its own
            with pytest.raises(
                ValueError,
                match=f"as rank {rank} of 2, but init_process_group is called for rank 0 of {size}",
            ):
                distributed.init_process_group("tutti", rank=0, world_size=size)
        by_default()
        return sum_of(rank + 1)

    assert run_ranks(2, body, join=not_at_all) == [3, 3]


def test_a_rank_that_cannot_use_mpi_keeps_the_others_from_it(tmp_path):
    def body(rank):
        if rank == 0:
            os.environ["TUTTI_MPI"] = "off"
        distributed.init_process_group("tutti", f"file://{tmp_path}/store", seconds(PATIENCE), 2, rank)
        found = tutti_torch.network().transport, sum_of(1)
        distributed.destroy_process_group()
        return found

    assert run_ranks(2, body, OPEN_MPI, join=not_at_all) == [("TCP", 2)] * 2


@pytest.mark.parametrize("has_address", [False, True])
def test_the_timeout_covers_a_rank_that_never_comes(has_address, tmp_path, capfd):
    def body(rank):
        if rank == 0:
            distributed.init_process_group(
                "tutti", f"file://{tmp_path}/store" if has_address else None, seconds(0.5), 2, 0
            )

    with pytest.raises(AssertionError, match="waiting for rank 1" if has_address else "it has ended with 1"):
        run_ranks(2, body, OPEN_MPI, join=not_at_all)
    assert has_address or "timed out after 0.5 s in MPI_Init" in capfd.readouterr().err


def test_a_signal_ends_the_wait_for_the_other_tasks_of_slurm():
    def body(_):
        os.environ.update(slurm_variables(0, [2]))
        signal.signal(signal.SIGALRM, signal.default_int_handler)
        signal.setitimer(signal.ITIMER_REAL, 0.3)
        with pytest.raises(KeyboardInterrupt):
            by_default()

    run_ranks(1, body, join=not_at_all, limit=PATIENCE)


def test_runs_of_torchrun_that_share_a_store_do_not_mix():
    store = distributed.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    keys_at_start, has_formed, all_forked = store.num_keys(), PROCESSES.Event(), PROCESSES.Barrier(4)

    def body(process):
        # The store's thread holds a lock of glibc's resolver while it accepts a client.
        # A process forked then would deadlock on it.
        all_forked.wait(PATIENCE)
        os.environ.update(
            RANK=str(process % 2),
            WORLD_SIZE="2",
            MASTER_ADDR="127.0.0.1",
            MASTER_PORT=str(store.port),
            TORCHELASTIC_USE_AGENT_STORE="True",
            TORCHELASTIC_RUN_ID="ab"[process // 2],
        )
        if process == 0:  # without the identity, process 1 would find the address of process 2 first
            wait_until(lambda: distributed.TCPStore("127.0.0.1", store.port).num_keys() > keys_at_start)
        if process == 3:
            has_formed.wait(PATIENCE)
        by_default()
        if process == 0:
            has_formed.set()
        return sum_of(10**process)

    assert run_ranks(4, body, join=not_at_all) == [11, 11, 1100, 1100]


def test_a_group_of_another_size_keeps_its_own_address(tmp_path):
    """Ranks 1 and 2 form a group without rank 0, so they must not wait for it in MPI_Init."""

    def body(rank):
        if rank == 0:
            return None
        distributed.init_process_group("tutti", f"file://{tmp_path}/store", seconds(PATIENCE), 2, rank - 1)
        found = tutti_torch.network().transport, sum_of(rank)
        distributed.destroy_process_group()
        return found

    assert run_ranks(3, body, OPEN_MPI, join=not_at_all) == [None, ("TCP", 3), ("TCP", 3)]


@pytest.mark.parametrize("network", ["openmpi", "mpich"])
def test_threads_use_and_replace_many_groups(network):
    def body(rank):
        for _ in range(3):
            groups = [distributed.new_group(ranks) for ranks in ([0, 1], [1, 2], [0, 2], [0, 1, 2])]
            own = [group for group in groups if group != distributed.GroupMember.NON_GROUP_MEMBER]

            def use(group):
                ranks = distributed.get_process_group_ranks(group)
                following, preceding = (ranks[(ranks.index(rank) + step) % len(ranks)] for step in (1, -1))
                for turn in range(20):
                    received = torch.zeros(20_000)
                    work = distributed.isend(
                        torch.full_like(received, 100 * turn + sum(ranks)), following, group
                    )
                    distributed.recv(received, preceding, group)
                    work.wait()
                    assert received.unique().tolist() == [100 * turn + sum(ranks)] and sum_of(
                        rank, group
                    ) == sum(ranks)
                return tutti_torch.network(group).transport

            with concurrent.futures.ThreadPoolExecutor(3) as threads:
                assert list(threads.map(use, own)) == ["MPI"] * 3
            for group in own:
                distributed.destroy_process_group(group)

    run_ranks(3, body, over_mpi(network))


@pytest.mark.skipif(not hasattr(distributed, "_reconfigure"), reason="needs PyTorch 2.16")
def test_a_group_that_can_be_reconfigured_stays_on_ip():
    def body(rank):
        distributed.init_process_group("tutti", enable_reconfigure=True)
        store = distributed.distributed_c10d._get_default_store()
        store.set(f"handle {rank}", distributed._get_reconfigure_handle())
        distributed._reconfigure(0, [store.get(f"handle {each}").decode() for each in range(2)]).wait()
        found = tutti_torch.network().transport, sum_of(1)
        distributed.destroy_process_group()
        return found

    assert run_ranks(2, body, OPEN_MPI, join=not_at_all) == [("TCP", 2)] * 2


@pytest.mark.parametrize(
    "level, transport, warnings",
    [(3, "MPI", 0), (2, "TCP", 1), (1, "TCP", 1)],
    ids=["multiple", "serialized", "funneled"],
)
def test_a_program_may_own_mpi_and_finalize_it_with_open_groups(level, transport, warnings, capfd):
    """It does what mpi4py does, which clusters_test.py runs itself."""

    def body(_):
        # This module brings the MPI library of the build.
        mpi = ctypes.CDLL(str(BUILD / "libtutti-mpi-openmpi.so"), ctypes.RTLD_LOCAL)
        assert mpi.MPI_Init_thread(None, None, level, ctypes.byref(ctypes.c_int())) == 0
        by_default()
        found = tutti_torch.network().transport, sum_of(1)
        assert mpi.MPI_Finalize() == 0
        if transport == "MPI":
            with pytest.raises(distributed.DistBackendError, match="has ended"):
                sum_of(1)
        return found

    assert run_ranks(2, body, OPEN_MPI, join=not_at_all) == [(transport, 2)] * 2
    assert (
        len(re.findall("process groups cannot use it.*MPI_THREAD_MULTIPLE", capfd.readouterr().err))
        == warnings
    )


@pytest.mark.parametrize(
    "level", [3, pytest.param(1, marks=pytest.mark.long("torch-mpi"))], ids=["multiple", "funneled"]
)
def test_the_mpi_requests_of_a_program_advance_in_a_monitored_barrier(level, tmp_path):
    def body(rank):
        mpi = ctypes.CDLL(str(BUILD / "libtutti-mpi-openmpi.so"), ctypes.RTLD_LOCAL)
        world = ctypes.byref(ctypes.c_char.in_dll(mpi, "ompi_mpi_comm_world"))
        byte = ctypes.byref(ctypes.c_char.in_dll(mpi, "ompi_mpi_byte"))
        request = ctypes.byref(ctypes.c_void_p())
        assert mpi.MPI_Init_thread(None, None, level, ctypes.byref(ctypes.c_int())) == 0
        by_default()
        for receiver in range(2):
            has_left_mpi = tmp_path / f"receiver {receiver}"
            if rank == receiver:
                mpi.MPI_Irecv(None, 0, byte, 1 - rank, 0, world, request)
                has_left_mpi.touch()
            else:
                wait_until(has_left_mpi.exists)
                mpi.MPI_Ssend(None, 0, byte, receiver, 0, world)
            distributed.group.WORLD.monitored_barrier(seconds(PATIENCE))
            if rank == receiver:
                mpi.MPI_Wait(request, None)
        assert sum_of(1) == 2
        assert mpi.MPI_Finalize() == 0

    run_ranks(2, body, OPEN_MPI, join=not_at_all)


@pytest.mark.skipif(len(os.sched_getaffinity(0)) < 2, reason="needs two processors")
@pytest.mark.parametrize(
    "processors, threads, warning",
    [
        (
            [{0}, {1}],
            4,
            "computes with 4 threads, but is bound to 1 processor; start it with (mpirun "
            "--map-by slot:PE=4|more cores)",
        ),
        (
            [{0, 1}, {0, 1}],
            2,
            "the 2 ranks of this node compute with 2 threads each, but share 2 processors; "
            "set OMP_NUM_THREADS=1",
        ),
        ([{0}, {0}], 1, "bound to one core.*--bind-to none"),
    ],
)
@pytest.mark.parametrize("has_launcher", [True, False])
def test_too_few_cores_get_one_warning(processors, threads, warning, has_launcher, capfd):
    usable = sorted(os.sched_getaffinity(0))

    def join(folder, rank, size):
        os.sched_setaffinity(0, {usable[index] for index in processors[rank]})
        torch.set_num_threads(threads)
        distributed.init_process_group("tutti", f"file://{folder}/store", rank=rank, world_size=size)

    run_ranks(2, lambda _: None, OPEN_MPI if has_launcher else {}, join=join)
    assert_lines(capfd.readouterr().err, once=["warning", warning])


@pytest.mark.long("torch-mpi")
@pytest.mark.mpi("openmpi")
def test_an_exception_ends_the_job_at_once(tmp_path):
    """Rank 1 must not wait in MPI_Finalize for rank 0, which is busy. Both are started by PMIx alone."""
    (tmp_path / "program.py").write_text("""if True:
        import os, threading, torch, tutti_torch
        if __name__ == "__main__":
            os.write(1, f"size {os.environ['WORLD_SIZE']};".encode())
            torch.distributed.init_process_group("tutti")
            torch.distributed.barrier()
            if torch.distributed.get_rank() == 1:
                raise KeyError("the failure")
            threading.Event().wait()
    """)
    only_pmix = ["env", "-u", "OMPI_COMM_WORLD_SIZE", "-u", "OMPI_COMM_WORLD_RANK"]
    output = run(
        *mpirun(2, "openmpi"),
        *only_pmix,
        sys.executable,
        "program.py",
        cwd=tmp_path,
        env=NO_GRACE_PERIOD,
        status=ANY_FAILURE,
    )
    assert "KeyError: 'the failure'" in output and output.count("size 2") == 2


@pytest.mark.root
@pytest.mark.mpi("openmpi")
@pytest.mark.parametrize("tcp", ["off", pytest.param("on", marks=pytest.mark.long("torch-mpi"))])
def test_gradients_use_the_network_of_mpi(tcp):
    with Hosts(2) as hosts:
        hosts.add_network(1)
        job = hosts.start_mpirun(
            *JOB,
            places=(1, 1, 2),
            network="net1",
            TUTTI_TCP=tcp,
            PYTHONPATH=os.environ["PYTHONPATH"],
            OMP_NUM_THREADS=1,
        )
        assert job.status(200) == 0, job.output
        assert hosts.sent_bytes(2, "net0") < 200_000 and hosts.sent_bytes(2, "net1") > 6_000_000
        result = result_in(job.output)
    assert (result["launcher"], result["interface"], result["hosts"]) == (
        "Open MPI",
        "net1",
        {"h1": [0, 1], "h2": [2]},
    )
    assert result["transport"] in (["MPI"] if tcp == "off" else ["MPI", "TCP"])
