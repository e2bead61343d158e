"""Imitates srun, and lets processes that a test has forked become the ranks of a real mpirun."""

import contextlib
import ctypes
import json
import os
import socket
import subprocess
import sys
import tempfile

from network import RECOVERY, UCX, Hosts
from programs import mpirun

# The values of TUTTI_TEST_MPI: the library, and the variables that choose its network.
MPI_NETWORKS = {
    "openmpi": ("openmpi", {"OMPI_MCA_pml": "ob1", "OMPI_MCA_btl": "vader,self"}),
    "openmpi-tcp": (
        "openmpi",
        {"OMPI_MCA_pml": "ob1", "OMPI_MCA_btl": "tcp,self", "OMPI_MCA_btl_tcp_if_include": "lo"},
    ),
    "openmpi-ucx": ("openmpi", UCX),
    "mpich": ("mpich", {}),
    "hosts": ("openmpi", {}),  # the last rank is on a second simulated host, which needs root
}

# What mpirun starts.
# It hands its variables, its socket for PMI and its namespaces to the test, and stays until that hangs up.
_PLACEHOLDER = """
import json, os, socket, sys
test = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
test.connect(sys.argv[1])
namespaces = [os.open(f"/proc/self/ns/{name}", os.O_RDONLY) for name in ("net", "uts", "mnt")]
descriptors = [int(os.environ.get("PMI_FD", 0)), *namespaces]
socket.send_fds(test, [json.dumps(dict(os.environ)).encode()], descriptors)
test.recv(1)
"""


def slurm_variables(rank, tasks_per_node, job=1, hosts="localhost"):
    """Returns what srun of Slurm 22.05 gives a task without --mpi. `job` tells apart the jobs of one test."""
    node = next(node for node in range(len(tasks_per_node)) if rank < sum(tasks_per_node[: node + 1]))
    return {
        "SLURM_JOB_ID": f"{os.getpid()}{job}",
        "SLURM_STEP_ID": "0",
        "SLURM_PROCID": str(rank),
        "SLURM_NODEID": str(node),
        "SLURM_LOCALID": str(rank - sum(tasks_per_node[:node])),
        "SLURM_STEP_NUM_TASKS": str(sum(tasks_per_node)),
        "SLURM_STEP_TASKS_PER_NODE": ",".join(map(str, tasks_per_node)),
        "SLURM_STEP_NODELIST": hosts,
    }


@contextlib.contextmanager
def mpi_job(size, network):
    """Starts mpirun, and yields a function with which a forked process takes the place of a rank.

    So ranks need not import PyTorch, and can run any function of a test. The launcher lets the others live if
    one is killed.
    """
    library, variables = MPI_NETWORKS[network]
    places = {}

    def become(rank):
        environment, descriptor, *namespaces = places[rank]
        if network == "hosts":
            folder = os.getcwd()
            assert all(ctypes.CDLL(None).setns(namespace, 0) == 0 for namespace in namespaces)
            os.chdir(folder)
        os.environ.update(environment | ({"PMI_FD": str(descriptor)} if "PMI_FD" in environment else {}))

    with contextlib.ExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory())
        server = stack.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET))
        server.bind(f"{folder}/socket")
        server.listen(size)
        server.settimeout(60)
        command = mpirun(size, library)
        if network == "hosts":
            hosts = stack.enter_context(Hosts(2))
            command = [*hosts.enter(1), *hosts.mpirun([1] * (size - 1) + [2])]
        command += [
            *(RECOVERY if library == "openmpi" else ()),
            sys.executable,
            "-IS",
            "-c",
            _PLACEHOLDER,
            f"{folder}/socket",
        ]
        launcher = subprocess.Popen(
            list(map(str, command)), env=os.environ | variables | {"TMPDIR": folder}, stdin=subprocess.DEVNULL
        )
        stack.callback(_end, launcher)
        for _ in range(size):
            placeholder = stack.enter_context(server.accept()[0])
            stack.callback(placeholder.shutdown, socket.SHUT_RDWR)  # forked processes may have copies of it
            text, descriptors, *_ = socket.recv_fds(placeholder, 1 << 20, 4)
            for descriptor in descriptors:
                stack.callback(os.close, descriptor)
            environment = json.loads(text)
            new = {
                name: value
                for name, value in environment.items()
                if os.environ.get(name) != value and name != "TMPDIR"
            }
            places[int(environment.get("PMIX_RANK") or environment["PMI_RANK"])] = new, *descriptors
        yield become


def _end(launcher):
    try:
        launcher.wait(2)
    except subprocess.TimeoutExpired:  # it may wait for a killed rank to finalize MPI
        launcher.kill()
        launcher.wait()
