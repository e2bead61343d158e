"""Tensors on an accelerator, with the fake device.

backend_guarantees_test.py and training_guarantees_test.py have it as a path, too.
"""

import contextlib
import sys
from copy import deepcopy

import fake_device
import on_gpu
import pytest
import torch
from on_gpu import (
    COUNT,
    LOCAL,
    Setup,
    flat_parameters,
    late,
    prepare,
    receive,
    require_all,
    send,
    take_steps,
)
from programs import ROOT, execute
from ranks import (
    ON_FAKE_DEVICE,
    PATIENCE,
    PROCESSES,
    run_ranks,
    seconds,
    set_timeout,
    tensor_device,
    wait_until,
)
from torch import distributed, nn
from torch.distributed import DistBackendError
from torch.distributed._shard import sharded_tensor, sharding_spec
from torch.nn.parallel import DistributedDataParallel

import tutti_torch

torch.optim.SGD([torch.zeros(1)])  # the first optimizer imports much, which each rank would repeat
CPU = torch.device("cpu")
LOSSLESS = "topk:density=1"


def run_on_device(size, body):
    return run_ranks(size, lambda rank: body(rank, tensor_device()), ON_FAKE_DEVICE)


@pytest.mark.parametrize(
    ("size", "names"),
    [
        (2, ["order of streams", "DDP and compress()", "synchronize()"]),
        (4, ["sites of DDP", "FSDP2 and its sites"]),
    ],
)
def test_checks_of_the_program(size, names):
    run_on_device(size, lambda _, device: [on_gpu.CHECKS[name](device) for name in names])


def torchrun(size, *arguments):
    """Each rank imports PyTorch, which is slow."""
    result = execute(
        sys.executable,
        "-m",
        "torch.distributed.run",
        "--standalone",
        f"--nproc-per-node={size}",
        *arguments,
        timeout=300,
    )
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


@pytest.mark.parametrize("size", [1, 3, 4])
@pytest.mark.long("torch")
def test_program(size):
    assert torchrun(size, on_gpu.__file__, "--fake").count(": good") == len(on_gpu.CHECKS)


@pytest.mark.long("torch")
def test_program_for_sites():
    assert torchrun(4, ROOT / "examples/pytorch/sites.py").count("the first weight is 1.00") == 4


# The checks that must fail without each kind of wait. Together they cover each wait of staging.hpp.
FINDS = {
    "the host does not wait for the caller": [
        on_gpu.wait_orders_the_current_stream,
        on_gpu.sends_keep_their_order,
    ],
    "the host does not wait for side streams": [
        on_gpu.wait_orders_the_current_stream,
        on_gpu.completed_work_needs_no_wait,
        on_gpu.sends_keep_their_order,
    ],
    "streams do not wait": [
        on_gpu.wait_orders_the_current_stream,
        on_gpu.future_orders_the_current_stream,
        on_gpu.callback_has_the_result,
        on_gpu.receive_follows_the_current_stream,
    ],
    "reuse device memory": [on_gpu.freed_tensor_is_not_reused_too_early],
    "reuse pinned memory": [on_gpu.pinned_memory_is_not_reused_too_early],
}


def test_missing_wait_is_found():
    def body(_, device):
        for mode in fake_device.MISSING_WAITS:
            for check in FINDS[mode]:
                with fake_device.mode(mode), pytest.raises(AssertionError, match="instead of"):
                    check(device)
                    pytest.fail(f"{check.__name__} has passed in the mode '{mode}'")
                torch.accelerator.synchronize()
                check(device)

    run_on_device(1, body)


def test_missing_wait_changes_training():
    def body(_, device):
        expected = on_gpu.train(CPU, Setup("DDP"))
        for mode in fake_device.MISSING_WAITS[:3]:
            model, optimizer, _ = prepare(device, Setup("DDP"))
            before = flat_parameters(model)
            with fake_device.mode(mode):
                # Later steps broadcast indices, which must not be garbage.
                take_steps(model, optimizer, device, [0])
            torch.accelerator.synchronize()
            take_steps(model, optimizer, device, range(1, 5))
            assert not torch.equal(flat_parameters(model) - before, expected), mode

    run_on_device(2, body)


