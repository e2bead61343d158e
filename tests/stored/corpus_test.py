"""Checks that the corpus is complete and unchanged, and that a wrong outcome is noticed."""

import math

import pytest
from programs import CONFIG

from stored.corpus import CHECKSUMS, CORPUS, ITEMS, RELEASES, checksums_of, release_of
from stored.outcome import assert_same_outcome

RECORDED = {"step": [6], "names": ["w"], "note": [2.0], "saved": [1.0, 1.0], "final": [1.0, 11.0]}


def test_the_latest_release_has_its_files():
    assert release_of(CONFIG.version) in RELEASES, "see 'Making a release' in CONTRIBUTING.md"


@pytest.mark.parametrize("release", RELEASES)
def test_the_files_of_a_release_are_known_and_unchanged(release):
    items = [path for path in (CORPUS / release).iterdir() if path.is_dir()]
    assert {path.name for path in items} <= {item.name for item in ITEMS}
    found = [line for path in items for line in checksums_of(path)]
    assert set(found) == set((CORPUS / release / CHECKSUMS).read_text().splitlines())


@pytest.mark.parametrize(
    "key, values",
    [
        ("step", [7]),
        ("names", []),
        ("names", ["v"]),
        ("names", [""]),
        ("note", [2.001]),
        ("saved", [1.0]),
        ("saved", [1.0, 1.00001]),
        ("saved", [1.0, math.nan]),
        ("final", [1.11, 11.0]),
        ("final", [1.0, math.nan]),
    ],
)
def test_a_wrong_outcome_is_noticed(key, values):
    assert_same_outcome(RECORDED | {"final": [1.09, 11.0]}, RECORDED, 0.01)
    with pytest.raises(AssertionError, match=f"^{key}: "):
        assert_same_outcome(RECORDED | {key: values}, RECORDED, 0.01)
