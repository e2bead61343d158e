"""The data of these programs: the help texts that are installed with Python."""

import pathlib
import sysconfig

import torch

TEXT = " ".join(pathlib.Path(sysconfig.get_path("stdlib"), "pydoc_data/topics.py").read_text().split())[
    :200_000
].encode("ascii", "ignore")


def pieces(length):
    """Returns shuffled strings for training, and 16 others for evaluation."""
    order = torch.randperm(len(TEXT) // length, generator=torch.Generator().manual_seed(0)).tolist()
    strings = [TEXT[number * length :][:length].decode() for number in order]
    return strings[16:], strings[:16]


def characters(length):
    return [torch.tensor([list(each.encode()) for each in part]) for part in pieces(length)]
