#!/usr/bin/env python3
"""Counts what the start of a job and an allreduce cost with many ranks, for tutti and Open MPI.

Usage, as root:

    ninja -C build bench_ranks bench_ranks_mpi
    benchmarks/collectives/many_ranks.py --ranks "16 64 256"

The ranks run on simulated nodes. Bytes and packets are those that the busiest node sends, with headers and
acknowledgements; a packet has up to 64 KiB, as before segmentation offload. On an overloaded machine, TCP
restarts its slow start between two calls, and then cuts a message into several packets.

The start lasts from the creation of the Session, or from MPI_Init, to the end of a barrier. Its CPU time
includes polling, and so depends on the load of the machine. Descriptors and memory are those of the largest
rank after the dense allreduce. Memory is the proportional set size of private and shared data, with the
buffer. The daemons of mpirun count only in bytes and packets.

A tuning profile states a link of 10 Gbit/s, so that the load selects no algorithm. Without a profile, and
always under mpirun, up to four nodes also send a few MiB to measure the network, whatever the job's size.
"""

import dataclasses
import json
import os
import re
import signal
import statistics
import time
from pathlib import Path

from measuring.hosts import Hosts, is_available
from measuring.results import markdown_table
from tutti_report.command_line import (
    BUILD,
    Failure,
    Parser,
    Stopped,
    byte_count,
    list_of,
    positive,
    run_script,
)

CALLS = 3
PHASE_TIMEOUT = 900
LINK = {"latency_s": 25e-6, "seconds_per_byte": 8e-10, "reduce_seconds_per_byte": 5e-11}


@dataclasses.dataclass(frozen=True)
class Contender:
    name: str
    program: Path
    uses_mpirun: bool
    allreduces: tuple


CONTENDERS = (
    Contender("tutti", BUILD / "benchmarks/bench_ranks", False, ("dense", "bf16", "int4")),
    Contender("tutti under mpirun", BUILD / "benchmarks/bench_ranks", True, ("dense", "bf16", "int4")),
    Contender("Open MPI", BUILD / "benchmarks/bench_ranks_mpi", True, ("dense",)),
)


@dataclasses.dataclass(frozen=True)
class Cost:
    bytes: int
    packets: int
    cpu_ms: list  # of each rank
    descriptors: int
    memory_kib: int


def memory_kib(process):
    sizes = re.findall(r"Pss_(?:Anon|Shmem): *(\d+)", Path(f"/proc/{process}/smaps_rollup").read_text())
    return sum(map(int, sizes))


def await_phase(job, ranks, name):
    """Returns the CPU time that each process has used in a phase, by process ID."""
    deadline = time.monotonic() + PHASE_TIMEOUT
    while True:
        output = "".join(process.output for process in job)
        found = re.findall(rf"phase {name}: process (\d+), (\S+) ms", output)
        if len(found) == ranks:
            return {int(process): float(cpu_ms) for process, cpu_ms in found}
        if time.monotonic() > deadline or not all(process.is_running for process in job):
            messages = re.sub(r"phase .*\n", "", output)[:4000]
            raise Failure(f"only {len(found)} of {ranks} ranks have ended the phase '{name}':\n{messages}")
        time.sleep(0.1)


