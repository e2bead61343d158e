"""Tests that `tutti tune` writes a tuning profile, that sessions find and use it, and that errors
in it are reported."""

import re
from pathlib import Path

import pytest
from programs import ANY_FAILURE, NO_GRACE_PERIOD, TUTTI, assert_line, mpirun, run

pytestmark = pytest.mark.mpi
SHORT_TUNE = "tune -b 4 -e 4 --seconds 0.01"
NO_PROFILE = "^profile +none$"
UNWRITABLE = "profile cannot be written: .*/proc/no.*; choose another file with --output"


@pytest.fixture(autouse=True)
def own_cache(folder, monkeypatch):
    monkeypatch.delenv("TUTTI_TUNING_FILE")
    for name, value in {
        "XDG_CACHE_HOME": folder / "cache",
        "HOME": folder,
        "TUTTI_LOG_LEVEL": "warning",
        **NO_GRACE_PERIOD,
    }.items():
        monkeypatch.setenv(name, str(value))


def expect(arguments, *patterns, status=0, **variables):
    output = run(
        *mpirun(3),
        TUTTI,
        *arguments.split(),
        status=status,
        env={name: str(value) for name, value in variables.items()},
    )
    for pattern in patterns:
        assert_line(pattern, output)
    return output


def cached_profile():
    [profile] = Path.cwd().glob("cache/tutti/profile-*.json")
    return profile


def edit(profile, key, value):
    profile.write_text(re.sub(rf'"{key}": (".*"|\d+)', f'"{key}": {value}', profile.read_text()))


def test_a_profile_is_written_found_and_extended():
    def rules(collective):
        return profile.read_text().count(f'"collective": "{collective}"')

    expect("info", NO_PROFILE)
    expect(
        "tune -e 4K -f 8 --seconds 0.01",
        "^ +allreduce +256 +[a-z]",
        r"^# profile: .*/cache/tutti/profile-[0-9a-f]{16}\.json \(\d+ rules\)$",
    )
    profile = cached_profile()
    assert all(map(rules, ("allreduce", "reduce_scatter", "allgather", "broadcast", "reduce", "alltoall")))
    expect("info", rf"^profile +{profile}, hash [0-9a-f]{{16}}, \d+ rules$")
    expect("info", NO_PROFILE, TUTTI_TUNING_FILE="off")
    expect(
        "explain --bytes 1K",
        f"^selected +[a-z].*: a rule of tuning profile '{profile}'",
        r"^this call +predicted [0-9.]+ (us|ms), measured \d",
        "^lower bound ",
    )

    before = rules("allreduce")
    output = expect(
        "tune --collective broadcast -b 4K -e 4K --seconds 0.01",
        r"^ +broadcast +4096 .* [0-9.]+ +[0-9.]+( \(faster\))?$",
        "^# MPI's own call is faster in [01] of 1 rows$",
    )
    assert not re.search("\n +allreduce ", output)
    assert rules("allreduce") == before and rules("broadcast")


def test_the_variable_names_the_file_to_write_whether_it_exists_or_not(folder):
    named = folder / "named.json"
    for _ in range(2):
        expect(SHORT_TUNE, f"^# profile: {named} ", TUTTI_TUNING_FILE=named)
    expect("info", f"^profile +{named}, hash", TUTTI_TUNING_FILE=named)


def test_profiles_that_are_foreign_old_or_invalid():
    expect(SHORT_TUNE)
    profile = cached_profile()

    edit(profile, "machine", '"another"')
    edit(profile, "algorithm", '"rung"')
    expect(
        "info", "warning: .*ignored rule 1: .*rung", "some ranks are on another one .*: not used", NO_PROFILE
    )
    expect(
        "info",
        "used, because TUTTI_TUNING_FILE names it",
        f"^profile +{profile}, hash [0-9a-f]{{16}}, 0 rules$",
        TUTTI_TUNING_FILE=profile,
    )

    edit(profile, "tutti_profile", 1)
    expect(
        "info",
        "warning: .* version 1, but this program reads version 2; run .tutti tune. again; it is not used",
        NO_PROFILE,
    )
    expect(SHORT_TUNE, "^tutti tune: .* version 1.*; the file will be replaced")
    expect("info", rf"^profile +{profile}, hash [0-9a-f]{{16}}, [1-9]\d* rules$")

    profile.write_text("{\n")
    expect("info", "warning: .* is not a valid tuning profile: .*; it is not used")
    output = expect(
        "info", "error: .* is not a valid tuning profile", status=ANY_FAILURE, TUTTI_TUNING_FILE=profile
    )
    assert "terminate called" not in output


def test_a_profile_of_a_newer_format_is_neither_used_nor_replaced():
    profile = Path("profile.json")
    profile.write_text(text := '{"tutti_profile": 3, "release": "9.0.0"}')
    message = r"'profile.json' was written by a newer release of tutti \(9.0.0\)"
    for command in ("info", SHORT_TUNE):
        assert "not a valid" not in expect(command, message, status=ANY_FAILURE, TUTTI_TUNING_FILE=profile)
    assert profile.read_text() == text


def test_an_unwritable_path_is_refused_before_the_measurement():
    assert "allreduce" not in expect("tune --output /proc/no/profile.json", UNWRITABLE, status=ANY_FAILURE)
    assert "allreduce" not in expect("tune", UNWRITABLE, status=ANY_FAILURE, XDG_CACHE_HOME="/proc/no")


def test_wrong_settings():
    expect(
        "info",
        "error: on rank 0: TUTTI_TUNING_FILE='missing': no such file",
        status=ANY_FAILURE,
        TUTTI_TUNING_FILE="missing",
    )
    expect(
        "tune -b 4K -e 64", "--minbytes 4096 must be at least 4 and at most --maxbytes 64", status=ANY_FAILURE
    )
    expect("tune --collective scan", "unknown collective 'scan'", status=ANY_FAILURE)