def test_calls_do_not_wait_for_the_device():
    """A message does not wait for a collective either."""

    def body(rank, device):
        tensor, sent, received, on_cpu = late(1, device), late(2, device), late(0, device), torch.zeros(1)
        with fake_device.mode("hang"):
            works = [distributed.all_reduce(tensor, async_op=True)]
            send(torch.ones(1))
            receive(on_cpu).wait()
            works += [send(sent), receive(received)]
            assert not any(work.is_completed() for work in works[:2])
            with pytest.raises(DistBackendError, match="wait for it again"):
                works[1].wait(seconds(0.002))
        for work in works:
            work.wait()
        require_all(tensor, 2)
        require_all(received, 2)

    run_on_device(2, body)


@pytest.mark.parametrize(
    ("mode", "limit", "text"),
    [("hang", 0.3, "timeout.*earlier work on fake:0"), ("out of memory", 60, "out of memory")],
)
def test_failure_of_one_device_reaches_all_ranks(mode, limit, text):
    def body(rank, device):
        tensor, group = late(1, device), distributed.new_group()
        if rank == 0:
            with fake_device.mode(mode), pytest.raises(DistBackendError, match=text):
                distributed.all_reduce(tensor, group=set_timeout(group, limit))
        with pytest.raises(DistBackendError, match="abort" if rank == 0 else "rank 0.*fake:0"):
            distributed.all_reduce(tensor, group=group)
        distributed.barrier()

    run_on_device(2, body)


def test_wait_for_the_device_can_end():
    @contextlib.contextmanager
    def group_whose_device_hangs(device):
        """Yields it with a tensor, whose result has not been copied to the device yet."""
        group, tensor = distributed.new_group(), late(1, device)
        distributed.all_reduce(tensor, group=group)
        with fake_device.mode("hang"):
            yield group, tensor

    def body(_, device):
        for call in (
            lambda group, tensor: group.send([tensor], 0, 0),
            lambda group, tensor: group.allreduce([tensor]),
            lambda group, _: group.barrier(),
        ):
            with (
                group_whose_device_hangs(device) as (group, tensor),
                pytest.raises(DistBackendError, match="timeout.*earlier work on fake:0"),
            ):
                call(set_timeout(group, 0.01), tensor).wait()
            with group_whose_device_hangs(device) as (group, tensor):
                work = call(group, tensor)
                with pytest.raises(DistBackendError, match="wait for it again"):
                    work.wait(seconds(0.01))
                group.abort()
                with pytest.raises(DistBackendError, match="abort"):
                    work.wait()

    run_on_device(1, body)


@pytest.mark.parametrize(
    ("mode", "limit", "text"),
    [("hang", 0.01, "earlier work on fake:0"), ("out of memory", 60, "out of memory")],
)
def test_failed_send_is_not_replaced_by_the_next(mode, limit, text):
    def body(rank, device):
        first, second, group = late(1, device), late(2, device), distributed.new_group()
        distributed.barrier(group)
        if rank == 0:
            with fake_device.mode(mode):
                wait_until(set_timeout(group, limit).send([first], 1, 0).is_completed)
            with pytest.raises(DistBackendError, match="abort"):
                set_timeout(group, 60).send([second], 1, 0).wait()
            with pytest.raises(DistBackendError, match=f"did not wait.*{text}"):
                distributed.destroy_process_group(group)
        else:
            with pytest.raises(DistBackendError, match="rank 0"):
                distributed.recv(received := torch.zeros(COUNT), 0, group)
            require_all(received, 0)

    run_on_device(2, body)


def test_failed_send_changes_the_exit_status():
    def body(_, device):
        tensor = late(1, device)
        with fake_device.mode("out of memory"):
            wait_until(send(tensor).is_completed)
        tutti_torch.engine.finish_process()  # as at exit

    with pytest.raises(AssertionError, match="it has ended with 1"):
        run_on_device(1, body)


def resize(tensor, _):
    tensor.untyped_storage().resize_(0)


def replace(tensor, other):
    tensor.data = other


