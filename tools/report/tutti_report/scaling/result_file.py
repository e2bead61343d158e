"""The files of a scaling run. `run --help` explains the columns."""

import contextlib
import errno
import fcntl
import os
import re
import shutil
from pathlib import Path

from ..command_line import Failure
from ..files import grouped
from ..jobs import bench_rows
from .plan import Job

HEADER = (
    "kind,variant,ranks,repeat,hosts,size,time_us,p1_us,p99_us,busbw_GBps,library,library_us,min_link_bytes,"
    "limit_us,compute_us,work,note"
)
COLUMNS = HEADER.split(",")
TEXT_COLUMNS = {"kind", "variant", "hosts", "library", "note"}
GAPS = ("lost", "failed", "skipped")  # kinds of rows that say why something was not measured


def line_of(row):
    return ",".join(re.sub('[,"\r\n]', "", str(row.get(name, ""))) for name in COLUMNS)


def job_of(row):
    work = int(row["size"]) if row["kind"].startswith("command") else 0
    return Job(row["kind"], row["variant"], int(row["ranks"]), int(row["repeat"]), work)


def read(path):
    """Returns the comment lines, and the rows of measurements with their columns as strings."""
    try:
        *lines, rest = path.read_text(errors="replace").split("\n")
    except OSError as error:
        raise Failure(f"cannot read '{path}': {error.strerror}") from None
    header = next((index for index, line in enumerate(lines) if not line.startswith("#")), len(lines))
    if lines[header : header + 1] != [HEADER]:
        raise Failure(f"{path}:{header + 1}: expected the header of a scaling run, {HEADER}")
    if rest:
        raise Failure(f"{path}:{len(lines) + 1}: the last line is cut; delete the rows of its job")
    rows = {}
    for number, line in enumerate(lines[header + 1 :], header + 2):
        fields = line.split(",")
        if len(fields) != len(COLUMNS):
            raise Failure(f"{path}:{number}: {len(fields)} columns where {len(COLUMNS)} are expected")
        row = dict(zip(COLUMNS, fields))
        if row["kind"] in GAPS:
            continue
        try:
            key = job_of(row), int(row["size"])
            for name in row.keys() - TEXT_COLUMNS:
                float(row[name] or ("" if name == "time_us" else 0))
        except ValueError as error:
            raise Failure(f"{path}:{number}: {error}") from None
        if rows.setdefault(key, row) is not row:
            raise Failure(f"{path}:{number}: a second row of {key[0]}, size {key[1]}")
    return lines[:header], list(rows.values())


def lock_if_supported(file):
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

    def __init__(self, path):
        self.path = path
        self.folder = Path(f"{path}.work")
        self.links_path = path.with_suffix(".links.csv")
        self.model_path = path.with_suffix(".model.csv")
        self.comments = []
        self.rows = []
        self.gaps = []  # only those of this run, which tries everything again

    def __enter__(self):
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

    def __exit__(self, *error):
        shutil.rmtree(self.folder, ignore_errors=True)
        self.lock.close()

    def load_or_create(self, settings, on_any_hosts):
        self.comments = [
            re.sub("[\r\n]", " ", f"# {name}: {value}").rstrip() for name, value in settings.items()
        ]
        if self.path.exists() and self.path.stat().st_size > 0:
            found, self.rows = read(self.path)
            difference = [f"  in the file: {line}" for line in found if line not in self.comments]
            difference += [f"  now:         {line}" for line in self.comments if line not in found]
            only_hosts = all(re.search(" # host(s|file):", line) for line in difference)
            if difference and not (only_hosts and on_any_hosts):
                advice = "add --any-hosts if all nodes are alike" if only_hosts else "use its settings"
                raise Failure(
                    f"'{self.path}' belongs to another experiment; choose another --output, or {advice}:\n"
                    + "\n".join(difference)
                )
            if any(" # hosts:" in line for line in difference):
                self.links_path.unlink(missing_ok=True)  # they say nothing about the new hosts
        else:
            self.links_path.unlink(missing_ok=True)
            self.model_path.unlink(missing_ok=True)
        self.save()

    def missing(self, jobs):
        done = set(map(job_of, self.rows))
        return [job for job in jobs if not (self.has_links(job) if job.kind == "links" else job in done)]

    def has_links(self, job):
        """A host that was lost in an earlier run may be back, and then the links are measured again."""
        done = re.search(r"^# ranks: (\d+)", self.links_text(), re.MULTILINE)
        return done is not None and int(done[1]) >= job.ranks

    def links_text(self):
        return self.links_path.read_text(errors="replace") if self.links_path.exists() else ""

    def best_of_links(self, column, best):
        """Returns a figure for each pair that has been measured. Noise only makes a transfer worse."""
        try:
            pairs = grouped(
                bench_rows(self.links_text(), "sender"), lambda row: (row["sender"], row["receiver"])
            )
            return [best(float(row[column]) for row in rows) for rows in pairs.values()]
        except (KeyError, ValueError) as error:
            raise Failure(f"'{self.links_path}' is damaged ({error}); delete it") from None

    def add(self, job, rows):
        columns = {"kind": job.kind, "variant": job.variant, "ranks": job.ranks, "repeat": job.repeat}
        self.rows += [dict(zip(COLUMNS, line_of(columns | row).split(","))) for row in rows]
        self.save()

    def add_gap(self, kind, job, reason):
        self.gaps.append(
            {"kind": kind, "variant": job.name, "ranks": job.ranks, "repeat": job.repeat, "note": reason}
        )
        self.save()

    def add_lost(self, name, reason):
        self.gaps.append({"kind": "lost", "hosts": name, "note": reason})
        if self.comments:  # otherwise the file has not been loaded yet
            self.save()

    def save(self):
        self.write(self.path, "\n".join([*self.comments, HEADER, *map(line_of, self.rows + self.gaps), ""]))

    def write(self, path, text):
        """Writes a file atomically, so that it has only whole jobs after a kill."""
        (self.folder / "next").write_text(text)
        (self.folder / "next").replace(path)
