"""Times an allreduce on two ranks of this node, with tutti and with one or more MPI libraries.

    python3 benchmarks/collectives/one_node.py --mpi "Open MPI 4.1.4" --mpi "MPICH 5.0.2=/opt/mpich"

Each library runs bench_allreduce.cpp. The libraries take turns, and the table has the median of the rounds.
"""

import os
import re
import subprocess
import tempfile
from pathlib import Path
from statistics import median

from measuring.data_files import add_results_option, write_results
from measuring.results import markdown_table
from tutti_report.command_line import BUILD, ROOT, Failure, Parser, byte_count, list_of, positive, run_script
from tutti_report.content import size as size_text


def output_of(*command):
    variables = os.environ | {"OMPI_ALLOW_RUN_AS_ROOT": "1", "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM": "1"}
    words = list(map(str, command))
    result = subprocess.run(words, stdout=subprocess.PIPE, text=True, env=variables, check=False)
    if result.returncode != 0:
        raise Failure(f"'{' '.join(words)}' has failed with status {result.returncode}")
    return result.stdout


def build_programs(mpi_libraries, directory):
    """Compiles the benchmark for each library. Returns the command that starts it, by the library's name."""
    commands = {}

    def build(name, launcher, compiler, *options):
        program = directory / str(len(commands))
        source = ROOT / "benchmarks/collectives/bench_allreduce.cpp"
        output_of(compiler, "-O3", "-std=c++20", source, "-o", program, *options)
        commands[name] = [launcher, "-n", 2, program]

    def linking(library, include, lib):
        return [f"-I{include}", f"-L{lib}", f"-Wl,-rpath,{lib}", f"-l{library}"]

    build("tutti", "mpirun", "c++", *linking("tutti", ROOT / "include", BUILD.resolve()))
    for library in mpi_libraries:
        name, _, prefix = library.partition("=")
        if prefix:
            prefix = Path(prefix).resolve()
            options = linking("mpi", prefix / "include", prefix / "lib")
            build(name, prefix / "bin/mpiexec", "c++", "-DPLAIN_MPI", *options)
        else:
            build(name, "mpirun", "mpicxx", "-DPLAIN_MPI")
    return commands


def main():
    parser = Parser(__doc__)
    parser.add_argument(
        "--mpi",
        metavar="NAME[=PREFIX]",
        action="append",
        help="adds the MPI library that is installed in PREFIX, or else that of mpicxx and mpirun [MPI]",
    )
    sizes = "4 16 64 256 1K 4K 16K 64K 256K 1M 4M 16M"
    parser.add_argument("--bytes", type=list_of(byte_count), default=sizes, help=f"[{sizes}]")
    parser.add_argument("--rounds", type=positive, default=5, help="[5]")
    add_results_option(parser)
    options, others = parser.parse()
    if others:
        parser.error(f"unexpected argument '{others[0]}'")
    with tempfile.TemporaryDirectory() as directory:
        commands = build_programs(options.mpi or ["MPI"], Path(directory))
        rounds = {name: [] for name in commands}
        for name, command in options.rounds * list(commands.items()):
            times = re.findall(r"^time,\d+,(.*)$", output_of(*command, "time", *options.bytes), re.MULTILINE)
            if len(times) != len(options.bytes):
                raise Failure(f"the launcher of {name} has not started one job of two ranks")
            rounds[name].append(list(map(float, times)))
    results = [{"library": name, "microseconds": times} for name in rounds for times in rounds[name]]
    write_results(options.results, {"bytes": options.bytes}, results)
    columns = [[f"{median(times):,.2f}" for times in zip(*own)] for own in rounds.values()]
    print(markdown_table(["microseconds", *rounds], zip(map(size_text, options.bytes), *columns)))


if __name__ == "__main__":
    run_script(main)
