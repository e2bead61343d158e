"""Extrapolates the points of a scaling run with `tutti explain --predict`, and writes them to
NAME.model.csv."""

import json
import re
from statistics import linear_regression, median

from .command_line import options_in
from .results import group_by
from .scaling_csv import COLUMNS, HEADER, Point

# The model has the measured rank counts, and these multiples of the largest one.
FURTHER = (4, 16, 64)
MAX_RANKS = 100_000

# Arguments of tutti bench that change only how it measures.
# With any other, it does not measure the predicted call.
NEUTRAL_BENCH_OPTIONS = {"-n", "--iters", "-w", "--warmup_iters", "-c", "--check", "all_reduce_perf"}
# Options of tutti train that the prediction of a step has too, and those that it cannot follow.
SHARED_TRAIN_OPTIONS = {"--codec", "--bucket-size", "--first-bucket-size"}
UNPREDICTED_TRAIN_OPTIONS = {"--sync", "--layout", "--stragglers", "--device", "--emulate-link"}


def obstacles(program, options):
    """Returns what keeps the rows of a program from being predicted."""
    if program == "command":
        return ["the communication of a command is unknown"]
    given = options_in(options.bench if program == "bench" else options.train)
    if program == "bench":
        names = given.keys() - NEUTRAL_BENCH_OPTIONS
    else:
        names = given.keys() & UNPREDICTED_TRAIN_OPTIONS
    return [f"the prediction does not cover {name}" for name in sorted(names)]


def largest_node(hosts):
    """Returns the most ranks that a host has in a text such as "h1=0-2+5;h2=3-4".

    None for a name given by --hosts.
    """
    sizes = [
        sum(int(last or first) - int(first) + 1 for first, last in re.findall(r"(\d+)(?:-(\d+))?", ranks))
        for ranks in re.findall(r"=([\d+-]+)", hosts)
    ]
    return max(sizes, default=None)


def fit_computation(rows):
    """Returns a function from the samples of a rank to its milliseconds without communication: a line through
    the measured rows."""
    # The mean step has fewer samples than `batch` if epochs end with a short batch.
    samples = [
        round(float(row["samples_per_s"]) * float(row["step_ms"]) / 1000, 1) / point.ranks
        for point, row in rows
    ]
    times = [float(row["step_ms"]) * (1 - float(row["communication_percent"]) / 100) for _, row in rows]
    slope, constant = linear_regression(samples, times) if len(set(samples)) > 1 else (0, -1)
    if slope < 0:
        slope, constant = 0, median(times)
    elif constant < 0:
        slope, constant = median(time / count for time, count in zip(times, samples)), 0
    return lambda count: constant + slope * count


def json_in(result):
    """Launchers may print more lines around the object."""
    found = re.search(r"^\{$.*^\}$", result.output, re.MULTILINE | re.DOTALL)
    if not found:
        raise result.failure("printed no prediction")
    return json.loads(found[0])


class Model:
    """Measures the network once, with the most ranks of the run. All predictions then run on this host."""

    def __init__(self, experiment, rows):
        self.experiment = experiment
        self.node_sizes = {point.ranks: largest_node(row["hosts"]) for point, row in rows.items()}
        self.explain = [experiment.options.tutti, "explain", "--format", "json"]
        # A rank count without rows may be one that the launcher cannot start.
        ranks = max(self.node_sizes.keys() & experiment.options.ranks, default=min(experiment.options.ranks))
        self.network = json_in(experiment.launch(ranks, [*self.explain, "--predict", 1, "--bytes", 4]))

    def comment(self):
        return (
            "# model: latency {latency_us:.4g} us ({latency_source}), link {link_Gbps:.4g} Gbit/s "
            "({link_source}), adding {add_GBps:.4g} GB/s ({add_source}), {ranks_per_node} ranks in each "
            "further node"
        ).format(**self.network)

    def predict(self, ranks, *more):
        network = self.network
        result = self.experiment.runner.run(
            [
                *self.explain,
                *("--predict", ranks),
                *("--ranks-per-node", self.node_sizes.get(ranks) or network["ranks_per_node"]),
                *("--latency", f"{network['latency_us']:.3f}us"),
                *("--link-rate", f"{network['link_Gbps']:.9f}gbit"),
                *("--add-rate", round(1e9 * network["add_GBps"])),
                *more,
            ]
        )
        return json_in(result.require_success())["rows"][0]

    def allreduce(self, point):
        row = self.predict(point.ranks, "--bytes", max(4, point.total_size // 4 * 4))
        return {
            "bytes": row["bytes"],
            "time_us": f"{row['time_us']:.3f}",
            "busbw_GBps": f"{row['busbw_GBps']:.4f}",
        }

    def step(self, point, measured):
        """The sizes of the tensors are unknown, so the gradient is one bucket, which backward cannot hide."""
        gradient, batch = measured[0][1]["bytes"], point.total_size
        shared = [
            word
            for pair in options_in(self.experiment.options.train).items()
            if pair[0] in SHARED_TRAIN_OPTIONS
            for word in pair
        ]
        compute = max(1e-3, fit_computation(measured)(batch / point.ranks))
        row = self.predict(point.ranks, "--bytes", gradient, "--compute", f"{compute:.6f}ms", *shared)
        return {
            "bytes": gradient,
            "batch": batch,
            "step_ms": f"{row['step_ms']:.4f}",
            "samples_per_s": f"{1e3 * batch / row['step_ms']:.1f}",
            "communication_percent": f"{100 * row['communication_ms'] / row['step_ms']:.1f}",
        }


def write(experiment, rows, path):
    """Predicts each kind and size of the measured `rows`.

    Returns lines that tell the user what has no model, and why.
    """
    path.unlink(missing_ok=True)
    reasons = {
        program: obstacles(program, experiment.options)
        for program in dict.fromkeys(point.program for point in rows)
    }
    notes = [f"no model for {program}: {'; '.join(found)}" for program, found in reasons.items() if found]
    predictable = [(point, row) for point, row in rows.items() if not reasons[point.program]]
    if not predictable:
        return notes
    model = Model(experiment, rows)
    lines = [model.comment(), HEADER]
    for (kind, size), measured in group_by(predictable, lambda pair: (pair[0].kind, pair[0].size)).items():
        counts = sorted({point.ranks for point, _ in measured})
        for ranks in counts + [counts[-1] * factor for factor in FURTHER if counts[-1] * factor <= MAX_RANKS]:
            point = Point(kind, ranks, size, 1)
            if point.program == "train" and point.total_size < ranks:
                continue  # some ranks would have no sample
            columns = {
                **point._asdict(),
                **(model.allreduce(point) if point.program == "bench" else model.step(point, measured)),
            }
            lines.append(",".join(str(columns.get(name, "")) for name in COLUMNS))
    path.write_text("\n".join(lines) + "\n")
    return notes
