"""The command line of a scaling run."""

import argparse
import os
import re
import shutil
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from ..command_line import BUILD, Failure, Parser, list_of, options_in, positive
from ..files import Record
from . import result_file, user_command
from .results import PARAMETER_BYTES

REFERENCE = """\
kinds (train means train-weak, and command both of its kinds):
  links           the links between pairs of hosts, and the speed of their CPUs; written to NAME.links.csv
  bench           the links, and then a collective of rising sizes: with the selected algorithm, in turns with
                  MPI or NCCL; and an allreduce also with a ring and a tree
  train-weak      steps of a synthetic model, dense, with int8, and as auto plans them; each rank computes
                  equally long
  train-strong    the same, but the ranks divide the computing of one full node
  command-weak    COMMAND with --work units of work for each rank
  command-strong  COMMAND with --work units of work, on any number of ranks

placeholders in COMMAND:
  {ranks}  {work}: that of all ranks together  {work_per_rank}: rounded down, which then also lowers the total

columns:
  kind,variant,ranks,repeat  identify a job. The kinds lost, failed and skipped say what is missing
  hosts                      which ranks ran where
  size                       bytes of the collective, parameters of the model, or --work
  time_us,p1_us,p99_us       median and percentiles of the collective; the mean step; the time of COMMAND
  busbw_GBps                 bus bandwidth, as in nccl-tests
  library,library_us         the MPI or NCCL of the job, and its median
  min_link_bytes,limit_us    what the busiest link must carry; on one host, the time that the memory needs
  compute_us,work            the computing of a rank in a step; the work of all ranks
  note                       the options of tutti train for this variant, or why a job is missing

exit status: 0 all jobs are there, or beyond the time budget; 3 worse than --baseline; 75 stopped by a signal,
start again to continue; 1 anything else, such as a failed job or a lost host
"""
KINDS = ["links", "bench", "train-weak", "train-strong", "command-strong", "command-weak"]
ABBREVIATIONS = {"train": ["train-weak"], "command": ["command-strong", "command-weak"]}
# Options of tutti bench that this script sets, each with the script's own option for it, if there is one.
RESERVED_OPTIONS = {
    **{name: name for name in ("--ranks", "--device", "--parameters", "--compute")},
    **{"--seconds": "--time-budget", "--links": "--kinds", "-N": "--repeats", "--run_cycles": "--repeats"},
    **dict.fromkeys(("--compare", "--format", "--limit")),
}


def kind_list(text: str) -> list[str]:
    kinds = {kind for word in list_of(str)(text) for kind in ABBREVIATIONS.get(word, [word])}
    if unknown := kinds - set(KINDS):
        raise argparse.ArgumentTypeError(f"unknown kind '{min(unknown)}'; known are {', '.join(KINDS)}")
    return sorted(kinds, key=KINDS.index)


def quantity(text: str, units: Mapping[str, float], example: str) -> float:
    match = re.fullmatch(r"([0-9]+(?:\.[0-9]+)?)(.*)", text)
    if not match or match[2] not in units or float(match[1]) == 0:
        raise argparse.ArgumentTypeError(f"'{text}' is not {example}")
    return float(match[1]) * units[match[2]]


def seconds(text: str) -> float:
    return quantity(
        text, {"ms": 1e-3, "s": 1, "m": 60, "min": 60, "h": 3600}, "a time such as 200ms or 10min"
    )


def parameter_count(text: str) -> int:
    return max(
        1, round(quantity(text, {"": 1, "K": 1e3, "M": 1e6, "B": 1e9}, "a number such as 350M or 1.3B"))
    )


def bandwidth(text: str) -> str:
    text = text.lower()
    quantity(text, dict.fromkeys(("kbit", "mbit", "gbit"), 1), "a bandwidth such as 500mbit or 25gbit")
    return text


def percentage(text: str) -> float:
    return quantity(text, {"": 1, "%": 1}, "a positive percentage")


