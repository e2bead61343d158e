"""The package safetensors opens every kind of saved state, and finds the right types and values in it."""

import ctypes
import json
import re
import runpy
import struct
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from programs import ROOT, TUTTI, Background, run, text_of
from safetensors import safe_open
from safetensors.torch import load_file


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return tmp_path


def entries_in(path):
    with safe_open(path, "pt") as file:
        tensors = {name: file.get_tensor(name) for name in file.keys()}  # it is not a dict
        # The outer momentum is stored in bf16, which NumPy lacks.
        arrays = {
            name: (each.float() if each.dtype == torch.bfloat16 else each).numpy()
            for name, each in tensors.items()
        }
        return arrays | file.metadata()


def test_a_checkpoint_and_its_export():
    run(
        TUTTI,
        *"train --ranks 3 --steps 7 --model none --sync local:period=4 --codec int4".split(),
        *("--output-dir", "run"),
    )
    run(TUTTI, "export", "run", "model.safetensors")
    state, model = entries_in("run/checkpoint.tutti"), entries_in("model.safetensors")
    assert (state["step"].dtype, state["step"].shape, state["step"], state["replicas"]) == (
        np.uint64,
        (),
        7,
        3,
    )
    assert (
        state["test_loss"].dtype == np.float64
        and state["options/--codec"] == "int4:block=64:feedback=on:rounding=nearest"
        and json.loads(state["data_format"])
    )
    assert len({state[f"rank/{rank}/optimizer/velocity"].tobytes() for rank in range(3)}) == 3
    assert state["method/center"].shape == (650,) and state["rank/2/method/fragment/0/exchanges"] == 1
    assert np.allclose(
        state["optimizer/velocity"],
        sum(state[f"rank/{rank}/optimizer/velocity"] for rank in range(3)) / 3,
        atol=1e-6,
    )
    assert model["0.weight"].shape == (10, 64) and np.array_equal(
        np.append(model["0.weight"], model["0.bias"]), state["parameters"]
    )


def test_a_state_of_the_c_api(folder):
    c = SimpleNamespace(**runpy.run_path(ROOT / "tests/c_api/binding.py"))
    weights = np.arange(6, dtype=np.float32)

    def save(comm, _):
        tensor = c.struct("tensor", count=6, values=weights.ctypes.data)
        sync = c.call(
            "sync_create", comm, tensor, 1, c.struct("sync_config", method=b"local:outer-momentum=0.5")
        )
        c.call("sync_next", sync, 1, c.struct("request"))
        (folder / "state").write_bytes(ctypes.string_at(*c.call("sync_save", sync, 0)))
        c.call("sync_free", ctypes.c_void_p(sync))

    c.on_ranks(1, save)
    state = entries_in("state")
    assert (
        state["step"] == 0
        and state["rank/0/checksum"].dtype == np.uint64
        and np.array_equal(state["method/center"], weights)
    )


def test_the_file_of_a_registry():
    with Background(TUTTI, "registry", "--port", 0, "--output-dir", "registry") as registry:
        try:
            registry.wait_for("log", r"listening on .*\n")
            port = re.search(r"listening on .*:(\d+)", text_of("log"))[1]
            run(
                TUTTI,
                *"train --steps 40 --model none".split(),
                *("--sync", f"registry:address=localhost:{port}", "--output-dir", "run"),
            )
        finally:
            registry.terminate()
        registry.finish(0)
    state = entries_in("registry/registry.tutti")
    assert (
        state["version"] > 0
        and state["identity/0/name"] == "model"
        and state["parameters"].shape == (650,)
        and state["parameters"].any()
    )


@pytest.mark.parametrize(
    ("model", "activation"), [("lenet", "relu"), ("lenet:9", "tanh"), ("7,5", "tanh"), ("none", "relu")]
)
def test_an_exported_model_loads_into_the_sequential_of_its_metadata(model, activation):
    images = torch.randint(256, (40, 1, 16, 16), dtype=torch.uint8, generator=torch.manual_seed(1))
    for part in ("train", "t10k"):
        Path(f"{part}-images-idx3-ubyte").write_bytes(
            struct.pack(">4i", 2051, 40, 16, 16) + images.numpy().tobytes()
        )
        Path(f"{part}-labels-idx1-ubyte").write_bytes(struct.pack(">2i", 2049, 40) + bytes(range(4)) * 10)
    run(
        TUTTI, *f"train --data . --model {model} --activation {activation} --steps 3 --output-dir run".split()
    )
    run(TUTTI, "export", "run", "model.safetensors")
    layers = entries_in("model.safetensors")["tutti.layers"]
    sequential = eval(f"Sequential({layers})", dict(vars(torch.nn)))
    sequential.load_state_dict(load_file("model.safetensors"))
    rows = run(TUTTI, "predict", "run", "--data", "t10k-images-idx3-ubyte").split()[1:]
    expected = torch.tensor([[float(cell) for cell in row.split(",")[1:]] for row in rows])
    inputs = images if model.startswith("lenet") else images.flatten(1)
    torch.testing.assert_close(sequential(inputs / 255).softmax(1), expected, atol=1e-5, rtol=0)
