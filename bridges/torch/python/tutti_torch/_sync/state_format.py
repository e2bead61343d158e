"""The header of the state of synchronize(), and the upgrade of older states. state.py describes the rest.

The version is in the header, because torch.distributed.checkpoint cannot load a key that a checkpoint lacks.
"""

import dataclasses
import json
import re
from typing import Any, TypedDict

from .. import engine
from .._stored_format import StoredFormat

StateDict = dict[str, Any]

_FORMAT = StoredFormat("PyTorch synchronizer state", 2)


class OuterArray(TypedDict):
    """How the engine knows an array of the outer optimizer."""

    entry: str
    dtype: str


@dataclasses.dataclass(frozen=True)
class Header:
    """Says which run a state belongs to."""

    model: str = ""  # a hash of the names and shapes of the trained parameters
    layout: str = ""  # replicas and sharding
    setting: str = ""  # the method and the codec, with their defaults written out
    outer_arrays: dict[str, OuterArray] = dataclasses.field(default_factory=dict)  # those with valid values
    plan: str = ""  # of the method "auto"
    elastic: dict[str, Any] = dataclasses.field(default_factory=dict)  # the progress of a worker

    def to_json(self) -> str:
        return json.dumps(_FORMAT.stamp() | dataclasses.asdict(self))

    def replicas(self) -> int:
        """Returns the number of replicas, or 0 for an elastic run."""
        number = self.layout.partition(" ")[0]
        return int(number) if number.isdigit() else 0

    def ranks_per_replica(self) -> int:
        """Returns 1 for an elastic run, whose states have whole tensors."""
        found = re.match(r"\d+ replicas of (\d+) ranks", self.layout)
        return int(found[1]) if found else 1

    def has_codec(self) -> bool:
        return bool(engine.split_setting(self.plan or self.setting)[1])

    @classmethod
    def of(cls, state: StateDict) -> "Header":
        """Ignores unknown fields, and gives missing ones their defaults."""
        saved = json.loads(state["run"])
        return cls(**{each.name: saved[each.name] for each in dataclasses.fields(cls) if each.name in saved})


def upgraded(state: StateDict) -> StateDict:
    """Returns a state in the current version, without changing `state`.

    In version 1, the layout also has the setting, as the user has spelled it. The entries of the engine have
    a version of their own, and the engine upgrades them when it restores them.
    """
    if _FORMAT.version_of(json.loads(state["run"])) == _FORMAT.version:
        return state
    old = Header.of(state)
    layout = re.fullmatch(r"(?P<replicas>.*?) with (?P<setting>.*) (?P<sharding>\(\w+\))", old.layout)
    if not layout:
        raise ValueError(f"its layout is {old.layout!r}")
    # The engine infers omitted options from the names of its entries, which only the header tells on every
    # rank. Local SGD has always saved a peak norm together with its global model.
    names = [array["entry"] for array in old.outer_arrays.values()]
    names += ["method/peak_norm"] if "global model" in old.outer_arrays else []
    header = dataclasses.replace(
        old,
        layout=f"{layout['replicas']} {layout['sharding']}",
        setting=engine.stored_setting(engine.State({"setting": layout["setting"]} | dict.fromkeys(names, 0))),
    ).to_json()

    def upgraded_part(key: str, part: Any) -> Any:
        if not key.startswith("rank ") or not part or part[0]["run"] != state["run"]:
            return part
        # The engine needs the spelling to verify its checksum.
        return (part[0] | {"run": header, "engine": part[0]["engine"] | {"setting": layout["setting"]}},)

    replicas = {
        name: {key: upgraded_part(key, part) for key, part in replica.items()}
        for name, replica in state.items()
        if name.startswith("replica ")
    }
    return {**state, **replicas, "run": header}
