"""Reads the files of a scaling run, and calculates limits and efficiencies. Times are in microseconds."""

import math
import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path
from statistics import median
from typing import Literal

from .. import links
from ..content import counted, duration, scaled
from ..files import Record, csv_rows, grouped, number, open_text, optional_number
from ..links import Network

COLUMNS = (
    *("kind", "variant", "ranks", "repeat", "hosts", "size", "time_us", "p1_us", "p99_us", "busbw_GBps"),
    *("library", "library_us", "min_link_bytes", "limit_us", "compute_us", "work", "note"),
)
BENCH = "bench"
WORKLOADS = ("train-weak", "train-strong", "command-weak", "command-strong")
GAPS = ("lost", "failed", "skipped")
SELECTED = "selected"  # the variant in which tutti chooses the algorithm
# The variants that a run measures. A file of another release may have others.
# The variant "auto" has the method and the codec that the method auto would choose for the measured links.
TRAINING_VARIANTS = ("dense", "int8", "auto")  # from the simplest
MODEL_SUFFIX = ".model.csv"
LINKS_SUFFIX = ".links.csv"
PARAMETER_BYTES = {"f32": 4, "bf16": 2}  # for each data type of the synthetic model
LARGE_SIZES = 1 / 4  # of the largest size of a sweep; from there on, a size is large
UNSTEADY_REPEATS = 2  # factor between the slowest and the fastest repeat
UNSTEADY_CALLS = 3  # factor between the median call and the fastest ones


# Why a run has left out a host. This is the variant of a row of the kind "lost".
Loss = Literal[
    "silent",  # the launcher cannot start tutti there
    "launcher",  # the same holds for all hosts, except perhaps the launcher's own, which is the partner
    "network",  # no two hosts communicate; the partner is the only host that remains
    "unreachable",  # the host starts tutti, but cannot communicate with several other hosts
    "pair",  # the host cannot communicate with its partner, although both work with another host
    "mtu",  # small messages pass, but large messages hang; with a partner, only between these two
]


@dataclass(frozen=True, order=True)
class Shape:
    hosts: int
    ranks: int

    def __str__(self) -> str:
        if self.hosts == 1:
            return counted(self.ranks, "rank")
        return f"{self.hosts:,} nodes" + (f" ({self.ranks:,} ranks)" if self.ranks != self.hosts else "")


@dataclass(frozen=True)
class Case:
    kind: str
    variant: str
    shape: Shape
    size: float  # bytes, parameters, or the work of a command

    @property
    def job(self) -> str:
        """Names the job as a Gap does. A command has its work instead of a variant."""
        return f"{self.kind} {self.variant or int(self.size)}"


@dataclass
class Row:
    """Unknown values are 0 or empty."""

    case: Case
    hosts: tuple[str, ...]
    time: float
    library: str
    library_time: float
    min_link_bytes: float
    memory_limit: float
    compute_time: float
    work: float
    note: str
    p1: float  # percentiles of the calls of a collective
    p99: float


@dataclass
class Gap:
    """A lost host, or a job without a result."""

    kind: str  # one of GAPS
    job: str  # such as "bench ring"; for a lost host, its Loss
    ranks: int
    hosts: tuple[str, ...]  # the lost host, and then its partner if it has one
    reason: str

    def __str__(self) -> str:
        return f"{self.job} on {counted(self.ranks, 'rank')}"


