"""Finds the functions that write and read each kind of item, and calls them in the right place."""

import contextlib
import importlib
import os

from private_node import on_private_node

from stored.corpus import CORPUS, copy_files, read_outcome
from stored.outcome import assert_same_outcome

# The module has write_KIND(item), which writes files into the working directory, and read_KIND(item), which
# returns their outcome. Modules are imported on demand, since some need PyTorch.
MODULES = {
    "train": "train_items",
    "partial": "train_items",
    "journal": "train_items",
    "registry": "train_items",
    "elastic": "store_items",
    "finished": "store_items",
    "etcd": "store_items",
    "profile": "measurement_items",
    "report": "measurement_items",
    "c": "library_items",
    "cpp": "library_items",
    "elsewhere": "library_items",
    "torch": "pytorch_items",
    "huggingface": "framework_items",
    "lightning": "framework_items",
}


def function_for(verb, item):
    return getattr(importlib.import_module(f"stored.{MODULES[item.kind]}"), f"{verb}_{item.kind}")


@contextlib.contextmanager
def working_in(directory):
    before = os.getcwd()
    os.chdir(directory)
    try:
        yield
    finally:
        os.chdir(before)


def write(item, directory):
    """The private node keeps the name and the addresses of this machine out of the files."""
    with working_in(directory):
        on_private_node("node1", function_for("write", item), item)


def read(item, source, directory):
    """Returns the outcome of the files in `source`, of which it changes only a copy in `directory`."""
    copy_files(source, directory)
    function = function_for("read", item)
    # A worker calls the ports that an old store names, which other programs may use by now.
    has_addresses = MODULES[item.kind] == "store_items" or item.api == "elastic" or item.kind == "registry"
    with working_in(directory):
        return on_private_node("node2", function, item) if has_addresses else function(item)


def check(release, item, directory):
    source = CORPUS / release / item.name
    assert_same_outcome(read(item, source, directory), read_outcome(source), item.tolerance)
