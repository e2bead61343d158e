"""Times all collectives and messages on this machine, with tutti and with one or more MPI libraries.

    python3 benchmarks/collectives/against_mpi.py --mpi "Open MPI 4.1.4" --mpi "MPICH 5.0.2=/opt/mpich"

Each library runs bench_operations.cpp. Their jobs stay alive and take turns in each cell, which is an
operation with a size, so a ratio compares times that lie milliseconds apart. A ratio is the time of the
fastest MPI library divided by tutti's, as the median of the turns. Only samples from the same state of the
machine are compared: `near` if two cores exchange a cache line quickly, `far` if not, and `shared` if there
are more ranks than cores.

With --nodes, the ranks are on simulated nodes and communicate by TCP, which needs root. Intel MPI does not
run there. tutti's variables apply: TUTTI_ENCRYPT=on times it with TLS, and TUTTI_MPI=off without MPI.
"""

import contextlib
import dataclasses
import itertools
import json
import os
import random
import select
import signal
import subprocess
import tempfile
import time
from argparse import Namespace
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from statistics import median
from typing import Any

from measuring.data_files import add_results_option, write_results
from measuring.hosts import MASTER, SHAPE_HELP, Hosts, is_available, shape
from measuring.operation_ratios import ASYNCHRONOUS, BLOCKING, SYMMETRIC, WITHOUT_SIZE, ratio_table
from tutti_report.command_line import BUILD, ROOT, Failure, Parser, byte_count, list_of, positive, run_script
from tutti_report.progress import Progress

CELLS = [*BLOCKING, *ASYNCHRONOUS, *SYMMETRIC, "split"]
# Open MPI would refuse to run as root, and with more ranks than cores.
VARIABLES = {
    "OMPI_ALLOW_RUN_AS_ROOT": "1",
    "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM": "1",
    "OMPI_MCA_rmaps_base_oversubscribe": "1",
    "PRTE_MCA_rmaps_default_mapping_policy": ":oversubscribe",
    "TUTTI_TUNING_FILE": "off",
}
PATIENCE = 300  # seconds for a cell, after which a library counts as hanging
# Microseconds by cell, size and state, then by library, then by turn.
Times = dict[tuple[str, int, str], dict[str, dict[int, float]]]


@dataclasses.dataclass
class Library:
    name: str
    launcher: str | Path
    program: Path
    variables: dict[str, str]


def compile_programs(options: Namespace, directory: Path) -> list[Library]:
    """Returns tutti first."""
    libraries: list[Library] = []

    def add(name: str, launcher: str | Path, compiler: list[str], **variables: str) -> None:
        program = directory / f"program{len(libraries)}"
        source = ROOT / "benchmarks/collectives/bench_operations.cpp"
        command = [compiler[0], "-O3", "-march=native", "-std=c++23", str(source), "-o", str(program)]
        if subprocess.run([*command, *compiler[1:]], check=False).returncode != 0:
            raise Failure(f"cannot compile the benchmark for {name}")
        libraries.append(Library(name, launcher, program, variables))

    def linking(library: str, include: Path, lib: Path) -> list[str]:
        return ["c++", f"-I{include}", f"-L{lib}", f"-Wl,-rpath,{lib}", f"-l{library}"]

    is_c = options.interface == "c"
    tutti = linking("tutti_c" if is_c else "tutti", ROOT / "include", BUILD.resolve())
    if options.interface == "preload":
        preload = linking("tutti_preload", ROOT / "include", BUILD.resolve())
        add("tutti", "mpirun", ["mpicxx", *preload[1:], "-DPLAIN_MPI"])
    else:
        add("tutti", "mpirun", [*tutti, "-DC_API"] if is_c else tutti)
    for library in options.mpi or ["MPI"]:
        name, _, given = library.partition("=")
        if not given:
            add(name, "mpirun", ["mpicxx", "-DPLAIN_MPI"])
            continue
        prefix = Path(given).resolve()
        compiler = [*linking("mpi", prefix / "include", prefix / "lib"), "-DPLAIN_MPI"]
        add(name, prefix / "bin/mpiexec", compiler, I_MPI_ROOT=str(prefix), I_MPI_FABRICS="shm")
    return libraries


