"""The buffers that all ranks take from one rank, as under DistributedDataParallel.

The engine copies them between replicas; see buffer_exchange.hpp. This file shows them to the
engine, tells cheaply which are constant, and copies them inside a replica.
"""

import ctypes
import warnings
import weakref
import zlib
from collections.abc import Iterator

import torch
from torch import distributed

from .. import _torch_private
from .._backend.groups import all_gather_numbers, assign, group_of_tutti, is_dtensor, local
from .parallelism import Parallelism

FLOATS = (torch.float32, torch.bfloat16, torch.float16)

_STATISTICS = ("running_mean", "running_var", "num_batches_tracked")
_SMALL_BYTES = 2**16  # a buffer up to this size in host memory is compared in every check
_MAX_CHECKS_WITHOUT_READING = 256
_CHANGED = -1  # in place of a checksum


def checksum_of(tensor: torch.Tensor) -> int:
    values = tensor.detach().cpu().contiguous()
    return zlib.crc32((ctypes.c_char * values.nbytes).from_address(values.data_ptr()))


def dense_buffers(parallelism: Parallelism) -> Iterator[tuple[str, torch.nn.Module, str]]:
    """Yields the full name, the module and the key of each buffer that tutti can copy."""
    for prefix, module in parallelism.module.named_modules():
        for key, buffer in module.named_buffers(recurse=False):
            name = f"{prefix}.{key}".lstrip(".")
            is_dense = buffer.layout == torch.strided and not buffer.is_meta
            if is_dense and name not in parallelism.ignored:
                yield name, module, key


class Buffer:
    """One buffer of a module, which may rebind it.

    The engine has only fp32. So a buffer of a type that fp32 cannot hold travels as its bits, with
    up to 16 in each value. A flag precedes the values, which is 0 if the buffer has lost its size
    or type, as a cache does that grows. Such a buffer is neither read nor written.
    """

    def __init__(self, module: torch.nn.Module, key: str) -> None:
        self._module = module
        self._key = key
        self._layout = self._current_layout()
        self.count = 1 + len(self._words_of(local(self._tensor()).detach().contiguous()))
        self._is_source_intact = False
        self.checksum = _CHANGED  # of the values at the start of the run, if they have stayed
        self._checks = 0
        self._seen_tensor: weakref.ref[torch.Tensor] | None = None
        self._seen_stamp: tuple[int, int, int] | None = None

    def get(self) -> torch.Tensor | None:
        return getattr(self._module, self._key, None)

    def _tensor(self) -> torch.Tensor:
        """The buffer must be intact."""
        return getattr(self._module, self._key)

    def _current_layout(self) -> tuple[int, torch.dtype] | None:
        values = self.get()
        return None if values is None else (local(values).numel(), values.dtype)

    def is_intact(self) -> bool:
        return self._current_layout() == self._layout

    @staticmethod
    def _words_of(dense: torch.Tensor) -> torch.Tensor:
        values = dense.as_strided([dense.numel()], [1])
        if dense.dtype in FLOATS:
            return values
        return values.view(torch.uint8 if dense.element_size() == 1 else torch.int16)

    def read(self, offset: int, view: torch.Tensor) -> None:
        if not self.is_intact():
            view.zero_()
            return
        if offset == 0:
            view[:1].fill_(1)
            view = view[1:]
        words = self._words_of(self._tensor().detach().contiguous())
        view.copy_(words[max(offset - 1, 0) :][: len(view)])

    def write(self, offset: int, view: torch.Tensor) -> None:
        """The engine writes a whole buffer, in consecutive chunks."""
        if offset == 0:
            self._is_source_intact = bool(view[:1].cpu())
            view = view[1:]
        if not self._is_source_intact or not self.is_intact():
            return
        self.checksum = _CHANGED
        with torch.inference_mode(self._tensor().is_inference()):
            target = self._tensor().data  # as in DDP, a retained graph must not notice the write
            dense = target.contiguous()
            self._words_of(dense)[max(offset - 1, 0) :][: len(view)].copy_(view)
            if dense is not target:
                assign(target, dense)

    def broadcast(self, group: distributed.ProcessGroup) -> None:
        """Copies the values of the group's first rank, through host memory."""
        values = torch.empty(self.count, dtype=torch.float32, device="cpu")
        if group.rank() == 0:
            self.read(0, values)
        distributed.broadcast(values, distributed.get_global_rank(group, 0), group)
        if group.rank() > 0:
            self.write(0, values)

    def assume_constant(self) -> None:
        self.checksum = checksum_of(self._tensor()) if self.is_intact() else _CHANGED
        self._checks = 0

    def check(self, changed_buffers: int) -> None:
        """Finds out whether the values have changed, without reading a large or GPU buffer often.

        The version counter misses writes through `.data`. So the values are also read at growing
        intervals, and whenever the model's count of `changed_buffers` has risen.
        """
        if self.checksum == _CHANGED or not self.is_intact():
            self.checksum = _CHANGED
            return
        values = self._tensor()
        version = 0 if values.is_inference() else _torch_private.version_counter(values)
        stamp = (values.data_ptr(), version, changed_buffers)
        is_rebound = self._seen_tensor is None or self._seen_tensor() is not values
        is_touched = is_rebound or stamp != self._seen_stamp
        self._seen_stamp = stamp
        self._seen_tensor = weakref.ref(values)
        self._checks += 1
        is_due = self._checks.bit_count() == 1 or self._checks % _MAX_CHECKS_WITHOUT_READING == 0
        is_cheap = values.is_cpu and values.nbytes <= _SMALL_BYTES
        if (is_touched or is_due or is_cheap) and checksum_of(values) != self.checksum:
            self.checksum = _CHANGED


