"""Extrapolates a scaling run with `tutti explain --predict`, from the links that the run has measured."""

import re
import time
from statistics import median

from ..command_line import options_in
from ..files import grouped
from ..jobs import json_in
from .plan import LAYERS
from .result_file import HEADER, line_of

FURTHER = (4, 16, 64)  # multiples of the most ranks
MAX_RANKS = 16384  # a larger prediction takes many seconds
# Options of tutti bench that change only how it measures. With any other, it measures another call.
NEUTRAL_BENCH_OPTIONS = set(
    "-b --minbytes -e --maxbytes -f --stepfactor -n --iters -w --warmup_iters -c --check".split()
)


def host_count(row):
    return row["hosts"].count(";") + 1


class Predictor:
    """All predictions run on this host, and together take at most `seconds`."""

    def __init__(self, experiment, seconds):
        self.experiment = experiment
        self.deadline = time.monotonic() + seconds
        self.node_ranks = experiment.node_ranks()
        self.latency_us = median(experiment.results.best_of_links("latency_us", min))
        self.gigabits = 8 * median(experiment.results.best_of_links("GBps", max))

    def explain(self, ranks, *more):
        command = [
            *(self.experiment.options.tutti, "explain", "--format", "json", "--predict", ranks),
            *("--ranks-per-node", self.node_ranks, "--latency", f"{self.latency_us:.3f}us"),
            *("--link-rate", f"{self.gigabits:.9f}gbit", *more),
        ]
        result = self.experiment.runner.run(command, timeout=self.deadline - time.monotonic())
        return [] if result.timed_out else json_in(result.require_success())["rows"]

    def allreduce(self, ranks, measured):
        for row in self.explain(ranks, "--bytes", ",".join(dict.fromkeys(row["size"] for row in measured))):
            yield {"size": row["bytes"], **{name: f"{row[name]:.6g}" for name in ("time_us", "busbw_GBps")}}

    def step(self, ranks, measured):
        first = measured[0]
        work = ranks if first["kind"] == "train-weak" else int(first["work"])
        compute_us = float(first["compute_us"]) * int(first["ranks"]) / int(first["work"]) * work / ranks
        period = re.search(r"period=(\d+)", first["note"])
        codec = re.search(r"--codec \S+", first["note"])
        for row in self.explain(
            ranks,
            *("--bytes", f"{4 * max(1, int(first['size']) // LAYERS)}x{LAYERS}"),
            *("--compute", f"{compute_us:.3f}us", "--device", self.experiment.options.device),
            *(["--local-steps", period[1]] if period else []),
            *(codec[0].split() if codec else []),
        ):
            times = {"time_us": f"{1000 * row['step_ms']:.6g}", "compute_us": f"{compute_us:.6g}"}
            yield {"size": first["size"], "work": work, **times}


def write(experiment, seconds):
    """Writes NAME.model.csv, if the links were measured. Small jobs come first, since time may run out."""
    results = experiment.results
    results.model_path.unlink(missing_ok=True)
    covers_bench = options_in(experiment.options.bench).keys() <= NEUTRAL_BENCH_OPTIONS
    rows = [
        row
        for row in results.rows
        if row["kind"].startswith("train") or (row["variant"] == "selected" and covers_bench)
        if host_count(row) > 1
    ]
    if not rows or not results.links_path.exists():
        return
    predictor = Predictor(experiment, seconds)
    places = {int(row["ranks"]): row["hosts"] for row in rows}
    most = max(places)
    lines = [f"# model: latency {predictor.latency_us:.4g} us, link {predictor.gigabits:.4g} Gbit/s", HEADER]
    for ranks in sorted(places) + [most * factor for factor in FURTHER if most * factor <= MAX_RANKS]:
        where = {"hosts": places[ranks]} if ranks in places else {"note": -(-ranks // predictor.node_ranks)}
        for (kind, variant), series in grouped(rows, lambda row: (row["kind"], row["variant"])).items():
            if measured := [row for row in series if int(row["ranks"]) == min(ranks, most)]:
                predict = predictor.allreduce if kind == "bench" else predictor.step
                job = {"kind": kind, "variant": variant, "ranks": ranks, "repeat": 1}
                lines += [line_of(job | where | row) for row in predict(ranks, measured)]
    if lines[-1] != HEADER:
        results.write(results.model_path, "\n".join(lines) + "\n")
