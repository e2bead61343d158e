"""Lets `init_process_group` work under mpirun and srun, which start processes but give them no store.

**Without an address**, the launcher's job is connected first, by a session of the engine, as a C++ program
would be: by MPI, or else at a port that follows from the identity of the job. Rank 0 then serves a store on a
free port, and tells the others through the session. Until then MASTER_PORT is 0, so that scripts and
frameworks do not fill in defaults that all jobs share.

**With an address** of the program, the processes meet there as usual, since it may mean to form other groups
than the launcher's. The keys begin with the identity of the job. The session starts only if a roll call in
the store finds exactly the launcher's ranks.

Either way, process groups form through the store as under torchrun, and use the session's MPI if all their
ranks have it.

The session starts only when it is needed, since a process that merely imports the package may not be a rank:
DataLoader workers inherit all variables, and MPI can be initialized only once for each rank.
"""

import collections
import dataclasses
import errno
import functools
import itertools
import logging
import os
import secrets
import socket
import time
from collections.abc import Callable, Iterator
from datetime import timedelta
from typing import NamedTuple
from urllib.parse import parse_qs, urlparse

import torch
from torch import distributed

from .. import _torch_private, engine
from .groups import tutti_backend

_log = logging.getLogger("tutti")
_Kind = engine.Launcher.Kind
_WITHOUT_STORE = (_Kind.open_mpi, _Kind.mpich, _Kind.pmix, _Kind.slurm)
# These variables are for child processes, and for jobs that a rank submits. launcher.cpp reads the first two
# as well.
_JOB_VARIABLE = "_TUTTI_JOB"  # the rank, size and job for which the variables of torch.distributed were set
_STORE_VARIABLE = "_TUTTI_STORE"  # the key prefix, port and host of the job's store
_SESSION_VARIABLE = "_TUTTI_SESSION"  # the process that has started the session
_RANK_VARIABLES = ("RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE", "GROUP_RANK")


class _Rendezvous(NamedTuple):
    """What a rendezvous handler yields. PyTorch unpacks it as a tuple."""

    store: distributed.Store
    rank: int
    size: int


_rendezvous_numbers = itertools.count()
_server: distributed.TCPStore | None = None  # on rank 0, keeps the store alive until the process ends
_roll_call: _Rendezvous | None = None  # of a group that may be the launcher's job


def _node_number(launcher: engine.Launcher) -> int | None:
    """Returns the number of this node, unless the launcher tells neither that nor how many nodes it uses."""
    if launcher.local_size == launcher.size:
        return 0
    if launcher.kind == _Kind.slurm or launcher.name == "PALS":
        number = os.environ.get("PALS_NODEID" if launcher.name == "PALS" else "SLURM_NODEID", "")
        return int(number) if number.isdecimal() else None
    nodes = os.environ.get("FLUX_JOB_NNODES" if launcher.name == "Flux" else "OMPI_MCA_orte_num_nodes", "")
    if not nodes.isdecimal() or not launcher.size or launcher.size % int(nodes):
        return None
    per_node = launcher.size // int(nodes)
    node, local_rank = divmod(launcher.rank, per_node)
    return node if local_rank == launcher.local_rank and launcher.local_size in (None, per_node) else None


def _export(
    launcher: engine.Launcher, size: int, local_rank: int | None, local_size: int | None, node: int | None
) -> None:
    """Sets torchrun's variables for scripts and frameworks, unless a script has started its own group."""
    if os.environ.get("WORLD_SIZE", "1") == "1":
        for name in _RANK_VARIABLES:
            os.environ.pop(name, None)
    values = {
        "RANK": launcher.rank,
        "WORLD_SIZE": size,
        "LOCAL_RANK": local_rank,
        "LOCAL_WORLD_SIZE": local_size,
        "GROUP_RANK": node,
    }
    if node is None and local_size and size % local_size == 0 and launcher.rank % local_size == local_rank:
        # Lightning computes the rank from this before the job connects, and requires equal nodes.
        values["NODE_RANK"] = launcher.rank // local_size
    for name, value in values.items():
        if value is not None:
            os.environ.setdefault(name, str(value))
    os.environ.setdefault(_JOB_VARIABLE, f"{launcher.rank} {size} {launcher.job}")
    if size > 1 and "MASTER_ADDR" not in os.environ and "MASTER_PORT" not in os.environ:
        os.environ["MASTER_PORT"] = "0"
        if launcher.master_host:
            os.environ["MASTER_ADDR"] = launcher.master_host


