"""A PyTorch that lacks a private name: the import works, and the feature that needs the name says so."""

import re
import sys

import pytest
import torch
from parallelism_test import adam, create, mesh_of, sharded, train
from programs import run
from ranks import run_ranks
from torch import distributed, nn
from torch.nn.parallel import DistributedDataParallel

from tutti_torch import _torch_private, compress, synchronize


def message(feature, name):
    installed = re.escape(torch.__version__)
    tested = f"{_torch_private.OLDEST_TESTED} and {_torch_private.NEWEST_TESTED}"
    return f"{feature}.* needs the private name .*{name}, .*{installed}.*{tested}; install"


def test_the_import_needs_no_private_name():
    program = """
import sys
import torch
import torch._dynamo  # PyTorch's own modules still import the names
import torch._higher_order_ops.effects
from torch.fx.experimental.proxy_tensor import make_fx

del torch._higher_order_ops.effects._register_effectful_op
del torch.nn.modules.batchnorm._NormBase
del torch.distributed.utils._to_kwargs
del sys.modules["torch.distributed.rendezvous"]._rendezvous_handlers
import tutti_torch

torch.distributed.init_process_group("tutti", store=torch.distributed.HashStore(), rank=0, world_size=1)
torch.ops.tutti.all_reduce_(torch.ones(1))
print("the eager call works")
make_fx(lambda values: torch.ops.tutti.all_reduce_(values), tracing_mode="fake")(torch.ones(1))
"""
    under_mpirun = {"OMPI_COMM_WORLD_RANK": 0, "OMPI_COMM_WORLD_SIZE": 1}
    output = run(sys.executable, "-c", program, env=under_mpirun, status=1)
    assert "the eager call works" in output, output
    assert re.search(message("torch.compile", "_register_effectful_op"), output), output
    assert re.search(message("mpirun", "_rendezvous_handlers"), output), output


def ddp():
    return DistributedDataParallel(create())


def hsdp():
    return sharded(create(), mesh_of(2, 1))


def with_buffers():
    return nn.Sequential(nn.BatchNorm1d(8), nn.Linear(8, 1))


def fsdp_record(model):
    return _torch_private.fsdp_parameter_groups(model)[0].record


@pytest.mark.parametrize(
    "make_model, owner_in, name, feature",
    [
        (ddp, type, "_pre_forward", "DistributedDataParallel"),
        (ddp, lambda model: model, "_use_python_reducer", "DistributedDataParallel"),
        (with_buffers, lambda _: nn.modules.batchnorm, "_NormBase", "buffers"),
        (hsdp, lambda model: fsdp_record(model).mesh_info, "replicate_process_group", "fully_shard"),
        (hsdp, lambda model: type(fsdp_record(model)), "_all_reduce_process_group", "HSDP"),
        (hsdp, lambda model: model[0].weight, "_local_tensor", "DTensors"),
    ],
)
def test_only_the_feature_that_needs_a_missing_name_fails(make_model, owner_in, name, feature):
    def train_synchronized(model, optimizer):
        with synchronize(model, optimizer, across=distributed.new_group()):
            train(model, optimizer, range(2))

    def body(_):
        plain = create()
        model = make_model()
        optimizer = adam(model)
        delattr(owner_in(model), name)
        train_synchronized(plain, adam(plain))
        with pytest.raises(RuntimeError, match=message(feature, name)):
            train_synchronized(model, optimizer)

    run_ranks(2, body)


def test_an_hsdp_that_would_ignore_its_new_group_is_refused():
    def body(_):
        model = hsdp()
        type(fsdp_record(model))._all_reduce_process_group = distributed.group.WORLD
        with pytest.raises(RuntimeError, match=message("HSDP", "replicate_process_group")):
            compress(model, "int8")

    run_ranks(2, body)
