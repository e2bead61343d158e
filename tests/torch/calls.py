"""Every call of the backend with its reference, and tensors between guard pages to call it with."""

import collections
import ctypes
import dataclasses
import functools
import itertools
import math
import mmap
from collections.abc import Callable

import torch
from ranks import tensor_device
from torch import distributed
from torch.distributed import ReduceOp

_libc = ctypes.CDLL(None, use_errno=True)
_libc.mprotect.argtypes = (ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int)
_FILLER = 0xA5


class Guarded:
    """A copy of a tensor that touches an inaccessible page, behind it or before it.

    All other bytes have a known value.

    On an accelerator, it has only these bytes around it, and gets its values as work of the current stream.
    """

    LAYOUTS = ("contiguous", "after the guard", "transposed", "with gaps")

    def __init__(self, values, layout="contiguous", device=None):
        step = 2 if layout == "with gaps" else 1
        size = values.numel() * values.element_size() * step
        inner = (size // mmap.PAGESIZE + 1) * mmap.PAGESIZE
        memory = mmap.mmap(-1, inner + 2 * mmap.PAGESIZE, flags=mmap.MAP_PRIVATE)
        self._bytes = torch.frombuffer(memory, dtype=torch.uint8, offset=mmap.PAGESIZE, count=inner).fill_(
            _FILLER
        )
        for page in (self._bytes.data_ptr() - mmap.PAGESIZE, self._bytes.data_ptr() + inner):
            assert _libc.mprotect(page, mmap.PAGESIZE, 0) == 0
        start = 0 if layout == "after the guard" else inner - size
        flat = self._bytes[start : start + size].view(values.dtype)[step - 1 :: step]
        if layout == "transposed":
            self.tensor = flat.view(values.shape[::-1]).permute(tuple(reversed(range(values.dim()))))
        else:
            self.tensor = flat.view(values.shape)
        self.tensor.copy_(values)
        self._before = self._bytes.clone()
        device = device or tensor_device()
        if device.type != "cpu":
            self._bytes = self._bytes.pin_memory().to(device, non_blocking=True)
            self.tensor = self._bytes.view(values.dtype).as_strided(
                self.tensor.shape, self.tensor.stride(), self.tensor.storage_offset()
            )

    def is_unchanged(self):
        return torch.equal(self._bytes.cpu(), self._before)

    def is_unchanged_outside(self):
        now = self._bytes.to("cpu", copy=True)
        place = (self.tensor.shape, self.tensor.stride(), self.tensor.storage_offset())
        self._before.view(self.tensor.dtype).as_strided(*place).copy_(
            now.view(self.tensor.dtype).as_strided(*place)
        )
        return torch.equal(now, self._before)


_COMBINE = {
    ReduceOp.SUM: torch.add,
    ReduceOp.AVG: torch.add,
    ReduceOp.PRODUCT: torch.mul,
    ReduceOp.MIN: torch.minimum,
    ReduceOp.MAX: torch.maximum,
    ReduceOp.BAND: torch.bitwise_and,
    ReduceOp.BOR: torch.bitwise_or,
    ReduceOp.BXOR: torch.bitwise_xor,
}
OPS = tuple(_COMBINE)


@dataclasses.dataclass(frozen=True)
class Case:
    """The arguments that all ranks share. Each rank can compute the data of all others from them."""

    size: int = 3
    shape: tuple = (5, 3)  # of one block; it has at least one dimension
    dtype: torch.dtype = torch.float32
    op: ReduceOp = ReduceOp.SUM
    root: int = 0
    seed: int = 0
    exact: bool = True  # small integers, whose results do not depend on rounding

    def block(self, rank, index=0, more_rows=0):
        """Returns the data number `index` of a rank."""
        generator = torch.Generator().manual_seed(self.seed * 10_000 + rank * 100 + index)
        shape = (self.shape[0] + more_rows, *self.shape[1:])
        if not self.exact:
            return torch.randn(shape, generator=generator, dtype=self.dtype)
        low, high = (0, 2) if self.dtype == torch.bool else (1, 6)
        values = torch.randint(low, high, (2, *shape), generator=generator)
        return (
            torch.complex(*values.double()).to(self.dtype)
            if self.dtype.is_complex
            else values[0].to(self.dtype)
        )

    def blocks(self, rank, first=0):
        """Returns the blocks that a rank has for each rank."""
        return [self.block(rank, first + to) for to in range(self.size)]

    def gathered(self, index=0):
        return [self.block(rank, index) for rank in range(self.size)]

    def reduced(self, index=0):
        """Returns the reduction in rank order, which for up to three ranks is the canonical order
        of tutti."""
        result = functools.reduce(_COMBINE[self.op], self.gathered(index))
        if self.op != ReduceOp.AVG:
            return result
        if self.dtype.is_complex:
            return torch.view_as_complex(torch.view_as_real(result) / self.size)
        return result / self.size if self.dtype.is_floating_point else result // self.size

    def part(self, source, to):
        """Returns what one rank sends to another in an all-to-all with different sizes."""
        return self.block(source, to, more_rows=(source + 2 * to) % 3)


@dataclasses.dataclass(frozen=True)
class Call:
    """How to start a call, and what it must do."""

    inputs: Callable  # (case, rank) -> the values of the input tensors
    results: Callable  # (case, rank) -> the values of the output tensors afterwards
    start: Callable  # (group, case, inputs, outputs) -> handle, or None if the call is complete
    in_place: bool = False  # whether the inputs are the outputs
    reduces: bool = False
    rooted: bool = False
    kind: str = "collective"  # or "blocking", "sparse", "message" or "barrier"


def _options(kind, case):
    options = kind()
    options.reduceOp = case.op
    return options


def _reduce_scatter_coalesced(group, case, inputs, outputs):
    return group.reduce_scatter_tensor_coalesced(
        outputs, inputs, _options(distributed.ReduceScatterOptions, case)
    )


def _all_to_all_uneven(group, case, inputs, outputs):
    rank, ranks = group.rank(), range(case.size)
    sent, received = (
        [len(case.part(rank, to)) for to in ranks],
        [len(case.part(source, rank)) for source in ranks],
    )
    return distributed.all_to_all_single(outputs[0], inputs[0], received, sent, group, async_op=True)


def _message(rank_0_sends, from_anyone=False):
    """Returns a message between the first and the last rank."""

    def ends(case):
        return (0, case.size - 1) if rank_0_sends else (case.size - 1, 0)

    def start(group, case, inputs, outputs):
        sender, receiver = ends(case)
        if inputs:
            return distributed.isend(inputs[0], receiver, group, tag=3)
        return (
            distributed.irecv(outputs[0], None if from_anyone else sender, group, tag=3) if outputs else None
        )

    return Call(
        lambda case, rank: [case.block(0)] * (rank == ends(case)[0]),
        lambda case, rank: [case.block(0)] * (rank == ends(case)[1]),
        start,
        kind="message",
    )


def _own(case, rank):
    return [case.block(rank)]


def _two(case, rank):
    return [case.block(rank), case.block(rank, 1)]


def _nothing(_case, _rank):
    return []


# The first word of each name is the function of backend.hpp that the call reaches.
# In the functions, g is the group, c the case, r the rank, i the inputs and o the outputs.
CALLS = {
    "broadcast": Call(
        _own,
        lambda c, r: [c.block(c.root)],
        lambda g, c, i, o: distributed.broadcast(o[0], c.root, g, async_op=True),
        in_place=True,
        rooted=True,
    ),
    "allreduce": Call(
        _own,
        lambda c, r: [c.reduced()],
        lambda g, c, i, o: distributed.all_reduce(o[0], c.op, g, async_op=True),
        in_place=True,
        reduces=True,
    ),
    "allreduce_sparse": Call(
        _own,
        lambda c, r: [c.reduced()],
        lambda g, c, i, o: distributed.all_reduce(o[0], c.op, g, async_op=True),
        in_place=True,
        kind="sparse",
    ),
    "allreduce_coalesced": Call(
        _two,
        lambda c, r: [c.reduced(), c.reduced(1)],
        lambda g, c, i, o: g.allreduce_coalesced(o, _options(distributed.AllreduceCoalescedOptions, c)),
        in_place=True,
        reduces=True,
    ),
    "reduce": Call(
        _own,
        lambda c, r: [c.reduced() if r == c.root else c.block(r)],
        lambda g, c, i, o: distributed.reduce(o[0], c.root, c.op, g, async_op=True),
        in_place=True,
        reduces=True,
        rooted=True,
    ),
    "allgather": Call(
        _own, lambda c, r: c.gathered(), lambda g, c, i, o: distributed.all_gather(o, i[0], g, async_op=True)
    ),
    "allgather_coalesced": Call(
        _two,
        lambda c, r: [block for source in range(c.size) for block in _two(c, source)],
        lambda g, c, i, o: g.allgather_coalesced([o[k : k + 2] for k in range(0, len(o), 2)], i),
    ),
    "_allgather_base": Call(
        _own,
        lambda c, r: [torch.cat(c.gathered())],
        lambda g, c, i, o: distributed.all_gather_into_tensor(o[0], i[0], g, async_op=True),
    ),
    "allgather_into_tensor_coalesced": Call(
        _two,
        lambda c, r: [torch.cat(c.gathered()), torch.cat(c.gathered(1))],
        lambda g, c, i, o: g.allgather_into_tensor_coalesced(o, i),
    ),
    "reduce_scatter": Call(
        Case.blocks,
        lambda c, r: [c.reduced(r)],
        lambda g, c, i, o: distributed.reduce_scatter(o[0], i, c.op, g, async_op=True),
        reduces=True,
    ),
    "_reduce_scatter_base": Call(
        lambda c, r: [torch.cat(c.blocks(r))],
        lambda c, r: [c.reduced(r)],
        lambda g, c, i, o: distributed.reduce_scatter_tensor(o[0], i[0], c.op, g, async_op=True),
        reduces=True,
    ),
    "reduce_scatter_tensor_coalesced": Call(
        lambda c, r: [torch.cat(c.blocks(r)), torch.cat(c.blocks(r, 10))],
        lambda c, r: [c.reduced(r), c.reduced(10 + r)],
        _reduce_scatter_coalesced,
        reduces=True,
    ),
    "gather": Call(
        _own,
        lambda c, r: c.gathered() * (r == c.root),
        lambda g, c, i, o: distributed.gather(i[0], o or None, c.root, g, async_op=True),
        rooted=True,
    ),
    "scatter": Call(
        lambda c, r: c.blocks(r) * (r == c.root),
        lambda c, r: [c.block(c.root, r)],
        lambda g, c, i, o: distributed.scatter(o[0], i or None, c.root, g, async_op=True),
        rooted=True,
    ),
    "alltoall": Call(
        lambda c, r: [c.part(r, to) for to in range(c.size)],
        lambda c, r: [c.part(source, r) for source in range(c.size)],
        lambda g, c, i, o: distributed.all_to_all(o, i, g, async_op=True),
    ),
    "alltoall_base": Call(
        lambda c, r: [torch.cat(c.blocks(r))],
        lambda c, r: [torch.cat(c.gathered(r))],
        lambda g, c, i, o: distributed.all_to_all_single(o[0], i[0], group=g, async_op=True),
    ),
    "alltoall_base with sizes": Call(
        lambda c, r: [torch.cat([c.part(r, to) for to in range(c.size)])],
        lambda c, r: [torch.cat([c.part(source, r) for source in range(c.size)])],
        _all_to_all_uneven,
    ),
    "allgather of different sizes": Call(
        lambda c, r: [c.part(r, 0)],
        lambda c, r: [c.part(source, 0) for source in range(c.size)],
        lambda g, c, i, o: distributed.all_gather(o, i[0], g, async_op=True),
    ),
    "reduce_scatter of different sizes": Call(
        lambda c, r: [c.block(r, to, more_rows=to) for to in range(c.size)],
        lambda c, r: [dataclasses.replace(c, shape=(c.shape[0] + r, *c.shape[1:])).reduced(r)],
        lambda g, c, i, o: distributed.reduce_scatter(o[0], i, c.op, g, async_op=True),
        reduces=True,
    ),
    "send": _message(rank_0_sends=True),
    "recv": _message(rank_0_sends=False),
    "recvAnysource": _message(rank_0_sends=False, from_anyone=True),
    "barrier": Call(
        _nothing, _nothing, lambda g, c, i, o: distributed.barrier(g, async_op=True), kind="barrier"
    ),
    # A negative time stands for that of the group.
    "monitoredBarrier": Call(
        _nothing,
        _nothing,
        lambda g, c, i, o: g.monitored_barrier(distributed.BarrierOptions().timeout),
        kind="barrier",
    ),
}


def _call_operator(group, case, _inputs, outputs):
    torch.ops.tutti.all_reduce_(outputs[0], case.op.name.lower(), group.group_name)


def _blocking(name, start):
    return dataclasses.replace(CALLS[name], start=start, kind="blocking")


# On an idle group, blocking calls take a shorter path to the same collectives.
CALLS |= {
    "allreduce blocking": _blocking("allreduce", lambda g, c, i, o: distributed.all_reduce(o[0], c.op, g)),
    "allreduce operator": _blocking("allreduce", _call_operator),
    "_allgather_base blocking": _blocking(
        "_allgather_base", lambda g, c, i, o: distributed.all_gather_into_tensor(o[0], i[0], g)
    ),
    "scatter blocking": _blocking(
        "scatter", lambda g, c, i, o: distributed.scatter(o[0], i or None, c.root, g)
    ),
}


def _split(group, case, _inputs, _outputs):
    """Makes a group of all ranks in which the last two have changed places, and checks its order."""
    ranks = [*range(case.size - 2), case.size - 1, case.size - 2]
    part = group.split_group(ranks, group_name=f"{group.group_name} part {next(_splits[group.group_name])}")
    found = torch.zeros(case.size, dtype=torch.int64)
    part._allgather_base(found, torch.tensor([group.rank()])).wait()
    part.shutdown()
    assert found.tolist() == ranks


_splits = collections.defaultdict(itertools.count)
# It is not among CALLS, which also run on Gloo and on versions of PyTorch that cannot split.
SPLIT = Call(_nothing, _nothing, _split, kind="barrier")


def bits(tensor):
    return tensor.resolve_conj().reshape(-1).clone(memory_format=torch.contiguous_format).view(torch.uint8)


class Attempt:
    """One call on one rank, with its tensors. A test may replace them before start()."""

    def __init__(self, call, case, rank, layout=lambda: "contiguous", device=None):
        self.call, self.case, self.expected = call, case, call.results(case, rank)
        self._read = [Guarded(values, layout(), device) for values in call.inputs(case, rank)]
        self._written = [
            Guarded(torch.zeros_like(values), layout(), device)
            for values in self.expected
            if not call.in_place
        ]
        if call.in_place:
            self._read, self._written = [], self._read
        self.inputs, self.outputs = (
            [each.tensor for each in guarded] for guarded in (self._read, self._written)
        )
        if call.kind == "sparse":
            self.outputs = [tensor.to_sparse(1) for tensor in self.outputs]

    def start(self, group):
        return self.call.start(group, self.case, self.inputs, self.outputs)

    def run(self, group):
        if work := self.start(group):
            work.wait()
        return self

    def check_results(self):
        for found, expected in zip(self.outputs, self.expected, strict=True):
            found = found.cpu().to_dense()
            assert found.dtype == expected.dtype and torch.equal(bits(found), bits(expected)), (
                f"{self.case}: {found} instead of {expected}"
            )

    def check_outside(self):
        assert all(each.is_unchanged() for each in self._read), f"{self.case}: an input has changed"
        assert all(each.is_unchanged_outside() for each in self._written), (
            f"{self.case}: memory outside an output has changed"
        )

    def check_untouched(self):
        assert all(each.is_unchanged() for each in self._read + self._written), (
            f"{self.case}: a call that was refused has written"
        )


def _replace_output(attempt, change):
    if not attempt.outputs or attempt.call.kind == "sparse" or math.prod(attempt.case.shape) < 2:
        return False
    # The sizes of these calls follow from their tensors, so only those of the own part can be wrong
    # on one rank.
    index = (
        distributed.get_rank()
        if any(
            attempt.call is CALLS[name] for name in ("alltoall", "allgather", "allgather of different sizes")
        )
        else -1
    )
    attempt.outputs[index] = change(attempt.outputs[index])
    return True


def _unlike_input(change):
    return lambda attempt: bool(attempt.inputs) and _replace_output(attempt, change)


def _unwritable(change):
    def damage(attempt):
        # The root of a broadcast and the other ranks of a reduce only read their tensor.
        is_root = distributed.get_rank() == attempt.case.root
        return attempt.call is not CALLS["broadcast" if is_root else "reduce"] and _replace_output(
            attempt, change
        )

    return damage


def _freed(tensor):
    tensor = tensor.clone()
    tensor.untyped_storage().resize_(0)  # as FSDP does
    return tensor


def _shorter_list(attempt):
    if attempt.call.in_place or max(len(attempt.inputs), len(attempt.outputs)) < 2:
        return False
    (attempt.outputs if len(attempt.outputs) > 1 else attempt.inputs).pop()
    return True


def _other_argument(applies, **fields):
    def damage(attempt):
        if not applies(attempt):
            return False
        attempt.case = dataclasses.replace(attempt.case, **fields)
        return True

    return damage


def _takes_no_bits(attempt):
    return attempt.call.kind == "sparse" or (attempt.call.reduces and attempt.case.dtype.is_floating_point)


# Each function makes an attempt invalid on this rank, and returns false if that is not possible for its call.
DAMAGES = {
    "a smaller output": _unlike_input(lambda tensor: tensor[:-1]),
    "a third of the output": _unlike_input(lambda tensor: tensor[len(tensor) - len(tensor) // 3 :]),
    "a larger output": _unlike_input(lambda tensor: torch.cat([tensor, tensor])),
    "an output of another type": _unlike_input(
        lambda tensor: tensor.new_zeros(
            tensor.shape, dtype=torch.float32 if tensor.dtype == torch.int32 else torch.int32
        )
    ),
    "an expanded output": _unwritable(lambda tensor: tensor.as_strided(tensor.shape, (0,) * tensor.dim())),
    "a freed output": _unwritable(_freed),
    "a shorter list": _shorter_list,
    "a root that is no rank": _other_argument(
        lambda attempt: attempt.call.in_place and attempt.call.rooted, root=7
    ),
    "a reduction that the type lacks": _other_argument(_takes_no_bits, op=ReduceOp.BXOR),
}
