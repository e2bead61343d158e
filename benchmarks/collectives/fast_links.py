"""Measures two simulated nodes with one rank each, on a link without a bandwidth limit. It needs root.

Usage: python benchmarks/collectives/fast_links.py [allreduce] [codecs] [--bytes "4 64K"] [--turns 5]

`allreduce` times bench_allreduce.cpp with tutti, Open MPI, MPICH and a bare socket, and the same loop with
Gloo. It also times tutti and Open MPI over UCX, whose shared memory stands in for RDMA. `codecs` finds the
bandwidth above which each codec is slower than uncompressed values. The libraries and codecs take turns, and
each figure is the median of the turns. Libraries that are not installed are left out.
"""

import argparse
import importlib.util
import itertools
import re
import shutil
import subprocess
import sys
from pathlib import Path
from statistics import median

from measuring.data_files import add_results_option, write_results
from measuring.hosts import Hosts, is_available
from measuring.results import markdown_table
from tutti_report.command_line import BUILD, ROOT, Failure, byte_count, list_of, positive, run_script, warn
from tutti_report.content import size as size_text
from tutti_report.jobs import bench_rows

CODECS = ["none", "bf16", "int8", "int4", "ternary", "blocktopk:values=2bit:density=0.15", "topk", "powersgd"]
GLOO_RANK = """
import statistics, sys, time, torch
from torch import distributed
distributed.init_process_group("gloo")
def time_calls(calls, values):
    total = 0
    for call in range(calls):
        values.fill_(call)
        begin = time.perf_counter()
        distributed.all_reduce(values)
        total += time.perf_counter() - begin
    slowest = torch.tensor(total / calls)
    distributed.all_reduce(slowest, distributed.ReduceOp.MAX)
    return slowest.item()
for size in map(int, sys.argv[2:]):
    values = torch.empty(size // 4)
    time_calls(2, values)
    calls = int(min(max(0.02 / time_calls(5, values), 2), 2000))
    print(f"{sys.argv[1]},{size},{1e6 * statistics.median(time_calls(calls, values) for _ in range(15))}")
distributed.destroy_process_group()
"""


def output_of(processes):
    for process in processes:
        if process.status(3600) != 0:
            raise Failure(f"a rank has failed: {process.output}")
    return processes[0].output


def contenders_on(hosts, build):
    """Returns for each library a function that starts its ranks with the arguments of bench_allreduce."""

    def compiled(name, compiler, *options):
        source = ROOT / "benchmarks/collectives/bench_allreduce.cpp"
        subprocess.check_call([compiler, "-O3", "-std=c++23", source, "-o", hosts.folder / name, *options])
        return hosts.folder / name

    def under_open_mpi(program, **variables):
        polling = ("env", "OMPI_MCA_mpi_yield_when_idle=0")  # as on a node with a core for each rank
        return lambda *words: [hosts.start_mpirun(*polling, program, *words, **variables)]

    def without_launcher(*command, **variables):
        return lambda *words: hosts.start_ranks(*command, *words, **variables)

    tutti = compiled("tutti", "c++", f"-I{ROOT}/include", f"-L{build}", "-ltutti", f"-Wl,-rpath,{build}")
    open_mpi = compiled("open-mpi", "mpicxx.openmpi", "-DPLAIN_MPI")
    contenders = {"tutti": under_open_mpi(tutti), "Open MPI": under_open_mpi(open_mpi)}
    if shutil.which("mpicxx.mpich"):
        mpich = compiled("mpich", "mpicxx.mpich", "-DPLAIN_MPI")
        launcher = f"mpirun.mpich -launcher ssh -launcher-exec {hosts.folder}/agent -hosts h1,h2".split()
        contenders["MPICH"] = lambda *words: [hosts.start(1, *launcher, mpich, *words, UCX_TLS="tcp,self")]
    else:
        warn("MPICH is left out; scripts/setup --mpich installs it")
    if importlib.util.find_spec("torch"):
        contenders["Gloo"] = without_launcher(
            sys.executable, "-c", GLOO_RANK, GLOO_SOCKET_IFNAME="net0", OMP_NUM_THREADS=1
        )
    else:
        warn("Gloo is left out, since this Python has no PyTorch")
    contenders["bare socket"] = without_launcher(compiled("socket", "c++", "-DPLAIN_SOCKET", "-march=native"))
    fabric = hosts.fabric()
    return contenders | {
        "tutti over UCX": under_open_mpi(tutti, **fabric),
        "Open MPI over UCX": under_open_mpi(open_mpi, **fabric),
    }