def launch(library: Library, ranks: int, hosts: Hosts | None) -> tuple[list[str | Path], dict[str, str]]:
    """Returns the words before the program, and further variables."""
    if hosts is None:
        return [library.launcher, "-n", str(ranks)], {}
    words = [*hosts.enter(1), library.launcher]
    names, agent = ",".join(f"{hosts.name}{host}" for host in hosts.places), str(hosts.folder / "agent")
    if Path(library.launcher).with_name("mpiexec.hydra").exists():
        words += ["-launcher", "rsh", "-launcher-exec", agent, "-iface", "net0", "-hosts", names]
        # MPICH would otherwise find that all nodes have the same kernel, and use shared memory.
        variables = {
            "FI_PROVIDER": "tcp",
            "FI_TCP_IFACE": "net0",
            "UCX_TLS": "tcp,self",
            "UCX_NET_DEVICES": "net0",
        }
    else:
        words += ["--host", names, "--bind-to", "none"]
        variables = {
            "OMPI_MCA_plm_rsh_agent": agent,
            "PRTE_MCA_plm_ssh_agent": agent,
            "OMPI_MCA_pml": "ob1",
            "OMPI_MCA_btl": "^ofi,openib,uct",
            "OMPI_MCA_btl_tcp_if_include": "net0",
            "OMPI_MCA_mpi_yield_when_idle": str(int(ranks > len(os.sched_getaffinity(0)))),
        }
    return [*words, "-n", str(ranks)], variables | {"MASTER_ADDR": MASTER}


class Job:
    """The ranks of one library. They sleep until they are given a cell."""

    def __init__(
        self, library: Library, ranks: int, hosts: Hosts | None, path: Path, stack: contextlib.ExitStack
    ) -> None:
        self.name = library.name
        pipes = []
        for suffix in ["out", *range(ranks)]:
            os.mkfifo(name := f"{path}.{suffix}")
            pipes.append(descriptor := os.open(name, os.O_RDWR))
            stack.callback(os.close, descriptor)
        self._answers, *self._orders = pipes
        words, variables = launch(library, ranks, hosts)
        self._process = subprocess.Popen(
            [*words, library.program, path],
            env=os.environ | VARIABLES | variables | library.variables,
            stdin=subprocess.DEVNULL,
        )
        stack.callback(self._end)
        self._answer()

    def measure(self, cell: str, size: int) -> dict[str, float]:
        """Returns the microseconds of a call in each state."""
        self._order(f"{cell} {size}")
        return self._answer()

    def _order(self, line: str) -> None:
        for pipe in self._orders:
            os.write(pipe, f"{line}\n".encode())

    def _answer(self) -> dict[str, float]:
        deadline = time.monotonic() + PATIENCE
        while not select.select([self._answers], [], [], 0.2)[0]:
            if time.monotonic() > deadline:
                raise Failure(f"the job of {self.name} has not answered for {PATIENCE} s")
            if self._process.poll() is not None:
                raise Failure(f"the job of {self.name} has ended with status {self._process.returncode}")
        return dict(json.loads(os.read(self._answers, 4096)))

    def _end(self) -> None:
        self._order("end now")
        try:
            self._process.wait(10)
        except subprocess.TimeoutExpired:
            self._process.terminate()
            self._process.wait()


def measure(options: Namespace, libraries: list[Library], hosts: Hosts | None) -> Times:
    """Each round has new processes, since the addresses of shared memory affect the times."""
    cells = list(
        dict.fromkeys(
            (cell, 0 if cell in WITHOUT_SIZE else size) for cell in options.cells for size in options.bytes
        )
    )
    times: Times = defaultdict(lambda: defaultdict(dict))
    turns = itertools.count()
    with Progress() as progress:
        progress.add(["round"] * options.rounds)
        for number in range(options.rounds):
            with progress.task("round", f"round {number + 1}"), contextlib.ExitStack() as stack:
                folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
                jobs = [
                    Job(each, options.ranks, hosts, folder / each.program.name, stack) for each in libraries
                ]
                for (cell, size), turn in zip(random.sample(2 * cells, 2 * len(cells)), turns):
                    for job in random.sample(jobs, len(jobs)):
                        for state, microseconds in job.measure(cell, size).items():
                            times[cell, size, state][job.name][turn] = microseconds
    return times


