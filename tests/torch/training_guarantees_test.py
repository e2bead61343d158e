"""The rows of the table of guarantees for the calls that tutti_torch adds to PyTorch.

Unlike those of backend_guarantees_test.py, they have state.

A row is a generator. It prepares its call and yields, makes the call and yields, and then checks the result.
"""

import contextlib
import functools
import json
import os
import signal
import tempfile
import threading

import pytest
import torch
import torch.distributed.fsdp
from backend_guarantees_test import ALL_PATHS, LAST, PATHS, SIZE, marks_of
from ranks import PATIENCE, PROCESSES, in_forked_child, run_ranks, set_timeout, tensor_device
from torch import distributed, nn
from torch.distributed import DistBackendError
from torch.nn.parallel import DistributedDataParallel

import tutti_torch

torch.optim.SGD([torch.zeros(1)])  # the first optimizer imports much, which each rank would repeat
LOSSLESS = "topk:density=1"
EVERY_STEP = "local:period=1:outer-momentum=0"  # its result is the mean of the replicas


def create(width):
    model = nn.Linear(width, 6, bias=False)
    nn.init.zeros_(model.weight)
    return model.to(tensor_device())


def inputs_of(rank, width):
    """They are also each row of that rank's gradient.

    Their sums round, so the result depends on the order of additions.
    """
    return torch.randn(width, generator=torch.Generator().manual_seed(rank))


def loss_of(model, width):
    return model(inputs_of(distributed.get_rank(), width).to(tensor_device())).sum()


def backward(model, width):
    loss_of(model, width).backward()


def require_mean(tensor, width):
    expected = functools.reduce(torch.add, [inputs_of(rank, width) for rank in range(SIZE)]) / SIZE
    assert torch.equal(tensor.cpu(), expected.expand_as(tensor))


def synchronize(group, width, method, codec=None, call=None):
    model = create(width)
    optimizer = torch.optim.SGD(model.parameters(), lr=1)
    sync = tutti_torch.synchronize(model, optimizer, method, codec, across=group)
    with model.no_sync():  # so any exchange takes place in optimizer.step()
        backward(model, width)
    if call:
        optimizer.step()  # a local one
    yield
    call(sync) if call else optimizer.step()
    yield
    sync.finish()
    require_mean(-model.weight.detach(), width)


def exchange_in_backward(group, width, method, earlier_steps):
    """Only a backward pass after the first one overlaps with its exchange."""
    model = create(width)
    optimizer = torch.optim.SGD(model.parameters(), lr=1)
    sync = tutti_torch.synchronize(model, optimizer, method, across=group)
    for _ in range(earlier_steps):
        (0 * loss_of(model, width)).backward()
        optimizer.step()
    loss = loss_of(model, width)
    yield
    loss.backward()
    yield
    optimizer.step()
    sync.finish()
    require_mean(-model.weight.detach(), width)


def return_to_bsp(group, width):
    """The journal makes the first step a local one. Its end then averages the replicas and their momenta."""
    model = create(width)
    optimizer = torch.optim.SGD(model.parameters(), lr=1, momentum=0.5)
    with journal_of({0: EVERY_STEP, 1: "bsp"}, group) as journal:
        sync = tutti_torch.synchronize(model, optimizer, "auto", across=group, replay=journal)
    with model.no_sync():
        backward(model, width)
    yield
    optimizer.step()
    yield
    assert sync.plan == "bsp"
    sync.finish()
    require_mean(-model.weight.detach(), width)
    require_mean(optimizer.state[model.weight]["momentum_buffer"], width)


@contextlib.contextmanager
def journal_of(plans, group):
    """Yields a journal with these plans by step. A run that ends at once writes its header."""
    with tempfile.NamedTemporaryFile("r+") as file:
        model = create(1)
        optimizer = torch.optim.SGD(model.parameters(), lr=1, momentum=0.5)
        tutti_torch.synchronize(model, optimizer, "auto", across=group, journal=file.name).finish()
        distributed.broadcast_object_list(lines := [file.readline()], 0, group, torch.device("cpu"))
        lines += [
            json.dumps({"event": "plan", "step": step, "plan": plan}) + "\n" for step, plan in plans.items()
        ]
        file.seek(0)
        file.writelines(lines)
        file.flush()
        yield file.name


def second_moments(group, width):
    model = create(width)
    # This optimizer's second moment is the square of the last gradient.
    optimizer = torch.optim.RMSprop(model.parameters(), alpha=0)
    sync = tutti_torch.synchronize(model, optimizer, "local:period=1:second-moment=1", across=group)
    backward(model, width)
    yield
    optimizer.step()
    yield
    sync.finish()
    squares = [inputs_of(rank, width).square() for rank in range(SIZE)]
    expected = torch.stack(squares).mean(0).expand(6, -1)
    # The values are rounded to bf16 twice.
    torch.testing.assert_close(
        optimizer.state[model.weight]["square_avg"].cpu(), expected, rtol=2**-7, atol=0
    )


