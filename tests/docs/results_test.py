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
