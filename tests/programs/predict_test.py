"""Tests `tutti predict` and `tutti export`: NumPy computes the exported models and gets the same outputs."""

import csv
import json
import os
import struct

import numpy as np
import pytest
from programs import TUTTI, execute


def output_of(*arguments):
    result = execute(TUTTI, *arguments)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


def load_safetensors(path):
    """Reads a file as its specification says: the length of the header, the header, and the data."""
    with open(path, "rb") as file:
        header = json.loads(file.read(struct.unpack("<Q", file.read(8))[0]))
        data = file.read()
    metadata = header.pop("__metadata__")
    tensors = {}
    for name, entry in header.items():
        begin, end = entry["data_offsets"]
        tensors[name] = np.frombuffer(data[begin:end], np.float32).reshape(entry["shape"]).astype(np.float64)
    return tensors, json.loads(metadata["tutti.inputs"])


def convolve(images, weight, bias, padding):
    """Convolves samples × channels × rows × columns, as torch.nn.Conv2d does."""
    images = np.pad(images, ((0, 0), (0, 0), (padding, padding), (padding, padding)))
    size = weight.shape[2]
    windows = np.lib.stride_tricks.sliding_window_view(images, (size, size), axis=(2, 3))
    return np.einsum("ncyxij,fcij->nfyx", windows, weight) + bias[None, :, None, None]


