"""The state of one averager of compress(), and the upgrade of older states.

    "codec"                        a JSON string with the format, and the codec with its defaults written out
    "step", "ranks", "checksum"    these entries of tutti::Reducer::save()
    "entries"                      its other entries, as a tuple of pairs

torch.distributed.checkpoint loads only the keys that a new object has, and cannot load a key that a
checkpoint lacks. So the keys never change, and the arrays are in a tuple, which it takes as one value.
"""

import json
from typing import Any

from . import engine
from ._stored_format import StoredFormat

_FORMAT = StoredFormat("PyTorch compression state", 2)
_COUNTERS = ("step", "ranks", "checksum")


def _header_for(codec: str) -> str:
    return json.dumps(_FORMAT.stamp() | {"codec": codec})


def to_state_dict(codec: str, entries: dict[str, Any]) -> dict[str, Any]:
    return {
        "codec": _header_for(codec),
        **{name: entries[name] for name in _COUNTERS},
        "entries": tuple(item for item in entries.items() if item[0] not in _COUNTERS),
    }


def from_state_dict(state: dict[str, Any]) -> tuple[str, dict[str, Any]]:
    """Undoes to_state_dict(), also for an older version."""
    state = _upgraded(state)
    entries = {**dict(state["entries"]), **{name: state[name] for name in _COUNTERS}}
    return json.loads(state["codec"])["codec"], entries


def _upgraded(state: dict[str, Any]) -> dict[str, Any]:
    """In version 1, "codec" is the user's spelling of the codec. The engine upgrades its own entries."""
    text = state["codec"]
    if _FORMAT.version_of(json.loads(text) if text.startswith("{") else {}) == _FORMAT.version:
        return state
    setting = engine.stored_setting(engine.State({"setting": f"bsp+{text}" if text else "bsp"}))
    return state | {"codec": _header_for(engine.split_setting(setting)[1])}
