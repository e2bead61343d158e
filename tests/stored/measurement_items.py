"""Tuning profiles, and the metrics, traces and benchmark results that `tutti report` reads."""

import json
import re
import shlex
from pathlib import Path

from programs import ROOT, TUTTI, run

from stored.launch import run_ranks
from stored.models import records_in

PROFILE = Path("profile.json")


def write_profile(item):
    run(TUTTI, "tune", "--ranks", 2, *shlex.split(item.args), "--output", PROFILE)
    text = PROFILE.read_text()
    PROFILE.write_text(text.replace(json.loads(text)["machine"], "some processor"))


def read_profile(item):
    """The outcome is the first algorithm of the profile that `tutti explain` names."""
    result = run_ranks(2, TUTTI, "explain", *shlex.split(item.explain), TUTTI_TUNING_FILE=str(PROFILE))
    text = result.stdout + result.stderr
    assert not re.search("not a valid|ignored rule|is not used", text), text
    assert any("profile" in line and "warning" not in line for line in text.splitlines()), text
    algorithms = [rule["algorithm"] for rule in json.loads(PROFILE.read_text())["rules"]]
    return {"names": [name for name in algorithms if name.split(":")[0] in text][:1]}


def write_report(item):
    run("bash", "-c", item.command, env={"tutti": TUTTI, "root": ROOT})


def read_report(item):
    run(TUTTI, "report", *shlex.split(item.inputs), "--output", "page.html")
    page = Path("page.html").read_text()
    accuracies = [records_in(file)[-1]["test_accuracy"] for file in Path().glob("*/metrics.jsonl")]
    wanted = [*item.shows, *(f"{100 * accuracy:.2f}" for accuracy in accuracies)]
    missing = [text for text in wanted if text not in page]
    assert not missing, f"the page lacks {missing}"
    return {"names": ["the page has plots"] if re.search("<svg|<img", page) else []}