def _is_left_to_tutti(port: int | str | None) -> bool:
    return str(port or 0) in ("0", *os.environ.get(_STORE_VARIABLE, "").split()[1:2])


def _forget_other_job(launcher: engine.Launcher) -> None:
    """Removes what _export() has set in a rank of another job, which has started or submitted this one."""
    if _JOB_VARIABLE not in os.environ or launcher.kind not in (*_WITHOUT_STORE, _Kind.none):
        return
    rank, size, job = os.environ[_JOB_VARIABLE].split(" ", 2)
    if launcher.kind != _Kind.none and launcher.job in (job, ""):
        return
    names = [_JOB_VARIABLE, _STORE_VARIABLE, _SESSION_VARIABLE]
    if (os.environ.get("RANK"), os.environ.get("WORLD_SIZE")) == (rank, size):
        names += [*_RANK_VARIABLES, "NODE_RANK"]
    if "MASTER_PORT" in os.environ and _is_left_to_tutti(os.environ["MASTER_PORT"]):
        names += ["MASTER_ADDR", "MASTER_PORT"]
    for name in names:
        os.environ.pop(name, None)


def _may_start_session() -> bool:
    return os.environ.get(_SESSION_VARIABLE, str(os.getpid())) == str(os.getpid())


def _start_session(
    launcher: engine.Launcher, timeout: timedelta | None = None
) -> tuple[engine.Network, bool]:
    """Starts the session unless it is running.

    Returns its network, and whether it uses MPI. Collective over the job.
    """
    # Without these, the libraries for EFA and Slingshot abort or corrupt memory when a DataLoader forks.
    os.environ.setdefault("FI_EFA_FORK_SAFE", "1")
    os.environ.setdefault("CXI_FORK_SAFE", "1")
    seconds = timeout.total_seconds() if timeout else 0
    network, nodes, library = engine.start_session(torch.get_num_threads(), seconds)
    os.environ[_SESSION_VARIABLE] = str(os.getpid())
    own_node = nodes[launcher.rank]
    node = list(dict.fromkeys(nodes)).index(own_node)
    _export(launcher, len(nodes), nodes[: launcher.rank].count(own_node), nodes.count(own_node), node)
    return network, library != "none"


def _listen(is_single_host: bool) -> socket.socket:
    """Returns a socket for the store, on a port that the firewall admits."""
    if is_single_host:
        return socket.create_server(("127.0.0.1", 0), backlog=socket.SOMAXCONN)
    has_ipv6 = socket.has_dualstack_ipv6()
    family = socket.AF_INET6 if has_ipv6 else socket.AF_INET
    ports = os.environ.get("TUTTI_PORTS") or "0"  # the session has checked it
    first, _, last = ports.partition("-")
    for port in range(int(first), int(last or first) + 1):
        try:
            return socket.create_server(
                ("", port), backlog=socket.SOMAXCONN, family=family, dualstack_ipv6=has_ipv6
            )
        except OSError as error:
            if error.errno != errno.EADDRINUSE:
                raise
    raise distributed.DistBackendError(
        f"tutti: TUTTI_PORTS={ports} has no free port for the store on {socket.gethostname()}; widen it: "
        "each rank needs one port for the job and one for each of its groups, and rank 0 two more"
    )


def _serve_store(launcher: engine.Launcher, network: engine.Network, timeout: timedelta) -> str:
    """Starts the server of the store, and returns the value of _STORE_VARIABLE."""
    global _server
    is_single_host = not network.address and len(set(network.hosts)) == 1
    listener = _listen(is_single_host)
    port = listener.getsockname()[1]
    # As a tenant, the server also serves a program that opens MASTER_ADDR:MASTER_PORT by itself.
    _server = distributed.TCPStore(
        "127.0.0.1",
        port,
        is_master=True,
        timeout=timeout,
        wait_for_workers=False,
        multi_tenant=True,
        master_listen_fd=listener.detach(),
    )
    host = "127.0.0.1" if is_single_host else network.address or launcher.master_host or network.hosts[0]
    return f"{secrets.token_hex(16)} {port} {host}"


