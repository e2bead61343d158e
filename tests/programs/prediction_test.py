"""Tests `tutti explain --predict`, and compares its predictions with measurements on simulated hosts."""

import json
import re
import resource
import subprocess
from statistics import median

import pytest
from network import Hosts
from programs import TUTTI


def explain(words, **options):
    return subprocess.run([TUTTI, "explain", *words.split()], capture_output=True, text=True, **options)


def test_the_given_link_determines_the_time():
    result = json.loads(
        explain(
            "--predict 2,4 --bytes 4,1M --link-rate 8mbit --latency 1ms --algorithm ring --format json"
        ).stdout
    )
    assert (result["link_source"], result["latency_source"], result["add_source"]) == (
        "given",
        "given",
        "assumed",
    )
    assert [(row["ranks"], row["bytes"]) for row in result["rows"]] == [
        (2, 4),
        (2, 2**20),
        (4, 4),
        (4, 2**20),
    ]
    assert [row["time_us"] for row in result["rows"]] == pytest.approx(
        [2000, 2**20, 6000, 1.5 * 2**20], rel=0.01
    )


@pytest.mark.parametrize(("method", "value_bytes"), [("bsp", 4), ("local", 4), ("local+bf16", 2)])
def test_a_long_latency_does_not_limit_the_bandwidth(method, value_bytes):
    job = f"--predict 3 --bytes 4000000000 --link-rate 10gbit --latency 25ms --add-rate 200G --sync {method}"
    [row] = json.loads(explain(f"{job} --format json").stdout)["rows"]
    assert row["exchange_s"] == pytest.approx(4 / 3 * value_bytes * 8 / 10, rel=0.2)


def test_between_sites_their_link_determines_the_time():
    job = (
        "--predict 72 --ranks-per-node 6 --bytes 16M --link-rate 100gbit --sites 3 --site-link 8mbit "
        "--format json"
    )
    minimum_us = 2 * 2 / 3 * 16 * 2**20
    assert json.loads(explain(job).stdout)["rows"][0]["time_us"] == pytest.approx(minimum_us, rel=0.02)
    step = json.loads(explain(f"{job} --compute 1ms --codec int8").stdout)["rows"][0]
    assert step["step_ms"] * 1e3 == pytest.approx(minimum_us / 4, rel=0.1)
    [row] = json.loads(explain(f"{job} --sync local+int4").stdout)["rows"]
    assert [row[key] * 1e6 for key in ("exchange_s", "finish_s", "download_s")] == pytest.approx(
        [minimum_us * 4.5 / 32, minimum_us / 4, 1.5 * 16 * 2**20], rel=0.03
    )


def test_only_the_host_is_charged_for_a_codec_with_kernels():
    def row(words):
        job = "--predict 3 --bytes 4G --link-rate 100mbit --latency 25ms --compute 1s --format json"
        return json.loads(explain(f"{job} {words}").stdout)["rows"][0]

    on_gpu, on_host = (row(f"--codec blocktopk --device {device}") for device in ("cuda", "cpu"))
    assert on_gpu["step_ms"] < on_host["step_ms"]
    assert re.match(r"local:period=18:.*\+blocktopk", row("--sync auto --device cuda")["plan"])


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("--predict 8 --bytes 4 --sites 2", "the link between the sites is unknown.*--site-link"),
        ("--predict 8 --bytes 4 --site-link 1mbit", "--site-link has no effect with one site"),
        ("--predict 8", "--predict needs sizes"),
        ("--predict 0 --bytes 4", "--predict: .*131072"),
        ("--predict 8 --bytes 6", "--bytes 6: expected a multiple of 4"),
        ("--predict 8 --bytes 4 --type bf16", "--type has no effect with --predict"),
        ("--predict 8 --bytes 4 --codec int8", "--codec has no effect without --compute"),
        ("--predict 8 --bytes 4 --sync gossip", "expected bsp, local, diloco or auto"),
        ("--predict 8 --bytes 4 --sync auto", "without --compute"),
        ("--predict 8 --bytes 4 --compute 1s --sync auto+int4", "chooses the codec itself"),
        ("--predict 8 --bytes 4 --sync local --codec int4", "A codec follows the method"),
        ("--predict 8 --bytes 4 --compute soon", "--compute 'soon'"),
        ("--predict 8 --bytes 4 --algorithm mpi", "'mpi' is a backend"),
        ("--bytes 4 --latency 1ms", "--latency has no effect without --predict"),
    ],
)
def test_bad_input_is_named(words, message):
    result = explain(words)
    assert result.returncode == 2 and re.search(message, result.stderr), result.stderr