class Buffers:
    """Sorts the buffers of a model. The constructor is collective within a replica.

    Attributes:
        copied: A Buffer for each name that all ranks take from one rank. DTensors have none.
        statistics: The names of the running statistics of normalization layers.
        private: The other names, if DDP has been told not to broadcast buffers.
    """

    def __init__(self, parallelism: Parallelism) -> None:
        self._parallelism = parallelism
        self._is_copying = not parallelism.ddp or parallelism.ddp.broadcast_buffers
        self.copied: dict[str, Buffer] = {}
        self.statistics: set[str] = set()
        self.private: set[str] = set()
        self._known: set[str] = set()
        self._changed: set[Buffer] = set()
        for name, module, key in dense_buffers(parallelism):
            self._known.add(name)
            if key in _STATISTICS and _torch_private.is_batch_or_instance_norm(module):
                self.statistics.add(name)
            elif not self._is_copying:
                self.private.add(name)
            elif not is_dtensor(getattr(module, key)):
                self.copied[name] = Buffer(module, key)
        inside = distributed.group.WORLD if parallelism.is_site else parallelism.inside
        self._inside: distributed.ProcessGroup | None = None
        if inside and self.copied and parallelism.has_only_data_parallelism():
            self._inside = group_of_tutti(inside)

    def assume_constant(self) -> None:
        self._changed.clear()
        for buffer in self.copied.values():
            buffer.assume_constant()

    def is_constant(self, buffer: Buffer) -> bool:
        buffer.check(len(self._changed))
        if buffer.checksum == _CHANGED:
            self._changed.add(buffer)
        return buffer.checksum != _CHANGED

    def copy_inside_replica(self) -> None:
        """Gives the ranks of a replica the buffers of its first rank."""
        if not self._inside:
            return
        buffers = self.copied.values()
        own = [each.checksum if self.is_constant(each) else _CHANGED for each in buffers]
        for buffer, *checksums in zip(buffers, *all_gather_numbers(own, self._inside)):
            if _CHANGED in checksums or len(set(checksums)) > 1:
                buffer.broadcast(self._inside)

    def warn_of_new_shapes(self) -> None:
        """Buffers that no checkpoint has are left out: one that grows is a cache."""
        for name, module, key in dense_buffers(self._parallelism) if self._is_copying else ():
            is_resized = name in self.copied and not self.copied[name].is_intact()
            is_new = is_resized or name not in self._known
            if is_new and _torch_private.is_persistent_buffer(module, key):
                warnings.warn(
                    f"synchronize: the buffer {name} is new, or has a new size or type, "
                    "so each rank keeps its own; give the buffer its final form before "
                    "synchronize(), for example by a forward pass",
                    stacklevel=1,
                )
                return
