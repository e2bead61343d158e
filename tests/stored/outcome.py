"""Compares what today's build makes of an item with what the item's own release has made of it.

An outcome maps some of these keys to lists:
  step   counts of steps, such as the step at which the run has continued
  names  texts, such as the shapes of the tensors; an empty one stands for a text that a release lacks
  note   other numbers in the files, or predictions
  saved  the weights right after loading
  final  the weights after a few more steps
"""

import math

RELATIVE_ERRORS = {"note": 1e-4, "saved": 1e-6}


def assert_same_outcome(found, recorded, tolerance):
    """The final weights may be off by `tolerance` times the distance that the recorded steps have covered."""
    assert found.get("step") == recorded.get("step"), (
        f"step: {found.get('step')} instead of {recorded.get('step')}"
    )
    ours, theirs = found.get("names", []), recorded.get("names", [])
    is_same = len(ours) == len(theirs) and all(old in (new, "") for new, old in zip(ours, theirs))
    assert is_same, f"names: {ours} instead of {theirs}"
    for key, allowed in RELATIVE_ERRORS.items():
        ours, theirs = found.get(key, []), recorded.get(key, [])
        assert len(ours) == len(theirs), f"{key}: {len(ours)} values instead of {len(theirs)}"
        assert math.dist(ours, theirs) <= allowed * math.hypot(*theirs), f"{key}: the values have changed"
    if "final" in recorded:
        off = math.dist(found["final"], recorded["final"]) / math.dist(recorded["saved"], recorded["final"])
        assert off <= tolerance, (
            f"final: the run ends {100 * off:.2g} % of its way from the recorded weights, "
            f"but only {100 * tolerance:g} % are allowed"
        )
