"""Tests `tutti bench`: the command lines and the output of nccl-tests, the synthetic model, and which MPI
library `--compare mpi` measures."""

import csv
import json
import re
import shutil
import subprocess
from pathlib import Path

import pytest
from programs import BUILD, TUTTI, execute

SMALL = "-b 64 -e 64 -n 2 -w 0"


def bench(options, launcher=(), **variables):
    return execute(*launcher, TUTTI, "bench", *SMALL.split(), *options.split(), env=variables)


def output_of(*arguments, **variables):
    result = bench(*arguments, **variables)
    assert result.returncode == 0, result.stderr
    return result.stdout


def report_of(options):
    return json.loads(output_of(f"{options} --format json"))


def error_of(*arguments, **variables):
    result = bench(*arguments, **variables)
    assert (result.returncode, result.stdout) == (2, ""), result.stderr
    return result.stderr


def test_all_options_are_accepted_with_the_defaults_of_nccl_tests():
    defaults = """t nthreads 1, g ngpus 1, b minbytes 8, e maxbytes 8, i stepbytes 1M, f stepfactor 1,
        o op sum, d datatype float, r root 0, n iters 20, w warmup_iters 1, m agg_iters 1, N run_cycles 1,
        a average 1, I per_iter_timing 0, K per_iter_skip 0, p parallel_init 0, c check 1, z blocking 0,
        G cudagraph 0, C report_cputime 0, R local_register 0, D device_implementation 0,
        V device_cta_count 16, S report_timestamps 0, T timeout 0, M memory 0, M memory_report 0, u unalign 0,
        U tuning 0, y stream_null 0, x cta_policy 0"""
    options = [option.split() for option in defaults.split(",")]
    for form in ("-{0} {2}", "-{0}{2}", "--{1} {2}", "--{1}={2}"):
        assert report_of(" ".join(form.format(*option) for option in options))["rows"][0]["bytes"] == 8


@pytest.mark.parametrize(
    ("options", "sizes"),
    [
        ("-b 8 -e 80 -i 32", [8, 40, 72]),
        ("-b 8 -e 32 -i 4 -f 4", [8, 32]),
        ("-b 1M -e 3M -f 1", [1 << 20, 2 << 20, 3 << 20]),
        ("-b 8 -e 16 -N 2", [8, 16, 8, 16]),
    ],
)
def test_sizes(options, sizes):
    assert [row["bytes"] for row in report_of(options)["rows"]] == sizes


def test_all_stands_for_each_type_op_and_root():
    report = report_of("reduce_perf -g 2 -d all -o all -r all -n 1")
    assert (report["collective"], report["ranks"], report["type"], report["op"], report["wrong"]) == (
        "reduce",
        2,
        "all",
        "all",
        0,
    )
    assert (
        len({(row["type"], row["op"], row["root"]) for row in report["rows"]})
        == len(report["rows"])
        == 10 * 5 * 2
    )
    assert len(report_of("./build/all_gather_perf -o all -r all")["rows"]) == 1


def test_threads_and_gpus_multiply_the_ranks():
    result = bench("-t 2 -g 2 -R 2 -a 1 -z 0")
    assert "on 4 ranks, symmetric buffers, fresh inputs, time over ranks: mean" in result.stdout
    assert (
        result.stderr.count("add --device cuda")
        == result.stderr.count("-z 0 (--blocking) has no effect")
        == 1
    )


@pytest.mark.parametrize(
    ("options", "start"),
    [
        ("all_reduce_perf -g 2 -c 0", "64 16 float sum -1"),
        ("-g 2 -d bf16 -o average --seconds 9", "64 32 bfloat16 avg -1"),
        ("reduce_perf -t 2 -r 1 -o prod -d i8", "64 64 int8 prod 1"),
        ("broadcast_perf -g 2 -d double", "64 8 double none 0"),
        ("alltoall_perf --ranks 2 -d half", "64 16 half none -1"),
    ],
)
def test_a_command_line_of_nccl_tests_gets_its_output(options, start):
    output = output_of(options)
    [row] = [line.split() for line in output.splitlines() if line and not line.startswith("#")]
    assert (len(row), row[:5]) == (13, start.split())
    assert re.search(r"\n# +size +count +type +redop +root( +time +algbw +busbw +#wrong){2}\n", output)
    assert re.findall(r"#  Rank +(\d) Group  0 Pid +\d+ on +\S+ device", output) == ["0", "1"]
    ending = re.search(
        r"\n# Out of bounds values : 0 OK\n# Avg bus bandwidth    : (\S+) \n#\n"
        r"# Collective test concluded: \w+_perf\n#\n\n$",
        output,
    )
    assert float(ending[1]) == pytest.approx((float(row[7]) + float(row[11])) / 2, abs=0.006)


@pytest.mark.parametrize(
    ("options", "method", "steps", "least_ms"),
    [
        ("--compute 3ms -n 2 --codec int8", "bsp", 2, 3),
        # Each rank must send 4/3 of the 400 kB, of which a burst may hide a part.
        ("--compute 1ms -n 2 --emulate-link 100mbit,burst=16K", "bsp", 2, 35),
        ("--compute 1ms -n 9 --sync local", "local:period=8", 16, 1),
        (
            "--compute 1ms -n 4 --sync local:fragments=2:delay=1 --codec int8",
            "local:fragments=2:delay=1:period=8",
            8,
            1,
        ),
        ("--compute 1ms -n 4 -d bf16", "bsp", 4, 1),
        (
            "--compute 1ms -n 16 -d bf16 --sync local:outer-momentum=0",
            "local:outer-momentum=0:period=8",
            16,
            1,
        ),
        # Sleeping through this period would take longer than a test may.
        ("--compute 100ms --seconds 0.01 --sync local:period=9000", "local:period=9000", 9000, 100),
    ],
)
def test_steps_of_a_synthetic_model(options, method, steps, least_ms):
    result = execute(TUTTI, *f"bench --ranks 3 --parameters 100001 --format csv {options}".split())
    assert result.returncode == 0, result.stderr
    [row] = csv.DictReader(result.stdout.splitlines())
    assert (row["parameters"], row["method"], int(row["steps"])) == ("100001", method, steps)
    assert float(row["step_us"]) >= 1000 * least_ms


