"""Tests nodes and sites as users meet them, and counts bytes at the network interfaces.

The table of the promise `bytes`, for each collective, codec and method, is in
tests/guarantees/shapes_test.cpp.
"""

import json
import re

import pytest
from jobs import hash_in
from network import Hosts
from programs import BENCHMARKS, BUILD, CONFIG, TUTTI, assert_line, run

pytestmark = [pytest.mark.root, pytest.mark.mpi("openmpi")]
SIZE = 4 << 20
ROUND_ROBIN = (1, 2) * 4


def long(*values):
    return pytest.param(*values, marks=pytest.mark.long("networks"))


def output_of(job, status=0):
    assert job.status(200) == status, job.output
    return job.output


def bytes_of_a_repeat(hosts, run_job, more, rate):
    """Returns what the busiest site, or else host, sends for one more repeat. `run_job` takes their number.

    A job measures the links when it starts, with MPI and with TCP. Depending on the time of its first
    messages, each measurement sends another 2 MB. So `more` must be large enough for the caller to tolerate
    an error of 4 MB in the total.
    """
    hosts.limit_links(rate)
    counters = hosts.link_counters()

    def sent(repeats):
        before = [int(counter.read_text()) for counter in counters]
        run_job(repeats)
        return [int(counter.read_text()) - old for counter, old in zip(counters, before)]

    return max(many - few for few, many in zip(sent(2), sent(2 + more))) / more


@pytest.mark.parametrize(
    "shape, places, top_groups",
    [
        ("2+1/3", None, 2),
        long("6+6", None, 2),
        long("1+8", None, 2),
        long("4+4", ROUND_ROBIN, 2),
        long("3+3+3", None, 3),
        long("1+1+1/1+1+1", None, 2),
        long("1+1/1+1/1+1", (1, 3, 5, 2, 4, 6), 3),
    ],
)
def test_the_slowest_link_carries_the_minimum_as_bench_reports(shape, places, top_groups):
    minimum = 2 * (top_groups - 1) / top_groups * SIZE

    def bench(iterations):
        options = ["-b", SIZE, "-e", SIZE, "-n", iterations, "-w", 0, "-c", 1]
        output = output_of(hosts.start_mpirun("--map-by", "seq", TUTTI, "bench", *options, places=places))
        assert_line(
            rf"^# Slowest link +: \d+ bytes for size {SIZE}, 1.00 times the minimum of {round(minimum)}$",
            output,
        )

    with Hosts(shape) as hosts:
        # An iteration has two calls, out of place and in place.
        assert 0.9 * minimum <= bytes_of_a_repeat(hosts, bench, 12, "400mbit") / 2 <= 1.08 * minimum


@pytest.mark.parametrize("shape", ["3+2", long("8+8"), long("1+1+1/1+1+1")])
def test_int8_sends_a_quarter_however_many_ranks_are_behind_a_link(shape):
    model_bytes = 4 * (65 * 512 + 513 * 512 + 513 * 10)

    def train(steps):
        output_of(
            hosts.start_mpirun(
                TUTTI, "train", "--model", "512,512", "--codec", "int8", "--steps", steps, "--output-dir", ""
            )
        )

    with Hosts(shape) as hosts:
        assert 0.23 <= bytes_of_a_repeat(hosts, train, 192, "100mbit") / model_bytes <= 0.28


@pytest.mark.long("networks")
def test_64_processes_send_the_minimum_with_all_headers():
    run("cmake", "--build", BUILD, "--target", "bench_ranks", timeout=1200)
    table = run(BENCHMARKS / "collectives/many_ranks.py", "--ranks", 64, "--max-mpi-ranks", 1, timeout=1200)
    dense, int4, bf16 = map(float, re.findall(r"\((\d\.\d+)\)", table))
    minimum = 2 * 7 / 8
    assert minimum <= dense <= 1.05 * minimum and minimum <= bf16 <= 1.05 * minimum, table
    encoded = 4.5 / 32  # with the scales of the blocks
    assert encoded * minimum <= int4 <= 1.05 * encoded * minimum, table


def buffers_sent_by_pytorch(shape, *options):
    """Returns the column "buffers sent" of benchmarks/collectives/levels.py, for the rows of tutti."""
    output = run(
        BENCHMARKS / "on-hosts",
        shape,
        "1gbit",
        CONFIG.torch_python,
        BENCHMARKS / "collectives/levels.py",
        "--turns",
        3,
        *options,
        env={"PYTHONPATH": BUILD / "python", "OMP_NUM_THREADS": 1},
        timeout=600,
    )
    rows = re.findall(r"^\| (tutti[^|]*) \| \d+ \| ([\d.]+) \|", output, re.MULTILINE)
    return {name: float(sent) for name, sent in rows}


