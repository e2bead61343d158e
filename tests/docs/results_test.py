"""The headline results of README.md and docs/results.md must be those of the data files in docs/data."""

import re
import sys
from pathlib import Path

import pytest
from programs import BENCHMARKS, ROOT, run


def labels_of(plot):
    """Other versions of matplotlib place things differently, but write the same text."""
    return sorted(re.findall(r">([^<>]*[a-z][^<>]*)</text>", plot.read_text()))


def test_tables_sentences_and_plots_agree_with_the_data_files():
    pytest.importorskip("matplotlib")
    run(sys.executable, BENCHMARKS / "figures.py", "--check", "--figures", ".")
    for name in ("allreduce.svg", "three-sites.svg"):
        assert labels_of(Path(name)) == labels_of(ROOT / "docs/figures" / name) != []
