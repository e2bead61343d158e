"""A journal of `tutti train` is replayed with other spellings, and by releases with other options."""

import json
from pathlib import Path

import pytest
from jobs import hash_in, train
from programs import run

RECORDED = "--sync async:merge=mean --codec int8:block=64 --lr 0.05 --weight-decay 0.01"


def trained(options, *more, status=0):
    return run(*train("--ranks", 2, "--steps", 12, *options.split(), *more), status=status)


def replayed(options, status=0):
    return trained(options, "--replay", "first/journal.jsonl", "--output-dir", "", status=status)


def edit_header(edit):
    journal = Path("first/journal.jsonl")
    first, rest = journal.read_text().split("\n", 1)
    edit(header := json.loads(first))
    journal.write_text(f"{json.dumps(header)}\n{rest}")


@pytest.fixture
def recorded_hash():
    return hash_in(trained(RECORDED, "--output-dir", "first"))


def test_omitted_options_get_their_recorded_values_and_others_must_mean_the_same(recorded_hash):
    # For a release with other defaults, the same command omits values that differ from its own.
    for options in ("--sync async", "--sync async:quorum=1:merge=mean+int8:feedback=off"):
        assert hash_in(replayed(options)) == recorded_hash
    for options, reason in {
        "--sync async:merge=sum": "that run had the method 'async:merge=mean+int8:block=64'",
        "--sync async --lr 0.1": "that run had --lr '0.05', and this one has '0.1'",
    }.items():
        assert reason in replayed(options, status=2)


def test_an_option_that_the_recording_release_lacked_must_have_its_default(recorded_hash):
    edit_header(lambda header: header["options"].pop("--warmup-steps"))
    assert hash_in(replayed(RECORDED)) == recorded_hash
    assert "that run had no --warmup-steps" in replayed(f"{RECORDED} --warmup-steps 3", status=2)


def test_the_format_of_0_5_is_replayed_and_a_newer_one_is_refused(recorded_hash):
    def as_in_0_5(header):
        assert (header.pop("kind"), header["format"]) == ("journal", 6) and header.pop("release")
        assert "rounding=nearest" in header["options"]["codec"]
        header["format"] = 5
        header["options"] |= dict.fromkeys(("--sync", "method"), "async:merge=mean")
        header["options"] |= dict.fromkeys(("--codec", "codec"), "int8:block=064")

    edit_header(as_in_0_5)
    assert hash_in(replayed(RECORDED)) == recorded_hash
    edit_header(lambda header: header.update(format=7, release="9.0.0"))
    assert "the journal was written by a newer release of tutti (9.0.0)" in replayed(RECORDED, status=2)