def start(group, width, resumes):
    model = create(width)
    optimizer = torch.optim.SGD(model.parameters(), lr=1)
    sync = tutti_torch.synchronize(model, optimizer, "local:period=9", across=group)
    if resumes:
        assert not list(sync.batches([]))
        sync.load_state_dict(sync.state_dict())
    nn.init.constant_(model.weight, group.rank())  # the start must undo that
    yield
    backward(model, width)
    yield
    optimizer.step()
    sync.finish()
    require_mean(-model.weight.detach(), width)


def restart(group, width):
    model = create(width)
    optimizer = torch.optim.SGD(model.parameters(), lr=1)
    sync = tutti_torch.synchronize(model, optimizer, "local:period=9", across=group)
    backward(model, width)
    optimizer.step()
    nn.init.constant_(model.weight, group.rank())
    yield
    sync.restart()
    yield
    optimizer.step()
    sync.finish()
    require_mean(-model.weight.detach(), width)


def buffers(group, width):
    model = create(width)
    model.register_buffer("codes", torch.zeros(width).to(tensor_device()))
    optimizer = torch.optim.SGD(model.parameters(), lr=1)
    sync = tutti_torch.synchronize(model, optimizer, "local:period=9", across=group)
    backward(model, width)
    model.codes.copy_(inputs_of(group.rank(), width))
    yield
    optimizer.step()
    yield
    assert torch.equal(model.codes.cpu(), inputs_of(0, width))
    sync.finish()


def first_step_of_epoch(group, width):
    model = create(width)
    optimizer = torch.optim.SGD(model.parameters(), lr=1)
    sync = tutti_torch.synchronize(model, optimizer, "local:period=9:pace=auto", across=group)
    for _ in sync.batches([0]):
        backward(model, width)
        yield
        optimizer.step()
        yield
    sync.finish()
    require_mean(-model.weight.detach(), width)


def skip_codec(group, width):
    model = nn.ModuleList([create(width), create(width)])
    optimizer = torch.optim.SGD(model.parameters(), lr=1)
    sync = tutti_torch.synchronize(
        model, optimizer, EVERY_STEP, tutti_torch.Int4(skip=model[0]), across=group
    )
    (loss_of(model[0], width) + loss_of(model[1], width)).backward()
    yield
    optimizer.step()
    yield
    require_mean(-model[0].weight.detach(), width)
    sync.finish()


def hsdp(group, width, compresses):
    alone, _ = distributed.new_subgroups(1)
    mesh = distributed.DeviceMesh.from_group(
        [group, alone],
        tensor_device().type,
        mesh=torch.arange(SIZE)[:, None],
        mesh_dim_names=("site", "shard"),
    )
    model = torch.distributed.fsdp.fully_shard(create(width), mesh=mesh)
    _kept = (
        tutti_torch.compress(model, LOSSLESS)
        if compresses
        else tutti_torch.synchronize(model, torch.optim.SGD(model.parameters()))
    )
    loss = loss_of(model, width)
    yield
    loss.backward()
    yield
    require_mean(model.weight.grad.to_local(), width)


def use_averaged_model(sync):
    with sync.averaged_model():
        pass


def compress(group, width):
    model = DistributedDataParallel(create(width), process_group=group, init_sync=False)
    tutti_torch.compress(model, LOSSLESS)
    loss = loss_of(model, width)
    yield
    loss.backward()
    yield
    require_mean(next(model.parameters()).grad, width)


def symmetric_zeros(group, width):
    yield
    tensor = tutti_torch.symmetric_zeros((5000, width), group=group)
    yield
    distributed.all_reduce(
        tensor.add_(inputs_of(distributed.get_rank(), width)), distributed.ReduceOp.AVG, group
    )
    require_mean(tensor, width)


ROWS = {
    "backward that averages gradients": functools.partial(
        exchange_in_backward, method="bsp", earlier_steps=1
    ),
    "backward of a site": functools.partial(
        exchange_in_backward, method="local:replica=site", earlier_steps=1
    ),
    "backward that chooses a plan": functools.partial(
        exchange_in_backward, method="auto:overhead=1e12", earlier_steps=0
    ),
    "step that averages gradients": functools.partial(synchronize, method="bsp"),
    "step that averages replicas": functools.partial(synchronize, method=EVERY_STEP),
    "step that sends compressed changes": functools.partial(synchronize, method=EVERY_STEP, codec=LOSSLESS),
    "step that a site takes together": functools.partial(synchronize, method="local:period=9:replica=site"),
    "step that returns to bsp": return_to_bsp,
    "step that sends some changes exactly": skip_codec,
    "step that averages second moments": second_moments,
    "step that chooses a plan": functools.partial(synchronize, method="auto:overhead=1e12"),
    "averaged_model from changes": functools.partial(
        synchronize, method="local:period=9", codec=LOSSLESS, call=use_averaged_model
    ),
    "averaged_model": functools.partial(synchronize, method="local:period=9", call=use_averaged_model),
    "state_dict that meets": functools.partial(
        synchronize, method="local:period=9:pace=auto", call=tutti_torch.Synchronizer.state_dict
    ),
    "first forward pass": functools.partial(start, resumes=False),
    "first forward pass after load_state_dict": functools.partial(start, resumes=True),
    "step that agrees on the end of an epoch": first_step_of_epoch,
    "restart": restart,
    "step that copies buffers": buffers,
    "backward with HSDP": functools.partial(hsdp, compresses=False),
    "backward with compress() and HSDP": functools.partial(hsdp, compresses=True),
    "finish": functools.partial(synchronize, method="local:period=9", call=tutti_torch.Synchronizer.finish),
    "backward with compress() and DDP": compress,
    "symmetric_zeros": symmetric_zeros,
}


