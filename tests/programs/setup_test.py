"""Tests when scripts/setup asks for root, and what it installs, with fakes of the system's programs.

tests/package has real runs.
"""

import shutil
import sys
from pathlib import Path

import pytest
from programs import SCRIPTS, run, write_program


@pytest.fixture(autouse=True)
def system():
    """A user with sudo on a Debian that has none of the packages, but all programs and libraries
    from elsewhere."""
    fakes = {
        "id": "echo 1000",
        "dpkg-query": "exit 1",
        "python3": f'exec "{sys.executable}" "$@"',
        "sudo": (
            '[ "$1" != -n ] || exec env "${SUDO_WITHOUT_PASSWORD:-false}"; echo "$*" >>as-root; exec "$@"'
        ),
    }
    for name in ("apt-get", "c++", "cmake", "git", "ninja", "pgrep", "systemctl"):
        fakes[name] = "exit 0"
    for name, text in fakes.items():
        write_program(f"bin/{name}", text)
    for name in (
        "basename",
        "bash",
        "dirname",
        "env",
        "false",
        "grep",
        "head",
        "mktemp",
        "rm",
        "sed",
        "true",
    ):
        Path("bin", name).symlink_to(shutil.which(name))
    Path("as-root").touch()


def set_up(*options, status=0):
    """Returns the output, and the words of the commands that were given to sudo."""
    output = run(
        SCRIPTS / "setup",
        *options,
        env={"PATH": Path("bin").absolute(), "CXX": None, "CONDA_PREFIX": None},
        status=status,
    )
    return output, Path("as-root").read_text().split()


def remove_a_library():
    write_program("bin/cmake", '[ "$1" = --list-presets ]')


@pytest.mark.parametrize("options", [["--demo"], ["--quick"]])
def test_a_complete_environment_needs_no_root(options):
    assert set_up(*options) == ("setup: everything is installed\n", [])


def test_packages_that_only_some_tests_need_are_installed_or_named(monkeypatch):
    for options in ([], ["--check"]):
        output, words = set_up(*options)
        assert "may be skipped" in output and "etcd-server" in output and words == []
    monkeypatch.setenv("SUDO_WITHOUT_PASSWORD", "true")
    assert "etcd-server" in set_up()[1]


def test_the_demo_gets_nothing_that_only_the_tests_need():
    remove_a_library()
    _, words = set_up("--demo")
    assert "libfmt-dev" in words and not [
        word for word in words if word.startswith(("etcd", "python", "catch", "nft"))
    ]


def test_the_quick_tests_get_no_server():
    remove_a_library()
    _, words = set_up("--quick")
    assert "catch2" in words and not [word for word in words if word.startswith(("etcd", "nebula", "nft"))]


def test_the_output_of_apt_is_shown_only_after_a_failure():
    remove_a_library()
    write_program("bin/apt-get", "echo Unpacking")
    assert "Unpacking" not in set_up("--demo")[0]
    write_program("bin/apt-get", 'echo "E: the disk is full" >&2; [ "$1" = update ]')
    assert "E: the disk is full" in set_up("--demo", status=1)[0]


def test_the_server_for_the_tests_does_not_stay_a_service():
    Path("bin/git").unlink()
    assert set_up("--demo")[1] == []
    words = set_up()[1]
    assert "etcd-server" in words and " ".join(words).endswith(
        "systemctl disable --quiet etcd systemctl stop etcd"
    )


@pytest.mark.parametrize("lacking", ["sudo", "apt-get"])
def test_without_root_only_libraries_may_be_missing(lacking):
    Path("bin", lacking).unlink()
    remove_a_library()
    assert "CMake will download" in set_up("--demo")[0]
    assert "needs root" in set_up("--mpich", status=1)[0]
    Path("bin/ninja").unlink()
    assert "conda env create -f environment.yml" in set_up("--demo", status=1)[0]


def test_an_old_cmake_is_named():
    write_program("bin/cmake", '[ "$1" = --version ] && echo "cmake version 3.22.1"')
    assert "needs CMake 4.4 or later, but found cmake version 3.22.1" in set_up("--demo", status=1)[0]
