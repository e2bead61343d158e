"""Logs of nccl-tests. Its columns have changed since 2017, so rows are read by the header of their table."""

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from .benchmarks import Benchmark, Row, by_variant
from .content import counted
from .files import InputError, Record, number, open_text, optional_number, reading

START = re.compile(r"nThread \d+ nGpus \d+ minBytes|# Collective test starting")
HEADER = re.compile(r"#\s+((?:size\s+count|bytes\s+N)\s+type\s.*busbw.*)")
RANK = re.compile(r"#\s+Rank +(\d+) (?:Group +(\d+) )?.*?\bon +(\S+) device")
ROW = re.compile(r"\s*\d+\s+\d+\s+[a-z]\w*(\s|$)")
REST_OF_ROW = re.compile(r"\s+\d[-+\d.e]*\s+\d+\.\d")
END = re.compile(r"Out of bounds values *: (\d+) (OK|FAILED)")
# NCCL's own messages begin with HOST:PID:THREAD. They may follow a column of a row without a space.
MESSAGE = re.compile(r"( (?:sum|prod|max|min|avg|float|half|N/A))?[A-Za-z][\w.-]*:\d+:\d+ \[\d+\] .*")
TAG_OF_MPIRUN = re.compile(r"\[\d+,\d+\]<std(out|err)>:")
OLD_COLUMNS = {"bytes": "size", "N": "count", "op": "redop", "res": "error"}
TYPE_BYTES = {"char": 1, "half": 2, "int": 4, "float": 4, "double": 8}  # other names contain their bits

Lines = Iterator[tuple[int, str]]


@dataclass
class Preamble:
    """What a log says before a table."""

    line_number: int = 0  # where the run starts; 0 if no start was seen
    library: str = "NCCL"
    program: str = ""  # such as "all_reduce"; only versions since 2025 print it
    mentioned_program: str = ""  # for example in the echo of a command
    ranks: int = 0
    groups: set[str | None] = field(default_factory=set)
    hosts: dict[int, str] = field(default_factory=dict)  # by rank; an excerpt may lack some

    def add(self, line_number: int, line: str) -> None:
        if START.search(line):
            self.line_number = line_number
        if "# tutti bench" in line:
            self.library = "tutti"
        if (program := re.search(r"\b([a-z_]+)_perf", line)) and "test concluded" not in line:
            self.mentioned_program = program[1]
            if "test starting" in line:
                self.program = program[1]
        if rank := RANK.search(line):
            self.ranks = int(rank[1]) + 1
            self.groups.add(rank[2])
            self.hosts[int(rank[1])] = rank[3]


def is_log(path: Path) -> bool:
    with open_text(path) as file:
        start = file.read(64).lstrip()
        if re.match(r"\{|\[\s*\{", start):  # a trace may have gigabytes
            return False
        file.seek(0)
        return any(START.search(line) or HEADER.search(line) for line in file)


def columns_in(header: str) -> list[str]:
    """Returns unique names, up to the last column that is needed."""
    columns: list[str] = []
    for word in header.split():
        name = OLD_COLUMNS.get(word, word)
        columns.append(f"in-place {name}" if name in columns else name)
    while not columns[-1].endswith(("busbw", "#wrong", "error")):
        columns.pop()
    return columns


def record_of(words: Sequence[str], columns: Sequence[str]) -> Record | None:
    """Returns None if the row is not complete."""
    if "redop" in columns and len(words) > 3 and not words[3].isalpha():  # some programs leave it blank
        words = [*words[:3], "none", *words[3:]]
    return dict(zip(columns, words)) if len(words) >= len(columns) else None


def row_of(record: Record, microseconds_per_unit: float) -> Row:
    time = number(record, "time") * microseconds_per_unit
    return Row(
        variant=tuple(record.get(key, "") for key in ("type", "redop", "root")),
        bytes=number(record, "size"),
        time=time,
        p1=time,
        p99=time,
        busbw=number(record, "busbw"),
        wrong=sum(optional_number(record, key) or 0 for key in ("#wrong", "in-place #wrong")),
        mpi_time=None,
        limit=None,
    )


@dataclass
class LogTable:
    rows: list[Row] = field(default_factory=list)
    last_record: Record = field(default_factory=dict)
    failed_checks: int = 0


