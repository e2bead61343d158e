"""Tensors on an accelerator, with the fake device. guarantees_test.py and training_guarantees_test.py have it as a path, too."""
import os
import pathlib
import subprocess
import sys
from copy import deepcopy

import fake_device
import on_gpu
import pytest
import torch
from on_gpu import COUNT, LOCAL, flat_parameters, late, prepare, receive, require_all, send, take_steps
from ranks import ON_FAKE_DEVICE, run_ranks, seconds, set_timeout, tensor_device
from torch import distributed, nn
from torch.distributed import DistBackendError
from torch.nn.parallel import DistributedDataParallel

import tutti_torch

torch.optim.SGD([torch.zeros(1)])  # the first optimizer imports much, which each rank would repeat
CPU = torch.device("cpu")
LOSSLESS = "topk:density=1"
IS_LONG = os.environ.get("TUTTI_TEST_LONG") == "1"


def run_on_device(size, body):
    return run_ranks(size, lambda rank: body(rank, tensor_device()), ON_FAKE_DEVICE)


@pytest.mark.parametrize(("size", "names"), [(2, ["order of streams", "DDP and compress()", "synchronize()"]),
                                             (4, ["sites of DDP", "FSDP2 and its sites"])])
def test_checks_of_the_program(size, names):
    run_on_device(size, lambda _, device: [on_gpu.CHECKS[name](device) for name in names])