def compared(times: Times, rivals: list[str]) -> Iterator[dict[str, Any]]:
    """Leaves out a state of a cell unless tutti has met every other library in it."""
    for cell, size, state in sorted(times, key=lambda key: (CELLS.index(key[0]), key)):
        by_library = times[cell, size, state]
        own = by_library["tutti"]
        ratios = [
            [by_library[name][turn] / own[turn] for turn in by_library[name] if turn in own]
            for name in rivals
        ]
        if all(ratios):
            yield {
                "cell": cell,
                "bytes": size,
                "state": state,
                "ratio": round(min(map(median, ratios)), 3),
                "turns": min(map(len, ratios)),
                "microseconds": [
                    float(f"{median(by_library[name].values()):.4g}") for name in ["tutti", *rivals]
                ],
            }


def read_options() -> Namespace:
    parser = Parser(__doc__)
    add = parser.add_argument
    add(
        "--mpi",
        metavar="NAME[=PREFIX]",
        action="append",
        help="adds the MPI library that is installed in PREFIX, or else that of mpicxx and mpirun [MPI]",
    )
    sizes = "24 2200 52000 410000 2100000 21000000"
    add("--bytes", type=list_of(byte_count), default=sizes, help=f"of a rank's larger buffer [{sizes}]")
    add("--cells", type=list_of(str), default=CELLS, help=f"any of {', '.join(CELLS)} [all]")
    add(
        "--interface",
        choices=["c++", "c", "preload"],
        default="c++",
        help="of tutti [c++]",
    )
    add("--ranks", type=positive, default=2, help="on one node [2]")
    add("--nodes", metavar="SHAPE", type=shape, help=f"replaces --ranks; {SHAPE_HELP}")
    add("--rate", metavar="BANDWIDTH", help="of each node's link, such as 1gbit [no limit]")
    add("--fabric", action="store_true", help="joins the nodes by UCX's shared memory, which imitates RDMA")
    add("--rounds", type=positive, default=5, help="each has two turns in every cell [5]")
    add_results_option(parser)
    options, others = parser.parse()
    if others:
        parser.error(f"unexpected argument '{others[0]}'")
    if unknown := [cell for cell in options.cells if cell not in CELLS]:
        parser.error(f"unknown cell '{unknown[0]}'")
    if options.rate and not options.nodes:
        parser.error("--rate needs --nodes")
    has_prefix = any("=" in library for library in options.mpi or [])
    if options.fabric and (has_prefix or options.rate or not options.nodes):
        parser.error("--fabric needs --nodes, and works only with the Open MPI of mpirun and without --rate")
    if options.nodes and not is_available():
        parser.error("simulated nodes need root, iproute2 and nftables")
    if options.ranks < 2:
        parser.error("--ranks must be at least 2")
    names = ["tutti", *(library.partition("=")[0] for library in options.mpi or [])]
    if len(set(names)) < len(names):
        parser.error("each --mpi needs a name of its own")
    return options


def main() -> None:
    options = read_options()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the jobs are ended
    with tempfile.TemporaryDirectory() as directory, contextlib.ExitStack() as stack:
        hosts = stack.enter_context(Hosts(options.nodes)) if options.nodes else None
        if hosts:
            options.ranks = len(hosts.places)
            if options.rate:
                hosts.limit_links(options.rate)
        libraries = compile_programs(options, Path(directory))
        if hosts and options.fabric:
            for library in libraries:
                library.variables |= hosts.fabric()
        names = [library.name for library in libraries]
        results = list(compared(measure(options, libraries, hosts), names[1:]))
    if not results:
        raise Failure("other processes have disturbed all samples; run the benchmark on an idle machine")
    settings = {"libraries": names, "interface": options.interface, "ranks": options.ranks}
    if options.nodes:
        settings |= {"nodes": options.nodes, "rate": options.rate, "fabric": options.fabric}
    write_results(options.results, settings, results)
    for state in sorted({result["state"] for result in results}):
        print(f"\nThe fastest MPI library's time divided by tutti's, in the state {state}:\n")
        print(ratio_table([result for result in results if result["state"] == state]))


if __name__ == "__main__":
    run_script(main)
