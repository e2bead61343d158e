"""Tests scripts/reproduce.

The experiments themselves take long; the long test of docs/research/papers.md runs them all.
"""

import fcntl
import os
import re
import shutil
import sys
import time
from pathlib import Path

import pytest
from programs import ROOT, assert_line, run

REPRODUCE = ROOT / "scripts/reproduce"
PUBLISHED = ROOT / "docs/research/papers"
SLOWDOWN = 3  # of the published results, whose runs are found only with it
AS_PUBLISHED = (REPRODUCE, "--slowdown", SLOWDOWN)
# These are parts of the keys of published runs, which include the pace in milliseconds.
EQUAL_RANKS = f"convergence.py --steps 300;4;none;{15 * SLOWDOWN}"
SYNC_SWITCH = f",{100 * SLOWDOWN};sync-switch;"  # the last rank is the straggler


@pytest.fixture
def results():
    """A copy of the published results, in the default folder."""
    return Path(shutil.copytree(PUBLISHED, "reproduced"), "results.csv")


FAKE_PYTHON = """
import os, sys

if sys.argv[1] != "-c":
    words = sys.argv[2:]
    start = words.index("--ranks")
    ranks, link, pace, seed, csv = words[start + 1 : start + 10 : 2]
    key = [" ".join(["convergence.py", *words[:start]]), ranks, link, pace]
    step_ms = float(os.environ["STEP_MS"])
    with open(csv, "a") as file:
        if file.tell() == 0:
            file.write(os.environ["HEADER"] + "\\n")
        for method in words[start + 10 :]:
            for step in (40, 80, 120, 160, 200):
                seconds = 5 + step * step_ms / 1e3 + 5 * (step == 200)  # the start and the end are slow
                row = [*key, method, seed, step, step, seconds, 1, step_ms, 0, 0.5, "", "", 1]
                print(*row, sep=";", file=file)
"""


def machine(step_ms):
    """Returns an environment in which a fake of convergence.py computes a step in this time."""
    fake = Path("python").resolve()
    fake.write_text(f"#!{sys.executable}{FAKE_PYTHON}")
    fake.chmod(0o755)
    header = (PUBLISHED / "results.csv").read_text().partition("\n")[0]
    return {"PYTHON": fake, "STEP_MS": str(step_ms), "HEADER": header}


def remove_runs(results, text):
    lines = results.read_text().splitlines(keepends=True)
    results.write_text("".join(line for line in lines if text not in line))


def test_the_page_shows_the_published_results_of_twenty_papers(results):
    page = Path(shutil.copy(ROOT / "docs/research/papers.md", "page.md"))
    page.write_text(page.read_text().replace("| yes |", "| stale |"))
    run(*AS_PUBLISHED, "all", "--seeds", "1 2 3", "--page", page)
    assert results.read_text() == (PUBLISHED / "results.csv").read_text()
    assert page.read_text() == (ROOT / "docs/research/papers.md").read_text()
    options = re.findall("^scripts/reproduce (?!all )[a-z-]+(.*)", page.read_text(), re.MULTILINE)
    assert options == [f" --slowdown {SLOWDOWN}"] * 10 + [""] * 10
    assert sorted(path.name for path in results.parent.iterdir()) == sorted(
        path.name for path in PUBLISHED.iterdir()
    )


@pytest.mark.long("programs")
@pytest.mark.parametrize(
    "step_ms, loss, verdict",
    [
        (100, 1, "holds"),
        (101, 1, "holds in part"),
        (100, 2, "holds in part"),
        (101, 2, "does not hold here"),
        (None, None, "does not hold here"),
    ],
)
def test_the_verdict_follows_from_the_median_of_the_seeds(results, step_ms, loss, verdict):
    header, *lines = results.read_text().splitlines()
    data, tensor = (
        next(line for line in lines if line.startswith("--model 2048") and method in line).split(";")[:5]
        for method in ("data", "tensor")
    )
    rows = [[*data, seed, 4, 128, 1, 1, 300, 0, 0.5, 1, "", 1] for seed in (1, 2, 3)]
    for seed, (own_ms, own_loss) in enumerate([(1, 0.1), (step_ms, loss), (999, 9)], 1):
        rows.append(
            [
                *tensor,
                seed,
                *(
                    [4, 128, 1, 1, own_ms, 0, 0.5, 1, "", own_loss]
                    if own_ms
                    else [""] * 6 + ["diverged", "", "", ""]
                ),
            ]
        )
    results.write_text("\n".join([header, *(";".join(map(str, row)) for row in rows)]) + "\n")
    assert_line(rf"^\*\*The claim {verdict}\.\*\*$", run(REPRODUCE, "apache spark", "--seeds", "1 2 3"))
    assert f"spark: {verdict}<" in Path("reproduced/spark.svg").read_text()


