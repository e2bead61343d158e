"""The hosts of a scaling run, and the commands that start ranks on some of them."""

import argparse
import itertools
import os
import re
from collections.abc import Iterable, Sequence
from pathlib import Path

from ..command_line import Failure, words
from ..jobs import Runner, mpirun
from .host_file import Host, read_hostfile

NETWORK_VARIABLES = "(NCCL|UCX|FI)_"


def read_allocation(runner: Runner) -> list[Host]:
    """Returns the hosts of the Slurm job. Slurm writes their tasks like "4(x3),2"."""
    nodes, tasks = os.environ["SLURM_JOB_NODELIST"], os.environ.get("SLURM_TASKS_PER_NODE", "")
    names = runner.run(["scontrol", "show", "hostnames", nodes], timeout=60).require_success().output.split()
    slots = [
        int(count)
        for count, times in re.findall(r"(\d+)(?:\(x(\d+)\))?", tasks)
        for _ in range(int(times or 1))
    ]
    if len(slots) != len(names):
        raise Failure(
            f"the Slurm job has the nodes {nodes}, but SLURM_TASKS_PER_NODE is '{tasks}'; "
            "run this script under sbatch or salloc, not under srun"
        )
    return [Host(name, count) for name, count in zip(names, slots)]


def doubling_to(limit: int) -> list[int]:
    """Returns 1, 2, 4 and so on, and `limit`."""
    return [*(2**power for power in range(limit.bit_length()) if 2**power < limit), limit]


def slots_of(hosts: Iterable[Host]) -> int:
    return sum(host.slots for host in hosts)


def variables_matching(pattern: str) -> dict[str, str]:
    return {name: value for name, value in os.environ.items() if re.match(pattern, name)}


class Cluster:
    """`hosts` has those that still work. Without a host file or a Slurm job it is empty, and the launcher
    places the ranks, normally on this machine."""

    def __init__(self, options: argparse.Namespace, runner: Runner, folder: Path) -> None:
        self.options = options
        self.folder = folder
        self.hosts: list[Host] = []
        self.launches = itertools.count()
        if options.hostfile:
            self.hosts = read_hostfile(options.hostfile)
        elif os.environ.get("SLURM_JOB_NODELIST"):
            self.hosts = read_allocation(runner)
        if self.hosts and options.ranks and max(options.ranks) > slots_of(self.hosts):
            raise Failure(
                f"--ranks has {max(options.ranks)}, but the nodes have {slots_of(self.hosts)} slots"
            )

    def rank_counts(self) -> list[int]:
        """Returns those of --ranks; or else fills the first host, and then takes 2, 4, … and all hosts."""
        if self.options.ranks:
            return sorted(self.options.ranks)
        return doubling_to(self.hosts[0].slots) + [
            slots_of(self.hosts[:count]) for count in doubling_to(len(self.hosts))[1:]
        ]

    def hosts_for(self, ranks: int) -> list[Host]:
        """Returns the first hosts that have this many slots."""
        first_ranks = itertools.accumulate((host.slots for host in self.hosts), initial=0)
        return [host for host, first in zip(self.hosts, first_ranks) if first < ranks]

    def launch_command(self, ranks: int, hosts: Sequence[Host]) -> list[object]:
        """Returns the words before a command that shall run as this many ranks on these hosts."""
        launcher, more = words(self.options.launcher), words(self.options.launcher_args)
        if launcher == ["none"]:
            return []
        start: list[object] = mpirun(ranks) if launcher == ["mpirun"] else [*launcher, "-n", ranks]
        if not hosts:
            return [*start, *more]
        if ranks > slots_of(hosts):
            raise Failure(f"the remaining nodes have only {slots_of(hosts)} slots")
        if os.path.basename(launcher[0]) == "srun":
            return [
                *start,
                f"--nodes={len(hosts)}",
                f"--nodelist={','.join(host.name for host in hosts)}",
                f"--ntasks-per-node={min(ranks, max(host.slots for host in hosts))}",
                "--kill-on-bad-exit=1",
                *more,
            ]
        file = self.folder / f"hosts-{next(self.launches)}"
        # A line for each slot is the one notation that all launchers read.
        file.write_text("".join(f"{host.name}{host.settings}\n" * host.slots for host in hosts))
        # Open MPI would give a host with one line a slot for each core. Intel MPI ignores the slots of
        # a -hostfile, but all launchers follow those of a -machinefile.
        one_slot = ["OMPI_MCA_orte_set_default_slots=1", "PRTE_MCA_prte_set_default_slots=1"]
        # Open MPI passes only its own variables to other hosts. A value in --launcher-args comes first.
        variables = variables_matching(f"{NETWORK_VARIABLES}|LD_LIBRARY_PATH$")
        named = {word.partition("=")[0] for word in more}
        passed = [f"{name}={value}" for name, value in variables.items() if name not in named]
        return ["env", *one_slot, *start, "-machinefile", file, *more, *(["env", *passed] if passed else [])]