def pool(images):
    samples, channels, rows, columns = images.shape
    images = images[:, :, : rows // 2 * 2, : columns // 2 * 2]
    return images.reshape(samples, channels, rows // 2, 2, columns // 2, 2).max(axis=(3, 5))


def dense(tensors, layer, x):
    return x @ tensors[f"{layer}.weight"].T + tensors[f"{layer}.bias"]


def forward(tensors, x, activation, side=0):
    """Computes dense layers with an activation between them.

    For LeNet, `side` is the number of rows of an image.
    """
    layers = sorted({int(name.split(".")[0]) for name in tensors if not name.startswith("block")})
    if side > 0:
        assert layers == [0, 3, 7, 9, 11], "these are not the numbers of a torch.nn.Sequential with a Flatten"
        x = x.reshape(len(x), 1, side, side)
        for layer, padding in ((layers.pop(0), 2), (layers.pop(0), 0)):
            x = pool(activation(convolve(x, tensors[f"{layer}.weight"], tensors[f"{layer}.bias"], padding)))
        x = x.reshape(len(x), -1)
    x = dense(tensors, layers[0], x)
    for block in range(sum(name.endswith(".0.weight") for name in tensors if name.startswith("block"))):
        x = x + dense(tensors, f"block{block}.1", activation(dense(tensors, f"block{block}.0", x)))
    for layer in layers[1:]:
        x = dense(tensors, layer, activation(x) if not any(n.startswith("block") for n in tensors) else x)
    return x


def recurrent(tensors, x, side):
    """Computes torch.nn.LSTMCell or RNNCell for each row of the images, and a dense layer."""
    weight = np.hstack([tensors["0.weight_ih"], tensors["0.weight_hh"]])
    h = c = np.zeros((len(x), weight.shape[1] - side))
    for row in np.split(x, side, axis=1):
        sums = np.hstack([row, h]) @ weight.T + tensors["0.bias_ih"] + tensors["0.bias_hh"]
        if sums.shape == h.shape:
            h = np.tanh(sums)
            continue
        i, f, g, o = np.split(sums, 4, axis=1)
        c = c / (1 + np.exp(-f)) + np.tanh(g) / (1 + np.exp(-i))
        h = np.tanh(c) / (1 + np.exp(-o))
    return dense(tensors, 1, h)


def softmax(x):
    x = np.exp(x - x.max(axis=1, keepdims=True))
    return x / x.sum(axis=1, keepdims=True)


def compare(name, expected, results):
    expected = np.asarray(expected)
    results = np.asarray(results, dtype=np.float64)
    assert expected.shape == results.shape, name
    assert np.abs(expected - results).max() < 1e-5, name


def relu(x):
    return np.maximum(x, 0)


@pytest.mark.parametrize(
    "model, activation, function, loss",
    [
        ("16,8", "relu", relu, "cross_entropy"),
        ("none", "relu", relu, "cross_entropy"),
        ("8", "tanh", np.tanh, "squared"),
        ("residual:8x2", "relu", relu, "cross_entropy"),
    ],
)
def test_table(model, activation, function, loss):
    """Trains on a table with a header, and predicts rows with other columns in another order."""
    generator = np.random.default_rng(1)
    table = generator.normal(10, 3, (300, 3))
    with open("train.csv", "w") as file:
        file.write("a,b,c,kind\n")
        for a, b, c in table:
            kind = 100000 + 5000 * a + 10000 * b if loss == "squared" else ("long" if a + b > 20 else "short")
            file.write(f"{a},{b},{c},{kind}\n")
    rate = "0.03"
    output_of(
        "train",
        *("--data", "train.csv", "--model", model, "--activation", activation, "--loss", loss),
        *("--lr", rate, "--epochs", "4"),
    )
    output_of("export", "latest", "model.safetensors")
    tensors, inputs = load_safetensors("model.safetensors")
    new = generator.normal(10, 3, (50, 3))
    with open("new.csv", "w") as file:
        file.write("c,a,b\n" + "".join(f"{c},{a},{b}\n" for a, b, c in new))
    outputs = forward(tensors, (new - inputs["mean"]) / inputs["scale"], function)
    rows = list(csv.reader(output_of("predict", "latest", "--data", "new.csv").splitlines()))
    if loss == "squared":
        assert rows[0] == ["kind"], rows[0]
        compare(
            f"regression {model}", outputs / 1e6, [[float(value) / 1e6 for value in row] for row in rows[1:]]
        )
        truth = 100000 + 5000 * new[:, 0] + 10000 * new[:, 1]
        assert np.sqrt(np.mean((outputs[:, 0] - truth) ** 2)) < 10000, (
            "the outputs are not in the unit of the target"
        )
        return
    assert rows[0] == ["class", "long", "short"], rows[0]
    compare(f"{model} {activation}", softmax(outputs), [row[1:] for row in rows[1:]])
    assert [row[0] for row in rows[1:]] == [rows[0][1 + best] for best in outputs.argmax(axis=1)]


def write_idx(path, values):
    with open(path, "wb") as file:
        file.write(struct.pack(f">BBBB{values.ndim}I", 0, 0, 8, values.ndim, *values.shape))
        file.write(values.astype(np.uint8).tobytes())


def test_images():
    """Trains models for images on random ones with a bright upper or lower half."""
    generator = np.random.default_rng(2)
    os.mkdir("images")
    for part, samples in (("train", 200), ("t10k", 40)):
        labels = generator.integers(0, 2, samples)
        images = generator.integers(0, 100, (samples, 14, 14))
        for image, label in zip(images, labels):
            image[7 * label : 7 * label + 7] += 100
        write_idx(f"images/{part}-images-idx3-ubyte", images)
        write_idx(f"images/{part}-labels-idx1-ubyte", labels)
    for model in ("lenet", "lstm:5", "rnn:6"):
        output_of("train", "--data", "images", "--model", model, "--lr", "0.01", "--epochs", "2")
        output_of("export", "latest", "images.safetensors")
        tensors, inputs = load_safetensors("images.safetensors")
        x = (images.reshape(len(images), -1) - inputs["mean"]) / inputs["scale"]
        rows = list(
            csv.reader(output_of("predict", "latest", "--data", "images/t10k-images-idx3-ubyte").splitlines())
        )
        outputs = forward(tensors, x, relu, side=14) if model == "lenet" else recurrent(tensors, x, side=14)
        compare(model, softmax(outputs), [row[1:] for row in rows[1:]])


@pytest.mark.parametrize("name", ["model.onnx", "model.pt"])
def test_export_refuses_the_extensions_of_other_formats(name):
    result = execute(TUTTI, "export", "latest", name)
    assert result.returncode == 2 and "exports only safetensors" in result.stderr