@dataclass
class Result:
    """The repeats of one case."""

    case: Case
    rows: list[Row]
    limit: float  # the least time that the links or the memory allow; 0 if unknown

    @property
    def hosts(self) -> list[str]:
        """The hosts of all repeats, which differ if a host was lost."""
        return list(dict.fromkeys(host for row in self.rows for host in row.hosts))

    @property
    def time(self) -> float:
        return median(row.time for row in self.rows)

    @property
    def fastest(self) -> float:
        return min(row.time for row in self.rows)

    @property
    def slowest(self) -> float:
        return max(row.time for row in self.rows)

    @property
    def spread(self) -> tuple[float, float]:
        """The range of the repeats, and of their single calls from the 1st to the 99th percentile."""
        times = [time for row in self.rows for time in (row.p1, row.time, row.p99) if time]
        return min(times), max(times)

    @property
    def is_unsteady(self) -> bool:
        """Whether the median says more about other load than about the job. A few slow calls do not move it,
        and calls that beat the limit have passed a rate limiter in a burst."""
        undisturbed = max(self.spread[0], self.limit)
        return self.slowest > UNSTEADY_REPEATS * self.fastest or self.time > UNSTEADY_CALLS * undisturbed

    @property
    def library_time(self) -> float:
        return known_median(row.library_time for row in self.rows)

    @property
    def work(self) -> float:
        return self.rows[0].work

    @property
    def throughput(self) -> float:
        return self.work / self.time


Sweep = list[Result]  # a collective with one algorithm on one shape, by rising size


@dataclass
class Workload:
    """A training or a command of one size."""

    kind: str
    size: float
    variants: dict[str, dict[Shape, Result]]  # from the simplest variant, and by rising shape
    datatype: str  # of the parameters of a training

    @property
    def is_training(self) -> bool:
        return self.kind.startswith("train")

    @property
    def title(self) -> str:
        return f"{self.kind.partition('-')[2]} scaling of {'training' if self.is_training else 'the command'}"

    @property
    def description(self) -> str:
        if not self.is_training:
            return f"work {self.size:,.0f}"
        parameters = scaled(self.size, 1000, ("", "thousand", "million", "billion")).strip()
        kind = "parameters" if self.datatype == "f32" else f"{self.datatype} parameters"
        return f"{parameters} {kind} and {duration(self.base.rows[0].compute_time)} of compute per step"

    @property
    def shapes(self) -> list[Shape]:
        return axis_of(shape for results in self.variants.values() for shape in results)

    @property
    def base(self) -> Result:
        """The simplest variant on one full host, or on a single machine on the fewest ranks."""
        return self.on(self.shapes[0])[0]

    def on(self, shape: Shape) -> list[Result]:
        return [results[shape] for results in self.variants.values() if shape in results]

    def speedup(self, result: Result) -> float:
        return result.throughput / self.base.throughput

    def efficiency(self, result: Result) -> float:
        return self.speedup(result) * self.base.case.shape.ranks / result.case.shape.ranks


@dataclass
class ScalingRun:
    name: str
    comments: dict[str, str] = field(default_factory=dict)  # such as "device": "cpu"
    results: list[Result] = field(default_factory=list)  # by rising shape and size
    gaps: list[Gap] = field(default_factory=list)
    network: Network | None = None
    model: "ScalingRun | None" = None  # its results are predictions

    @property
    def collective(self) -> str:
        return collective_of(self.comments.get("bench", ""))

    @property
    def datatype(self) -> str:
        return self.comments.get("datatype", "f32")

    @property
    def lost_hosts(self) -> list[str]:
        return list(dict.fromkeys(gap.hosts[0] for gap in self.gaps_of("lost")))

    @property
    def device(self) -> str:
        return self.comments.get("device", "cpu")

    @property
    def library(self) -> str:
        """The name of the site's MPI or NCCL, without details of its build."""
        names = (row.library for result in self.results for row in result.rows if row.library)
        return re.sub(r"(\d+(\.\d+)+).*", r"\1", next(names, "MPI"))

    @property
    def algorithms(self) -> list[str]:
        variants = {result.case.variant for result in self.results if result.case.kind == BENCH}
        return sorted(variants - {SELECTED})

    def sweeps(self, variant: str = SELECTED) -> dict[Shape, Sweep]:
        """Leaves out a single rank, which does not communicate."""
        results = (result for result in self.results if result.case.job == f"{BENCH} {variant}")
        sweeps = grouped(results, lambda result: result.case.shape)
        return {shape: sweep for shape, sweep in sweeps.items() if shape.ranks > 1}

    def workloads(self) -> list[Workload]:
        workloads: dict[tuple[str, float], Workload] = {}
        results = [result for result in self.results if result.case.kind in WORKLOADS]
        for result in sorted(results, key=lambda result: place_of(result.case.variant)):
            case = result.case
            workload = workloads.setdefault(
                (case.kind, case.size), Workload(case.kind, case.size, {}, self.datatype)
            )
            workload.variants.setdefault(case.variant, {})[case.shape] = result
        return list(workloads.values())

    def gaps_of(self, kind: str) -> list[Gap]:
        return [gap for gap in self.gaps if gap.kind == kind]

    def hosts_of(self, job: Gap) -> list[str]:
        """Returns the hosts of another job with at least as many ranks, or else all hosts."""
        larger = (result.hosts for result in self.results if result.case.shape.ranks >= job.ranks)
        return next(larger, self.network.hosts if self.network else [])

    def host_bytes(self, row: Row) -> float:
        """Returns what a host must send. In a job with sites, `min_link_bytes` is that of a site instead."""
        factor = {"allreduce": 2, "allgather": 1, "reduce_scatter": 1}.get(self.collective, 0)
        return max(row.min_link_bytes, factor * (1 - 1 / row.case.shape.hosts) * row.case.size)

    @property
    def has_sites(self) -> bool:
        rows = (row for result in self.results for row in result.rows)
        return any(0 < row.min_link_bytes < self.host_bytes(row) - 1 for row in rows)

    def busbw(self, case: Case, time: float) -> float:
        """Returns the bus bandwidth as nccl-tests defines it, in bytes per microsecond."""
        others = 1 - 1 / case.shape.ranks
        factor = {"allreduce": 2 * others, "broadcast": 1, "reduce": 1}.get(self.collective, others)
        return factor * case.size / time


