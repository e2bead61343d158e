"""Tests that everything agrees on the version, and that the manual page and shell completion match --help."""

import ctypes
import re
import shutil
from pathlib import Path

import pytest

from programs import BUILD, ROOT, TUTTI, run

VERSION = ".".join(
    re.findall(r"#define TUTTI_VERSION_\w+ (\d+)", (ROOT / "include/tutti/version.hpp").read_text())
)
COMMANDS = re.findall(r"^  ([a-z]+)  ", run(TUTTI, "--help"), re.MULTILINE)


def needs(program):
    return pytest.mark.skipif(not shutil.which(program), reason=f"needs {program}: scripts/setup --package")


def flags_in_help(command):
    return set(
        ", ".join(
            re.findall(r"^  (-[-\w]+(?:, -[-\w]+)*)", run(TUTTI, command, "--help"), re.MULTILINE)
        ).split(", ")
    ) - {""}


def is_found(version):
    """Whether find_package() accepts the version file of the build if a project asks for this version."""
    shutil.copy(BUILD / "tuttiConfigVersion.cmake", ".")
    Path("tuttiConfig.cmake").touch()  # the real one defines targets, which a script cannot do
    Path("find.cmake").write_text(
        f'find_package(tutti {version} QUIET NO_DEFAULT_PATH PATHS .)\nmessage("found: ${{tutti_FOUND}}")'
    )
    return "found: 1" in run("cmake", "-P", "find.cmake")


@pytest.fixture(scope="module")
def generated(tmp_path_factory):
    folder = tmp_path_factory.mktemp("generated")
    for kind, name in (("man", "tutti.1"), ("bash", "tutti.bash"), ("zsh", "_tutti")):
        (folder / name).write_text(run(TUTTI, "--generate", kind))
    return folder


def test_the_build_has_the_version_of_the_header():
    assert run(TUTTI, "--version").split() == ["tutti", VERSION]
    assert f"\nVersion: {VERSION}\n" in (BUILD / "tutti.pc").read_text()
    c_version = ctypes.CDLL(str(BUILD / "libtutti_c.so")).tutti_version
    c_version.restype = ctypes.c_char_p
    assert c_version().decode() == VERSION


def test_the_documents_have_the_version_of_the_header():
    version, date = re.search(
        r"^## (\d\S+) - (\d{4}-\d\d-\d\d)$", (ROOT / "CHANGELOG.md").read_text(), re.MULTILINE
    ).groups()
    assert version == VERSION
    assert f"\nversion: {VERSION}\ndate-released: {date}\n" in (ROOT / "CITATION.cff").read_text()
    for page in (ROOT / "README.md", *ROOT.glob("docs/**/*.md")):
        assert all(map(is_found, re.findall(r"find_package\(tutti ([\d.]+)", page.read_text()))), page


def test_cmake_finds_this_version_for_projects_that_ask_for_an_earlier_one():
    major, minor, _ = map(int, VERSION.split("."))
    for earlier in (*(f"{major}.{number}" for number in range(minor + 1)), VERSION):
        assert is_found(earlier), earlier
    assert not is_found(f"{major}.{minor + 1}")
    assert not is_found(f"{major + 1}.0")


def test_an_unknown_format_is_refused():
    assert "expected man, bash or zsh" in run(TUTTI, "--generate", "fish", status=2)


def complete_in_bash(generated, line):
    script = (
        'source "$0"; COMP_WORDS=("$@") COMP_CWORD=$(($# - 1)); _tutti tutti "${@: -1}" "${@: -2:1}"; '
        'echo "${COMPREPLY[@]}"'
    )
    return run("bash", "-c", script, generated / "tutti.bash", *line.split(" ")).split()


@pytest.mark.parametrize("command", COMMANDS)
def test_every_flag_is_documented_and_completed(generated, command):
    flags = flags_in_help(command)
    assert set(complete_in_bash(generated, f"tutti {command} -")) == flags | {"--config", "-h", "--help"}
    page = re.sub(r"\\(&|f.)?", "", (generated / "tutti.1").read_text())
    section = page.split(f".SH tutti {command} ")[1].split(".SH")[0]
    assert flags <= set(re.findall(r"-[-\w]+", section))


@pytest.mark.parametrize(
    "line, expected",
    [
        ("tutti ", COMMANDS),
        ("tutti tr", ["train"]),
        ("tutti --generate ", ["man", "bash", "zsh"]),
        ("tutti --config file train --epo", ["--epochs"]),
        ("tutti train --output-dir bench --optimizer ", ["sgd", "adam"]),
        ("tutti train --optimizer = a", ["adam"]),
        ("tutti train --sync go", ["gossip"]),
        ("tutti train --codec pow", ["powersgd"]),
        ("tutti train --data ", []),  # bash then offers files
    ],
)
def test_bash_completion(generated, line, expected):
    assert complete_in_bash(generated, line) == expected


@needs("zsh")
def test_zsh_completion(generated):
    """Types into a real terminal, where `tutti` is a function that prints its completed arguments."""
    script = r"""zmodload zsh/zpty
        zpty shell zsh -f
        zpty -w shell "fpath+=($1); autoload compinit; compinit -uD; tutti() { echo got: \$@ \$((6 * 7))end }"
        zpty -w shell $'tutti tra\t--optim\tad\t'
        zpty -r shell output '*42end*'
        print -r -- $output"""
    assert "got: train --optimizer=adam 42end" in run(
        "zsh", "-fc", script, "zsh", generated, env={"TERM": "xterm"}, timeout=60
    )


@needs("mandoc")
def test_the_manual_page_is_valid(generated):
    warnings = run("mandoc", "-Tlint", "-Wwarning", generated / "tutti.1", status=(0, 2)).splitlines()
    assert not [line for line in warnings if "missing date" not in line]  # the version identifies the page
    # Removes the overstrikes of bold type.
    page = re.sub(".\b", "", run("mandoc", "-Tutf8", "-Owidth=80", generated / "tutti.1"))
    assert not [line for line in page.splitlines() if len(line) > 80]


@pytest.mark.parametrize("option", ["--help", "--list-sync", "--list-codecs"])
def test_lists_are_wrapped(option):
    assert not [line for line in run(TUTTI, "train", option).splitlines() if len(line) > 110]