@pytest.mark.parametrize("change", [resize, replace])
def test_tensor_that_changes_during_a_wait_is_not_accessed(change):
    has_changed = PROCESSES.Event()

    def require_error(work, other):
        with pytest.raises(DistBackendError, match="resized or replaced"):
            work.wait()
        torch.accelerator.synchronize()
        require_all(other, 7)

    def change_in_wait(tensor, other, work):
        with pytest.raises(DistBackendError, match="wait for it again"):
            work.wait(seconds(0.05))
        change(tensor, other)

    def body(rank, device):
        # The worker waits for the device.
        for start in (
            lambda group, tensor: group.allreduce([tensor]),
            lambda group, tensor: group.send([tensor], 0, 0),
        ):
            group, tensor, other = distributed.new_subgroups(1)[0], late(1, device), late(7, device)
            with fake_device.mode("hang"):
                change_in_wait(tensor, other, work := start(group, tensor))
            require_error(work, other)
        # The worker and a receive wait for the other rank.
        if rank == 1:
            has_changed.wait(PATIENCE)
            send(torch.ones(COUNT)).wait()
            with contextlib.suppress(DistBackendError):  # the abort may arrive before the result
                distributed.all_reduce(late(1, device))
            return
        received, summed, other = late(1, device), late(1, device), late(7, device)
        change_in_wait(received, other, message := receive(received))
        change_in_wait(summed, other, collective := distributed.all_reduce(summed, async_op=True))
        has_changed.set()
        require_error(message, other)
        require_error(collective, other)

    run_on_device(2, body)


def test_group_takes_two_streams_from_the_pool():
    """If each send took one, it would sooner or later get one of FSDP2's, and wait behind its collectives."""

    def body(_, device):
        before = fake_device.Stream(priority=-1).stream_id
        assert before > 32, "the fake device ignores the priority"
        for _ in range(5):
            distributed.all_reduce(late(1, device))
            send(late(1, device))
            receive(torch.zeros(COUNT)).wait()
        assert fake_device.Stream(priority=-1).stream_id == before + 3

    run_on_device(1, body)


def test_workers_leave_other_devices_alone():
    def body(_, device):
        with fake_device.mode("new threads have another device"):
            group = distributed.new_group()
            group.allreduce([late(1, device)]).get_future().then(lambda _: None)
            group.send([late(1, device)], 0, 0)
            group.recv([torch.zeros(COUNT)], 0, 0).wait()
            group.barrier()
            distributed.destroy_process_group(group)  # it waits until the workers have dropped the handles
        assert fake_device.load().count_events_on_other_device() == 0

    run_on_device(1, body)


def test_end_of_the_group_delivers_sends():
    def body(rank, device):
        if rank == 0:
            distributed.isend(late(5, device), 1)
        else:
            distributed.recv(tensor := late(0, device), 0)
            require_all(tensor, 5)

    run_on_device(2, body)


def test_refusals():
    def body(_, device):
        tensor = late(1, device)
        with pytest.raises(ValueError, match="different devices, fake:0 and cpu"):
            distributed.all_gather([torch.zeros(COUNT)], tensor)
        with pytest.raises(ValueError, match="CPU or on an accelerator, but got one on meta"):
            distributed.group.WORLD._get_backend(CPU).allreduce([torch.zeros(1, device="meta")])
        with pytest.raises(ValueError, match="expected a sparse tensor on the CPU"):
            distributed.group.WORLD._get_backend(CPU).allreduce(
                [torch.empty(0, layout=torch.sparse_coo, device=device)]
            )
        with pytest.raises(ValueError, match="invalid rank 1"):
            distributed.group.WORLD.send([tensor], 1, 0)
        if hasattr(torch.Stream, "is_capturing"):
            with fake_device.mode("capture"), pytest.raises(ValueError, match="capturing a graph"):
                distributed.all_reduce(tensor)
        distributed.all_reduce(tensor)
        require_all(tensor, 1)

    run_on_device(1, body)


