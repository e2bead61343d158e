"""The files of a scaling run. `run --help` explains the columns."""

import contextlib
import csv
import errno
import fcntl
import io
import os
import re
import shutil
from collections.abc import Iterable, Mapping, Sequence
from functools import cached_property
from pathlib import Path
from typing import TextIO

from .. import links
from ..command_line import Failure
from ..files import Record, csv_rows, format_comment
from .plan import Job
from .results import COLUMNS, GAPS, Loss, comments_in, companions_of, row_of, with_text_mark


def one_line(value: object) -> str:
    return re.sub("[\r\n]", " ", str(value)).strip()


def text_of(comments: Mapping[str, str], rows: Iterable[Record]) -> str:
    text = io.StringIO()
    text.writelines(f"# {name}: {value}".rstrip() + "\n" for name, value in comments.items())
    text.write(format_comment("scaling results") + "\n")
    writer = csv.writer(text, lineterminator="\n")
    writer.writerows([COLUMNS, *([one_line(row.get(name, "")) for name in COLUMNS] for row in rows)])
    return text.getvalue()


def job_of(row: Record) -> Job:
    work = int(row["size"]) if row["kind"].startswith("command") else 0
    return Job(row["kind"], row["variant"], int(row["ranks"]), int(row["repeat"]), work)


def read(path: Path) -> list[Record]:
    """Returns the rows of the measurements, with their columns as strings."""
    seen = set()

    def checked(row: Record) -> Record:
        row_of(row)
        if row["kind"] not in GAPS:
            if (key := (job_of(row), row["size"])) in seen:
                raise ValueError(f"a second row of {key[0]}, size {key[1]}")
            seen.add(key)
        return row

    try:
        return [row for row in csv_rows(path, checked, COLUMNS, may_be_empty=True) if row["kind"] not in GAPS]
    except OSError as error:
        raise Failure(f"cannot read '{path}': {error.strerror}") from None


def lock_if_supported(file: TextIO) -> None:
    """Raises BlockingIOError if another process has the lock.

    Some cluster file systems, such as Lustre without `flock`, have no locks.
    """
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:
        if error.errno not in (errno.ENOSYS, errno.ENOLCK, errno.EOPNOTSUPP):
            raise


class ResultFile:
    """The CSV file, and the files of links and predictions beside it.

    As a context manager, it locks the file against other runs, and provides a folder for unfinished results.
    """

    def __init__(self, path: Path, expected_rate: str) -> None:
        self.path = path
        self.folder = Path(f"{path}.work")
        self.links_path, self.model_path = companions_of(path)
        self.expected_rate = expected_rate  # the value of --link-rate, or ""
        self.is_loaded = False
        self.comments: dict[str, str] = {}
        self.rows: list[Record] = []
        self.gaps: list[Record] = []  # only those of this run, which tries everything again

    def __enter__(self) -> "ResultFile":
        try:
            self.folder.mkdir(parents=True, exist_ok=True)
            self.lock = open(self.folder / "lock", "w")
        except OSError as error:
            raise Failure(f"cannot write '{self.path}': {error.strerror}") from None
        with contextlib.suppress(BlockingIOError, FileNotFoundError):
            lock_if_supported(self.lock)
            # A run that has just ended may have removed the file that is now locked.
            if os.path.samestat(os.fstat(self.lock.fileno()), os.stat(self.folder / "lock")):
                return self
        raise Failure(f"another run is writing '{self.path}'")

    def __exit__(self, *error: object) -> None:
        shutil.rmtree(self.folder, ignore_errors=True)
        self.lock.close()

    def load_or_create(self, settings: Mapping[str, object] | None, on_any_hosts: bool = False) -> None:
        """Raises Failure if the file has results for other settings. `settings` is None if no job starts."""
        exists = self.path.exists() and self.path.stat().st_size > 0
        found, self.rows = (comments_in(self.path), read(self.path)) if exists else ({}, [])
        self.comments = found if settings is None else {key: one_line(text) for key, text in settings.items()}
        changed = [name for name in found | self.comments if found.get(name) != self.comments.get(name)]
        only_hosts = set(changed) <= {"hosts", "hostfile"}
        # A file without settings is from a run in which no job has started.
        if found and changed and not (only_hosts and on_any_hosts):
            advice = "add --any-hosts if all nodes are alike" if only_hosts else "use its settings"
            raise Failure(
                f"'{self.path}' belongs to another experiment; choose another --output, or {advice}:"
                + "".join(f"\n  in the file: # {name}: {found[name]}" for name in changed if name in found)
                + "".join(
                    f"\n  now:         # {name}: {self.comments[name]}"
                    for name in changed
                    if name in self.comments
                )
            )
        if not found or "hosts" in changed:  # the links of other hosts say nothing about these hosts
            self.links_path.unlink(missing_ok=True)
            self.model_path.unlink(missing_ok=True)
        self.is_loaded = True
        self.save()

    def missing(self, jobs: Sequence[Job]) -> list[Job]:
        done = set(map(job_of, self.rows))
        return [job for job in jobs if not (self.has_links(job) if job.kind == "links" else job in done)]

    def has_links(self, job: Job) -> bool:
        """The links are measured again if a lost host is back, or if the user expects another bandwidth."""
        found = comments_in(self.links_path) if self.links_path.exists() else {}
        return int(found.get("ranks", 0)) >= job.ranks and found.get("expected", "") == self.expected_rate

    @cached_property
    def network(self) -> links.Network | None:
        """The measured links."""
        return links.read(self.links_path, self.path.name) if self.links_path.exists() else None

    def add_links(self, job: Job, lines: Sequence[str]) -> None:
        comments = [
            f"# ranks: {job.ranks}",
            *([f"# expected: {self.expected_rate}"] if self.expected_rate else []),
            format_comment("links"),
        ]
        self.write(self.links_path, "\n".join([*comments, *lines, ""]))
        vars(self).pop("network", None)

    def add(self, job: Job, rows: Iterable[Record]) -> None:
        columns = {"kind": job.kind, "variant": job.variant, "ranks": job.ranks, "repeat": job.repeat}
        self.rows += [{name: str({**columns, **row}.get(name, "")) for name in COLUMNS} for row in rows]
        self.save()

    def add_gap(self, kind: str, job: Job, reason: str) -> None:
        columns = {"kind": kind, "variant": job.name, "ranks": job.ranks, "repeat": job.repeat}
        self.gaps.append({**columns, "note": with_text_mark(one_line(reason))})
        self.save()

    def add_lost(self, hosts: Sequence[str], loss: Loss, evidence: str) -> None:
        """`hosts` has the lost host, and then its partner if it has one."""
        names, note = with_text_mark(";".join(hosts)), with_text_mark(one_line(evidence))
        self.gaps.append({"kind": "lost", "variant": loss, "hosts": names, "note": note})
        self.save()

    def save(self) -> None:
        if self.is_loaded:
            self.write(self.path, text_of(self.comments, self.rows + self.gaps))

    def write(self, path: Path, text: str) -> None:
        """Writes a file atomically, so that it has only whole jobs after a kill."""
        (self.folder / "next").write_text(text)
        (self.folder / "next").replace(path)
