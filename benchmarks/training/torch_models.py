"""Models of tutti in PyTorch, with their weights and samples, for comparisons of the two."""

import csv
import gzip
import json
import os
import struct

import torch
from measuring.datasets import installed
from torch import distributed, nn


def read_weights(path):
    """Returns the tensors that `tutti export` has written, by name, in the order of a torch.nn.Sequential."""
    with open(path, "rb") as file:
        header = json.loads(file.read(struct.unpack("<Q", file.read(8))[0]))
        values = torch.frombuffer(bytearray(file.read()), dtype=torch.float32)
    header.pop("__metadata__")
    return {
        name: values[tensor["data_offsets"][0] // 4 : tensor["data_offsets"][1] // 4]
        .view(tensor["shape"])
        .clone()
        for name, tensor in sorted(
            header.items(), key=lambda item: (int(item[0].split(".")[0]), item[0].endswith("bias"))
        )
    }


def read_samples(data="digits"):
    """Returns images and labels for training, and for testing.

    `data` is `digits`, `fashion-mnist`, or a folder with the files of MNIST.
    """
    if data == "digits":
        with gzip.open(
            os.path.join(os.path.dirname(__file__), "../../tools/data/digits.csv.gz"), "rt"
        ) as file:
            rows = torch.tensor([[float(value) for value in row] for row in csv.reader(file)])
        rows = rows[torch.randperm(len(rows), generator=torch.Generator().manual_seed(1))]
        test = len(rows) // 5
        x, y = rows[:, :-1].view(-1, 1, 8, 8) / 16, rows[:, -1].long()
        return (x[test:], y[test:]), (x[:test], y[:test])
    if data == "fashion-mnist":
        data = installed(data)

    def part(name):
        arrays = []
        for kind, offset in (("images-idx3", 16), ("labels-idx1", 8)):
            path = f"{data}/{name}-{kind}-ubyte"
            with gzip.open(path + ".gz") if os.path.exists(path + ".gz") else open(path, "rb") as file:
                content = file.read()
            shape = struct.unpack(f">{content[3]}I", content[4:offset])
            arrays.append(torch.frombuffer(bytearray(content[offset:]), dtype=torch.uint8).view(shape))
        return arrays[0].unsqueeze(1).float() / 255, arrays[1].long()

    return part("train"), part("t10k")


def make_model(shapes):
    """Creates a network from the shapes of its weights: dense layers, or a LeNet if the first one is a
    convolution."""
    layers = [nn.Flatten()] if len(shapes[0]) == 2 else []
    for index, shape in enumerate(shapes):
        if len(shape) == 4:
            layers += [
                nn.Conv2d(shape[1], shape[0], shape[2], padding=2 if index == 0 else 0),
                nn.ReLU(),
                nn.MaxPool2d(2),
            ]
            if index == 1:
                layers.append(nn.Flatten())
        else:
            layers.append(nn.Linear(shape[1], shape[0]))
            if index + 1 < len(shapes):
                layers.append(nn.ReLU())
    return nn.Sequential(*layers)


def load_model(weights):
    """Creates the network of tutti that has these weights."""
    model = make_model([tensor.shape for tensor in weights.values() if tensor.dim() > 1])
    model.load_state_dict(dict(zip(model.state_dict(), weights.values())))
    return model


def average_of_ones():
    """Returns what reduce_scatter computes as the average of ones, by which the loss of a model with
    fully_shard must be divided.

    With Gloo, PyTorch 2.7 adds gradients where it should average them.
    """
    average = torch.empty(1)
    distributed.reduce_scatter_tensor(
        average, torch.ones(distributed.get_world_size()), op=distributed.ReduceOp.AVG
    )
    return average.item()