def _store_of_job(launcher: engine.Launcher, timeout: timedelta) -> distributed.Store:
    """Returns a store that only this rendezvous of this job uses.

    The first call is collective over the job.
    """
    if _STORE_VARIABLE not in os.environ:
        if not _may_start_session():
            raise distributed.DistBackendError(
                f"tutti: process {os.getpid()} is a child of the rank that {launcher.name} has started, and "
                "only that rank can use MPI; call init_process_group there first, or pass it an "
                "init_method here"
            )
        network, uses_mpi = _start_session(launcher, timeout)
        os.environ[_STORE_VARIABLE] = engine.broadcast_in_job(
            _serve_store(launcher, network, timeout) if launcher.rank == 0 else ""
        )
        if not uses_mpi:
            engine.end_session()
    prefix, port, host = os.environ[_STORE_VARIABLE].split()
    os.environ.update(MASTER_ADDR=host, MASTER_PORT=port)
    client = distributed.TCPStore(host, int(port), is_master=False, timeout=timeout)
    user = "rank" if _may_start_session() else "child"
    return distributed.PrefixStore(f"{prefix}/{user} {next(_rendezvous_numbers)}", client)


def _size_of_job(launcher: engine.Launcher, timeout: timedelta | None = None) -> int:
    """Under PMIx alone, only MPI knows it. A child process inherits WORLD_SIZE."""
    if launcher.size is not None:
        return launcher.size
    if not _may_start_session():
        return int(os.environ["WORLD_SIZE"])
    network, _ = _start_session(launcher, timeout)
    return len(network.hosts)


def _rendezvous(
    default: Callable[..., Iterator[_Rendezvous]],
    url: str,
    timeout: timedelta = distributed.constants.default_pg_timeout,
    **options: object,
) -> Iterator[_Rendezvous]:
    """Handles the init_methods env://, tcp:// and file://. `default` is the handler of PyTorch."""
    global _roll_call
    _roll_call = None
    launcher = engine.Launcher()
    parts = urlparse(url)
    if launcher.kind == _Kind.none:
        return default(url, timeout=timeout, **options)
    job_size = _size_of_job(launcher, timeout)

    def argument(name: str, of_launcher: int) -> int:
        if in_url := parse_qs(parts.query).get(name):
            return int(in_url[0])
        return int(os.environ.get(name.upper()) or of_launcher)

    rank = argument("rank", launcher.rank)
    size = argument("world_size", job_size)
    port = os.environ.get("MASTER_PORT") if parts.scheme == "env" else parts.port
    if launcher.kind in _WITHOUT_STORE and parts.scheme != "file" and _is_left_to_tutti(port):
        if (rank, size) == (launcher.rank, job_size):
            return iter([_Rendezvous(_store_of_job(launcher, timeout), rank, size)])
        raise ValueError(
            f"tutti: {launcher.name} has started this process as rank {launcher.rank} of {job_size}, but "
            f"init_process_group is called for rank {rank} of {size}. Give a framework the launcher's "
            "numbers of nodes and devices. To form another group on purpose, assign MASTER_ADDR and a "
            "MASTER_PORT other than 0"
        )
    store, rank, size = next(default(url, timeout=timeout, **options))
    if size == job_size and launcher.job:
        store = distributed.PrefixStore(launcher.job, store)
    # All ranks must take part, also one whose wrapper has cut it off from MPI.
    if (
        size == job_size > 1
        and (launcher.offers_mpi or launcher.job)
        and launcher.name != "torchrun"
        and _SESSION_VARIABLE not in os.environ
    ):
        _roll_call = _Rendezvous(store, rank, size)
    return iter([_Rendezvous(store, rank, size)])


