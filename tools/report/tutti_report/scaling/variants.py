"""Chooses among the variants of a training."""

import math
import re
import shlex
from collections.abc import Iterable, Sequence

from .results import Result

NEARLY_BEST = 0.9  # of the highest throughput
CODECS = ("", "bf16", "int8", "int4")  # by rising loss; any other codec loses more


def options_of(result: Result) -> str:
    """Returns the options of `tutti train`, for a shell."""
    return shlex.join(result.rows[0].note.split())


def method_of(result: Result) -> str:
    """Returns the method with its codec, such as "bsp+int8"."""
    given = dict(re.findall(r"--(sync|codec)[ =](\S+)", result.rows[0].note))
    return "+".join(filter(None, (given.get("sync", "bsp"), given.get("codec"))))


def lossiness(result: Result) -> tuple[float, int]:
    """Orders variants by what they risk in convergence: by the steps between exchanges, then by the codec."""
    method, _, codec = method_of(result).partition("+")
    period = re.search(r":period=(\d+)", method)
    name = codec.partition(":")[0]
    return (
        0 if method == "bsp" else int(period[1]) if period else math.inf,
        CODECS.index(name) if name in CODECS else len(CODECS),
    )


def is_exact(result: Result) -> bool:
    return lossiness(result) == (0, 0)


def is_steady(results: Iterable[Result]) -> bool:
    return not any(result.is_unsteady for result in results)


def recommended(results: Sequence[Result]) -> Result:
    """Returns the least lossy variant among those that are nearly as fast as the fastest."""
    best = max(result.throughput for result in results)
    return min((each for each in results if each.work / each.fastest >= NEARLY_BEST * best), key=lossiness)
