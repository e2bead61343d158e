"""Extrapolates a scaling run with `tutti explain --predict`, from the links that the run has measured."""

import re
import time
from collections.abc import Iterator, Sequence

from ..command_line import options_in
from ..content import bit_rate, duration
from ..files import Record, grouped
from ..jobs import json_in
from .experiment import Experiment, Link
from .result_file import text_of
from .results import PARAMETER_BYTES, SELECTED

FURTHER = (4, 16, 64)  # multiples of the most ranks
MAX_RANKS = 16384  # a larger prediction takes many seconds
# Options of tutti bench that change only how it measures. With any other, it measures another call.
NEUTRAL_BENCH_OPTIONS = set(
    "-b --minbytes -e --maxbytes -f --stepfactor -n --iters -w --warmup_iters -c --check".split()
)


class Predictor:
    """All predictions run on this host, and together take at most `seconds`."""

    def __init__(self, experiment: Experiment, link: Link, seconds: float) -> None:
        self.experiment = experiment
        self.link = link
        self.deadline = time.monotonic() + seconds

    def explain(self, ranks: int, *arguments: object) -> list[Record]:
        result = self.experiment.explain(ranks, self.link, arguments, self.deadline - time.monotonic())
        return [] if result.timed_out else json_in(result.require_success())["rows"]

    def allreduce(self, ranks: int, measured: Sequence[Record]) -> Iterator[Record]:
        for row in self.explain(ranks, "--bytes", ",".join(dict.fromkeys(row["size"] for row in measured))):
            yield {"size": row["bytes"], **{name: f"{row[name]:.6g}" for name in ("time_us", "busbw_GBps")}}

    def step(self, ranks: int, measured: Sequence[Record]) -> Iterator[Record]:
        first = measured[0]
        work = ranks if first["kind"] == "train-weak" else int(first["work"])
        compute_us = float(first["compute_us"]) * int(first["ranks"]) / int(first["work"]) * work / ranks
        schedule = {name: int(value) for name, value in re.findall(r":(\w+)=(\d+)", first["note"])}
        period = schedule.get("period")
        codec = options_in(first["note"]).get("--codec")
        # Only dense gradients travel in the type of the parameters.
        width = 4 if period or codec else PARAMETER_BYTES[self.experiment.options.datatype]
        for row in self.explain(
            ranks,
            *self.experiment.step_arguments(width * int(first["size"]), f"{compute_us:.3f}us"),
            *(["--local-steps", period] if period else []),
            *(["--codec", codec] if codec else []),
        ):
            # The exchange of each fragment overlaps with `delay` steps.
            hidden_steps = schedule.get("fragments", 1) * schedule.get("delay", 0)
            time_us = max(compute_us, 1000 * row["step_ms"] - compute_us * hidden_steps / (period or 1))
            yield {
                "size": first["size"],
                "work": work,
                "time_us": f"{time_us:.6g}",
                "compute_us": f"{compute_us:.6g}",
            }


def write(experiment: Experiment, seconds: float) -> None:
    """Writes NAME.model.csv, if the links were measured. Small jobs come first, since time may run out."""
    results = experiment.results
    results.model_path.unlink(missing_ok=True)
    covers_bench = options_in(experiment.options.bench).keys() <= NEUTRAL_BENCH_OPTIONS
    rows = [
        row
        for row in results.rows
        if row["kind"].startswith("train") or (row["variant"] == SELECTED and covers_bench)
        if ";" in row["hosts"]  # on several hosts
    ]
    network = results.network
    if not rows or not network:
        return
    link = Link(network.latency_us(network.hosts), network.typical_rate)
    predictor = Predictor(experiment, link, seconds)
    places = {int(row["ranks"]): row["hosts"] for row in rows}
    most = max(places)
    predicted = []
    for ranks in sorted(places) + [most * factor for factor in FURTHER if most * factor <= MAX_RANKS]:
        where = (
            {"hosts": places[ranks]} if ranks in places else {"note": -(-ranks // experiment.node_ranks())}
        )
        for (kind, variant), series in grouped(rows, lambda row: (row["kind"], row["variant"])).items():
            if measured := [row for row in series if int(row["ranks"]) == min(ranks, most)]:
                predict = predictor.allreduce if kind == "bench" else predictor.step
                job = {"kind": kind, "variant": variant, "ranks": ranks, "repeat": 1}
                predicted += [{**job, **where, **row} for row in predict(ranks, measured)]
    if predicted:
        comments = {"model": f"latency {duration(link.latency_us)}, link {bit_rate(link.rate)}"}
        results.write(
            results.model_path, text_of(comments | {"datatype": experiment.options.datatype}, predicted)
        )