def torchrun(size, *arguments):
    if not IS_LONG:
        pytest.skip("each rank imports PyTorch; set TUTTI_TEST_LONG=1")
    command = [sys.executable, "-m", "torch.distributed.run", "--standalone", f"--nproc-per-node={size}", *arguments]
    result = subprocess.run(command, capture_output=True, text=True, timeout=300, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


@pytest.mark.parametrize("size", [1, 3, 4])
def test_program(size):
    assert torchrun(size, on_gpu.__file__, "--fake").count(": good") == len(on_gpu.CHECKS)


def test_program_for_sites():
    assert torchrun(4, pathlib.Path(__file__).parents[3] / "examples" / "sites.py").count("the first weight is 1.00") == 4


# The checks that must fail without each kind of wait. Together they cover each wait of staging.hpp.
FINDS = {
    "the host does not wait for the caller": [on_gpu.wait_orders_the_current_stream, on_gpu.sends_keep_their_order],
    "the host does not wait for side streams": [on_gpu.wait_orders_the_current_stream, on_gpu.completed_work_needs_no_wait,
                                                on_gpu.sends_keep_their_order],
    "streams do not wait": [on_gpu.wait_orders_the_current_stream, on_gpu.future_orders_the_current_stream, on_gpu.callback_has_the_result,
                            on_gpu.receive_follows_the_current_stream],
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
        expected = on_gpu.train(CPU, "DDP")
        for mode in fake_device.MISSING_WAITS[:3]:
            model, optimizer, _ = prepare(device, "DDP")
            before = flat_parameters(model)
            with fake_device.mode(mode):
                take_steps(model, optimizer, device, [0])  # later steps broadcast indices, which must not be garbage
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


@pytest.mark.parametrize(("mode", "limit", "text"), [("hang", 0.3, "timeout.*earlier work on fake:0"), ("out of memory", 60, "out of memory")])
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
    def body(_, device):
        tensor, group = late(1, device), distributed.new_group()
        with fake_device.mode("hang"):
            with pytest.raises(DistBackendError, match="timeout.*earlier work on fake:0"):
                set_timeout(group, 0.01).send([tensor], 0, 0).wait()
            works = [set_timeout(group, 60).send([tensor], 0, 0), distributed.all_reduce(tensor, group=group, async_op=True)]
            group.abort()
            for work in works:
                with pytest.raises(DistBackendError, match="abort"):
                    work.wait()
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
        distributed.all_reduce(numbers.conj().imag, distributed.ReduceOp.PRODUCT)  # its memory has 2, but its value is -2
        assert numbers.cpu().item() == 1 - 4j
    run_on_device(2, body)


def test_groups():
    """With a device_id, PyTorch tells the other ranks about a new group. A group for the CPU leaves the device to another backend."""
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


# ---- Sites. The checks of the program compare the device with the CPU; these compare the CPU with plain PyTorch.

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
    return torch.cat([(each.full_tensor() if hasattr(each, "full_tensor") else each).detach().flatten() for each in model.parameters()])


def check_averages_of_sites():
    # Momentum is linear, so averaging the models after each step equals averaging the gradients.
    expected = {period: flat_parameters(train_sites_by_hand(period)) for period in (1, 2)}
    setups = [("DDP", None, LOSSLESS, 1), ("DDP", "bsp", None, 1), ("DDP", "local:period=1:momentum=average", None, 1),
              ("DDP", "local:period=2", None, 2), ("DDP", "local:period=2", LOSSLESS, 2)]
    for *setup, period in setups + [("FSDP2", None, LOSSLESS, 1)] * (torch.__version__ >= "2.9"):
        model, optimizer, _sync = prepare(CPU, *setup, has_sites=True)
        take_steps(model, optimizer, CPU, range(4))
        torch.testing.assert_close(whole_parameters(model), expected[period], msg=lambda text, setup=setup: f"{setup}: {text}")


def check_common_model_and_bytes():
    model, optimizer, sync = prepare(CPU, "DDP", "local:period=9", has_sites=True)
    take_steps(model, optimizer, CPU, range(4))
    own, sent_before = flat_parameters(model), sync.statistics()["sent_bytes"]
    with sync.common_model():
        common = flat_parameters(model)
    assert torch.equal(flat_parameters(model), own)
    assert 0.4 < (sync.statistics()["sent_bytes"] - sent_before) / own.nbytes < 0.6  # each rank of a site sends half of the model
    torch.testing.assert_close(common, flat_parameters(train_sites_by_hand(4)))


def check_resumed_sites():
    for setup in [("DDP", None), ("DDP", LOCAL)] + [("FSDP2", None)] * (torch.__version__ >= "2.9"):
        model, optimizer, sync = prepare(CPU, *setup, "topk:density=0.05", True)
        take_steps(model, optimizer, CPU, range(3))
        resumed = prepare(CPU, *setup, "topk:density=0.05", True)
        for copy, original in zip(resumed, (model, optimizer, sync), strict=True):
            copy.load_state_dict(deepcopy(original.state_dict()))
        for each in ((model, optimizer), resumed[:2]):
            take_steps(*each, CPU, range(3, 6))
        assert torch.equal(flat_parameters(resumed[0]), flat_parameters(model)), setup


def check_unit_sent_uncompressed():
    model, optimizer, _compression = prepare(CPU, "FSDP2", None, "int8", True)
    model[0].bias.requires_grad_(False)
    with pytest.warns(UserWarning, match="sent uncompressed"):
        take_steps(model, optimizer, CPU, range(1))
    distributed.broadcast(first := whole_parameters(model), 0)
    assert torch.equal(whole_parameters(model), first)


def check_refusals_of_sites():
    site, rail = on_gpu.site_and_rail("gloo")
    for method in ("shadow", "selsync"):
        with pytest.raises(ValueError, match="ranks of a site would exchange in different steps"):
            prepare(CPU, "DDP", method, has_sites=True)
    with pytest.raises(ValueError, match="pass one rank of each site"):
        tutti_torch.compress(DistributedDataParallel(nn.Linear(2, 2)), "int8", group=rail)
    with pytest.raises(ValueError, match="find_unused_parameters"):
        tutti_torch.compress(DistributedDataParallel(nn.Linear(2, 2), process_group=site, find_unused_parameters=True), "int8", group=rail)


def test_sites():
    def body(_):
        check_averages_of_sites()
        check_common_model_and_bytes()
        check_resumed_sites()
        check_refusals_of_sites()
        if torch.__version__ >= "2.9":
            check_unit_sent_uncompressed()
    run_ranks(4, body, {"TUTTI_SHM": "off"})  # only messages count as sent bytes