def place_of(variant: str) -> tuple[int, str]:
    """Orders the variants from the simplest, followed by those of other releases and by commands."""
    order = TRAINING_VARIANTS.index(variant) if variant in TRAINING_VARIANTS else len(TRAINING_VARIANTS)
    return order + (not variant), variant


def collective_of(bench_options: str) -> str:
    """The options of `tutti bench` name the collective with --collective, or by a program of nccl-tests."""
    name = re.search(r"--collective[ =](\w+)|(\w+)_perf\w*(?!\S)", bench_options)
    return (name[1] or name[2]).replace("all_", "all") if name else "allreduce"


def known_median(values: Iterable[float]) -> float:
    """Returns the median of the values other than 0, or 0 if there is none."""
    return median([value for value in values if value] or [0])


def axis_of(shapes: Iterable[Shape]) -> list[Shape]:
    """Returns the fullest shape for each number of hosts, or all shapes if they differ only in ranks."""
    rising = sorted(set(shapes))
    fullest = {shape.hosts: shape for shape in rising}
    return list(fullest.values()) if len(fullest) > 1 else rising


def large(sweep: Sweep) -> Sweep:
    """Returns the sizes by which a sweep is judged. Small sizes are noisy, and behind a token bucket they can
    beat the limit."""
    return [result for result in sweep if result.case.size >= LARGE_SIZES * sweep[-1].case.size]


def share_of_limit(sweep: Sweep) -> float:
    """Returns 0 if the limit is unknown."""
    return known_median(result.limit / result.time for result in large(sweep))


def time_at(sweep: Sweep, size: float) -> float:
    """Interpolates between the sizes of the sweep. Beyond the largest size, the bandwidth is constant."""
    if size <= sweep[0].case.size:
        return sweep[0].time
    for low, high in pairwise(sweep):
        if size <= high.case.size:
            return low.time + (high.time - low.time) * (size - low.case.size) / (
                high.case.size - low.case.size
            )
    return sweep[-1].time * size / sweep[-1].case.size


def least_latency(network: Network, hosts: Sequence[str]) -> float:
    """Each round can at most double the number of hosts that a value has reached."""
    return network.latency_us(hosts) * math.ceil(math.log2(len(hosts)))


def limit_of(row: Row, run: ScalingRun) -> float:
    network = run.network
    if len(row.hosts) < 2:
        return row.memory_limit
    if not network or not row.min_link_bytes:
        return 0
    return network.transfer_us(row.hosts, run.host_bytes(row)) + least_latency(network, row.hosts)


