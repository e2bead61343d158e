"""Tests the notations of host files that scaling runs read."""

from pathlib import Path

import pytest
from tutti_report.command_line import Failure
from tutti_report.scaling.host_file import read_hostfile


def read(text, encoding="utf-8"):
    Path("hosts").write_bytes(text.encode(encoding))
    return " ".join(f"{host.name}={host.slots}{host.settings}" for host in read_hostfile(Path("hosts")))


@pytest.mark.parametrize(
    "text, hosts",
    [
        ("\ufeff# rack 7\r\na slots=4\r\n\ufeffb slots = 2\r\n", "a=4 b=2"),
        ("a\rb\r", "a=1 b=1"),
        ("// first\na cpu=2 /* b\nc */ d count=3 max-slots=8\ne slots_max=5", "a=2 d=3 e=5"),
        ("me@a.example port=22 slots=2\nme@a.example", "me@a.example=3 port=22"),
        ("a:4 ifhn=a-ib\n10.0.0.1:2\nfd00::1 slots=3", "a=4 ifhn=a-ib 10.0.0.1=2 fd00::1=3"),
        ("n[09-10,12] slots=4", "n09=4 n10=4 n12=4"),
        ("a*3,b, r[1-2]n[1,3]*2,\na", "a=4 b=1 r1n1=2 r1n3=2 r2n1=2 r2n3=2"),
    ],
)
def test_the_notations(text, hosts):
    assert read(text) == hosts


@pytest.mark.parametrize(
    "line",
    [
        *("b 4", "b c", "b slot=4", "b slots", "b slots=", "b slots=0", "b slots=2.5", "b:2 slots=2"),
        *("b:", "b*", "b*x", "slots=4", "b;c", "b,,c", "^b", "+n1", "[nodes]", "rank 0=b slot=1", "/* b"),
        *("n[1-", "n[3-1]", "n[a-c]", "n[]", "n[1-999999999]", "n[1-999][1-999]", "n{1..3}", "b\x1b[0m"),
    ],
)
def test_a_line_that_is_not_understood_is_refused(line):
    with pytest.raises(Failure, match="^hosts:3: [ -~]*$"):
        read(f"/* one\n*/ a\n{line}\n")


def test_another_encoding_is_named():
    with pytest.raises(Failure, match="UTF-16"):
        read("a slots=4\n", "utf-16")