@pytest.mark.long("programs")
def test_a_baseline_that_has_diverged_confirms_nothing(results):
    baseline = rf"^({EQUAL_RANKS};alone;1);.*\n"
    run_of_baseline = re.search(baseline, results.read_text(), re.MULTILINE)[1]
    assert_line(r"^\| loss improvement over one silo alone .* yes \|$", run(*AS_PUBLISHED, "silos"))
    results.write_text(
        re.sub(baseline, "", results.read_text(), flags=re.MULTILINE)
        + f"{run_of_baseline};;;;;;;diverged;;;\n"
    )
    assert_line(
        r"^\| loss improvement over one silo alone \| diverged .* \*\*no\*\* \|$", run(*AS_PUBLISHED, "silos")
    )


@pytest.mark.mpi
def test_only_missing_runs_are_made_and_a_failed_one_is_reported(results):
    kept = [
        line
        for line in results.read_text().splitlines(keepends=True)
        if "--layout tensor:grid=2x2" not in line
    ]
    results.write_text("".join(kept))
    output = run(REPRODUCE, "spark", "narx", env={"TUTTI": "/bin/false"}, status=1)
    assert "runs of spark have failed" in output and "Plot: reproduced/narx.svg" in output
    assert "Plot: reproduced/spark.svg" in run(REPRODUCE, "spark")
    *old, new = results.read_text().splitlines(keepends=True)
    assert old == kept and ";--layout tensor:grid=2x2;1;4;128;" in new


@pytest.mark.long("programs")
@pytest.mark.parametrize(
    "words, name",
    [
        (["NARX"], "narx"),
        (["backup"], "backup-workers"),
        ("Revisiting Distributed Synchronous SGD".split(), "backup-workers"),
        (["Parallel Training Considered Harmful?: Comparing"], "narx"),
    ],
)
def test_a_paper_is_found_as_people_write_it(results, words, name):
    assert re.findall("^Plot: (.*)", run(*AS_PUBLISHED, *words), re.MULTILINE) == [f"reproduced/{name}.svg"]


@pytest.mark.long("programs")
def test_results_that_are_damaged_or_in_use_are_refused(results):
    intact = results.read_bytes()
    for damage in (b"x\n", b"\xff\n", b";1\n", b""):
        results.write_bytes(intact.rstrip() + damage)
        assert f"is damaged: line {len(intact.splitlines())}" in run(REPRODUCE, "narx", status=1)
    fcntl.flock(folder := os.open(results.parent, os.O_RDONLY), fcntl.LOCK_EX)
    assert "another scripts/reproduce is using" in run(REPRODUCE, "narx", status=1)
    os.close(folder)


@pytest.mark.long("programs")
@pytest.mark.parametrize(
    "name, text",
    [
        ("silos", f"{EQUAL_RANKS};alone;1;"),
        ("codistillation", ";--sync codistill:alpha=0;1;"),
        ("subnetworks", " --steps 2184;1;"),
    ],
)
def test_a_run_that_has_lost_its_last_row_is_refused(results, name, text):
    lines = results.read_text().splitlines(keepends=True)
    lines.remove([line for line in lines if text in line][-1])
    results.write_text("".join(lines))
    assert "does not have the expected lines for the run" in run(*AS_PUBLISHED, name, status=1)


@pytest.mark.long("programs")
def test_a_machine_that_cannot_keep_the_pace_gets_a_factor_instead_of_a_verdict():
    output = run(REPRODUCE, "sync-switch", env=machine(55), status=1)
    assert "needs 55.0 ms to compute a step, but the pace requires at most 20 ms" in output
    assert "start again with --slowdown 4" in output and "The claim" not in output
    assert len(Path("reproduced/results.csv").read_text().splitlines()) == 1
    output = run(REPRODUCE, "sync-switch", "--slowdown", 2, env=machine(55), status=1)
    assert "at most 40 ms; use --slowdown 4" in output
    assert "The claim" in run(REPRODUCE, "sync-switch", "--slowdown", 4, env=machine(55))


