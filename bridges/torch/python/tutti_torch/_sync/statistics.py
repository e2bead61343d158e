"""The figures of the engine that `Synchronizer.statistics()` returns."""

import dataclasses

from .. import engine


@dataclasses.dataclass(frozen=True)
class Statistics:
    """Fields of tutti::SyncStatistics. Each is an int or a float, so that a site's leader can send it.

    To add one, see "A field of statistics()" in CONTRIBUTING.md.
    """

    exchanges: int = 0
    exchanges_due: int = 0
    exchanges_dropped: int = 0
    sent_bytes: int = 0
    drops: int = 0
    pace: float = 1.0
    shortfall: float = 1.0

    @classmethod
    def copy_of(cls, source: "engine.Statistics | Statistics") -> "Statistics":
        return cls(**{field.name: getattr(source, field.name) for field in dataclasses.fields(cls)})
