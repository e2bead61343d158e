"""Writes the results of a scaling run on a cluster whose times follow from formulas."""

import math
import random
from dataclasses import dataclass, field
from pathlib import Path

HEADER = (
    "kind,variant,ranks,repeat,hosts,size,time_us,p1_us,p99_us,busbw_GBps,library,library_us,min_link_bytes,"
    "limit_us,compute_us,work,note\n"
)
# The options of each variant of training, and the share of the bytes that it sends.
TRAINING = {
    "dense": ("", 1),
    "int8": ("--codec int8", 1 / 4),
    "auto": ("--sync local:period=16 --codec int4", 1 / 16),
}


def line_of(**fields):
    return ",".join(str(fields.get(column, "")) for column in HEADER.strip().split(",")) + "\n"


@dataclass
class Cluster:
    """The hosts are h1, h2, …. Times are in microseconds, and rates in bytes per microsecond."""

    hosts: int = 8
    slots: int = 4
    rate: float = 1250
    latency: float = 20
    memory: float = 20e3  # the bus bandwidth within a host
    bottlenecks: dict = field(default_factory=dict)  # number of hosts: the rate of jobs with at least so many
    sizes: tuple = tuple(4**power for power in range(4, 14))
    parameters: int = 25_000_000
    compute: float = 100e3
    repeats: int = 1
    noise: float = 0
    seed: int = 0
    strong: bool = False  # whether training is also measured with a fixed global batch

    def allreduce(self, algorithm, hosts, ranks, size):
        if algorithm == "selected":
            return min(self.allreduce(name, hosts, ranks, size) for name in ("ring", "tree"))
        inside = 1 + 2 * (1 - hosts / ranks) * size / self.memory if ranks > hosts else 0
        rate = min([self.rate, *(rate for first, rate in self.bottlenecks.items() if hosts >= first)])
        transfer = 2 * (1 - 1 / hosts) * size / rate
        if algorithm == "ring":
            return inside + transfer + 2 * (hosts - 1) * self.latency
        return inside + 1.4 * transfer + 2 * math.log2(hosts) * self.latency

    def rows_on(self, hosts, ranks):
        for algorithm in ("selected", "ring", "tree") if hosts > 1 else ("selected",) if ranks > 1 else ():
            for size in self.sizes:
                time = self.allreduce(algorithm, hosts, ranks, size)
                row = dict(kind="bench", variant=algorithm, size=size, time_us=time)
                if algorithm == "selected":
                    row.update(library="Open MPI v4.1.4 package: Debian", library_us=1.25 * time)
                yield row | (
                    dict(min_link_bytes=2 * (1 - 1 / hosts) * size)
                    if hosts > 1
                    else dict(limit_us=0.7 * time)
                )
        for variant in TRAINING if ranks >= self.slots else ["dense"]:
            options, share = TRAINING[variant]
            time = self.compute + share * self.allreduce("selected", hosts, ranks, 4 * self.parameters)
            row = dict(kind="train-weak", variant=variant, size=self.parameters, time_us=time)
            yield row | dict(compute_us=self.compute, work=ranks, note=options)
            if self.strong and ranks >= self.slots:
                compute = self.compute * self.slots / ranks
                row.update(kind="train-strong", time_us=time - self.compute + compute)
                yield row | dict(compute_us=compute, work=self.slots, note=options)

    def shapes(self):
        def doubling(last):
            return sorted({min(2**power, last) for power in range(12)})

        on_one_host = [(1, ranks) for ranks in doubling(self.slots)]
        return on_one_host + [(hosts, hosts * self.slots) for hosts in doubling(self.hosts)[1:]]

    def places(self, hosts, ranks):
        slots = ranks // hosts
        return ";".join(f"h{host + 1}={slots * host}-{slots * (host + 1) - 1}" for host in range(hosts))

    def write(self, path, factor=lambda row: 1, extra="", change=lambda row: {}):
        """`factor(row)` multiplies the time of a row; 0 leaves the row out. `extra` has further lines.
        `change(row)` returns columns to replace."""
        generator = random.Random(self.seed)
        lines = ["# launcher: mpirun --hostfile hosts\n", HEADER]
        for repeat in range(1, self.repeats + 1):
            for hosts, ranks in self.shapes():
                for row in self.rows_on(hosts, ranks):
                    row.update(ranks=ranks, repeat=repeat, hosts=self.places(hosts, ranks))
                    row["time_us"] *= factor(row) * (1 + self.noise * generator.random())
                    if row["time_us"]:
                        lines.append(line_of(**row | change(row)))
        Path(path).write_text("".join(lines) + extra)
        return Path(path)

    def write_model(self, path):
        larger = [(times * self.hosts, times * self.hosts * self.slots) for times in (4, 16, 64)]
        lines = [
            line_of(**row | dict(ranks=ranks, note=hosts))
            for hosts, ranks in self.shapes() + larger
            for row in self.rows_on(hosts, ranks)
            if row["variant"] not in ("ring", "tree")
        ]
        Path(path).write_text(HEADER + "".join(lines))
        return Path(path)
