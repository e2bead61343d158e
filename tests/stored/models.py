"""Reads what a run of `tutti train` has left, through the commands and files that users have."""

import json
import struct
import tempfile
from pathlib import Path
from typing import NamedTuple

from programs import TUTTI, run


class Model(NamedTuple):
    weights: list[float]
    names: list[str]  # each tensor with its shape, and then the layers


def exported(checkpoint):
    with tempfile.TemporaryDirectory() as directory:
        run(TUTTI, "export", checkpoint, file := Path(directory, "model.safetensors"))
        data = file.read_bytes()
    start = 8 + struct.unpack_from("<Q", data)[0]
    header = json.loads(data[8:start])
    layers = header.pop("__metadata__", {}).get("tutti.layers", "")
    weights, names = [], []
    for name, entry in sorted(header.items()):
        begin, end = entry["data_offsets"]
        weights += struct.unpack_from(f"<{(end - begin) // 4}f", data, start + begin)
        names.append(f"{name} {entry['shape']}")
    return Model(weights, [*names, layers])


def records_in(file):
    return [json.loads(line) for line in Path(file).read_text().splitlines()]


def continued(directory, saved):
    """Returns the outcome of a run with --log-steps, which has started from the weights `saved`."""
    steps = len(records_in(f"{directory}/steps.jsonl"))
    return {"saved": saved, "step": [steps], "final": exported(directory).weights}
