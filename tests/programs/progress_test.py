"""Tests the progress display of the scripts, in virtual time."""

import io

from tutti_report.progress import Progress


class Terminal(io.StringIO):
    def isatty(self):
        return True


def shown(stream, tasks):
    """`tasks` has a key and a duration in seconds for each task."""
    now = [0]
    with Progress(stream, lambda: now[0]) as progress:
        progress.add([key for key, _ in tasks])
        for key, seconds in tasks:
            with progress.task(key, key):
                for _ in range(seconds):
                    now[0] += 1
                    progress.refresh()
    return stream.getvalue()


def test_a_log_gets_a_line_every_30_seconds_with_the_time_of_earlier_repeats():
    assert shown(io.StringIO(), [("long", 40), ("short", 2)] * 3).splitlines() == [
        "progress: 0/6; now long",
        "progress: 2/6, 1 min 6 s to go; now long",
        "progress: 4/6, 36 s to go; now long",
        "progress: 4/6, 6 s to go; now long",
    ]


def test_a_bar_fits_the_terminal_and_is_removed(monkeypatch):
    monkeypatch.setenv("TERM", "xterm")
    *bars, last = shown(Terminal(), [("a", 3700), ("b" * 100, 1)]).split("\r")
    assert bars[1] == "[....................] 0/2; now a\x1b[K"
    assert bars[-2] == "[##########..........] 1/2, 1 h 1 min to go; now ".ljust(79, "b") + "\x1b[K"
    assert last == "\x1b[K"
