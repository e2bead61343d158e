"""What a rank receives from a peer runs no code."""

import collections
import random
import re
from pathlib import Path

import pytest
import torch
from programs import is_long
from ranks import run_ranks
from torch import distributed

import tutti_torch
from tutti_torch._backend import values
from tutti_torch._backend.encoding import pack, unpack


def test_the_package_unpickles_nothing_of_a_peer():
    # The Trainer's callback loads files of its own checkpoint.
    unsafe = re.compile(r"_object(_list)?\(|import pickle|weights_only|torch\.load\((?!\)|own,|file,|first,)")
    assert not [
        path.name
        for path in Path(tutti_torch.__file__).parent.rglob("*.py")
        if unsafe.search(path.read_text())
    ]


def test_values_of_any_size_arrive():
    def value_of(rank):
        return {
            "name": "x" * 1000 * rank,
            "numbers": (rank, 2**64 - 1, [0.5, None]),
            "tensor": torch.full([rank], 7.0),
        }

    def body(rank):
        group, expected = distributed.group.WORLD, [value_of(each) for each in range(3)]
        assert repr(values.broadcast_value(value_of(rank), 1, group)) == repr(expected[1])
        assert repr(values.all_gather_values(value_of(rank), group)) == repr(expected)

    run_ranks(3, body)


def every_kind():
    dtypes = [torch.bool, torch.int16, torch.bfloat16, torch.float8_e4m3fn, torch.complex64]
    return {
        "scalars": (None, True, -(2**70), float("inf"), 0.1, 1j, "ü", b"\0", torch.half, torch.device("cpu")),
        (1, 2): [collections.Counter({30: 2}), collections.OrderedDict(b=1, a={3}), torch.Size([2])],
        "types": [torch.arange(3).to(each) for each in dtypes],
        "shapes": [torch.tensor(2.0), torch.ones(0, 2), torch.arange(6)[1::2], torch.arange(6)[3::4]],
        "views": [torch.tensor([1j]).conj(), torch.arange(2).expand(3, 2), torch.ones(2, device="meta")],
        "channels last": torch.arange(24).view(1, 2, 3, 4).to(memory_format=torch.channels_last),
        "sparse": torch.eye(3).to_sparse(),
    }


def test_every_kind_of_value_keeps_its_type():
    received = unpack(bytes(pack(every_kind())))
    assert repr(received) == repr(every_kind())
    assert received["channels last"].is_contiguous(memory_format=torch.channels_last)
    with pytest.raises(TypeError, match=r"not builtins\.function"):
        pack([every_kind])


class Quantized(torch.Tensor):
    """Like the moments of an 8-bit optimizer."""

    def __tensor_flatten__(self):
        return ["codes"], [self.scale]

    @classmethod
    def __tensor_unflatten__(cls, tensors, context, size, stride):
        made = torch.empty_strided(size, stride).as_subclass(cls)
        made.codes = tensors["codes"]
        [made.scale] = context
        return made


def test_a_subclass_of_tensor_arrives_only_if_it_was_declared_safe():
    packed = pack(Quantized.__tensor_unflatten__({"codes": torch.arange(2)}, [0.5], [2], [1]))
    with pytest.raises(ValueError, match="add_safe_globals"):
        unpack(packed)
    with torch.serialization.safe_globals([Quantized]):
        assert unpack(packed).codes.tolist() == [0, 1] and unpack(packed).scale == 0.5


@pytest.mark.scales("torch")
def test_a_damaged_message_is_read_or_refused():
    packed = pack(every_kind())
    end = 8 + int.from_bytes(packed[:8], "little")
    original = re.split(rb"([\[\],])", bytes(packed[8:end]))
    places = [at for at, word in enumerate(original) if word not in b"[],"]
    words = [original[at] for at in places] + [b"-1", b"9" * 12, b"9" * 30, b"[]", b"{}", b"[" * 9999] * 8
    generator = random.Random(0)
    refused = 0
    attempts = 50_000 if is_long() else 500
    for _ in range(attempts):
        parts = list(original)
        for at in generator.sample(places, generator.randint(1, 2)):
            parts[at] = generator.choice(words)
        text = b"".join(parts)
        elements = packed[end:]
        elements[generator.randrange(len(elements))] = generator.randrange(256)
        try:
            unpack(len(text).to_bytes(8, "little") + text + elements)
        except ValueError:
            refused += 1
    assert 0 < refused < attempts