def test_a_launcher_must_start_all_ranks():
    assert "start 4 times as many processes" in error_of(
        "-g 4", OMPI_COMM_WORLD_SIZE="2", OMPI_COMM_WORLD_RANK="0"
    )


def test_results_go_to_a_file_as_well(tmp_path):
    assert "N/A" in output_of(f"-c 0 -J {tmp_path}/results.json")
    assert json.loads((tmp_path / "results.json").read_text())["rows"][0]["bytes"] == 64


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        *((f"-{letter} 1", f"-{letter} 1 .* cannot be measured: ") for letter in "GCuDH"),
        *((f"-{letter} 1 --device cuda", f"-{letter} 1 .* cannot be measured: ") for letter in "yxR"),
        ("-m 8", "--mode batch"),
        ("-o mulsum", "unknown reduction"),
        ("-d f8e4m3", "unknown element type"),
        ("-c often", "expected a number of samples"),
        ("-r first", "expected a rank or all"),
        ("hypercube_perf", "one of these programs"),
        ("sendrecv_perf --algorithm ring", "has one algorithm"),
        ("reduce_perf --collective allgather", "contradicts"),
        ("-d all --format osu", "no columns"),
        ("--format nccl --limit", "no columns"),
        ("--compare nccl", "add --device cuda"),
        ("--codec int8", "no effect without --parameters"),
        ("--parameters 9 --compute 1ms", "no effect with --parameters"),
        ("-N 0 --format json", "never ends"),
        ("-g 100 -t 100", "at most 4096"),
    ],
)
def test_what_cannot_be_measured_is_refused(options, reason):
    assert re.search(reason, error_of(options))


@pytest.mark.long("programs")
def test_a_call_fails_after_the_timeout():
    result = bench("-g 2 -T 1 -b 1M -e 1M --emulate-link 100kbit")
    assert result.returncode == 1
    assert re.search(r"\b1 s\b", result.stderr), result.stderr


def test_groups_of_ranks_are_refused():
    output_of("", NCCL_TESTS_SPLIT_MASK="0x0")
    assert "one group" in error_of("", NCCL_TESTS_SPLIT_MASK="0x7")
    assert "one group" in error_of("", NCCL_TESTS_SPLIT="MOD 8")


@pytest.mark.mpi("mpich")
def test_every_format_names_the_library_and_has_its_time():
    text, osu, table, report = (
        output_of(f"--compare mpi --format {name}", ["mpirun.mpich", "-n", "1"])
        for name in ("table", "osu", "csv", "json")
    )
    assert "# MPI: MPICH" in text
    assert re.search(r"# MPI: MPICH.*\n.*MPI Latency\(us\)\n64( +[\d.]+){5}\n", osu)
    assert next(csv.DictReader(table.splitlines()))["mpi_library"].startswith("MPICH")
    assert json.loads(report)["mpi_library"].startswith("MPICH")


def test_torchrun_has_no_library():
    variables = {"RANK": "0", "WORLD_SIZE": "2", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "1"}
    assert "a launcher that sets RANK starts the ranks without MPI" in error_of("--compare mpi", **variables)


@pytest.mark.mpi("mpich")
def test_the_library_beside_the_launcher_is_measured(tmp_path):
    """A copy of MPICH's launcher in a folder of its own stands for Intel MPI.

    Its library changes only the name of MPICH.
    """
    for folder in ("bin", "lib"):
        (tmp_path / folder).mkdir()
    hydra = Path(shutil.which("mpirun.mpich")).resolve()
    for program in (hydra, hydra.with_name("hydra_pmi_proxy")):
        shutil.copy(program, tmp_path / "bin")
    launcher, library = [tmp_path / "bin" / hydra.name, "-n", "1"], tmp_path / "lib/libmpi.so.12"
    library.write_text("not a library")
    assert re.search("the library of the launcher .* cannot be loaded", error_of("--compare mpi", launcher))
    source = (
        "#include <stdio.h>\nint MPI_Get_library_version(char* text, int* length) { *length = sprintf(text, "
        '"Other MPI"); return 0; }'
    )
    subprocess.run(["cc", "-shared", "-fPIC", "-o", library, "-xc", "-"], input=source, text=True, check=True)
    assert "# MPI: Other MPI" in output_of("--compare mpi", launcher)


@pytest.mark.mpi("mpich")
@pytest.mark.mpi("openmpi")
def test_a_launcher_without_a_module_is_refused(tmp_path):
    """The program finds only the module for Open MPI, since its loader is told to ignore the run path."""
    (tmp_path / "libtutti-mpi-openmpi.so").symlink_to(BUILD / "libtutti-mpi-openmpi.so")
    loader = re.search(r"/\S*/ld-linux\S*", subprocess.check_output(["ldd", BUILD / "tutti"], text=True))[0]
    launcher = ["mpirun.mpich", "-n", "1", loader, "--inhibit-rpath", "", "--library-path", tmp_path]
    assert (
        "the launcher belongs to MPICH or Intel MPI, for which this build of tutti has no module"
        in error_of("--compare mpi", launcher)
    )