def start_mpi_if_whole_job(timeout: timedelta) -> None:
    """Starts MPI if the group that has just met at an address of its own has each rank of the launcher once.

    Collective over the group.
    """
    global _roll_call
    if _roll_call is None:
        return
    store, rank, size = _roll_call
    _roll_call = None
    launcher = engine.Launcher()
    keys = [f"tutti/launcher's rank/{each}" for each in range(size)]
    store.set(keys[rank], str(launcher.rank if launcher.offers_mpi else -1))
    # Unlike store.wait(), polling lets Ctrl-C through.
    begin = time.monotonic()
    while not store.check(keys):
        waited = time.monotonic() - begin
        if waited > timeout.total_seconds():
            missing = ", ".join(str(each) for each, key in enumerate(keys) if not store.check([key]))
            raise distributed.DistBackendError(
                f"tutti: rank {rank} of {size} timed out after {timeout.total_seconds():g} s waiting for "
                f"rank {missing}; check that it was started, by the same {launcher.name} job"
            )
        time.sleep(min(0.001 + waited / 8, 1))
    if sorted(map(int, store.multi_get(keys))) != list(range(size)):
        return
    # If MPI does not load, the session carries no data and ends at once, so it must not ask for a secret.
    needs_no_secret = "TUTTI_SECRET_FILE" not in os.environ and os.environ.get("TUTTI_ENCRYPT") != "on"
    if needs_no_secret:
        os.environ["TUTTI_SECRET_FILE"] = "off"
    try:
        _, uses_mpi = _start_session(launcher, timeout)
        if not uses_mpi:
            engine.end_session()
    except ValueError as error:  # the group does not need MPI to form
        if rank == 0:
            _log.warning("tutti: messages between nodes use TCP instead of MPI: %s", error)
    finally:
        if needs_no_secret:
            del os.environ["TUTTI_SECRET_FILE"]


def read_launcher() -> None:
    """Sets the variables of torchrun under mpirun and srun, and takes over the rendezvous."""
    _forget_other_job(engine.Launcher())
    launcher = engine.Launcher()
    may_be_shell = launcher.kind == _Kind.slurm and launcher.size == 1
    if launcher.size is None:
        # A framework that found no WORLD_SIZE would train alone, so here MPI cannot wait for
        # init_process_group.
        _size_of_job(launcher)
    elif launcher.kind in _WITHOUT_STORE and not may_be_shell:
        _export(launcher, launcher.size, launcher.local_rank, launcher.local_size, _node_number(launcher))
    try:
        handlers = _torch_private.rendezvous_handlers()
    except _torch_private.MissingPrivateName as error:
        if launcher.kind in _WITHOUT_STORE:
            _log.error("%s", error)
            if os.environ.get("MASTER_PORT") == "0":
                del os.environ["MASTER_PORT"]  # init_process_group() must fail, and not wait at port 0
        return
    for scheme in "env", "tcp", "file":
        handlers[scheme] = functools.partial(_rendezvous, handlers[scheme])


@dataclasses.dataclass(frozen=True)
class Network:
    """Describes how the ranks of a process group are connected. `print()` shows it in one line.

    Attributes:
        launcher: The program that started this process, such as "Open MPI", "Slurm with PMIx" or "torchrun".
        transport: The transport between nodes: "MPI", "TCP" or "TCP with TLS", or "none" in a group of one
            rank. An MPI job reports "TCP" if MPI itself uses an IP network, and tutti has measured its own
            connections to be equally fast. Within a node, collectives use shared memory.
        interface: The network interface that this node uses, such as "eth1". Empty on a single node, and if
            MPI does not use IP, as on InfiniBand.
        hosts: The ranks of the group on each node, by host name.
    """

    launcher: str
    transport: str
    interface: str
    hosts: dict[str, list[int]]

    def __str__(self) -> str:
        hosts = "; ".join(
            f"{host}: rank{'s' * (len(ranks) > 1)} {', '.join(map(str, ranks))}"
            for host, ranks in self.hosts.items()
        )
        interface = f" on {self.interface}" if self.interface else ""
        return f"launcher {self.launcher}, transport {self.transport}{interface}, {hosts}"


def network(group: distributed.ProcessGroup | None = None) -> Network:
    """Returns how the ranks of a group are connected. The call does not communicate.

    Args:
        group: A process group. The default is the group of all ranks.

    Raises:
        ValueError: If the group's backend for CPU tensors is not tutti.
    """
    group = group or distributed.group.WORLD
    backend = tutti_backend(group) if group else None
    if backend is None:
        raise ValueError(
            "tutti: network() needs a process group whose backend for the CPU is tutti; call "
            "init_process_group('tutti') first"
        )
    found = backend.network()
    hosts = collections.defaultdict(list)
    for rank, host in enumerate(found.hosts):
        hosts[host].append(rank)
    return Network(engine.Launcher().name, found.transport, found.interface, dict(hosts))
