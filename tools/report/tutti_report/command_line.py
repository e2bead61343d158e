"""Options, errors and exit statuses of the scripts."""

import argparse
import os
import re
import shlex
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any, NoReturn, TypeVar

from .content import printable_lines

ROOT = Path(__file__).resolve().parents[3]
BUILD = Path(os.environ.get("TUTTI_BUILD") or ROOT / "build")
EXIT_STOPPED = 75  # EX_TEMPFAIL, as for `tutti train`
Item = TypeVar("Item")


class Failure(Exception):
    """Ends the script with this message."""


class Stopped(Exception):
    """Ends the script after a signal. The message tells the user how to continue."""


def warn(text: object) -> None:
    try:
        print(f"{Path(sys.argv[0]).name}: {printable_lines(text)}", file=sys.stderr, flush=True)
    except OSError:  # a closed terminal must not keep the script from ending its ranks
        pass


def run_script(main: Callable[[], int | None], failure_status: int = 1) -> NoReturn:
    """Calls `main`, and exits with the status that it returns or that its exception stands for."""
    sys.stdout.reconfigure(line_buffering=True)  # type: ignore[union-attr]
    try:
        sys.exit(main())
    except Stopped as stop:
        warn(f"stopped by a signal. {stop}".strip())
        sys.exit(EXIT_STOPPED)
    except (Failure, OSError) as error:
        warn(error)
        sys.exit(failure_status)


class Parser(argparse.ArgumentParser):
    """Unlike its base class, accepts values that look like options, as in `--launcher-args --mpi=pmix`, and
    raises Failure."""

    def __init__(self, description: str | None, **more: Any) -> None:
        self.takes_value: dict[str, bool] = {}
        super().__init__(
            description=description,
            allow_abbrev=False,
            formatter_class=argparse.RawDescriptionHelpFormatter,
            **more,
        )

    def add_argument(self, *names: Any, **more: Any) -> argparse.Action:
        action = super().add_argument(*names, **more)
        self.takes_value.update(dict.fromkeys(action.option_strings, action.nargs != 0))
        return action

    def error(self, message: str) -> NoReturn:
        raise Failure(f"{message}; --help lists the options")

    def parse(self) -> tuple[argparse.Namespace, list[str]]:
        """Returns the options, and the other arguments. The latter include everything after `--`."""
        options: list[str] = []
        others: list[str] = []
        arguments = iter(sys.argv[1:])
        for argument in arguments:
            if argument == "--":
                others.extend(arguments)
            elif not argument.startswith("-"):
                others.append(argument)
            elif argument.partition("=")[0] not in self.takes_value:
                self.error(f"unknown option '{argument}'")
            elif self.takes_value.get(argument):
                value = next(arguments, None)
                if value is None:
                    self.error(f"{argument} needs a value")
                options.append(f"{argument}={value}")
            else:
                options.append(argument)
        return self.parse_args(options), others


def positive(text: str) -> int:
    if not re.fullmatch(r"[1-9][0-9]*", text):
        raise argparse.ArgumentTypeError(f"'{text}' is not a positive whole number")
    return int(text)


def byte_count(text: str) -> int:
    match = re.fullmatch(r"([0-9]+(?:\.[0-9]+)?)([KMGT]?)", text.upper())
    count = int(float(match[1]) * 1024 ** ["", "K", "M", "G", "T"].index(match[2])) if match else 0
    if count < 1:
        raise argparse.ArgumentTypeError(f"'{text}' is not a number of bytes such as 65536, 64K or 1M")
    return count


def list_of(convert: Callable[[str], Item]) -> Callable[[str], list[Item]]:
    """Returns the type of an option whose values are separated by spaces. Repeated values count once."""

    def parse(text: str) -> list[Item]:
        if not text.split():
            raise argparse.ArgumentTypeError("the list is empty")
        return list(dict.fromkeys(map(convert, text.split())))

    return parse


def words(text: str) -> list[str]:
    """Splits the value of an option as a shell does."""
    try:
        return shlex.split(text)
    except ValueError as error:
        raise Failure(f"cannot split <{text}> into words: {error}") from None


def as_argument(path: Path) -> str:
    """Spells a path so that no program takes it for an option."""
    return f"./{path}" if str(path).startswith("-") else str(path)


def options_in(text: str) -> dict[str, str]:
    """Returns the value of each option of tutti in `text`, however it is written: `-b 1K`, `-b1K`,
    `--minbytes 1K` or `--minbytes=1K`.

    An option without a value has an empty one. So has a word that belongs to no option, such as
    all_gather_perf.
    """
    options: dict[str, str] = {}
    awaits_value = None
    for word in words(text):
        if match := re.fullmatch(r"(--[^=]+)=?(.*)|(-[A-Za-z])(.*)", word, re.DOTALL):
            name, value = match.group(1, 2) if match[1] else match.group(3, 4)
            options[name] = value
            awaits_value = name if name == word else None
        elif awaits_value:
            options[awaits_value], awaits_value = word, None
        else:
            options[word] = ""
    return options
