#!/usr/bin/env python3
"""Measures what each phase in the life of a job costs per parameter of a large model.

    benchmarks/fault_tolerance/life.py --models "gpt2 gpt2-medium"

Two workers (bench_life.cpp) take synthetic steps of local SGD with int4, and talk over TCP on this machine.
They run a fixed job, since only that averages the replicas for an evaluation, and then an elastic run.

    start       from the constructor to the end of the first step
    period      eight steps, with an exchange of each of the four fragments
    evaluation  use_averaged_model() and use_own_model()
    checkpoint  save() between two exchanges, without writing a file
    kill        the survivor, from SIGKILL until it has made two exchanges alone
    join        the survivor sends its state to a joining worker, admits it, and makes an exchange with it
    newcomer    the same join, measured on the joining worker
    finish      finish() of the elastic run

CPU time is that of all threads of one worker, without the steps. The pause is the longest call of tutti. Peak
memory is the resident memory beyond the weights. A ratio compares a model with the first one. The script
fails unless every parameter has moved the right distance. It needs about 45 bytes per parameter.
"""

import contextlib
import json
import math
import os
import select
import struct
import subprocess
import tempfile
import time
from pathlib import Path
from statistics import fmean, median

from measuring.gpt2 import MODELS
from measuring.results import markdown_table
from tutti_report.command_line import BUILD, Failure, Parser, Stopped, list_of, positive, run_script
from tutti_report.progress import Progress

PROGRAM = BUILD / "benchmarks/bench_life"
PERIOD = 8
FRAGMENTS = 4  # so an exchange starts after each even step, and is merged after the next step
METHOD = f"local:period={PERIOD}:fragments={FRAGMENTS}:delay=1+int4"
# The distances by which a step moves each parameter, on the measured member and on its partners.
OWN_SPEED = 3
PARTNER_SPEED = 1
ORIGIN = -16  # where each parameter starts, as in bench_life.cpp
# One missing step of a partner makes an error of 0.5, and a lost outer momentum one of 0.005 or more.
TOLERANCES = {"f32": 0.002, "bf16": 0.4}
MEASURES = {"cpu": ("CPU (ns)", 1e9), "pause": ("pause (ns)", 1e9), "peak": ("peak (bytes)", 1)}


class Member:
    def __init__(self, process, log):
        self.process = process
        self._log = log

    def fileno(self):
        return self.process.stdout.fileno()

    def send(self, commands):
        with contextlib.suppress(BrokenPipeError):  # receive() reports the cause
            self.process.stdin.write(f"{commands}\n".encode())

    def receive(self):
        if line := self.process.stdout.readline():
            return json.loads(line)
        status = self.process.wait()
        self._log.seek(0)
        raise Failure(f"a worker has ended with status {status}:\n{self._log.read()}")


def execute(commands_by_member):
    """Runs the commands of all members at the same time, and returns their reports in the same order."""
    for member, commands in commands_by_member.items():
        member.send(commands)
    reports = {}
    while busy := [member for member in commands_by_member if member not in reports]:
        ready, _, _ = select.select(busy, [], [])
        reports |= {member: member.receive() for member in ready}
    return [reports[member] for member in commands_by_member]


def on_all(members, commands):
    return execute(dict.fromkeys(members, commands))


class Job(contextlib.ExitStack):
    """Starts members with a common store, and kills them at its end."""

    def __init__(self, model, options):
        super().__init__()
        self._store = self.enter_context(tempfile.TemporaryDirectory())
        self._options = options
        self.tolerance = TOLERANCES[options.type]
        trained = model.adapter_shapes() if options.lora else model.shapes()
        frozen = model.shapes() if options.lora else []
        self._tensors = [len(trained), *map(math.prod, trained + frozen)]

    def add_member(self, speed):
        command = [PROGRAM, self._store, METHOD, self._options.type, speed, *self._tensors]
        environment = os.environ | {"TUTTI_SHM": "off", "TUTTI_TUNING_FILE": "off"}
        if self._options.library:
            environment["LD_PRELOAD"] = str(self._options.library.resolve(strict=True))
        log = self.enter_context(tempfile.TemporaryFile("w+"))
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": log, "bufsize": 0}
        process = self.enter_context(subprocess.Popen(list(map(str, command)), env=environment, **pipes))
        self.callback(process.kill)
        member = Member(process, log)
        execute({member: ""})  # waits until it has built its model
        return member


def rounded_to_bf16(value: float) -> float:
    (bits,) = struct.unpack("I", struct.pack("f", value))
    return struct.unpack("f", struct.pack("I", (bits + 0x7FFF + (bits >> 16 & 1)) & 0xFFFF0000))[0]