def read_table(path: Path, header_line: int, header: re.Match[str], lines: Lines) -> LogTable:
    """Consumes the lines after a header, including the closing line."""
    columns = columns_in(header[1])
    microseconds_per_unit = 1000 if header[1].startswith("bytes") else 1  # milliseconds until 2019
    # Rows have the prefix that a launcher has put before the header, but perhaps with another timestamp.
    prefix = re.compile(r"^\s*" + re.sub(r"\d+", r"\\d+", re.escape(header.string[: header.start()].strip())))
    table = LogTable()
    words: list[str] = []  # of a row that is not complete yet
    row_line = line_number = header_line
    end = None
    for line_number, line in lines:
        text = prefix.sub(" ", line)
        if (end := END.search(text)) or START.search(text) or HEADER.search(text):
            break
        if ROW.match(text):
            if words:
                break
            row_line = line_number
        elif not (words and REST_OF_ROW.match(text)):
            continue
        words += text.split()
        if record := record_of(words, columns):
            with reading(f"{path}:{row_line}"):
                table.rows.append(row_of(record, microseconds_per_unit))
            table.last_record = record
            words = []
    if words:
        raise truncated(path, row_line, f"{len(words)} columns where {len(columns)} are expected")
    if not end:
        raise truncated(path, line_number, "the table ends without the line 'Out of bounds values'")
    # Old versions do not count wrong elements in the rows.
    table.failed_checks = 0 if any(row.wrong for row in table.rows) else int(end[1])
    # Sizes of less than an element for each rank are printed as 0.
    table.rows = [row for row in table.rows if row.bytes and row.time]
    if not table.rows:
        raise InputError(f"{path}:{header_line}: this table has no rows: nothing was measured")
    return table


def truncated(path: Path, line_number: int, problem: str) -> InputError:
    return InputError(
        f"{path}:{line_number}: {problem}; the log is truncated, or nccl-tests has failed. "
        "Repeat this run, or remove it from the file"
    )


def collective_of(preamble: Preamble, record: Record) -> str:
    """Returns tutti's name of the collective, or several names if the log fits them all."""
    bits = re.search(r"\d+", record["type"])
    element_bytes = int(bits[0]) // 8 if bits else TYPE_BYTES.get(record["type"], 8)
    is_by_rank = int(record["size"]) > int(record["count"]) * element_bytes
    reduces = record.get("redop", "none") != "none"
    lacks_in_place = record.get("in-place #wrong") == "N/A" != record.get("#wrong")
    if preamble.program:
        programs = [preamble.program]
    elif record.get("root", "-1") != "-1":
        programs = ["gather", "scatter"] if is_by_rank else ["reduce" if reduces else "broadcast"]
    elif not is_by_rank:
        lacks_bus_factor = (
            preamble.ranks > 2 and record["algbw"] == record["busbw"] and float(record["busbw"]) > 0.1
        )
        programs = ["sendrecv" if lacks_in_place or lacks_bus_factor or not reduces else "all_reduce"]
    elif reduces:
        programs = ["reduce_scatter"]
    elif "root" not in record:
        programs = ["alltoall" if "redop" in record else "all_gather"]
    elif record.get("#wrong", "N/A") == "N/A":
        programs = ["all_gather", "alltoall"]
    else:
        programs = ["alltoall" if lacks_in_place else "all_gather"]
    if preamble.mentioned_program in programs:
        programs = [preamble.mentioned_program]
    return " or ".join(program.replace("all_", "all") for program in programs)


def benchmark_of(name: str, preamble: Preamble, table: LogTable) -> Benchmark:
    # A logarithmic axis cannot show the "0.00" of small sizes, so their bandwidth is derived from their time.
    best = max(table.rows, key=lambda row: row.busbw)
    for row in table.rows:
        row.busbw = row.busbw or best.busbw_at(row.time) * row.bytes / best.bytes
    collective = collective_of(preamble, table.last_record)
    ranks = preamble.ranks // max(len(preamble.groups), 1)
    place = f" on {counted(ranks, 'rank')}" if ranks else ""
    if 0 < ranks == len(preamble.hosts):
        place += f" of {counted(len(set(preamble.hosts.values())), 'node')}"
    return Benchmark(
        name,
        name,
        collective + place,
        table.rows,
        collective,
        ranks,
        preamble.library,
        failed_checks=table.failed_checks,
    )


def without_messages(line: str) -> str:
    line = TAG_OF_MPIRUN.sub("", line)
    return MESSAGE.sub(r"\1", line) if "NCCL " in line else line


def read(path: Path, name: str) -> list[Benchmark]:
    """Returns the out-of-place results of all runs in the log. Raises InputError."""
    runs = []
    preamble = Preamble()
    with open_text(path) as file:
        lines = enumerate(map(without_messages, file), 1)
        for line_number, line in lines:
            if header := HEADER.search(line):
                runs.append(benchmark_of(name, preamble, read_table(path, line_number, header, lines)))
                preamble = Preamble()
            else:
                preamble.add(line_number, line)
    if preamble.line_number or not runs:
        raise truncated(path, preamble.line_number or 1, "a run starts here, but has no table")
    if len(runs) > 1:
        for index, run in enumerate(runs, 1):
            run.label += f", run {index}"
    return [variant for run in runs for variant in by_variant(run)]
