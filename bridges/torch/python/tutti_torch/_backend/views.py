"""Lets the backend write to views such as x.conj() and x.conj().imag.

The memory of such a view has other values than the view itself, so PyTorch's dispatcher passes a copy to
every operator that is not declared to change its arguments. Those of torch.distributed are not, so results
would go to the copy and be lost without an error.
"""

import functools
from typing import Any

import torch
from torch import distributed

from .. import _torch_private
from .groups import tutti_backend


def _uses_tutti(argument: Any, device: torch.device) -> bool:
    if not _torch_private.is_boxed_process_group(argument):
        return False
    return tutti_backend(distributed.ProcessGroup.unbox(argument), device) is not None


def _kernel(operator: Any, key: torch.DispatchKey, keys: torch.DispatchKeySet, *arguments: object) -> object:
    device = next(filter(torch.is_tensor, _torch_private.tree_leaves(arguments))).device
    if not any(_uses_tutti(argument, device) for argument in arguments):  # other backends still get copies
        arguments = _torch_private.map_tensors(lambda tensor: tensor.resolve_conj().resolve_neg(), arguments)
    return operator.redispatch(keys.remove(key), *arguments)


@functools.cache
def pass_views_to_backend() -> torch.library.Library:
    """Registers kernels that run only for such views.

    They exist as long as the result, which the cache keeps.
    """
    library = torch.library.Library("c10d", "IMPL")
    for name in _torch_private.operator_names():
        namespace, _, short_name = name.partition("::")
        if namespace == "c10d" and "." not in short_name:
            operator = getattr(torch.ops.c10d, short_name).default
            for key in (torch.DispatchKey.Conjugate, torch.DispatchKey.Negative):
                library.impl(operator, functools.partial(_kernel, operator, key), key.name, with_keyset=True)
    return library
