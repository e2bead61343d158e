"""The report on real jobs with a hidden cause, on a large trace, and in Chromium
(`scripts/setup --browser`)."""

import base64
import html
import json
import os
import re
import shlex
import shutil
import subprocess
from statistics import median

import network
import pytest
import simulated_links
from programs import ROOT, TUTTI
from simulated import write_trace
from simulated_cluster import Cluster

pytestmark = pytest.mark.long("networks")
TEXT = ROOT / "README.md"
TRAIN = [
    TUTTI,
    *("train", "--model", "transformer:64x6", "--data", f"text:{TEXT}", "--global-batch-size", "64"),
    *("--lr", "0.01"),
]


def report(folder, *words):
    """Returns the lines that the command prints."""
    return subprocess.check_output([TUTTI, "report", *words], cwd=folder, text=True, timeout=300).splitlines()


@pytest.fixture
def step(tmp_path):
    """The seconds that four ranks compute for a step on this machine, and the bytes of their gradient."""
    subprocess.run(
        [*TRAIN, "--ranks", "4", "--steps", "5", "--log-steps", "--output-dir", tmp_path / "trial"],
        check=True,
        timeout=120,
    )
    steps = [json.loads(line) for line in (tmp_path / "trial/steps.jsonl").read_text().splitlines()]
    return median(step["step_ms"] for step in steps) / 1e3, steps[0]["gradient_bytes"]


@pytest.mark.root
@pytest.mark.parametrize(
    "cause, expected",
    [
        ("rank", "Rank 2 on h3 is slow"),
        ("link", "The link of h2 is slow"),
        ("buckets", "Buckets are too large"),
        ("none", "Nothing stands out"),
    ],
)
def test_the_first_finding_names_the_hidden_cause(cause, expected, step, tmp_path):
    seconds, gradient_bytes = step
    # An allreduce on four hosts sends 1.5 times its bytes.
    # At this rate, the backward pass is long enough to hide that.
    rate = 8 * 1.5 * gradient_bytes / (0.4 * seconds)
    bucket = "64M" if cause == "buckets" else "128K"
    options = [
        "--steps",
        "20",
        "--bucket-size",
        bucket,
        "--first-bucket-size",
        bucket,
        "--stragglers",
        f"{250 * seconds:.0f}ms" + (":persistent=2x8" if cause == "rank" else ""),
    ]
    with network.Hosts(4) as hosts:
        for host in hosts.numbers:
            limit = (
                f"root tbf rate {rate / 10 if (cause, host) == ('link', 2) else rate:.0f}bit burst "
                "32kb latency 2s"
            )
            hosts.run(host, f"tc qdisc add dev net0 {limit}")
            hosts.run("switch", f"tc qdisc add dev port0-{host} {limit}")
        files = ["--output-dir", tmp_path / "run", "--trace", tmp_path / "trace.json"]
        for rank in hosts.start_ranks(*TRAIN, *options, *files):
            assert rank.status(240) == 0, rank.output
    lines = report(tmp_path, "trace.json")
    assert expected in lines[0], lines


@pytest.mark.root
@pytest.mark.mpi("openmpi")
def test_a_scaling_run_names_a_host_whose_link_is_ten_times_slower(tmp_path):
    with network.Hosts(4) as hosts:
        hosts.limit_links("500mbit")
        hosts.run(3, "tc qdisc replace dev net0 root tbf rate 50mbit burst 32kb latency 2s")
        job = hosts.start(
            1,
            ROOT / "scripts/scaling/run",
            *("--ranks", "2 4", "--kinds", "bench", "--repeats", 1),
            *(
                "--bench",
                "-b 256K -e 1M -n 3 -w 1",
                "--launcher",
                shlex.join(map(str, hosts.mpirun())),
                "--tutti",
                TUTTI,
            ),
            *("--output", tmp_path / "scaling.csv"),
        )
        assert job.status(240) == 0, job.output
        assert "1. scaling.csv: Node h3 is slow when sending" in job.output, job.output
        assert "2. scaling.csv" not in job.output, job.output


def test_a_trace_of_200_megabytes_needs_less_memory_than_twice_its_size(tmp_path):
    trace = write_trace(tmp_path / "trace.json", steps=4200, slow={3: 2})
    assert trace.stat().st_size > 200e6
    with subprocess.Popen(
        [TUTTI, "report", trace], cwd=tmp_path, stdout=subprocess.PIPE, text=True
    ) as process:
        assert "Rank 3 on node3 is slow" in process.stdout.read()
        assert 1024 * os.wait4(process.pid, 0)[2].ru_maxrss < 2 * trace.stat().st_size