@pytest.mark.parametrize("ranks_per_node", [1, 8])
@pytest.mark.long("networks")
def test_100000_ranks_fit_into_4_gib(ranks_per_node):
    def limit_memory():
        resource.setrlimit(resource.RLIMIT_AS, (4 << 30, 4 << 30))

    result = explain(
        f"--predict 100000 --ranks-per-node {ranks_per_node} --bytes 256M --format json",
        preexec_fn=limit_memory,
    )
    assert result.returncode == 0, result.stderr
    assert json.loads(result.stdout)["rows"][0]["executed"]


def run_on(hosts, places, words):
    """Returns the output of rank 0."""
    ranks = hosts.start_ranks(TUTTI, *words.split(), places=places)
    assert all(rank.status(300) == 0 for rank in ranks), ranks[0].output
    return ranks[0].output


def predicted_rows(hosts, places, words):
    """Predicts from the latency and rate that it measures on these hosts."""
    result = json.loads(run_on(hosts, places, f"explain --predict {len(places)} --format json {words}"))
    assert result["link_source"] == "measured"
    return result["rows"]


def report_error(what, predicted_ms, measured_ms):
    error = predicted_ms / measured_ms - 1
    print(
        f"{what:58} predicted {predicted_ms:7.1f} ms, measured {measured_ms:7.1f} ms: {100 * error:+6.1f} %"
    )
    return abs(error)


def require_small_median(errors):
    print(
        f"{len(errors)} cases: median error {100 * median(errors):.1f} %, largest {100 * max(errors):.1f} %"
    )
    assert median(errors) <= 0.15


@pytest.mark.root
@pytest.mark.long("networks")
def test_predicted_allreduces_match_limited_links():
    errors = []
    for count, ranks_per_host, rate, option in [
        (2, 1, "50mbit", ""),
        (3, 1, "100mbit", ""),
        (4, 1, "100mbit", ""),
        (6, 1, "100mbit", ""),
        (8, 1, "50mbit", ""),
        (3, 2, "100mbit", ""),
        (2, 3, "100mbit", ""),
        (6, 1, "100mbit", "--algorithm halving_doubling"),
        (5, 1, "100mbit", "--algorithm ring"),
        (5, 1, "100mbit", "--algorithm recursive_doubling"),
    ]:
        with Hosts(count) as hosts:
            hosts.limit_links(rate)
            places = [host for host in hosts.numbers for _ in range(ranks_per_host)]
            for row in predicted_rows(hosts, places, f"--bytes 2M,4M {option}"):
                output = run_on(
                    hosts,
                    places,
                    f"bench -b {row['bytes']} -e {row['bytes']} -w 1 -n 3 --format csv {option}",
                )
                header, line = (
                    line.split(",") for line in output.splitlines() if re.match(r"bytes,|\d+,", line)
                )
                what = f"{count} x {ranks_per_host} ranks, {rate}, {row['bytes'] >> 10}K, {row['algorithm']}"
                errors.append(
                    report_error(what, row["time_us"] / 1e3, float(line[header.index("median_us")]) / 1e3)
                )
    require_small_median(errors)


@pytest.mark.root
@pytest.mark.long("networks")
def test_predicted_steps_match_limited_links():
    """The ranks sleep for the time of their computation, so that they do not compete for processors."""
    tensors = "128K,2K,1M,2K,20K,40"  # of the model 64-512-512-10
    errors = []
    for count, compute, predicted, trained in [
        (2, "50ms", "", ""),
        (4, "50ms:persistent=1x3", "", ""),
        (6, "20ms", "", ""),
        (4, "20ms", "--codec int8", "--codec int8"),
        (3, "20ms", "--codec bf16", "--codec bf16"),
        (4, "20ms:exp=10ms", "--local-steps 4", "--sync local:period=4"),
    ]:
        with Hosts(count) as hosts:
            hosts.limit_links("50mbit")
            places = list(hosts.numbers)
            (row,) = predicted_rows(hosts, places, f"--bytes {tensors} --compute {compute} {predicted}")
            steps = 16
            output = run_on(
                hosts,
                places,
                f"train --model 512,512 --steps {steps} --stragglers {compute} --output-dir run {trained}",
            )
            seconds = float(re.search(r"^training time +([\d.]+) s", output, re.MULTILINE)[1])
            errors.append(
                report_error(f"{count} ranks, {compute} {predicted}", row["step_ms"], 1e3 * seconds / steps)
            )
    require_small_median(errors)
