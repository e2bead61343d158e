"""Sends nested tensors, numbers and strings to other ranks. The object collectives of torch.distributed would unpickle what a peer has
sent, and so let it run any code in this process."""
import collections
import copy
import functools
import hashlib
import io
import operator
import pickle

import torch
from torch import distributed

_PLAIN_TYPES = (bool, int, float, str, type(None))
_OMITTED = "tutti: an object that was not sent, with the hash "


def _save(value):
    packed = io.BytesIO()
    torch.save(value, packed)
    return packed.getvalue()


def _can_be_sent(value):
    if type(value) in _PLAIN_TYPES or torch.is_tensor(value):
        return True
    try:
        unpack(_save(value))
    except pickle.UnpicklingError:
        return False
    return True


def _is_mark(value):
    return isinstance(value, str) and value.startswith(_OMITTED)


def _map_leaves(function, value, path=()):
    """Returns a copy of nested containers in which each other value is replaced by function(value, path of keys and indices).

    A dict whose keys cannot be sent counts as one value.
    """
    if type(value) in (dict, collections.OrderedDict) and all(map(_can_be_sent, value)):
        mapped = copy.copy(value)  # the state_dict of a module has an attribute, too
        mapped.update((key, _map_leaves(function, each, (*path, key))) for key, each in value.items())
        return mapped
    if type(value) in (list, tuple):
        return type(value)(_map_leaves(function, each, (*path, index)) for index, each in enumerate(value))
    return function(value, path)


def _without_numpy(value):
    """Replaces the scalars of NumPy, which schedules often produce, by equal Python numbers. torch.load(weights_only=True) refuses them."""
    return _map_leaves(lambda leaf, _: leaf.item() if type(leaf).__module__ == "numpy" and getattr(leaf, "ndim", None) == 0 else leaf, value)


def omit_objects(value):
    """Replaces what unpack() would refuse, such as an enum or the lists of a configuration library, by a mark."""
    return _map_leaves(lambda leaf, _: leaf if _can_be_sent(leaf) else _OMITTED + hashlib.sha256(_save(leaf)).hexdigest(), _without_numpy(value))


def differing_objects(values):
    """Returns the paths at which results of omit_objects() have omitted something else than the first of them."""
    def marks_of(value):
        marks = set()
        _map_leaves(lambda leaf, path: _is_mark(leaf) and marks.add((path, leaf)), value)
        return marks

    first, *others = map(marks_of, values)
    return sorted({"/".join(map(str, path)) for marks in others for path, _ in marks - first})


def fill_in_objects(value, source):
    """Replaces each mark of omit_objects() by what `source` has in the same place."""
    return _map_leaves(lambda leaf, path: functools.reduce(operator.getitem, path, source) if _is_mark(leaf) else leaf, value)


def pack(value):
    return _save(_without_numpy(value))


def unpack(packed):
    """Runs no code of the sender. Tensors arrive on the CPU."""
    return torch.load(io.BytesIO(packed), map_location="cpu", weights_only=True)


def _pack_on_all_ranks(value, group):
    """Returns this rank's value as a tensor that has the same length on all ranks, and the length of each rank's own bytes."""
    device = "cpu" if torch.device("cpu") in group._device_types else group._device_types[0]
    own = torch.frombuffer(bytearray(pack(value)), dtype=torch.uint8)
    sizes = torch.empty(group.size(), dtype=torch.int64, device=device)
    distributed.all_gather_into_tensor(sizes, torch.tensor([own.numel()], device=device), group=group)
    return torch.nn.functional.pad(own, (0, int(sizes.max()) - own.numel())).to(device), sizes.tolist()


def _unpack_tensor(tensor, size):
    packed = bytearray(size)  # Tensor.numpy() would need NumPy
    torch.frombuffer(packed, dtype=torch.uint8).copy_(tensor[:size])
    return unpack(packed)


def broadcast_value(value, source, group):
    """Returns the value of the rank `source` of the group."""
    is_source = group.rank() == source
    tensor, sizes = _pack_on_all_ranks(value if is_source else None, group)
    distributed.broadcast(tensor, distributed.get_global_rank(group, source), group)
    return value if is_source else _unpack_tensor(tensor, sizes[source])


def all_gather_values(value, group):
    tensor, sizes = _pack_on_all_ranks(value, group)
    parts = [torch.empty_like(tensor) for _ in sizes]
    distributed.all_gather(parts, tensor, group)
    return list(map(_unpack_tensor, parts, sizes))


def gather_values(value, group):
    """Returns the values of all ranks on rank 0 of the group, and None on the others."""
    tensor, sizes = _pack_on_all_ranks(value, group)
    parts = [torch.empty_like(tensor) for _ in sizes] if group.rank() == 0 else None
    distributed.gather(tensor, parts, distributed.get_global_rank(group, 0), group)
    return parts and list(map(_unpack_tensor, parts, sizes))