def test_figures_as_png(tmp_path):
    report(tmp_path, write_trace(tmp_path / "trace.json"), "--figures", "figures", "--format", "png")
    files = sorted((tmp_path / "figures").iterdir())
    assert [file.name for file in files] == [
        "01-work-over-the-run.png",
        "02-waiting-over-the-run.png",
        "03-parts-of-a-step.png",
        "04-a-typical-step.png",
        "05-throughput-of-the-links.png",
    ]
    assert all(file.read_bytes().startswith(b"\x89PNG") for file in files)


# The report allows no scripts, so another page measures it in a frame, which also can be narrower than
# Chromium's window.
MEASURING_PAGE = """<iframe src="report.html" style="width: %dpx; height: 800px; border: 0" onload="
  const page = this.contentDocument, images = [...page.images];
  document.body.textContent = JSON.stringify({
    overflow: page.documentElement.scrollWidth - page.documentElement.clientWidth,
    heading: page.querySelector('h3').textContent,
    loaded: images.map(image => image.naturalWidth > 0),
    top: images[0].y,
    first: images[0].alt,
    columns: new Set(images.map(image => image.x)).size,
    narrowest: Math.min(...images.map(image => image.width))})"></iframe>"""


def seen_in_chromium(folder, width):
    (folder / "measure.html").write_text(MEASURING_PAGE % width)
    dom = subprocess.run(
        [
            "chromium",
            "--headless",
            "--no-sandbox",
            "--disable-gpu",
            "--allow-file-access-from-files",
            f"--user-data-dir={folder}/profile",
            "--dump-dom",
            (folder / "measure.html").as_uri(),
        ],
        stdout=subprocess.PIPE,
        text=True,
        check=True,
        timeout=120,
    ).stdout
    return json.loads(html.unescape(re.search("<body>(.*)</body>", dom, re.DOTALL)[1]))


@pytest.mark.long("browser")
@pytest.mark.skipif(not shutil.which("chromium"), reason="scripts/setup --browser installs Chromium")
@pytest.mark.parametrize("width, columns", [(1300, 2), (360, 1)])
def test_chromium_shows_the_page(width, columns, tmp_path):
    host = "<b>" + "long-name" * 8
    subprocess.run(
        [TUTTI, "train", "--ranks", "2", "--epochs", "2", "--output-dir", tmp_path / "run"],
        check=True,
        timeout=120,
    )
    report(tmp_path, "run", write_trace(tmp_path / "trace.json", slow={3: 1000}, host=host))
    page = (tmp_path / "report.html").read_text()
    pictures = re.findall('src="data:image/svg\\+xml;base64,([^"]+)"', page)
    for text in (page, *(base64.b64decode(picture).decode() for picture in pictures)):
        assert not re.search(r'(src|href)="(?!data:|#)|url\((?!#)|@import', text)

    seen = seen_in_chromium(tmp_path, width)
    assert f"Rank 3 on {host}3 is slow" in seen["heading"]
    assert seen["loaded"] == [True] * 8
    assert seen["overflow"] == 0 and seen["columns"] == columns and seen["narrowest"] >= 300


@pytest.mark.long("browser")
@pytest.mark.skipif(not shutil.which("chromium"), reason="scripts/setup --browser installs Chromium")
def test_chromium_shows_a_scaling_run_of_128_hosts(tmp_path):
    cluster = Cluster(hosts=128, slots=8, bottlenecks={65: 250})
    cluster.write_model(tmp_path / "s.model.csv")
    simulated_links.Cluster(128, 10e3, racks="A" * 64 + "B" * 64, uplink=1000).write(tmp_path / "s.links.csv")
    report(tmp_path, cluster.write(tmp_path / "s.csv"))
    for width in (1300, 360):
        seen = seen_in_chromium(tmp_path, width)
        assert "uplink between the 2 racks" in seen["heading"] and seen["loaded"] == [True] * 17
        assert seen["overflow"] == 0 and seen["narrowest"] >= 300


@pytest.mark.long("browser")
@pytest.mark.skipif(not shutil.which("chromium"), reason="scripts/setup --browser installs Chromium")
@pytest.mark.parametrize("hosts", [1, 4, 128])
def test_the_first_scaling_curve_is_on_the_first_screen(hosts, tmp_path):
    if hosts > 1:
        simulated_links.Cluster(hosts, 10e3).write(tmp_path / "s.links.csv")
    report(tmp_path, Cluster(hosts=hosts, slots=8).write(tmp_path / "s.csv"))
    seen = seen_in_chromium(tmp_path, 1200)
    print(seen["top"])
    assert seen["first"].startswith("Throughput against") and seen["top"] < 1000
