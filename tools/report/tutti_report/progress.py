"""Shows how much of a measurement is done, and the time to go: as a bar in a terminal, and as plain
lines in a log file."""

import contextlib
import os
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Hashable, Iterator, Sequence
from statistics import fmean
from typing import TextIO

from .content import printable_lines

LOG_INTERVAL_SECONDS = 30
BAR_WIDTH = 20


def duration(seconds: float) -> str:
    minutes, seconds = divmod(round(seconds), 60)
    hours, minutes = divmod(minutes, 60)
    if hours:
        return f"{hours} h {minutes} min"
    return f"{minutes} min {seconds} s" if minutes else f"{seconds} s"


class Progress:
    """As a context manager, it removes the bar at the end.

    Each task has a key. Tasks with the same key, such as the repeats of a measurement, are expected to take
    equally long; for a key that has not run yet, `default_seconds` or else the mean of all others is used.
    """

    def __init__(self, stream: TextIO | None = None, clock: Callable[[], float] = time.monotonic) -> None:
        self.stream = stream or sys.stderr
        self.clock = clock
        self.is_terminal = self.stream.isatty() and os.environ.get("TERM") != "dumb"
        self.waiting: Counter[Hashable] = Counter()
        self.seconds: dict[Hashable, list[float]] = defaultdict(list)  # of the finished tasks, by key
        self.default_seconds: float | None = None
        self.total = 0
        self.running: tuple[Hashable, str, float] | None = None  # key, label and start time
        self.last_line_time = clock()
        self.has_bar = False

    def add(self, keys: Sequence[Hashable]) -> None:
        self.waiting.update(keys)
        self.total += len(keys)

    def replace_waiting(self, keys: Sequence[Hashable]) -> None:
        self.total -= self.waiting.total()
        self.waiting.clear()
        self.add(keys)

    @contextlib.contextmanager
    def task(self, key: Hashable, label: str) -> Iterator[None]:
        begin = self.clock()
        self.waiting[key] -= 1
        self.running = key, label, begin
        self.refresh()
        try:
            yield
        finally:
            self.seconds[key].append(self.clock() - begin)
            self.running = None

    def seconds_to_go(self) -> float | None:
        """Returns None until a task has finished, and 0 if the last one takes longer than expected."""
        if not self.seconds or not self.running:
            return None
        expected = {key: fmean(times) for key, times in self.seconds.items()}
        default = self.default_seconds or fmean(expected.values())
        key, _, begin = self.running
        rest_of_running = max(0.0, expected.get(key, default) - (self.clock() - begin))
        return rest_of_running + sum(
            count * expected.get(key, default) for key, count in self.waiting.items()
        )

    def refresh(self) -> None:
        if not self.running:
            return
        done = sum(map(len, self.seconds.values()))
        to_go = self.seconds_to_go()
        text = (
            f"{done}/{self.total}"
            + (f", {duration(to_go)} to go" if to_go else "")
            + f"; now {self.running[1]}"
        )
        if self.is_terminal and not self.is_in_background():
            filled = BAR_WIDTH * done // self.total
            line = f"[{'#' * filled:.<{BAR_WIDTH}}] {text}"
            self.write(f"\r{line[: self.columns() - 1]}\x1b[K")  # a line that wraps could not be overwritten
            self.has_bar = True
        elif self.clock() - self.last_line_time >= LOG_INTERVAL_SECONDS:
            self.write(f"progress: {text}\n")
            self.last_line_time = self.clock()

    def print(self, text: str) -> None:
        """Prints a line to standard output, above the bar."""
        self.clear()
        with contextlib.suppress(OSError):
            print(printable_lines(text), flush=True)

    def clear(self) -> None:
        if self.has_bar:
            self.write("\r\x1b[K")
            self.has_bar = False

    def is_in_background(self) -> bool:
        """A bar would then overwrite what the user types."""
        with contextlib.suppress(OSError):  # not the controlling terminal
            return os.tcgetpgrp(self.stream.fileno()) != os.getpgrp()
        return False

    def columns(self) -> int:
        with contextlib.suppress(OSError):
            return os.get_terminal_size(self.stream.fileno()).columns or 80
        return 80

    def write(self, text: str) -> None:
        with contextlib.suppress(OSError):  # a closed terminal must not end the script before its job
            self.stream.write(text)
            self.stream.flush()

    def __enter__(self) -> "Progress":
        return self

    def __exit__(self, *error: object) -> None:
        self.clear()
