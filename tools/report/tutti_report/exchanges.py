"""The counts of exchanges, which both the logs of `tutti train` and traces have."""

from dataclasses import dataclass

from .content import FAILURE, Finding

# Single failures are routine in an elastic run, and their exchanges are repeated.
MIN_DROPPED = 3
NOTABLE_SHARE = 0.25


@dataclass(order=True)
class Exchanges:
    made: int
    due: int
    dropped: int

    def __str__(self) -> str:
        return f"{self.due} due, {self.made} made, {self.dropped} dropped"

    def finding(self, source: str) -> Finding | None:
        if self.dropped < max(MIN_DROPPED, NOTABLE_SHARE * self.due):
            return None
        return Finding(
            source,
            "Many exchanges were dropped",
            FAILURE,
            f"Exchanges: {self}. Those that were broken off have been repeated, but workers that "
            "were behind have skipped steps.",
            "The output of the job has a warning with the cause of each. If a worker stalls while it "
            "evaluates or saves, raise `TUTTI_TIMEOUT`.",
        )