@pytest.mark.long("networks")
@pytest.mark.skipif(not CONFIG.torch_python, reason="needs PyTorch")
def test_compress_sends_a_quarter_with_four_ranks_on_each_host():
    buffers = buffers_sent_by_pytorch("4+4")
    assert 1 <= buffers["tutti"] <= 1.05 and 0.25 <= buffers["tutti, int8"] <= 0.28


@pytest.mark.long("networks")
@pytest.mark.skipif(not CONFIG.torch_python, reason="needs PyTorch")
def test_fsdp2_in_bf16_sends_the_minimum_with_two_ranks_on_each_host():
    assert 1.5 <= buffers_sent_by_pytorch("2+2+2+2", "--fsdp2")["tutti"] <= 1.1 * 1.5


def test_info_names_the_levels_and_their_owners():
    with Hosts("2+3/2") as hosts:
        output = output_of(hosts.start_mpirun(TUTTI, "info"))
    for line in (
        "node h2: 3 ranks; owners are ranks 2, 3",
        "site site1: 2 nodes; owners are ranks 0, 1",
        "site site2: 1 node; owners are ranks 5, 6",
        "^links .* between nodes; .* between sites",
    ):
        assert_line(line, output)


@pytest.mark.parametrize(
    "places, sites, message",
    [
        ((1, 2, 3), ("east", "", "west"), "TUTTI_SITE"),
        (
            (1, 1, 2),
            ("east", "west", "west"),
            "TUTTI_SITE is 'west' on rank 1, but 'east' on rank 0, and both are on the node h1",
        ),
    ],
)
def test_sites_that_contradict_each_other_are_an_error_on_every_rank(hosts, places, sites, message):
    parts = [
        [
            "-n",
            1,
            "env",
            *([f"TUTTI_SITE={site}"] if site else []),
            "sh",
            "-c",
            f"{TUTTI} info; echo status $?",
        ]
        for site in sites
    ]
    output = output_of(hosts.start_mpirun(*parts[0], ":", *parts[1], ":", *parts[2], places=places))
    assert message in output and len(re.findall("^status [12]$", output, re.MULTILINE)) == 3, output


def test_a_journal_is_replayed_only_where_its_sums_have_the_same_order(hosts):
    def train(places, *options, status=0):
        command = [TUTTI, "train", "--steps", 12, "--sync", "backup", *options]
        return output_of(hosts.start_mpirun(*command, places=places), status)

    recorded, other = (1, 2, 2, 2), (1, 1, 1, 1)
    first = train(recorded, "--output-dir", "levels")
    replay = ["--replay", "levels/journal.jsonl", "--output-dir", ""]
    assert hash_in(train(recorded, *replay)) == hash_in(first)
    assert_line(
        "that run added in levels on 2 nodes of 1 to 3 ranks .*, and this one adds in canonical order",
        train(other, *replay, status=2),
    )
    first = train(recorded, "--order", "canonical", "--output-dir", "canonical")
    assert hash_in(
        train(other, "--order", "canonical", "--replay", "canonical/journal.jsonl", "--output-dir", "")
    ) == hash_in(first)


@pytest.mark.long("networks")
def test_declared_sites_have_a_link_of_their_own_and_explain_predicts_with_it():
    tune = "tune -b 4K -e 4K --collective allreduce --seconds 0.01 --output profile.json".split()
    with Hosts("1/1+2+1") as hosts:
        hosts.limit_links("10mbit")
        output_of(hosts.start_mpirun("env", "-u", "TUTTI_SITE", TUTTI, *tune))
        # That profile has the rate of the uplink, which must not be taken for that of the nodes once the
        # sites are declared.
        links = json.loads(
            output_of(hosts.start_mpirun(TUTTI, "info", "--json", TUTTI_TUNING_FILE="profile.json"))
        )["links"]
        assert links["nodes"]["Mbps"] > 4 * links["sites"]["Mbps"]
        output_of(hosts.start_mpirun(TUTTI, *tune))
        result = json.loads(
            output_of(
                hosts.start_mpirun(TUTTI, "explain", "--predict", 64, "--bytes", "1M", "--format", "json")
            )
        )
    assert (result["sites"], result["site_source"]) == (2, "measured") and result["site_link_Gbps"] < result[
        "link_Gbps"
    ] / 4
