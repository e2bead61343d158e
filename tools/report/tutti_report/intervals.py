"""Intervals of time."""

import math
from bisect import bisect_left
from collections.abc import Collection, Iterable, Sequence
from typing import NamedTuple


class Interval(NamedTuple):
    start: float
    end: float

    @property
    def length(self) -> float:
        return self.end - self.start


def covered(intervals: Iterable[Interval]) -> float:
    """Returns the time that lies in at least one of the intervals."""
    total = 0.0
    reached = -math.inf
    for start, end in sorted(intervals):
        total += max(0, end - max(start, reached))
        reached = max(reached, end)
    return total


def extent(intervals: Collection[Interval]) -> float:
    """Returns the time from the first start to the last end."""
    return max(each.end for each in intervals) - min(each.start for each in intervals)


def count_before(intervals: Sequence[Interval], time: float) -> int:
    """Returns how many of the intervals, which are sorted, start before this time."""
    return bisect_left(intervals, (time,))


def overlaps(intervals: Sequence[Interval], start: float, end: float) -> bool:
    """Tells whether one of the intervals, which are sorted and disjoint, overlaps with this one."""
    before_end = count_before(intervals, end)
    return before_end > 0 and intervals[before_end - 1].end > start


def overlap(intervals: Sequence[Interval], start: float, end: float) -> float:
    """Returns the time that the intervals, which are sorted and disjoint, have in common with this one."""
    nearby = intervals[max(0, count_before(intervals, start) - 1) : count_before(intervals, end)]
    return sum(max(0, min(end, each.end) - max(start, each.start)) for each in nearby)