def test_tensors_of_autograd_and_views():
    def body(rank, device):
        with torch.inference_mode():
            frozen = late(1, device)
        distributed.all_reduce(frozen)
        require_all(frozen, 2)
        parameter = nn.Parameter(late(rank, device))
        version = parameter._version
        distributed.broadcast(parameter, 1)
        require_all(parameter.detach(), 1)
        assert parameter._version == version
        numbers = torch.tensor([1 + 2j]).to(device)
        # The view's memory has 2, but its value is -2.
        distributed.all_reduce(numbers.conj().imag, distributed.ReduceOp.PRODUCT)
        assert numbers.cpu().item() == 1 - 4j

    run_on_device(2, body)


def test_groups():
    """With a device_id, PyTorch tells the other ranks about a new group.

    A group for the CPU leaves the device to another backend.
    """

    def body(rank, device):
        distributed.group.WORLD.bound_device_id = device
        group = distributed.new_group([0])
        if rank == 0:
            distributed.all_reduce(late(1, device), group=group)
        distributed.group.WORLD.bound_device_id = None
        mixed = distributed.new_group(backend="cpu:gloo,fake:tutti")
        distributed.all_reduce(tensor := late(1, device), group=mixed)
        require_all(tensor, 2)
        with pytest.raises(RuntimeError, match="No backend type associated with device type fake"):
            distributed.all_reduce(tensor, group=distributed.new_group(backend="cpu:tutti"))

    run_on_device(2, body)


@pytest.mark.skipif(torch.accelerator.device_count() > 0, reason="this machine has an accelerator")
def test_absent_accelerator_is_not_claimed():
    """ShardedTensor moves its shards to any accelerator that the backend claims."""

    def body(rank):
        shards = sharded_tensor.ones(sharding_spec.ChunkShardingSpec(0, ["rank:0/cpu", "rank:1/cpu"]), 4, 3)
        shards.gather(0, whole := torch.zeros(4, 3) if rank == 0 else None)
        return None if whole is None else whole.sum().item()

    assert run_ranks(2, body) == [12, None]


def test_accelerator_as_default_device():
    """The rail takes only tensors on the CPU, and the site only those on the device."""

    def train(device, method, default_device):
        site, rail = (
            distributed.new_subgroups_by_enumeration([[0, 1]], backend="fake:tutti")[0],
            distributed.new_subgroups(1, backend="cpu:tutti")[0],
        )
        model = DistributedDataParallel(on_gpu.create_model().to(device), process_group=site)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.125, foreach=False)
        inputs = torch.full((2, 64), 1.0 + site.rank()).to(device)
        with default_device:
            sync = (
                tutti_torch.synchronize(model, optimizer, method, "int8", across=rail)
                if method
                else tutti_torch.compress(model, "int8", across=rail)
            )
            for _ in range(2):
                model(inputs).sum().backward()
                optimizer.step()
            sync.load_state_dict(sync.state_dict())
            if method:
                sync.finish()
        return flat_parameters(model)

    def body(_, device):
        for method in (None, LOCAL):
            assert torch.equal(
                train(device, method, default_device=device), train(device, method, default_device=CPU)
            )

    run_on_device(2, body)


# ---- Sites.
# The checks of the program compare the device with the CPU; these compare the CPU with plain PyTorch.


def train_sites_by_hand(period):
    """Returns the model of local SGD among sites that use DDP, after 4 steps."""
    site, rail = on_gpu.site_and_rail("gloo")
    model = DistributedDataParallel(on_gpu.create_model(), process_group=site)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.125, momentum=0.5)
    for first in range(0, 4, period):
        take_steps(model, optimizer, CPU, range(first, first + period))
        for parameter in model.parameters():
            distributed.all_reduce(parameter.detach(), distributed.ReduceOp.AVG, rail)
    return model


def whole_parameters(model):
    return torch.cat(
        [
            (each.full_tensor() if hasattr(each, "full_tensor") else each).detach().flatten()
            for each in model.parameters()
        ]
    )


