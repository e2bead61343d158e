"""Reads the public headers, for tests that must cover every function."""

import re
from pathlib import Path

SOURCE = Path(__file__).resolve().parents[2]


def public_functions(headers="*.hpp"):
    """Returns the exported functions of include/tutti: free ones, and the public members of exported classes.

    State is left out: it is a container that never communicates, and C programs get its bytes.
    """
    names = set()
    for header in (SOURCE / "include/tutti").glob(headers):
        code = re.sub(r"//.*|\[\[\w+\]\] ", "", header.read_text())
        names.update(re.findall(r"TUTTI_API (?!class)[\w:<>&, ]+? (\w+)\(", code))
        for owner, body in re.findall(
            r"^class TUTTI_API (\w+)[^\n]*\n(.*?)^(?: private:|};)", code, re.S | re.M
        ):
            if owner == "State":
                continue
            members = re.findall(r"^  (?! )[^(\n;=]*?(?<![~\w])(\w+)\(", body, re.M)
            is_qualified = owner not in ("Communicator", "Work", "Session")
            names.update(f"{owner}::{member}" if is_qualified else member for member in members)
    return names


def codec_interface():
    """Returns the functions with which a program defines a codec."""
    return public_functions("codec.hpp") | public_functions("option_parser.hpp")
