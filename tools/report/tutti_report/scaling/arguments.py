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
kinds of measurement (train is short for train-weak, and command for both command kinds):
  links           the links between pairs of nodes and the CPU speed of each node, written to NAME.links.csv
  bench           the links, and then a collective at growing sizes, alternating between tutti and MPI or
                  NCCL. An allreduce is also measured with the ring and the tree algorithm
  train-weak      training steps of a synthetic model: uncompressed, with int8, and with the settings that
                  --sync auto would choose. The compute time per rank is constant (weak scaling)
  train-strong    the same steps, but all ranks share the computation of one full node (strong scaling)
  command-weak    COMMAND with --work units of work per rank
  command-strong  COMMAND with --work units of work in total

placeholders in COMMAND:
  {ranks}          the number of ranks
  {work}           the total work of all ranks
  {work_per_rank}  the work of one rank. It is rounded down, which also lowers the total

columns of the CSV file:
  kind,variant,ranks,repeat  identify a job. The kinds lost, failed and skipped mark missing results
  hosts                      which ranks ran on which node
  size                       the bytes of the collective, the parameters of the model, or --work
  time_us,p1_us,p99_us       the median and percentiles of a collective, the mean time of a training step,
                             or the time of COMMAND
  busbw_GBps                 the bus bandwidth, as in nccl-tests
  library,library_us         the MPI or NCCL library of the job, and its median time
  min_link_bytes             the fewest bytes that the busiest link must carry
  limit_us                   on one node, the lower bound on the time that the memory bandwidth sets
  compute_us,work            the compute time of one rank per step, and the total work of all ranks
  note                       the options of tutti train for this variant, or why a job is missing

exit status:
  0   all jobs were measured, or were skipped because of --time-budget
  1   an error, such as a failed job or a lost node
  3   the results are worse than --baseline
  75  a signal stopped the run; repeat the command to continue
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
        "use the nodes in this file, which has lines such as 'node1 slots=8', with one slot per "
        "rank [the nodes of the Slurm job, or else this node]",
        type=Path,
    )
    add(
        "--device",
        "cpu|cuda",
        "put the buffers in host memory or on GPUs [cpu]",
        choices=("cpu", "cuda"),
        default="cpu",
    )
    add(
        "--output",
        "FILE",
        "write the results to this CSV file, and skip the jobs that it already contains. The "
        "report gets the same name with .html [scaling.csv]",
        type=Path,
        default="scaling.csv",
    )
    add("--time-budget", "TIME", "fit the whole run into this time, such as 10min", type=seconds)
    add(
        "--timeout",
        "TIME",
        "kill a job after this time [twice its planned time plus 30 s, or 1h if you set the "
        "sizes, the model or a COMMAND]",
        type=seconds,
    )
    add(
        "--link-rate",
        "RATE",
        "expect this bandwidth from each node's link, such as 25gbit [the speed of the network port]",
        type=bandwidth,
    )
    add("--dry-run", None, "print the plan without starting any job")
    add("--baseline", "FILE", "compare the results with this CSV file of an earlier run", type=Path)
    add(
        "--tolerance",
        "PERCENT",
        "accept results that are up to this many percent worse than --baseline [10]",
        type=percentage,
    )
    add(
        "--parameters",
        "N",
        "give the synthetic model this many parameters, such as 1.3B [25.6M]",
        type=parameter_count,
    )
    add("--compute", "TIME", "simulate a forward and backward pass of this duration [200ms]", type=seconds)
    add(
        "--datatype",
        "f32|bf16",
        "give the synthetic model parameters of this type [f32]",
        choices=PARAMETER_BYTES,
        default="f32",
    )
    add(
        "--kinds",
        "LIST",
        "run these kinds of measurement, which are listed below [command if you give a COMMAND, "
        "otherwise bench train, and on several nodes also train-strong]",
        type=kind_list,
    )
    add(
        "--ranks",
        "LIST",
        "measure these numbers of ranks [1, 2, 4 and so on until the first node is full; then all "
        "ranks of 2, 4, … and all nodes]",
        type=list_of(positive),
    )
    add(
        "--repeats",
        "N",
        "run each job this many times. You can add repeats to a finished run [1]",
        type=positive,
        default=1,
    )
    add(
        "--bench",
        "WORDS",
        "pass these options to tutti bench for the collective, such as --collective, -d, -b and -e",
        default="",
    )
    add(
        "--work",
        "LIST",
        "run COMMAND with these problem sizes, in a unit of your choice, such as samples",
        type=list_of(positive),
    )
    add(
        "--time-from",
        "TEXT",
        "read the time from the output of COMMAND, so that startup does not count. TEXT is the "
        "printed text with {s}, {ms} or {us} in place of the number. If the text appears several "
        "times, the first time is dropped and the median of the others is used [the time from "
        "launch to exit]",
    )
    add(
        "--torchrun-variables",
        None,
        "set RANK, LOCAL_RANK, WORLD_SIZE, MASTER_ADDR and MASTER_PORT for COMMAND, as torchrun does",
    )
    add(
        "--launcher",
        "WORDS",
        "start the jobs with srun, with mpirun (which gets the options of run-mpi), or with "
        "another command, which gets -n N and, if the nodes are known, -machinefile FILE. Use "
        "none if COMMAND starts its own ranks [srun in a Slurm job, otherwise mpirun]",
    )
    add(
        "--launcher-args",
        "WORDS",
        "pass these extra arguments to the launcher, such as --mpi=pmix",
        default="",
    )
    add("--any-hosts", None, "continue a CSV file that was started on other nodes of the same kind")
    add(
        "--tutti",
        "FILE",
        "use this tutti program [the one beside this script, build/tutti, or the one in PATH]",
    )
    add("--no-report", None, "write neither the HTML report nor its predictions (NAME.model.csv)")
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
    options.has_default_kinds = not options.kinds and not options.command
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