def positive(record: Record, key: str) -> float:
    if value := number(record, key):
        return value
    raise ValueError(f"{key} is 0; expected more")


def with_text_mark(text: str) -> str:
    """Keeps a spreadsheet from taking a name or a message for a formula."""
    return re.sub(r"^(?='*[-=+@])", "'", text)


def without_text_mark(text: str) -> str:
    return re.sub(r"^'(?='*[-=+@])", "", text)


def row_of(record: Record) -> Row | Gap:
    kind = record["kind"]
    variant = record["variant"]
    places = without_text_mark(record["hosts"]).split(";")
    hosts = tuple(place if kind in GAPS else place.partition("=")[0] for place in places if place)
    if kind == "lost" and not hosts:
        raise ValueError("hosts is empty; expected the name of the lost node")
    if kind in GAPS:
        ranks = int(optional_number(record, "ranks") or 0)
        return Gap(kind, variant.strip(), ranks, hosts, without_text_mark(record["note"]))
    if kind not in (BENCH, *WORKLOADS):
        raise ValueError(f"kind is {kind!r}; expected one of {', '.join((BENCH, *WORKLOADS, *GAPS))}")
    if kind.startswith("train") and not variant:
        raise ValueError("variant is ''; expected a name such as 'dense'")
    if kind.startswith("command") and variant:
        raise ValueError(f"variant is {variant!r}; expected ''")
    if not hosts and not re.fullmatch("[1-9][0-9]*", record["note"]):
        raise ValueError("hosts is empty; expected names such as h1=0-3;h2=4-7, or their number as the note")
    shape = Shape(len(hosts) or int(record["note"]), math.ceil(positive(record, "ranks")))
    return Row(
        Case(kind, variant, shape, positive(record, "size")),
        hosts,
        time=positive(record, "time_us"),
        library=record["library"],
        library_time=optional_number(record, "library_us") or 0,
        min_link_bytes=optional_number(record, "min_link_bytes") or 0,
        memory_limit=optional_number(record, "limit_us") or 0,
        compute_time=optional_number(record, "compute_us") or 0,
        work=1 if kind == BENCH else positive(record, "work"),
        note=record["note"],
        p1=optional_number(record, "p1_us") or 0,
        p99=optional_number(record, "p99_us") or 0,
    )


def comments_in(path: Path) -> dict[str, str]:
    """Returns the settings at the top of a file, such as "device": "cpu"."""
    with open_text(path) as file:
        comments = re.findall(r"^# (\w[\w ]*):(.*)", file.read(), re.MULTILINE)
    return {key: text.strip() for key, text in comments if key != "format"}


def read_file(path: Path, name: str, network: Network | None = None) -> ScalingRun:
    rows = csv_rows(path, row_of, COLUMNS, may_be_empty=network is not None)
    by_case = grouped((row for row in rows if isinstance(row, Row)), lambda row: row.case)
    run = ScalingRun(name, comments_in(path), [], [row for row in rows if isinstance(row, Gap)], network)
    run.results = [
        Result(case, repeats, known_median(limit_of(row, run) for row in repeats))
        for case, repeats in by_case.items()
    ]
    run.results.sort(key=lambda result: (result.case.shape, result.case.size))
    return run


def companions_of(path: Path) -> tuple[Path, Path]:
    """Returns the files of the links and of the predictions that belong to NAME.csv."""
    return path.with_suffix(LINKS_SUFFIX), path.with_suffix(MODEL_SUFFIX)


def read(path: Path, name: str) -> ScalingRun:
    """Reads NAME.csv with its companions, or NAME.model.csv alone. Raises InputError."""
    if path.name.endswith(MODEL_SUFFIX):
        model = read_file(path, name)
        return ScalingRun(name, model.comments, model=model)
    links_path, model_path = companions_of(path)
    run = read_file(path, name, links.read(links_path, name) if links_path.exists() else None)
    if model_path.exists():
        run.model = read_file(model_path, name)
    return run