def compare_libraries(hosts, options):
    contenders = contenders_on(hosts, options.build)
    times = {(name, size): [] for name in contenders for size in options.bytes}
    for _, (name, start) in itertools.product(range(options.turns), contenders.items()):
        for size, microseconds in re.findall(
            r"^time,(\d+),(.*)$", output_of(start("time", *options.bytes)), re.M
        ):
            times[name, int(size)].append(float(microseconds))

    def cell(name, size):
        value = median(times[name, size])
        return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"

    rows = [[name, *(cell(name, size) for size in options.bytes)] for name in contenders]
    print(markdown_table(["microseconds", *map(size_text, options.bytes)], rows), end="\n\n")


def highest_gbit_of_auto(tutti, parameters):
    """Returns the highest bandwidth at which auto uses each codec with bsp, for any of four step times."""
    highest = {}
    for gbit, step in itertools.product((1, 2, 3, 5, 7, 10, 15, 20, 30, 50, 70, 100), (3, 10, 30, 100)):
        job = f"--predict 2 --bytes {4 * parameters} --compute {step}ms --link-rate {gbit}gbit --sync auto"
        if found := re.search(
            r"bsp\+(\S+)", subprocess.check_output([tutti, "explain", *job.split()], text=True)
        ):
            highest[found[1]] = gbit
    return highest


def compare_codecs(hosts, options):
    tutti = options.build / "tutti"

    def seconds_of(words):
        """Returns the seconds of a step or of an allreduce, scaled to a billion parameters."""
        # Each simulated node would take all cores for its own.
        command = (tutti, "bench", *words.split(), "-n", 10, "--format", "csv")
        output = output_of(hosts.start_ranks(*command, OMP_NUM_THREADS=1))
        first, column = ("parameters", "step_us") if "--sync" in words else ("bytes", "median_us")
        return float(bench_rows(output, first)[0][column]) * 1000 / options.parameters

    runs = {"allreduce": f"-b {4 * options.parameters} -e {4 * options.parameters}"}
    for method, codec in itertools.product(("bsp", "local:period=1"), CODECS):
        option = "" if codec == "none" else f"--codec {codec}"
        runs[method, codec] = f"--parameters {options.parameters} --compute 0ms --sync {method} {option}"
    turns = [[seconds_of(words) for words in runs.values()] for _ in range(options.turns)]
    seconds = dict(zip(runs, map(median, zip(*turns))))
    # What a step costs besides its allreduce is the same with every codec.
    overhead = seconds["bsp", "none"] - seconds["allreduce"]
    of_auto = highest_gbit_of_auto(tutti, options.parameters)
    rows, results = [], []
    for codec in CODECS:
        exchange = seconds["bsp", codec] - overhead
        # Above this bandwidth, the link carries 32 bits for each parameter in less time than the codec takes.
        break_even = "" if codec == "none" else f"{32 / exchange:.0f}"
        local = seconds["local:period=1", codec]
        rows.append([f"`{codec}`", f"{exchange:.1f}", break_even, of_auto.get(codec, ""), f"{local:.1f}"])
        results.append(
            {
                "codec": codec,
                "bsp_seconds": round(exchange, 3),
                "break_even_gbit": int(break_even) if break_even else None,
                "auto_gbit": of_auto.get(codec),
                "local_seconds": round(local, 3),
            }
        )
    write_results(options.results, {"parameters": options.parameters, "turns": options.turns}, results)
    headings = [
        "codec",
        "exchange of `bsp` (s)",
        "pays off up to (Gbit/s)",
        "`auto` uses it up to (Gbit/s)",
        "exchange of `local` (s)",
    ]
    print("Times are for a billion parameters.", markdown_table(headings, rows), sep="\n")


def main():
    parts = {"allreduce": compare_libraries, "codecs": compare_codecs}
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("parts", nargs="*", metavar="PART", help="allreduce or codecs; by default both")
    parser.add_argument("--build", type=lambda text: Path(text).resolve(), default=BUILD)
    parser.add_argument("--bytes", type=list_of(byte_count), default="4 1K 64K 1M 16M 256M")
    parser.add_argument("--parameters", type=positive, default=1 << 24, help="of the model for the codecs")
    parser.add_argument("--turns", type=positive, default=5)
    add_results_option(parser)
    options = parser.parse_args()
    if unknown := set(options.parts) - set(parts):
        parser.error(f"unknown part '{unknown.pop()}'; expected allreduce or codecs")
    if options.results and options.parts != ["codecs"]:
        parser.error("--results is only for the part codecs")
    if not is_available():
        raise Failure("simulated nodes need root, iproute2 and nftables")
    with Hosts(2) as hosts:
        for part in options.parts or parts:
            parts[part](hosts, options)


if __name__ == "__main__":
    run_script(main)
