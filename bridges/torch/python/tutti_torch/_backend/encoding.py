"""Turns nested tensors, numbers and strings into bytes for another process, and back.

Pickle would let the sender run any code in the receiver, and the restricted unpickler of torch.load() has had
memory corruptions (CVE-2026-24747). So a message has only the length of a JSON text, that text, and the
raw elements of its tensors, in the order in which the text names them. In the text, a list is a type's name
followed by its arguments, and anything else stands for itself.
"""

import collections
import json
import math
from collections.abc import Callable
from typing import Any

import torch

from .._torch_private import flatten_subclass, unflatten_subclass

_LENGTH_BYTES = 8
_MAX_DIMENSIONS = 64
_SEQUENCES: dict[str, type] = {
    each.__name__: each for each in (list, tuple, set, bytes, bytearray, torch.Size)
}
_MAPPINGS = {each.__name__: each for each in (dict, collections.OrderedDict, collections.Counter)}
_DTYPES = {
    str(each): each
    for each in vars(torch).values()
    if isinstance(each, torch.dtype) and not str(each).startswith("torch.q")
}


def _name_of(kind: Any) -> str:
    return f"{kind.__module__}.{kind.__qualname__}"


def _bytes_of(tensor: torch.Tensor) -> torch.Tensor:
    """Returns the elements in row-major order. The result is a view if the tensor is contiguous."""
    return tensor.contiguous().as_strided([tensor.numel()], [1]).view(torch.uint8)


def _describe_tensor(tensor: Any, payloads: list[torch.Tensor]) -> list[object]:
    if flattened := flatten_subclass(tensor):  # such as the quantized moments of torchao's optimizers
        parts = [*flattened, tensor.shape, tensor.stride()]
        return ["subclass", _name_of(type(tensor)), *[_describe(each, payloads) for each in parts]]
    tensor = tensor.detach()
    if tensor.is_sparse:
        tensor = tensor.coalesce()
        parts = [tensor.indices(), tensor.values(), tensor.shape]
        return ["sparse", *[_describe(each, payloads) for each in parts]]
    if tensor.layout != torch.strided or tensor.is_quantized:
        raise TypeError(f"tutti cannot send a tensor of {tensor.dtype} with the layout {tensor.layout}")
    # Optimizers need their state in the memory format of the parameter.
    order = sorted(range(tensor.dim()), key=tensor.stride, reverse=True)
    if not tensor.is_meta and tensor.numel() > 0:
        payloads.append(tensor.permute(order))
    parts = [tensor.dtype, tensor.shape, order, tensor.is_meta]
    return ["tensor", *[_describe(each, payloads) for each in parts]]


def _describe(value: Any, payloads: list[torch.Tensor]) -> object:
    """Returns the JSON value, and appends the tensors whose elements must follow the text."""
    kind = type(value)
    if value is None or kind in (bool, int, float, str):
        return value
    if kind.__module__ == "numpy" and getattr(value, "ndim", None) == 0:  # schedules often produce these
        return float(value) if value.dtype.kind == "f" else _describe(value.item(), payloads)
    if kind in _SEQUENCES.values():
        return [kind.__name__, *[_describe(each, payloads) for each in value]]
    if kind in _MAPPINGS.values():
        return [kind.__name__, *[_describe(each, payloads) for item in value.items() for each in item]]
    if kind in (torch.dtype, torch.device, complex):
        return [kind.__name__, str(value)]
    if isinstance(value, torch.Tensor):
        return _describe_tensor(value, payloads)
    raise TypeError(f"tutti sends only tensors, numbers, strings and their containers, not {_name_of(kind)}")


def pack(value: object) -> bytearray:
    """Raises TypeError for a value that cannot be sent, such as a function."""
    payloads: list[torch.Tensor] = []
    text = json.dumps(_describe(value, payloads), separators=(",", ":")).encode()
    at = _LENGTH_BYTES + len(text)
    packed = bytearray(at + sum(each.nbytes for each in payloads))
    packed[:at] = len(text).to_bytes(_LENGTH_BYTES, "little") + text
    for tensor in payloads:
        place = torch.frombuffer(packed, dtype=torch.uint8, offset=at, count=tensor.nbytes)
        place.copy_(_bytes_of(tensor.cpu().resolve_conj().resolve_neg()))
        at += tensor.nbytes
    return packed


