"""Reads host files in the notations of Open MPI, MPICH and Slurm."""

import itertools
import math
import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from ..command_line import Failure
from ..files import open_text

COMMENT = r"#.*|//.*|/\*(?s:.*?)\*/"
NAME = r"(\w[\w.-]*@)?(\w[\w.-]*|[\da-fA-F]*:[\da-fA-F]*:[\da-fA-F:.]*(%[\w.-]+)?)"  # also IPv6
COUNT_KEY = "(max[-_])?(slots|cpu|count)|(slots|cpu|count)[-_]max"
# These are for the launcher.
OTHER_KEY = "port|user([-_]?name)?|ifhn|binding|boards|sockets([-_]per[-_]board)?|cores([-_]per[-_]socket)?"
MAX_HOSTS_IN_A_LINE = 100_000


@dataclass
class Host:
    name: str  # as the launcher knows it
    slots: int = 0
    settings: str = ""  # the rest of its line in a host file, such as port=22


class _WrongLine(Exception):
    """The text says what is wrong with a line."""


def _numbers_in(ranges: str) -> list[str]:
    """Returns 07, 08 and 12 for "07-08,12"."""
    numbers: list[str] = []
    for part in ranges.split(","):
        match = re.fullmatch("([0-9]{1,18})(?:-([0-9]{1,18}))?", part)
        values = range(int(match[1]), int(match[2] or match[1]) + 1) if match else range(0)
        if not match or not 0 < len(values) <= MAX_HOSTS_IN_A_LINE:
            raise _WrongLine(f"{part!r} is not a range of nodes")
        numbers += (str(value).zfill(len(match[1])) for value in values)
    return numbers


def _names_in(pattern: str) -> list[str]:
    """Returns the names that a pattern such as "rack[1-2]-n[01,05]" stands for."""
    parts = re.split(r"\[(.*?)\]", pattern)
    choices = [_numbers_in(part) if index % 2 else [part] for index, part in enumerate(parts)]
    if math.prod(map(len, choices)) > MAX_HOSTS_IN_A_LINE:
        raise _WrongLine(f"{pattern!r} names too many nodes")
    names = ["".join(choice) for choice in itertools.product(*choices)]
    if not re.fullmatch(NAME, names[0], re.ASCII):
        raise _WrongLine(f"{pattern!r} is not the name of a node")
    return names


def _hosts_in(line: str) -> Iterator[Host]:
    patterns, *words = re.sub(r"\s*([=,])\s*", r"\1", line).split()
    counts: list[str] = []
    limits: list[str] = []
    settings = ""
    for word in words:
        key, _, value = word.partition("=")
        if value and re.fullmatch(COUNT_KEY, key):
            (limits if "max" in key else counts).append(value)
        elif value and re.fullmatch(OTHER_KEY, key):
            settings += f" {word}"
        else:
            raise _WrongLine(f"cannot understand {word!r}")
    for pattern in re.split(r",(?![^\[]*\])", patterns.rstrip(",")):
        # An IPv6 address has more than one colon.
        name, separator, own = pattern.partition(":" if pattern.count(":") == 1 else "*")
        given = [own, *counts] if separator else counts
        if len(given) > 1:
            raise _WrongLine("the slots are given twice")
        for number in (*given, *limits):
            if not re.fullmatch("[1-9][0-9]{0,5}", number):
                raise _WrongLine(f"{number!r} slots")
        slots = int([*given, *limits, "1"][0])
        yield from (Host(each, slots, settings) for each in _names_in(name))


def read_hostfile(path: Path) -> list[Host]:
    """Reads lines such as "node1 slots=4" of Open MPI, "node1:4" of MPICH, and "node[1-3],gpu1*4" of Slurm.

    A node without a number has one slot. The lines of a host add up, as in the node files of PBS.
    """
    try:
        with open_text(path) as file:
            text = file.read()
    except OSError as error:
        raise Failure(f"cannot read --hostfile '{path}': {error.strerror}") from None
    if "\0" in text:
        raise Failure(f"--hostfile '{path}' is UTF-16 or binary; save it as UTF-8")
    text = re.sub("\r\n?", "\n", text).replace("\ufeff", "")  # joined files have several byte order marks
    text = re.sub(COMMENT, lambda comment: "\n" * comment[0].count("\n") or " ", text)
    hosts: dict[str, Host] = {}
    for number, line in enumerate(text.split("\n"), 1):
        try:
            for found in _hosts_in(line) if line.strip() else ():
                host = hosts.setdefault(found.name, Host(found.name))
                host.slots += found.slots
                host.settings = found.settings or host.settings
        except _WrongLine as error:
            raise Failure(f"{path}:{number}: {error}; expected a line such as 'node1 slots=4'") from None
    if not hosts:
        raise Failure(f"--hostfile '{path}' has no node; expected lines such as 'node1 slots=4'")
    return list(hosts.values())