def measure(hosts, contender, buffer_bytes):
    """Runs a job, and returns the Cost of each phase."""
    counters = hosts.link_counters()
    totals = {}

    def most_sent_since_last_call(unit):
        before = totals.get(unit, [0] * len(counters))
        totals[unit] = [int(file.with_name(f"rx_{unit}").read_text()) for file in counters]
        return max(new - old for old, new in zip(before, totals[unit]))

    profile = hosts.folder / "profile.json"
    profile.write_text(
        json.dumps({"tutti_profile": 2, "machine": "any", "links": {"remote": LINK}, "rules": []})
    )
    command = ("env", f"TUTTI_TUNING_FILE={profile}", contender.program.resolve(), buffer_bytes, CALLS)
    job = [hosts.start_mpirun(*command)] if contender.uses_mpirun else hosts.start_ranks(*command)
    phases = ["launch", "start"]
    for name in contender.allreduces:
        phases += [f"first {name}", name]
    costs = {}
    for phase in phases:
        cpu_ms = await_phase(job, len(hosts.places), phase)
        costs[phase] = Cost(
            bytes=most_sent_since_last_call("bytes"),
            packets=most_sent_since_last_call("packets"),
            cpu_ms=list(cpu_ms.values()),
            descriptors=max(len(os.listdir(f"/proc/{process}/fd")) for process in cpu_ms),
            memory_kib=max(map(memory_kib, cpu_ms)),
        )
        for process in cpu_ms:
            os.kill(process, signal.SIGUSR1)
    for process in job:
        if process.status(PHASE_TIMEOUT) != 0:
            raise Failure(f"the job has failed at its end:\n{process.output[-4000:]}")
    return costs


def cells_of(costs, buffer_bytes):
    def traffic(cost):
        return f"{cost.packets / CALLS:,.0f} ({cost.bytes / CALLS / buffer_bytes:.3f})" if cost else "-"

    start = costs["start"]
    return {
        "start: KiB": f"{start.bytes / 1024:,.0f}",
        "start: CPU ms, mean (most)": f"{statistics.mean(start.cpu_ms):,.0f} ({max(start.cpu_ms):,.0f})",
        "descriptors": costs["dense"].descriptors,
        "memory: MiB": f"{costs['dense'].memory_kib / 1024:.1f}",
        "dense: packets (buffers)": traffic(costs["dense"]),
        "`int4`: packets (buffers)": traffic(costs.get("int4")),
        "bf16: packets (buffers)": traffic(costs.get("bf16")),
    }


def parse_options():
    parser = Parser(__doc__)
    parser.add_argument("--ranks", type=list_of(positive), default="16 64 256", help="default: %(default)s")
    parser.add_argument("--ranks-per-host", type=positive, default=8, help="default: %(default)s")
    parser.add_argument(
        "--bytes", type=byte_count, default="4M", help="of an allreduce; default: %(default)s"
    )
    parser.add_argument(
        "--max-mpi-ranks",
        type=positive,
        default=64,
        help="skip larger jobs of mpirun, whose waiting ranks never sleep; default: %(default)s",
    )
    options, others = parser.parse()
    if others:
        parser.error(f"unexpected argument '{others[0]}'")
    for ranks in options.ranks:
        if ranks % options.ranks_per_host or not 2 <= ranks // options.ranks_per_host <= 254:
            parser.error(f"--ranks {ranks}: expected 2 to 254 full nodes of {options.ranks_per_host} ranks")
    return options


def main():
    options = parse_options()
    if not is_available():
        raise Failure("simulated nodes need root, iproute2 and nftables")
    jobs = [
        (ranks, contender)
        for ranks in options.ranks
        for contender in CONTENDERS
        if ranks <= options.max_mpi_ranks or not contender.uses_mpirun
    ]
    for _, contender in jobs:
        if not contender.program.exists():
            raise Failure(f"{contender.program} is missing; run ninja -C {BUILD} {contender.program.name}")
    # The ranks inherit this. Hundreds of them would otherwise use up a few cores just by waking.
    Path("/proc/self/timerslack_ns").write_text("20000000")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    rows = []
    try:
        for ranks, contender in jobs:
            with Hosts("+".join([str(options.ranks_per_host)] * (ranks // options.ranks_per_host))) as hosts:
                costs = measure(hosts, contender, options.bytes)
            rows.append({"ranks": ranks, "library": contender.name} | cells_of(costs, options.bytes))
    except KeyboardInterrupt:
        raise Stopped() from None
    finally:
        if rows:
            print(markdown_table(list(rows[0]), [row.values() for row in rows]))


if __name__ == "__main__":
    run_script(main)
