"""Tests scripts/reproduce.

The experiments themselves take long; the long test of docs/research/papers.md runs them all.
"""

import fcntl
import os
import re
import shutil
from pathlib import Path

import pytest
from programs import ROOT, assert_line, run

REPRODUCE = ROOT / "scripts/reproduce"
PUBLISHED = ROOT / "docs/research/papers"


@pytest.fixture
def results():
    """A copy of the published results, in the default folder."""
    return Path(shutil.copytree(PUBLISHED, "reproduced"), "results.csv")


def test_the_page_shows_the_published_results_of_twenty_papers(results):
    page = Path(shutil.copy(ROOT / "docs/research/papers.md", "page.md"))
    page.write_text(page.read_text().replace("| yes |", "| stale |"))
    run(REPRODUCE, "all", "--seeds", "1 2 3", "--page", page)
    assert results.read_text() == (PUBLISHED / "results.csv").read_text()
    assert page.read_text() == (ROOT / "docs/research/papers.md").read_text()
    assert len(re.findall("^scripts/reproduce [a-z-]+$", page.read_text(), re.MULTILINE)) == 20
    assert sorted(path.name for path in results.parent.iterdir()) == sorted(
        path.name for path in PUBLISHED.iterdir()
    )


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


def test_a_baseline_that_has_diverged_confirms_nothing(results):
    baseline = r"^(convergence.py --steps 300;4;none;15;alone;1);.*\n"
    run_of_baseline = re.search(baseline, results.read_text(), re.MULTILINE)[1]
    assert_line(r"^\| loss improvement over one silo alone .* yes \|$", run(REPRODUCE, "silos"))
    results.write_text(
        re.sub(baseline, "", results.read_text(), flags=re.MULTILINE)
        + f"{run_of_baseline};;;;;;;diverged;;;\n"
    )
    assert_line(
        r"^\| loss improvement over one silo alone \| diverged .* \*\*no\*\* \|$", run(REPRODUCE, "silos")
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
    assert re.findall("^Plot: (.*)", run(REPRODUCE, *words), re.MULTILINE) == [f"reproduced/{name}.svg"]


def test_results_that_are_damaged_or_in_use_are_refused(results):
    intact = results.read_bytes()
    for damage in (b"x\n", b"\xff\n", b";1\n", b""):
        results.write_bytes(intact.rstrip() + damage)
        assert f"is damaged: line {len(intact.splitlines())}" in run(REPRODUCE, "narx", status=1)
    fcntl.flock(folder := os.open(results.parent, os.O_RDONLY), fcntl.LOCK_EX)
    assert "another scripts/reproduce is using" in run(REPRODUCE, "narx", status=1)
    os.close(folder)


@pytest.mark.parametrize(
    "name, text",
    [
        ("silos", "convergence.py --steps 300;4;none;15;alone;1;"),
        ("codistillation", ";--sync codistill:alpha=0;1;"),
        ("subnetworks", " --steps 2184;1;"),
    ],
)
def test_a_run_that_has_lost_its_last_row_is_refused(results, name, text):
    lines = results.read_text().splitlines(keepends=True)
    lines.remove([line for line in lines if text in line][-1])
    results.write_text("".join(lines))
    assert "does not have the expected lines for the run" in run(REPRODUCE, name, status=1)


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