def _safe_class(name: str) -> type:
    """Accepts only classes that their package has declared safe to construct from untrusted data."""
    safe: list[Any] = torch.serialization.get_safe_globals()
    for kind in safe:
        if isinstance(kind, type) and _name_of(kind) == name:
            return kind
    raise ValueError(f"{name} is no tensor class of torch.serialization.add_safe_globals()")


def _subclass_tensor(name: str, *arguments: object) -> torch.Tensor:
    return unflatten_subclass(_safe_class(name), *arguments)


def _require_safe_classes(described: object) -> None:
    if isinstance(described, list):
        if described[0] == "subclass":
            _safe_class(described[1])
        for each in described[1:]:
            _require_safe_classes(each)


def why_unsendable(value: object) -> str:
    """Returns why pack() or unpack() would refuse a value, or an empty string. It copies no dense tensor."""
    try:
        _require_safe_classes(_describe(value, []))
    except (TypeError, ValueError) as error:
        return str(error)
    return ""


def _require_shape(shape: object) -> None:
    if type(shape) is not torch.Size or len(shape) > _MAX_DIMENSIONS:
        raise ValueError("a tensor has an invalid shape")


def _sparse_tensor(indices: torch.Tensor, values: torch.Tensor, shape: torch.Size) -> torch.Tensor:
    _require_shape(shape)
    if type(indices) is not torch.Tensor or not indices.is_cpu:
        raise ValueError("a sparse tensor has invalid indices")
    return torch.sparse_coo_tensor(indices, values, shape, device=values.device, check_invariants=True)


class _Reader:
    def __init__(self, packed: bytes | bytearray) -> None:
        self.rest = memoryview(packed)

    def take(self, size: int) -> bytearray:
        if not 0 <= size <= len(self.rest):
            raise ValueError(f"it has {len(self.rest)} more bytes, but needs {size}")
        taken = bytearray(self.rest[:size])
        self.rest = self.rest[size:]
        return taken

    def build(self, described: object) -> object:
        if not isinstance(described, list):
            return described
        kind = described[0]
        arguments = [self.build(each) for each in described[1:]]
        if kind in _SEQUENCES:
            return _SEQUENCES[kind](arguments)
        if kind in _MAPPINGS:
            return _MAPPINGS[kind](dict(zip(arguments[::2], arguments[1::2], strict=True)))
        builders: dict[str, Callable[..., object]] = {
            "complex": complex,
            "device": torch.device,
            "dtype": _DTYPES.__getitem__,
            "tensor": self._dense_tensor,
            "sparse": _sparse_tensor,
            "subclass": _subclass_tensor,
        }
        return builders[kind](*arguments)

    def _dense_tensor(
        self, dtype: torch.dtype, shape: torch.Size, order: list[int], is_meta: bool
    ) -> torch.Tensor:
        _require_shape(shape)
        # The bytes come first, so that a short message cannot allocate much.
        elements = self.take(0 if is_meta else math.prod(shape) * dtype.itemsize)
        tensor = torch.empty_permuted(shape, order, dtype=dtype, device="meta" if is_meta else "cpu")
        if elements:
            _bytes_of(tensor.permute(order)).copy_(torch.frombuffer(elements, dtype=torch.uint8))
        if dtype is torch.bool:  # other values than 0 and 1 are undefined behavior in PyTorch's kernels
            tensor.view(torch.uint8).clamp_(max=1)
        return tensor


def unpack(packed: bytes | bytearray) -> Any:
    """Tensors arrive on the CPU. Raises ValueError if pack() has not written the bytes."""
    reader = _Reader(packed)
    try:
        length = int.from_bytes(reader.take(_LENGTH_BYTES), "little")
        value = reader.build(json.loads(reader.take(length)))
        if reader.rest:
            raise ValueError(f"{len(reader.rest)} bytes are left over")
    except (ArithmeticError, AttributeError, LookupError, RuntimeError, TypeError, ValueError) as error:
        raise ValueError(f"tutti: cannot read the message of another process: {error!r:.200}") from error
    return value