@pytest.mark.long("programs")
def test_only_missing_runs_of_timed_experiments_need_the_pace(results):
    page = Path(shutil.copy(ROOT / "docs/research/papers.md", "page.md"))
    page.write_text(stale := page.read_text().replace("| yes |", "| stale |"))
    remove_runs(results, SYNC_SWITCH)
    remove_runs(results, f"{EQUAL_RANKS};selsync;")
    output = run(*AS_PUBLISHED, "all", "--page", page, env=machine(55 * SLOWDOWN), status=1)
    assert "no verdict for sync-switch, since" in output and output.count("**The claim") == 19
    assert SYNC_SWITCH not in results.read_text()
    assert "'page.md' was not changed" in output and page.read_text() == stale


@pytest.mark.long("programs")
def test_a_slowdown_scales_all_durations_and_shows_on_the_page(results):
    page = Path(shutil.copy(ROOT / "docs/research/papers.md", "page.md"))
    Path("data/fashion-mnist").mkdir(parents=True)
    published = results.read_text()
    run(REPRODUCE, "all", "--slowdown", 4, "--page", page, env=machine(30) | {"TUTTI_DATA_DIR": "data"})
    added = results.read_text().removeprefix(published).splitlines()
    assert {line.rsplit(";", 12)[0].removeprefix("convergence.py ") for line in added} == {
        "--steps 300;4;none;60",
        "--seconds 80;4;none;80,80,80,400",
        "--steps 457 --seconds 80;4;none;80,80,80,400",
        "--data fashion-mnist --by-label --steps 250;4;none;32",
        "--data fashion-mnist --by-label --steps 250;4;none;32,32,32,64",
        "--data fashion-mnist --steps 250;4;none;80",
        "--data fashion-mnist --steps 250;4;1.5mbit,8ms;80",
        "--data fashion-mnist --seconds 48 --regime-seconds 12;4;none;80/80,80,320,320",
    }
    text = page.read_text().partition("writes the rest of this page")[2]
    assert text.count("slowed down by a factor of 4") == text.count(" --slowdown 4\n") == 10
    for figures in (
        "250 steps of 80 ms. The link has 1.5 Mbit/s and a latency of 8 ms",
        "for 48 seconds. During every other interval of 12 seconds",
        "48 of the 80 seconds",
        "200 Mbit/s and a latency of 1 ms",  # of an experiment without a pace
    ):
        assert figures in text


@pytest.mark.long("programs")
def test_a_verdict_has_the_origins_of_all_its_runs(results):
    origins = results.with_name("origins.jsonl")
    origins.write_text(re.sub(r"\d{4}-\d\d-\d\d", "2001-02-03", origins.read_text()))
    remove_runs(results, SYNC_SWITCH)
    before = time.strftime("%F", time.gmtime())
    output = run(*AS_PUBLISHED, "sync-switch", env=machine(20 * SLOWDOWN - 1))
    assert re.search(r"at commit \w+ \(2001-02-03, .* and at commit \S+ \(([\d-]+),", output)[1] >= before
    assert_line(r"^Measured at commit \w+ \(2001-02-03, (?!.* and at )", run(REPRODUCE, "narx"))
    origins.unlink()
    assert "Measured at an unknown commit." in run(REPRODUCE, "narx")


@pytest.mark.long("programs")
def test_bad_input_is_refused_before_anything_runs():
    for arguments, env, text in [
        ([], {}, "expected a name: all, backup-workers"),
        (["hogwild"], {}, "fits no paper"),
        (["synchronous"], {}, "fits several papers"),
        (["spark", "--seeds", "x"], {}, "not a positive whole number"),
        (["spark", "--page", "page.md"], {}, "needs the name all"),
        (["selsync"], {"PYTHON": "/bin/false"}, "pip install"),
        (["redsync"], {"TUTTI_DATA_DIR": "."}, "scripts/setup --data"),
    ]:
        assert text in run(REPRODUCE, *arguments, env=env, status=1)
