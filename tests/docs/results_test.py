"""The headline results of README.md and docs/results.md must be those of the data files in docs/data."""

import re
import sys
from pathlib import Path

import pytest
from jobs import listed_names
from programs import BENCHMARKS, ROOT, TUTTI, run


def labels_of(plot):
    """Other versions of matplotlib place things differently, but write the same text."""
    return sorted(re.findall(r">([^<>]*[a-z][^<>]*)</text>", plot.read_text()))


def test_the_readme_counts_the_codecs_and_the_verdicts_correctly():
    readme = (ROOT / "README.md").read_text()
    codecs = [name for name in listed_names("--list-codecs") if name != "dense"]
    with_kernels = len(codecs) - run(TUTTI, "train", "--list-codecs").count("Has no GPU kernels")
    assert re.search(rf" {len(codecs)} codecs, .* CUDA kernels for {with_kernels} of them", readme)
    papers = (ROOT / "docs/research/papers.md").read_text()
    counts = [papers.count(f"| {verdict} |") for verdict in ("holds", "holds in part", "does not hold here")]
    assert "holds for {}, holds in part for {}, and does not hold for {}.".format(*counts) in readme
    assert f" of {sum(counts)} papers]" in readme


def test_the_comparison_of_methods_agrees_with_the_experiments():
    papers = (ROOT / "docs/research/papers.md").read_text()
    loss, accuracy, samples, megabytes = 0, 1, 2, 4

    def measured(experiment, label, column):
        section = papers.partition(f"\n## {experiment}\n")[2].partition("\n## ")[0]
        cells = re.search(rf"^\| {re.escape(label)} \|(.*)", section, re.MULTILINE)[1].split("|")
        return float(cells[column].split()[0].replace(",", ""))  # such as 21,896 samples

    def relative_to_bsp(experiment, label, column):
        return measured(experiment, label, column) / measured(
            experiment, "bsp, by label" if "by label" in label else "bsp", column
        )

    def in_survey(label, straggler):
        return ("survey", label), straggler, ("survey", f"{label}, by label")

    local, carry, timed = "local:outer-momentum=0", "backup:late=carry", "backup-workers"
    sources = {  # for each row, the experiment and the label of the runs behind its last three columns
        "One rank alone": (
            ("survey", "one rank alone"),
            (timed, "one rank alone"),
            ("silos", "alone, by label"),
        ),
        "bsp": in_survey("bsp", (timed, "bsp")),
        carry: (None, (timed, carry), (timed, f"{carry}, by label, one rank half as fast")),
        local: in_survey(local, (timed, f"{local}:pace=auto")),
        f"{local}:second-moment=4": (None, None, ("survey", f"{local}:second-moment=4, by label")),
        "async": in_survey("async", (timed, "async:quorum=1")),
        "gossip": in_survey("gossip", ("gossip", "gossip")),
        "shadow": in_survey("shadow", None),
    }
    page = (ROOT / "docs/research/methods.md").read_text()
    rows = re.search(r"## How the methods compare\n.*?---\|\n(.*?)\n\n", page, re.DOTALL)[1].splitlines()
    for row in rows:
        name, traffic, _, *cells = (cell.strip(" `¹²³") for cell in row.split("|")[1:-1])
        equal_steps, straggler, skewed = sources[name]
        assert [float(cell) if cell else None for cell in cells] == [
            equal_steps and pytest.approx(measured(*equal_steps, loss), abs=0.0051),
            straggler and pytest.approx(measured(*straggler, loss), abs=0.0051),
            pytest.approx(measured(*skewed, accuracy), abs=0.51),
        ], name
        assert traffic.partition(",")[0] == f"{relative_to_bsp(*(equal_steps or skewed), megabytes):.2g}", (
            name
        )
    quorum = sources["async"][1]
    per_sample = relative_to_bsp(*quorum, megabytes) / relative_to_bsp(*quorum, samples)
    assert f"`quorum=1`, which sends {per_sample:.1f} times as many bytes per sample" in page


def test_tables_sentences_and_plots_agree_with_the_data_files():
    pytest.importorskip("matplotlib")
    run(sys.executable, BENCHMARKS / "figures.py", "--check", "--figures", ".")
    for name in ("operations.svg", "three-sites.svg"):
        assert labels_of(Path(name)) == labels_of(ROOT / "docs/figures" / name) != []


def test_each_table_of_results_names_its_commit_and_date():
    page = (ROOT / "docs/results.md").read_text()
    paragraphs_after_tables = re.findall(r"\|\n(?:<!-- end -->\n)?\n(.*)", page)
    assert len(paragraphs_after_tables) == len(re.findall(r"^\|---", page, re.MULTILINE)) > 0
    for text in paragraphs_after_tables:
        assert re.match(r"Measured at commit [0-9a-f]{8}.*\d{4}-\d\d-\d\d.* cores", text)
