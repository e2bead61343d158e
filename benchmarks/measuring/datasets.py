"""Finds the data sets that Debian installs, in the places where `tutti train` looks for them."""

import os
from pathlib import Path

from tutti_report.command_line import Failure

PLACES = {
    "fortunes": ("/usr/share/games", "scripts/setup"),
    "fashion-mnist": ("/usr/share/datasets", "scripts/setup --data"),
}


def installed(name):
    """Returns the folder of a data set. Raises Failure if it is missing."""
    default_parent, remedy = PLACES[name]
    folder = Path(os.environ.get("TUTTI_DATA_DIR") or default_parent, name)
    if not folder.is_dir():
        raise Failure(
            f"there is no directory '{folder}'; run {remedy}, or set TUTTI_DATA_DIR to the directory "
            f"that has {name}"
        )
    return folder
