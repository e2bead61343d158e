"""Methods and codecs as typed values, fragments by module, and parameters that skip the codec."""

import ast
import copy
import dataclasses
import pathlib
import typing

import pytest
import torch
from jobs import listed
from parallelism_test import adam, create, mesh_of, require_one_model, sharded, train, whole
from ranks import run_ranks
from torch import distributed, nn
from torch.nn.parallel import DistributedDataParallel

import tutti_torch
from tutti_torch import Codec, DiLoCo, Int4, Local, Method, Ternary, catalog, compress, synchronize

CLASSES = {name: getattr(tutti_torch, name) for name in catalog.__all__}


def test_each_method_and_codec_has_a_class_with_its_defaults_and_a_stub():
    for base, option in ((Method, "--list-sync"), (Codec, "--list-codecs")):
        offered = {name for name, text in listed(option).items() if "Only in tutti train" not in text}
        assert {str(each()) for each in CLASSES.values() if issubclass(each, base)} == offered
    stub = ast.parse(pathlib.Path(catalog.__file__).with_suffix(".pyi").read_text())
    assert {node.name for node in stub.body if isinstance(node, ast.ClassDef)} == CLASSES.keys()
    assert (
        typing.get_type_hints(Local)["optimizer_state"] == typing.Literal["keep", "average", "reset"]
        and "Stich" in Local.__doc__
    )
    assert "    outer_momentum: Momentum of the outer optimizer" in Local.__doc__


def test_a_value_is_its_string():
    assert (
        str(Local(period=32, fragments=4, outer_momentum=0, pace=[1, 0.5]))
        == "local:period=32:outer-momentum=0:fragments=4:pace=1,0.5"
    )
    assert str(tutti_torch.Auto(pace=False)) == str(tutti_torch.Auto(pace="off")) == "auto:pace=off"
    assert str(DiLoCo(period=100)) == "diloco:period=100"
    assert str(DiLoCo(nesterov=False)) == "diloco:nesterov=off"
    assert str(dataclasses.replace(Int4(feedback=False), block=128)).startswith("int4:block=128:")
    assert "feedback=off" in str(dataclasses.replace(Int4(feedback=False), block=128))
    # A resumed run would keep its stored value for an option that the string omits.
    assert (str(Local()), str(Local(period=8))) == ("local", "local:period=8")
    assert str(copy.deepcopy(tutti_torch.Topk(density=0.01))) == "topk:density=0.01"
    assert str(Local(outer_lr=1)) == "local"  # the string "outer-lr=1" would turn the outer momentum off
    # These defaults depend on the number of ranks, and on another option.
    assert (
        str(tutti_torch.ParamExchange(quorum=3)) == "param-exchange:quorum=3"
        and str(tutti_torch.Shadow(rate=0.5)) == "shadow:rate=0.5"
    )
    for wrong in (
        {"perod": 3},
        {"period": 2.5},
        {"period": True},
        {"nesterov": "on"},
        {"optimizer_state": "mean"},
    ):
        with pytest.raises(TypeError):
            Local(**wrong)
    with pytest.raises(dataclasses.FrozenInstanceError):
        Local().period = 3


def test_diloco_has_the_formula_of_its_paper():
    def body(_):
        expected = create()
        center = [each.detach().clone() for each in expected.parameters()]
        inner, outer = adam(expected), torch.optim.SGD(center, 0.7, momentum=0.9, nesterov=True)
        for first in range(0, 12, 4):
            train(expected, inner, range(first, first + 4))
            for common, own in zip(center, expected.parameters()):
                common.grad = common - own.detach()
                distributed.all_reduce(common.grad, distributed.ReduceOp.AVG)
            outer.step()
            torch._foreach_copy_([each.data for each in expected.parameters()], center)
        for method in (DiLoCo(period=4), "diloco:period=4"):
            with synchronize(model := create(), optimizer := adam(model), method):
                train(model, optimizer, range(12))
            torch.testing.assert_close(whole(model), whole(expected))

    run_ranks(3, body)


def equal_modules(model, across):
    """Returns the numbers of the layers that are the same in all replicas."""

    def is_equal(layer):
        own = torch.cat(
            [getattr(each, "_local_tensor", each).detach().flatten() for each in layer.parameters()]
        )
        distributed.all_reduce(
            differs := (own != distributed._functional_collectives.broadcast(own, 0, across)).sum()
        )
        return not differs

    return [number for number in (0, 1, 2, 4, 5) if is_equal(model[number])]


def test_fragments_follow_modules_in_every_shard():
    def body(_):
        mesh = mesh_of(2, 2)
        for model in (create(), sharded(create(), mesh)):
            # Layer 0 comes before all fragments, and layer 5 follows layer 4.
            method = Local(period=3, fragments=[model[4], [model[1]], model[2]])
            with synchronize(model, optimizer := adam(model), method, across=mesh["site"]):
                for step, expected in enumerate(([0, 4, 5], [1], [2]) * 2):
                    train(model, optimizer, [step])
                    assert equal_modules(model, mesh["site"]) == expected
        model = create()
        for text, method, codec in (
            ("without any trained parameter", Local(fragments=list(model)), None),
            ("earlier items have", Local(fragments=[model, model[0]]), None),
            ("without any trained parameter", "local", Int4(skip=nn.Linear(1, 1))),
            ("nothing to compress", "local", Int4(skip=[model])),
        ):
            with pytest.raises(ValueError, match=text):
                synchronize(model, adam(model), method, codec)

    run_ranks(4, body)


def test_skipped_parameters_are_averaged_exactly_through_every_door():
    def body(_):
        def first_step(door, compresses):
            model = create(301)
            wrapped = (
                sharded(model, mesh_of(2, 2))
                if door == "hsdp"
                else DistributedDataParallel(model)
                if door == "ddp"
                else model
            )
            codec = Ternary(skip=[model[1], model[4].weight]) if compresses else None
            optimizer = torch.optim.SGD(model.parameters(), 0.1, foreach=False)
            if door in ("ddp", "hsdp"):
                _kept = codec and compress(wrapped, codec)
                train(wrapped, optimizer, [0])
            else:
                with synchronize(model, optimizer, door, codec):
                    train(model, optimizer, [0])
            require_one_model(model)
            return {
                name: getattr(each, "full_tensor", each.detach)() for name, each in model.named_parameters()
            }

        for door in ("bsp", "local:period=1", "local:period=2:fragments=2:delay=1", "ddp", "hsdp"):
            found, exact = first_step(door, True), first_step(door, False)
            errors = {name: (found[name] - exact[name]).abs().max() for name in exact}
            assert (
                torch.stack([errors[name] for name in ("1.weight", "1.bias", "4.weight")]).max()
                < 2e-7
                < errors["2.weight"] / 10
            ), door

    run_ranks(4, body)
