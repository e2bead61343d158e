"""Merges the findings of several inputs that differ only in their figures."""

import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace

from .content import FAILURE, Finding, listed, percent
from .files import grouped

FIGURE = re.compile(r"\d+(?:\.\d+)?(?= %)")  # other numbers in a title name a rank, a node or a step
MAX_EVIDENCE = 6  # different texts in a merged finding


def title_of(findings: Sequence[Finding]) -> str:
    """Replaces each figure by its range."""
    figures = zip(*(FIGURE.findall(finding.title) for finding in findings))
    ranges = (" to ".join(dict.fromkeys([min(each, key=float), max(each, key=float)])) for each in figures)
    return FIGURE.sub(lambda _: next(ranges), findings[0].title)


def merge(findings: Sequence[Finding]) -> Finding:
    worst, *others = findings = sorted(findings, key=lambda finding: -finding.cost)
    by_evidence = list(grouped(findings, lambda finding: finding.evidence).items())[:MAX_EVIDENCE]
    share = "" if worst.cost == FAILURE else f"costs up to {percent(worst.cost)} of the time"
    return replace(
        worst,
        title=title_of(findings),
        evidence=" ".join(f"{listed(each.source for each in same)}: {text}" for text, same in by_evidence),
        cost_text=worst.cost_text or share,
        other_sources=[finding.source for finding in others],
    )


def merged(findings: Iterable[Finding]) -> Iterator[Finding]:
    """Findings of the same input stay apart."""
    for alike in grouped(findings, lambda each: (FIGURE.sub("", each.title), each.advice)).values():
        if 1 < len(alike) == len({finding.source for finding in alike}):
            yield merge(alike)
        else:
            yield from alike