def check_averages_of_sites():
    # Momentum is linear, so averaging the models after each step equals averaging the gradients.
    expected = {period: flat_parameters(train_sites_by_hand(period)) for period in (1, 2)}
    periods = {
        Setup("DDP", codec=LOSSLESS, has_sites=True): 1,
        Setup("DDP", method="bsp", has_sites=True): 1,
        Setup("DDP", method="local:period=1:outer-momentum=0:optimizer-state=average", has_sites=True): 1,
        Setup("DDP", method="local:period=2:outer-momentum=0", has_sites=True): 2,
        Setup("DDP", method="local:period=2:outer-momentum=0", codec=LOSSLESS, has_sites=True): 2,
    }
    periods[Setup("FSDP2", codec=LOSSLESS, has_sites=True)] = 1
    for setup, period in periods.items():
        model, optimizer, _sync = prepare(CPU, setup)
        take_steps(model, optimizer, CPU, range(4))
        torch.testing.assert_close(
            whole_parameters(model), expected[period], msg=lambda text, setup=setup: f"{setup}: {text}"
        )


def check_averaged_model_and_bytes():
    model, optimizer, sync = prepare(CPU, Setup("DDP", method="local:period=9", has_sites=True))
    take_steps(model, optimizer, CPU, range(4))
    own, sent_before = flat_parameters(model), sync.statistics()["sent_bytes"]
    with sync.averaged_model():
        common = flat_parameters(model)
    assert torch.equal(flat_parameters(model), own)
    # Each rank of a site sends half of the model.
    assert 0.4 < (sync.statistics()["sent_bytes"] - sent_before) / own.nbytes < 0.6
    torch.testing.assert_close(common, flat_parameters(train_sites_by_hand(4)))


def check_resumed_sites():
    codec = "topk:density=0.05"
    setups = [
        Setup("DDP", codec=codec, has_sites=True),
        Setup("DDP", method=LOCAL, codec=codec, has_sites=True),
    ]
    setups.append(Setup("FSDP2", codec=codec, has_sites=True))
    for setup in setups:
        model, optimizer, sync = prepare(CPU, setup)
        take_steps(model, optimizer, CPU, range(3))
        resumed = prepare(CPU, setup)
        for copy, original in zip(resumed, (model, optimizer, sync), strict=True):
            copy.load_state_dict(deepcopy(original.state_dict()))
        for each in ((model, optimizer), resumed[:2]):
            take_steps(*each, CPU, range(3, 6))
        assert torch.equal(flat_parameters(resumed[0]), flat_parameters(model)), setup


def check_unit_sent_uncompressed():
    model, optimizer, _compression = prepare(CPU, Setup("FSDP2", codec="int8", has_sites=True))
    model[0].bias.requires_grad_(False)
    with pytest.warns(UserWarning, match="sent uncompressed"):
        take_steps(model, optimizer, CPU, range(1))
    distributed.broadcast(first := whole_parameters(model), 0)
    assert torch.equal(whole_parameters(model), first)


def check_refusals_of_sites():
    site, rail = on_gpu.site_and_rail("gloo")
    for method in ("shadow", "selsync"):
        with pytest.raises(ValueError, match="ranks of a replica would exchange in different steps"):
            prepare(CPU, Setup("DDP", method=method, has_sites=True))
    for option in ("find_unused_parameters", "static_graph"):
        with pytest.raises(ValueError, match=option):
            tutti_torch.compress(
                DistributedDataParallel(nn.Linear(2, 2), process_group=site, **{option: True}),
                "int8",
                across=rail,
            )
    compressions = [
        prepare(CPU, Setup("DDP", codec="int8", has_sites=has_sites))[2] for has_sites in (False, True)
    ]
    for saved, loading in (compressions, compressions[::-1]):
        with pytest.raises(ValueError, match="saved with other replicas"):
            loading.load_state_dict(saved.state_dict(), strict=False)


def require_refused_rails(sites, rails, text, wrappers):
    site, rail = (
        distributed.new_subgroups_by_enumeration(ranks, backend="tutti")[0] for ranks in (sites, rails)
    )
    for wrapper in wrappers:
        model = nn.Linear(4, 4)
        if wrapper == "DDP":
            model = DistributedDataParallel(model, process_group=site)
        else:
            torch.distributed.fsdp.fully_shard(model, mesh=distributed.DeviceMesh.from_group(site, "cpu"))
        with pytest.raises(ValueError, match=f"compress: .*{text}"):
            tutti_torch.compress(model, "int8", across=rail)
        with pytest.raises(ValueError, match=f"synchronize: .*{text}"):
            tutti_torch.synchronize(model, torch.optim.SGD(model.parameters()), "local", across=rail)