def parser_of(description: str | None) -> Parser:
    parser = Parser(description, usage=f"{sys.argv[0]} [OPTIONS] [-- COMMAND]", epilog=REFERENCE)

    def add(name: str, metavar: str | None, help: str, **more: Any) -> None:
        parser.add_argument(
            name, help=help, **more, **{"metavar": metavar} if metavar else {"action": "store_true"}
        )

    add(
        "--hostfile",
        "FILE",
        "lines such as 'node1 slots=8', with a slot for each rank [the Slurm job, or else this machine]",
        type=Path,
    )
    add("--device", "cpu|cuda", "where the buffers are [cpu]", choices=("cpu", "cuda"), default="cpu")
    add(
        "--output",
        "FILE",
        "the CSV file, whose jobs are not run again. The page has the same name with .html [scaling.csv]",
        type=Path,
        default="scaling.csv",
    )
    add("--time-budget", "TIME", "fits the run into this time, such as 10min", type=seconds)
    add(
        "--timeout",
        "TIME",
        "ends a job after this time [twice its planned time plus 30 s; 1h with your own sizes, model or "
        "COMMAND]",
        type=seconds,
    )
    add(
        "--link-rate",
        "RATE",
        "the bandwidth that the link of a host should have, such as 25gbit [the speed of its physical port]",
        type=bandwidth,
    )
    add("--dry-run", None, "prints the plan, and starts no job")
    add("--baseline", "FILE", "compares with the CSV file of an earlier run", type=Path)
    add(
        "--tolerance",
        "PERCENT",
        "how much worse than --baseline a result may be [as in tutti report]",
        type=percentage,
    )
    add("--parameters", "N", "the size of the synthetic model, such as 1.3B [25.6M]", type=parameter_count)
    add("--compute", "TIME", "the time of its forward and backward pass [200ms]", type=seconds)
    add("--datatype", "f32|bf16", "the type of its parameters [f32]", choices=PARAMETER_BYTES, default="f32")
    add("--kinds", "LIST", "see below [command if there is one, otherwise bench train]", type=kind_list)
    add(
        "--ranks",
        "LIST",
        "[1, 2, 4 and so on until the first host is full; then those of 2, 4, … and all hosts]",
        type=list_of(positive),
    )
    add("--repeats", "N", "runs of each job; a later run may ask for more [1]", type=positive, default=1)
    add(
        "--bench",
        "WORDS",
        "options of tutti bench for the collective, such as --collective, -d, -b and -e",
        default="",
    )
    add(
        "--work",
        "LIST",
        "the sizes of COMMAND, in a unit of your choice, such as samples",
        type=list_of(positive),
    )
    add(
        "--time-from",
        "TEXT",
        "takes the time from the output of COMMAND, so that its start does not count. TEXT has {s}, "
        "{ms} or {us} in place of the number. Of several such times, the median without the first counts "
        "[the time from its launch to its end]",
    )
    add(
        "--torchrun-variables",
        None,
        "sets RANK, LOCAL_RANK, WORLD_SIZE, MASTER_ADDR and MASTER_PORT for COMMAND",
    )
    add(
        "--launcher",
        "WORDS",
        "srun [in a Slurm job]; mpirun, with the options of run-mpi [elsewhere]; or another command, which "
        "is given -n N, and -machinefile FILE if the hosts are known. none: COMMAND starts its ranks itself",
    )
    add("--launcher-args", "WORDS", "more arguments for the launcher, such as --mpi=pmix", default="")
    add("--any-hosts", None, "continues a file that was begun on other nodes, which are alike")
    add("--tutti", "FILE", "[the program beside this one, build/tutti, or else the one in PATH]")
    add("--no-report", None, "writes neither the page nor its predictions, NAME.model.csv")
    return parser


def find_tutti(named: str | None) -> str:
    candidates = [Path(sys.argv[0]).absolute().with_name("tutti"), BUILD / "tutti", "tutti"]
    tutti = named or next(filter(None, map(shutil.which, map(str, candidates))), str(BUILD / "tutti"))
    if not os.access(tutti, os.X_OK) or os.path.isdir(tutti):
        raise Failure(f"no program '{tutti}'; scripts/build makes it, --tutti names another")
    return os.path.abspath(tutti)


def check_bench_options(text: str) -> None:
    for name, value in options_in(text).items():
        if name in RESERVED_OPTIONS:
            own = RESERVED_OPTIONS[name]
            advice = f"use the script's own {own} instead" if own else "leave it out"
            raise Failure(f"--bench contains {name}, which this script sets; {advice}")
        if value == "all":
            raise Failure(f"--bench contains {name} all, but a run measures one call; make a run for each")


def read_baseline(options: argparse.Namespace) -> list[Record]:
    """Returns its rows, so that a wrong file is found before the measurement."""
    if not options.baseline:
        if options.tolerance:
            raise Failure("--tolerance needs --baseline")
        return []
    if options.no_report:
        raise Failure("the report compares with --baseline; leave out --no-report")
    if options.baseline.resolve() == options.output.resolve():
        raise Failure(f"--baseline '{options.baseline}' is also the output; choose another --output")
    rows = result_file.read(options.baseline)
    if options.output.exists():  # a regular check must not pass on the results of another day
        raise Failure(
            f"'{options.output}' exists, but --baseline compares only new measurements; choose another "
            "--output. Or complete the file without --baseline, and then compare it with `tutti report`"
        )
    return rows


def read_options(description: str | None) -> argparse.Namespace:
    options, command = parser_of(description).parse()
    options.command = command
    options.kinds = options.kinds or kind_list("command" if options.command else "bench train")
    if not options.launcher:
        in_slurm_job = os.environ.get("SLURM_JOB_ID") and shutil.which("srun")
        options.launcher = "srun" if in_slurm_job and not options.hostfile else "mpirun"
    if options.output.is_dir():
        raise Failure(f"cannot write '{options.output}': it is a directory")
    options.tutti = find_tutti(options.tutti)
    check_bench_options(options.bench)
    user_command.check_options(options)
    options.work = options.work or [1]
    options.baseline_rows = read_baseline(options)
    return options