def prepare_all():
    """Returns the group and the prepared generator of each row.

    Each has a group of its own, since a failure ends that.
    """
    prepared = []
    for row in ROWS.values():
        group = distributed.new_group()
        next(call := row(group, 8))
        prepared.append((group, call))
    return prepared


def right_bits_also_after_a_fork(rank, _):
    def child(call):
        with pytest.raises(RuntimeError, match="fork"):
            next(call)

    for _, call in prepare_all():
        if rank == 0:
            in_forked_child(functools.partial(child, call))
        list(call)


def other_sizes_reported(rank, barrier):
    for row in ROWS.values():
        with pytest.raises(DistBackendError, match=f"rank {LAST}"):
            list(row(distributed.new_group(), 9 if rank == LAST else 8))
        barrier.wait(PATIENCE)


def dead_rank_named(rank, barrier):
    prepared = prepare_all()
    barrier.wait(PATIENCE)
    if rank == LAST:
        os.kill(os.getpid(), signal.SIGKILL)
    for _, call in prepared:
        with pytest.raises(RuntimeError, match=f"rank {LAST}"):
            next(call)


def fail_without_last_rank(rank, barrier, begin, text):
    for group, call in prepare_all():
        barrier.wait(PATIENCE)
        if rank != LAST:
            begin(group)
            with pytest.raises(RuntimeError, match=text):
                next(call)
        barrier.wait(PATIENCE)


def time_limit_kept(rank, barrier):
    fail_without_last_rank(rank, barrier, lambda group: set_timeout(group, 0.1), "timeout")


def abort_ends_the_call(rank, barrier):
    fail_without_last_rank(
        rank, barrier, lambda group: rank or threading.Timer(0.005, group.abort).start(), "abort"
    )


@pytest.mark.parametrize("path", [pytest.param(path, marks=marks_of(None, path)) for path in ALL_PATHS])
@pytest.mark.parametrize(
    "promise",
    [
        right_bits_also_after_a_fork,
        other_sizes_reported,
        dead_rank_named,
        time_limit_kept,
        abort_ends_the_call,
    ],
)
def test_column(promise, path):
    barrier = PROCESSES.Barrier(SIZE)
    run_ranks(
        SIZE,
        lambda rank: promise(rank, barrier),
        ALL_PATHS[path],
        killed=[LAST] * (promise is dead_rank_named),
        limit=3 * PATIENCE,
    )


# With a membership, a failure is no error: the other ranks complete the call.
ELASTIC_ROWS = {
    "step that averages gradients": ("bsp", None),
    "step that averages replicas": (EVERY_STEP, None),
    "step that sends compressed changes": (EVERY_STEP, LOSSLESS),
    "finish": ("local:period=9", None),
    "step that chooses a plan": ("auto:overhead=1e12", None),
}


@pytest.mark.parametrize("path", PATHS)
@pytest.mark.parametrize("fault", ["none", "death", pytest.param("hang", marks=pytest.mark.long("torch"))])
def test_elastic_column(fault, path, tmp_path):
    barrier = PROCESSES.Barrier(SIZE)
    has_gone_on = PROCESSES.Event()

    def body(rank):
        distributed.destroy_process_group()  # the ranks of a job would be one member
        prepared = []
        for number, (method, codec) in enumerate(ELASTIC_ROWS.values()):
            model = create(8)
            optimizer = torch.optim.SGD(model.parameters(), lr=1)
            limits = {"timeout": 1, "host_timeout": 4} if fault == "hang" else {}
            members = tutti_torch.Membership(tmp_path / str(number), expected_ranks=SIZE, **limits)
            sync = tutti_torch.synchronize(model, optimizer, method, codec, across=members)
            barrier.wait(PATIENCE)
            assert sync.step == 0
            prepared.append((model, optimizer, members, sync))
        barrier.wait(PATIENCE)
        if rank == LAST and fault != "none":
            assert fault == "death" or has_gone_on.wait(2 * PATIENCE)
            os.kill(os.getpid(), signal.SIGKILL)
        for model, optimizer, members, sync in prepared:
            while sync.step < 1:
                optimizer.zero_grad()
                model(
                    inputs_of(members.rank if fault == "none" else 0, 8).to(tensor_device())
                ).sum().backward()
                optimizer.step()
            sync.finish()
            if fault == "none":
                require_mean(-model.weight.detach(), 8)
            else:
                assert members.size == SIZE - 1 and torch.equal(
                    -model.weight.cpu(), inputs_of(0, 8).expand(6, 8)
                )
            members.close()
        has_gone_on.set()

    run_ranks(SIZE, body, PATHS[path], killed=[LAST] * (fault != "none"), limit=3 * PATIENCE)
