"""Runs a script on PyTorch's real code for CUDA and on the PTX of tutti's kernels, without a GPU: on_cuda.py
SCRIPT [ARGUMENTS]

The stand-ins of tests/gpu/ptx must be preloaded, as cuda_test.py does. They cannot run PyTorch's own kernels,
so each of its operators waits for its stream, and is then computed on the CPU in the same memory.
"""

import collections
import ctypes
import os
import runpy
import sys

import torch
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves, tree_map

_stand_ins = ctypes.CDLL(None)
_WITHOUT_KERNEL = {
    "empty",
    "empty_like",
    "empty_strided",
    "new_empty",
    "new_empty_strided",
    "record_stream",
    "set_",
    "resize_",
    "lift_fresh",
    "_local_scalar_dense",
    "is_pinned",
    "_pin_memory",
    "_unsafe_view",
    "is_same_size",
    "is_set_to",
}
Counts = collections.namedtuple(
    "Counts", "pcie_bytes pageable_bytes waits allocated_bytes nccl_bytes nccl_calls nccl_communicators"
)


def counts():
    """Returns the totals of this process so far."""
    numbers = (ctypes.c_uint64 * len(Counts._fields))()
    _stand_ins.tutti_test_counts(numbers)
    return Counts(*numbers)


def _alias_on_cpu(tensor):
    storage = tensor.untyped_storage()
    memory = torch._C._construct_storage_from_data_pointer(
        storage.data_ptr(), torch.device("cpu"), storage.nbytes()
    )
    return torch.empty(0, dtype=tensor.dtype).set_(
        memory, tensor.storage_offset(), tensor.shape, tensor.stride()
    )


def _copy_over_pcie(target, source, non_blocking):
    """Returns `target`.

    Only a copy between dense tensors of one type needs no kernel, so it is converted on the device.
    """
    if source.is_cuda:
        return target.copy_(
            _compute(
                torch.ops.aten._to_copy.default,
                (source,),
                {"memory_format": torch.contiguous_format, "dtype": target.dtype},
            ),
            non_blocking,
        )
    dense = torch.empty(source.shape, dtype=source.dtype, device=target.device).copy_(
        source.contiguous(), non_blocking
    )
    return _compute(torch.ops.aten.copy_.default, (target, dense), {})


def _compute(operator, arguments, keywords):
    _stand_ins.tutti_test_begin_operator(ctypes.c_void_p(torch.cuda.current_stream().cuda_stream))
    originals = {}

    def to_cpu(value):
        if isinstance(value, torch.device):
            return torch.device("cpu")
        if torch.is_tensor(value) and value.is_cuda:
            alias = _alias_on_cpu(value)
            originals[id(alias)] = alias, value
            return alias
        return value

    def to_gpu(value):
        if not torch.is_tensor(value):
            return value
        if id(value) in originals:
            return originals[id(value)][1]
        result = torch.empty_strided(value.shape, value.stride(), dtype=value.dtype, device="cuda")
        _alias_on_cpu(result).copy_(value)
        return result

    return tree_map(to_gpu, operator(*tree_map(to_cpu, arguments), **tree_map(to_cpu, keywords)))


class _OperatorsOnCpu(TorchDispatchMode):
    def __torch_dispatch__(self, operator, types, arguments=(), keywords=None):
        if any(each.__name__ == "DTensor" for each in types):
            return NotImplemented
        keywords, name = keywords or {}, operator.overloadpacket.__name__
        places = [
            getattr(each, "device", each).type
            for each in tree_leaves((arguments, keywords))
            if isinstance(each, (torch.Tensor, torch.device))
        ]
        needs_kernel = (
            operator.namespace in ("aten", "fsdp")
            and not operator.is_view
            and torch.Tag.inplace_view not in operator.tags
        )
        if (
            "cuda" not in places
            or "meta" in places
            or not needs_kernel
            or name in _WITHOUT_KERNEL
            or torch._guards.active_fake_mode()
        ):
            return operator(*arguments, **keywords)
        if "cpu" in places and name == "copy_":
            return _copy_over_pcie(*arguments[:2], any(arguments[2:]))
        if "cpu" in places and name == "_to_copy":
            target = torch.empty(
                arguments[0].shape, dtype=keywords.get("dtype", arguments[0].dtype), device=keywords["device"]
            )
            return _copy_over_pcie(target, arguments[0], keywords.get("non_blocking", False))
        return _compute(operator, arguments, keywords)


if __name__ == "__main__":
    sys.modules["on_cuda"] = sys.modules[__name__]
    os.environ.pop("LOCAL_WORLD_SIZE", None)  # each process has a GPU of its own, which it knows as number 0
    _stand_ins.tutti_test_start_device()
    sys.argv.pop(0)
    with _OperatorsOnCpu():
        runpy.run_path(sys.argv[0], run_name="__main__")