def expected_distance(fragment, steps, killed_at=math.inf, joined_at=math.inf):
    """Returns how far a fragment of the averaged model has moved, by the rules of local SGD.

    Each step counts once, with the mean speed of its members. A killed member loses the steps that it has not
    exchanged. Each exchange adds the bounded velocity of the automatic outer momentum.
    """
    exchanges = range((fragment + 1) * PERIOD // FRAGMENTS, steps, PERIOD)
    h = PERIOD / (PERIOD + 16)
    distance = velocity = 0
    for first, last in zip([0, *exchanges], [*exchanges, steps]):
        speeds = [
            [OWN_SPEED, PARTNER_SPEED] if last <= killed_at or step >= joined_at else [OWN_SPEED]
            for step in range(first, last)
        ]
        delta = sum(map(fmean, speeds))
        distance += delta
        if last in exchanges:
            replicas = fmean(map(len, speeds))
            added = h * (1 - 1 / replicas) * min(1, last / 100)
            size = abs(ORIGIN + distance)
            extra = min(velocity, 1.5 * math.sqrt(replicas) * (1 - 1 / replicas) * delta, size)
            intake = min(added * delta, velocity + added * size / 8)
            velocity = rounded_to_bf16(velocity + intake - h / math.sqrt(replicas) * extra)
            distance += extra
    return distance


def check_distances(moment, reports, tolerance, **history):
    """Returns a sentence with the result. `history` has the arguments of expected_distance()."""
    expected = [expected_distance(fragment, **history) for fragment in range(FRAGMENTS)]
    error = 0
    for report in reports:
        for fragment, distance in enumerate(expected):
            least, greatest = report["distances"][fragment]
            error = max(error, distance - least, greatest - distance)
            if error > tolerance:
                raise Failure(
                    f"{moment}, the parameters of fragment {fragment} have moved by {least:.3f} to "
                    f"{greatest:.3f}; expected {distance:.3f}"
                )
    return f"{moment}, the model has moved by {fmean(expected):.2f}; the largest error is {error:.3f}"


def fixed_job(job):
    """Returns the reports by phase, and the result of the check."""
    members = [job.add_member(OWN_SPEED), job.add_member(PARTNER_SPEED)]
    start, _ = on_all(members, "start-fixed train-until 1")
    on_all(members, "train-until 9")  # the first period allocates the residuals
    period, _ = on_all(members, "train-until 17")
    evaluations = on_all(members, f"use-averaged-model distances {FRAGMENTS} use-own-model")
    [checkpoint] = execute({members[0]: "save"})
    reports = {"start": start, "period": period, "evaluation": evaluations[0], "checkpoint": checkpoint}
    return reports, check_distances("in the evaluation", evaluations, job.tolerance, steps=17)


def elastic_run(job):
    """Returns the same as fixed_job()."""
    survivor = job.add_member(OWN_SPEED)
    victim = job.add_member(PARTNER_SPEED)
    on_all([survivor, victim], "start-elastic train-until 9")
    survivor.send("train-until 13")  # the exchange after step 10 can never complete
    victim.process.kill()
    kill = survivor.receive()
    partner = job.add_member(PARTNER_SPEED)
    join, newcomer = execute(
        {survivor: "await-newcomer train-until 15", partner: "start-elastic train-until 15"}
    )
    ends = on_all([survivor, partner], f"finish distances {FRAGMENTS}")
    reports = {"kill": kill, "join": join, "newcomer": newcomer, "finish": ends[0]}
    return reports, check_distances(
        "after finish()", ends, job.tolerance, steps=15, killed_at=9, joined_at=13
    )


def table_of(reports):
    """`reports` are by model, phase and turn."""
    first = next(iter(reports))

    def per_parameter(name, phase, measure):
        return median(turn[measure] for turn in reports[name][phase]) / MODELS[name].parameters()

    def cell(name, phase, measure):
        value = per_parameter(name, phase, measure)
        reference = per_parameter(first, phase, measure)
        _, scale = MEASURES[measure]
        return f"{value * scale:.1f}" + ("" if name == first else f" ({value / reference:.2f}×)")

    columns = [(name, measure) for name in reports for measure in MEASURES]
    return markdown_table(
        ["for each parameter", *(f"{name}: {MEASURES[measure][0]}" for name, measure in columns)],
        [[phase, *(cell(name, phase, measure) for name, measure in columns)] for phase in reports[first]],
    )


def parse_options():
    parser = Parser(__doc__)
    parser.add_argument("--models", type=list_of(str), default="gpt2", help=f"some of: {' '.join(MODELS)}")
    parser.add_argument("--turns", type=positive, default=1, help="the table has the medians")
    parser.add_argument(
        "--rest",
        type=float,
        default=0,
        help="seconds to wait before each job. A hypervisor may take free memory back, which makes its next "
        "use slow; without a rest, only a small model finds enough that the last job has left",
    )
    parser.add_argument("--type", choices=["f32", "bf16"], default="f32", help="of the weights")
    parser.add_argument(
        "--lora", action="store_true", help="train only adapters; the costs are for each frozen parameter"
    )
    parser.add_argument("--library", type=Path, help="measure this libtutti.so, of a build with the same API")
    options, others = parser.parse()
    if others or not set(options.models) <= set(MODELS):
        parser.error(f'expected some of these models, as one argument: --models "{" ".join(MODELS)}"')
    return options


def main():
    options = parse_options()
    if not PROGRAM.exists():
        raise Failure(f"{PROGRAM} does not exist; run scripts/build, or set TUTTI_BUILD")
    reports = {name: {} for name in options.models}
    tasks = [(name, life) for name in options.models for life in (fixed_job, elastic_run)] * options.turns
    with Progress() as progress:
        progress.add([name for name, _ in tasks])
        for name, life in tasks:
            try:
                with progress.task(name, name), Job(MODELS[name], options) as job:
                    time.sleep(options.rest)
                    phases, verdict = life(job)
            except KeyboardInterrupt:
                raise Stopped() from None
            for phase, report in phases.items():
                reports[name].setdefault(phase, []).append(report)
            progress.print(f"{name} ({MODELS[name].parameters():,} parameters): {verdict}")
    print(f"\n{table_of(reports)}")


if __name__ == "__main__":
    run_script(main)