def check_wrong_rails():
    """In the second case, rank 1 and rank 2 are alone in their rails, and learn of the error from
    their site."""
    wrappers = ["DDP", "FSDP2"]
    require_refused_rails(
        [[0, 1], [2, 3]],
        [[0, 3], [1, 2]],
        "rank 0, which is rank 0 of its replica, with rank 3, which is rank 1|"
        "rank 1, which is rank 1 of its replica, with rank 2, which is rank 0",
        wrappers,
    )
    require_refused_rails(
        [[0, 1, 2], [3]], [[0, 3], [1], [2]], "rank 0 has 3 ranks, but that of rank 3 has 1", wrappers
    )
    require_refused_rails([[0, 1], [2, 3]], [[0, 2], [1], [3]], "join different replicas", wrappers)


def check_frozen_parameters():
    site, rail = on_gpu.site_and_rail("gloo")
    model = on_gpu.create_model(seed=rail.rank())
    frozen = model[0].requires_grad_(False).weight
    model, optimizer = (
        DistributedDataParallel(model, process_group=site),
        torch.optim.SGD(model[2].parameters()),
    )
    sync = tutti_torch.synchronize(model, optimizer, "local:period=9", across=rail)
    assert not list(sync.batches([]))  # it starts the run
    assert torch.equal(frozen, on_gpu.create_model(seed=0)[0].weight)
    if rail.rank() == 0:  # each rank of the first site has sent half
        assert 0.4 < sync.statistics()["sent_bytes"] / frozen.nbytes < 0.6
    take_steps(model, optimizer, CPU, range(1))
    sync.finish()
    assert torch.equal(frozen, on_gpu.create_model(seed=0)[0].weight)


def check_gradient_before_the_step():
    """Clipping sees the mean of all ranks, not only that of the site."""
    site, rail = on_gpu.site_and_rail("gloo")
    model = DistributedDataParallel(nn.Linear(1, 2, bias=False), process_group=site)
    weight = nn.init.zeros_(model.module.weight)
    optimizer = torch.optim.SGD([weight], lr=1)
    _sync = tutti_torch.synchronize(model, optimizer, "bsp", across=rail)
    model(torch.tensor([float(distributed.get_rank())])).sum().backward()
    require_all(weight.grad, 1.5)
    optimizer.step()
    require_all(weight.detach(), -1.5)


def test_sites():
    def body(_):
        check_averages_of_sites()
        check_averaged_model_and_bytes()
        check_resumed_sites()
        check_refusals_of_sites()
        check_wrong_rails()
        check_frozen_parameters()
        check_gradient_before_the_step()
        check_unit_sent_uncompressed()

    run_ranks(4, body, {"TUTTI_SHM": "off"})  # only messages count as sent bytes


def test_step_keeps_the_timeout_of_the_site():
    has_failed = PROCESSES.Event()

    def body(rank):
        site, rail = distributed.new_group(backend="gloo"), distributed.new_subgroups(1)[0]
        model = DistributedDataParallel(nn.Linear(2, 2), process_group=site)
        optimizer = torch.optim.SGD(model.parameters())
        groups = distributed.get_pg_count()
        _sync = tutti_torch.synchronize(model, optimizer, "local:period=4", across=rail)
        # Neither abort() nor destroy_process_group(site) would reach another one.
        assert distributed.get_pg_count() == groups
        model(torch.ones(2)).sum().backward()
        if rank == 1:
            assert has_failed.wait(PATIENCE)
            return
        set_timeout(site, 0.05)
        with pytest.raises(RuntimeError, match="Timed out"):
            optimizer.step()
        has_failed.set()

    run_ranks(2, body)


def test_group_of_another_backend_passes_its_timeout_on():
    def body(_):
        group = tutti_torch._backend.groups.group_of_tutti(
            distributed.new_group(backend="gloo", timeout=seconds(77))
        )
        assert group._get_backend(CPU).options._timeout == seconds(77)

    run_ranks(1, body)
