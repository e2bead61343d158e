"""Trains a language model on three simulated sites with "auto:pace=on" and several baselines, and measures
their time to a target loss. The setting `limit` simulates ideal DDP, which has the same batches and the same
failure but pays nothing for communication.

    python three_sites.py --text shakespeare.txt

By default, a site can send 0.5 bits per parameter and step, as with a billion parameters, steps of 2 s and
250 Mbit/s. The round trip is 50 ms. The third site is three times slower for each sample. The second one is
killed, and restarted with an empty disk. A step computes a real gradient, and then sleeps until its pace has
passed, so ranks need not have a core each. It needs root, and `scripts/setup --frameworks`.

A setting is a system (tutti or a baseline) with options; see sites/contenders.py. All settings run with the
first seed. The best setting of each system also runs with the other seeds, if it has reached the target. All
settings get the same batches. With `no-return`, a job that is not elastic goes on without the killed site,
instead of stopping to send it a checkpoint. torchft and post-local SGD cannot weight replicas by their
samples; the others do.

The clock starts with the processes. The columns are medians over the seeds, and all but `computing` and
`back` are measured at the first site:

    MB sent    what has left the site until the target, with headers
    step       the median time from one step to the next
    computing  the share of all ranks' time that is the pace of their steps
    stops      the time that is lost in steps of more than twice the median, including the start
    pause      the longest time from one step to the next after the kill
    back       the time from the restart of the killed site to the end of its first step
    gradient   the mean time of forward and backward. Except with DDP, whose allreduce it includes, it
               exceeds the pace only on a busy machine
"""

import dataclasses
import math
import shutil
import signal
from argparse import ArgumentTypeError, Namespace
from pathlib import Path

import torch
from convergence import Text
from measuring.data_files import append_results, origin, read_results
from measuring.hosts import is_available
from sites import report
from sites.contenders import parse_setting
from sites.run import SITES, Run, Scenario
from tutti_report.command_line import Failure, Parser, Stopped, list_of, positive, run_script
from tutti_report.progress import Progress

SETTINGS = [
    "limit",
    "tutti",
    "torchft:period=96:delay=40:outer-lr=0.7:outer-momentum=0.8",
    "post-local:period=128:no-return",
    "demo",
    "powersgd:no-return",
    "ddp:fp16:no-return",
]


def positive_number(text):
    if not 0 < float(text) < math.inf:
        raise ArgumentTypeError(f"'{text}' is not a positive number")
    return float(text)


def fraction(text):
    if not 0 <= float(text) < 1:
        raise ArgumentTypeError(f"'{text}' is not a fraction such as 0.001")
    return float(text)


def site_sizes(text):
    if len(text.split("/")) != len(SITES):
        raise ArgumentTypeError(f"'{text}' is not the sizes of three sites, such as 4/3/1")
    return [positive(size) for size in text.split("/")]


def read_options():
    parser = Parser(
        __doc__,
        usage="python three_sites.py --text FILE [OPTIONS] [SETTING...]",
        epilog="default settings:\n  " + "\n  ".join(SETTINGS),
    )

    def add(name, kind, default, text):
        parser.add_argument(name, type=kind, default=default, help=f"{text} [{default}]")

    parser.add_argument(
        "--text", type=Path, required=True, help="a file, which may be gzipped; its last tenth is held out"
    )
    add("--ranks", site_sizes, "4/3/1", "of the sites")
    add("--mbit", positive, 1, "the Mbit/s that each site can send")
    add("--packet-loss", fraction, 0.001, "the fraction of packets that are dropped at random")
    add("--congestion-control", str, "cubic", "of all connections between sites")
    add("--mtu", positive, 1500, "longer packets save processor time on a fast link")
    add("--pace", positive, 400, "the milliseconds of a step at the fast sites")
    add("--batch", positive, 6, "sequences of 32 tokens for each rank and step")
    add("--slow-batch", positive, 2, "the same at the slow site; with a third, nobody waits for that site")
    add("--lr", positive_number, 0.001, "of AdamW")
    add("--kill", positive_number, 20, "the second at which the second site is killed")
    add("--downtime", positive_number, 15, "the seconds until it is restarted")
    add("--target", positive_number, 2.1, "the held-out loss at which a run ends")
    add("--timeout", positive_number, 300, "the seconds after which it ends anyway")
    add(
        "--interval",
        positive_number,
        3,
        "the least seconds between two evaluated snapshots",
    )
    add("--held-out", positive, 256, "about this many sequences are evaluated")
    add("--seeds", list_of(positive), "1 2 3", "the first one chooses the settings")
    add(
        "--results",
        Path,
        "three-sites.jsonl",
        "has a line for each run, with its commit, machine and date; these runs are not repeated. "
        "The plot is written beside it",
    )
    options, settings = parser.parse()
    options.settings = list(dict.fromkeys(settings or SETTINGS))
    for setting in options.settings:
        parse_setting(setting)
    return options


def saved_results(path, settings):
    """Returns the results that the file has, by setting and seed. Its scenario must be this one."""
    saved, results = read_results(path)
    for name, value in settings.items():
        if saved.get(name) != value:
            raise Failure(
                f"'{path}' was measured with --{name.replace('_', '-')} {saved.get(name)}, not {value}; "
                "choose other --results"
            )
    return {(result["setting"], result["seed"]): result for result in results}


def load_task(text):
    task = Text(Namespace(data=f"text:{text}", width=128, layers=4))
    # The first step imports much, which each rank would repeat.
    model = task.create()
    model(task.batch(1, None)[0]).sum().backward()
    torch.optim.AdamW(model.parameters())
    return task


def measure_missing(options, scenario, task, runs):
    """Measures each pair of setting and seed that the file lacks. Returns the results of all pairs."""
    settings = dataclasses.asdict(scenario)
    append_results(options.results, settings, [])  # fails before the first run if the file cannot be written
    saved = saved_results(options.results, settings)
    missing = [run for run in runs if run not in saved]
    if missing and not (is_available() and shutil.which("etcd")):
        raise Failure("simulated sites need root, and the programs that scripts/setup installs")
    with Progress() as progress:
        progress.add([setting for setting, _ in missing])
        for setting, seed in missing:
            with progress.task(setting, f"{setting}, seed {seed}"):
                result = {"setting": setting, "seed": seed, "origin": origin()}
                result |= Run(scenario, task, setting, seed).measure()
            append_results(options.results, settings, [result])
    saved = saved_results(options.results, settings)
    return [saved[run] for run in runs]


def stop(*_):
    raise Stopped("The same command continues with the runs that are missing.")


def main():
    options = read_options()
    scenario = Scenario(
        **{field.name: getattr(options, field.name) for field in dataclasses.fields(Scenario)}
        | {"text": options.text.name}
    )
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, stop)
    torch.set_num_threads(1)
    task = load_task(options.text)
    first_seed = options.seeds[0]
    tried = measure_missing(options, scenario, task, [(setting, first_seed) for setting in options.settings])
    report.print_table([[result] for result in tried], scenario)
    best = report.best_results(tried, scenario.target)
    reached = [each["setting"] for each in best if each["curve"][-1][1] <= scenario.target]
    results = tried + measure_missing(
        options, scenario, task, [(setting, seed) for seed in options.seeds[1:] for setting in reached]
    )
    groups = report.best_settings(results, scenario.target)
    if len(options.seeds) > 1:
        report.print_table(groups, scenario)
    report.plot(groups, scenario, options.results.with_suffix(".svg"))


if __name__ == "__main__":
    run_script(main)
