"""Checks the backend with tensors on an accelerator: all calls, the order of streams, and training against a
run on the CPU.

Start it with torchrun, on any number of ranks and hosts:

    torchrun --standalone --nproc-per-node 2 tests/torch/on_gpu.py [--fake] [CHECK...]

It prints a line for each check. The exit status is 1 after a fault, and 77 if there is no accelerator;
torchrun turns both into 1.
"""

import argparse
import dataclasses
import functools
import os
import sys

import fake_device
import torch
import torch.distributed.fsdp
from calls import CALLS, Attempt, Case, Guarded
from ranks import seconds, wait_until
from torch import distributed, nn
from torch.multiprocessing.reductions import StorageWeakRef
from torch.nn.parallel import DistributedDataParallel

import tutti_torch

COUNT = 1000


def is_simulated(device):
    """Whether PyTorch's operators run on the CPU, and so have its bits."""
    return device.type == "fake" or "on_cuda" in sys.modules


def all_calls(device):
    rank, size = distributed.get_rank(), distributed.get_world_size()
    for call in CALLS.values():
        if call.kind != "sparse" and (call.kind != "message" or size > 1):
            for layout, shape in zip(Guarded.LAYOUTS, [(5, 3), (0, 2), (8001, 3), (7, 2)], strict=True):
                attempt = Attempt(
                    call, Case(size, shape, root=size - 1), rank, lambda layout=layout: layout, device
                )
                attempt.run(distributed.group.WORLD).check_results()
                attempt.check_outside()


# ---- The order of streams.
# Each check makes all its calls before it judges them, so that a failure leaves the ranks in step.


def late(value, device):
    """Returns a tensor that the current stream fills with `value` some time after this call.

    The host does not wait.
    """
    tensor = torch.empty(COUNT, device=device)
    if not is_simulated(device):  # on a simulated device, all work is late
        busy = torch.empty(4096, 4096, device=device)
        for _ in range(4):
            busy.mm(busy)
    return tensor.copy_(torch.full((COUNT,), float(value)).pin_memory(), non_blocking=True)


def require_all(tensor, expected):
    found = tensor.cpu().unique().tolist()
    assert found == [expected], f"found {found[:3]} instead of {expected}"


def start_sum(device):
    """Returns a tensor, the handle of its allreduce, and the value that it will have."""
    tensor = late(3, device)
    return (
        tensor,
        distributed.all_reduce(tensor, distributed._make_nccl_premul_sum(2.0), async_op=True),
        6 * distributed.get_world_size(),
    )


def wait_orders_the_current_stream(device):
    with torch.Stream(device):
        tensor, work, expected = start_sum(device)
    with torch.Stream(device):
        work.wait()
        require_all(tensor, expected)


def future_orders_the_current_stream(device):
    _, work, expected = start_sum(device)
    require_all(work.get_future().wait()[0], expected)


def callback_has_the_result(device):
    _, work, expected = start_sum(device)
    require_all(work.get_future().then(lambda done: done.value()[0].cpu()).wait(), expected)


def completed_work_needs_no_wait(device):
    tensor, work, expected = start_sum(device)
    wait_until(work.is_completed)
    require_all(tensor, expected)


def collective_follows_the_one_before(device):
    tensor, _, expected = start_sum(device)
    distributed.all_reduce(tensor)
    require_all(tensor, expected * distributed.get_world_size())


def freed_tensor_is_not_reused_too_early(device):
    tensor, work, _ = start_sum(device)
    storage = StorageWeakRef(tensor.untyped_storage())
    del tensor, work
    wait_until(storage.expired)
    other = torch.empty(COUNT, device=device).copy_(torch.ones(COUNT))
    torch.accelerator.synchronize()
    require_all(other, 1)


def pinned_memory_is_not_reused_too_early(device):
    tensor = torch.empty(COUNT, device=device).copy_(torch.ones(COUNT))
    distributed.all_reduce(tensor)
    torch.zeros(COUNT).pin_memory()
    require_all(tensor, distributed.get_world_size())


def neighbours():
    rank, size = distributed.get_rank(), distributed.get_world_size()
    return (rank + 1) % size, (rank - 1) % size


def send(tensor):
    """The functions of torch.distributed refuse a message to the own rank."""
    return distributed.group.WORLD.send([tensor], neighbours()[0], 0)


def receive(tensor):
    return distributed.group.WORLD.recv([tensor], neighbours()[1], 0)


def sends_keep_their_order(device):
    """The second message has its data at once. Nobody waits for the sends."""
    send(late(1, device))
    send(torch.full((COUNT,), 2.0))
    first, second = torch.zeros(COUNT), torch.zeros(COUNT)
    receive(first).wait()
    receive(second).wait()
    require_all(first, 1)
    require_all(second, 2)


def receive_follows_the_current_stream(device):
    """The message is shorter than the tensor, whose rest must stay."""
    tensor = late(1, device)
    work = receive(tensor)
    send(torch.full((COUNT // 2,), 2.0)).wait()
    with torch.Stream(device):
        work.wait()
        first, rest = tensor.cpu().chunk(2)
    require_all(first, 2)
    require_all(rest, 1)


STREAM_CHECKS = (
    wait_orders_the_current_stream,
    future_orders_the_current_stream,
    callback_has_the_result,
    completed_work_needs_no_wait,
    collective_follows_the_one_before,
    freed_tensor_is_not_reused_too_early,
    pinned_memory_is_not_reused_too_early,
    sends_keep_their_order,
    receive_follows_the_current_stream,
)


def order_of_streams(device):
    for check in STREAM_CHECKS:
        check(device)


# ---- Training


@functools.cache
def site_and_rail(backend):
    """Returns the groups of this rank if each two ranks are a site, or each rank if their number is odd."""
    size = distributed.get_world_size()
    ranks_per_site = 2 if size % 2 == 0 else 1
    ranks = torch.arange(size).view(-1, ranks_per_site)
    return (
        distributed.new_subgroups_by_enumeration(ranks.tolist(), backend=backend)[0],
        distributed.new_subgroups_by_enumeration(ranks.T.tolist(), backend="tutti")[0],
    )


def backend_of_sites(device):
    """Returns PyTorch's default for the device, such as NCCL. That refuses ranks that share a GPU."""
    if (
        device.type != "cpu"
        and int(os.environ.get("LOCAL_WORLD_SIZE", "1")) > torch.accelerator.device_count()
    ):
        return "tutti"
    return distributed.Backend.default_device_backend_map[device.type]


def create_model(seed=0):
    """The last layer has fewer rows than a site has ranks, and the first an odd number."""
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(64, 129), nn.Tanh(), nn.Linear(129, 1))


def take_steps(model, optimizer, device, steps):
    for step in steps:
        inputs = torch.randn(
            8, 64, generator=torch.Generator().manual_seed(1000 * step + distributed.get_rank())
        )
        inputs = inputs.to(device, next(model.parameters()).dtype)
        optimizer.zero_grad()
        (model(inputs) - inputs[:, :1]).square().sum().div(64).backward()
        optimizer.step()


def flat_parameters(model):
    """With FSDP2, only this rank's shards."""
    return torch.cat(
        [getattr(each, "_local_tensor", each).detach().cpu().flatten() for each in model.parameters()]
    )


@dataclasses.dataclass(frozen=True)
class Setup:
    wrapper: str  # "DDP", "FSDP2", or "module" for none
    _: dataclasses.KW_ONLY
    method: str | None = None
    codec: str | None = None
    has_sites: bool = False
    dtype: torch.dtype = torch.float32
    offload: bool = False


def prepare(device, setup):
    """Returns a model, its optimizer, and the result of synchronize() if there is a method, or else
    of compress()."""
    site, rail = (
        site_and_rail(backend_of_sites(device)) if setup.has_sites else (distributed.group.WORLD, None)
    )
    # tutti must make the sites equal.
    model = create_model(seed=rail.rank() if rail else 0).to(device, setup.dtype)
    if setup.wrapper == "DDP":
        model = DistributedDataParallel(model, process_group=site, bucket_cap_mb=0.0005)
    elif setup.wrapper == "FSDP2":
        torch.distributed.fsdp.fully_shard(model, mesh=distributed.DeviceMesh.from_group(site, device.type))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.125, momentum=0.5, foreach=False)
    if setup.method:
        return (
            model,
            optimizer,
            tutti_torch.synchronize(
                model, optimizer, setup.method, setup.codec, across=rail, offload=setup.offload
            ),
        )
    return (
        model,
        optimizer,
        setup.codec and tutti_torch.compress(model, setup.codec, across=rail, offload=setup.offload),
    )


def train(device, setup):
    """Returns how far the parameters have moved."""
    model, optimizer, sync = prepare(device, setup)
    if setup.method:
        assert not list(sync.batches([]))  # it starts the run
    before = flat_parameters(model)
    take_steps(model, optimizer, device, range(5))
    if setup.method:
        sync.finish()
    return flat_parameters(model).float() - before


def tolerance(device, setup):
    """A real GPU rounds differently, and a codec may then make other choices for a few values."""
    if is_simulated(device):
        return 0
    return 0.2 if setup.dtype != torch.float32 else 0.05 if setup.codec else 0.001


def require_result_of_cpu(device, setup):
    found, expected = train(device, setup), train(torch.device("cpu"), setup)
    error = float((found - expected).norm() / expected.norm())
    assert error <= tolerance(device, setup), (
        f"{setup}: the change of the parameters differs from the CPU's by {error:.2g} of its norm"
    )
    if setup.wrapper != "FSDP2":
        first = found.clone()
        distributed.broadcast(first, 0)
        assert torch.equal(found, first), f"{setup}: the parameters differ from those of rank 0"


SPARSE = "blocktopk:values=2bit:density=0.15"
CODECS = (None, "int8", "topk:density=0.05", SPARSE)
LOCAL = "local:period=2:fragments=2"
STREAMING = "local:period=2:fragments=2:delay=1:outer-momentum=0.5"
TRAININGS = {
    "DDP and compress()": [Setup("DDP", codec=codec) for codec in CODECS],
    "synchronize()": [
        Setup(wrapper, method=method, codec=codec)
        for wrapper, method in (("DDP", "bsp"), ("module", LOCAL))
        for codec in CODECS
    ],
    "half precision": [
        Setup("module", method=STREAMING, codec="int4", dtype=dtype)
        for dtype in (torch.bfloat16, torch.float16)
    ],
    "offloaded state": [
        Setup("module", method=STREAMING, codec="int4", offload=True),
        Setup("DDP", codec="int8", offload=True),
    ],
    "sites of DDP": [
        Setup("DDP", codec="int8", has_sites=True),
        Setup("DDP", method="bsp", codec="topk:density=0.05", has_sites=True),
        Setup("DDP", method=LOCAL, codec="int8", has_sites=True),
    ],
    "FSDP2 and its sites": [
        Setup("FSDP2", codec="int8", has_sites=True),
        Setup("FSDP2", method=STREAMING, codec="int4", has_sites=True),
    ],
}


def training(setups, device):
    for setup in setups:
        require_result_of_cpu(device, setup)


CHECKS = {
    "all calls": all_calls,
    "order of streams": order_of_streams,
    **{name: functools.partial(training, setups) for name, setups in TRAININGS.items()},
}


def main():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--fake", action="store_true", help="use the simulated device, which is built with the tests"
    )
    parser.add_argument("checks", nargs="*", help=f"by default all: {', '.join(CHECKS)}")
    arguments = parser.parse_args()
    if arguments.fake:
        fake_device.load()
    if not torch.accelerator.is_available():
        print(
            f"PyTorch {torch.__version__} has found no accelerator; --fake uses the simulated one",
            file=sys.stderr,
        )
        sys.exit(77)
    device = torch.device(
        torch.accelerator.current_accelerator().type,
        int(os.environ.get("LOCAL_RANK", "0")) % torch.accelerator.device_count(),
    )
    torch.accelerator.set_device_index(device.index)
    os.environ.setdefault("TUTTI_ORDER", "levels")  # the order of additions that the CPU has by default
    distributed.init_process_group("tutti", timeout=seconds(120))
    say = functools.partial(print, flush=True) if distributed.get_rank() == 0 else lambda _: None
    say(
        f"PyTorch {torch.__version__}, {distributed.get_world_size()} ranks on {device.type}, "
        f"{backend_of_sites(device)} inside sites"
    )
    for name in arguments.checks or CHECKS:
        try:
            CHECKS[name](device)
        except Exception:
            print(f"{name}: FAILED on rank {distributed.get_rank()}", flush=True)
            raise
        distributed.barrier()
        say(f"{name}: good")
    distributed.destroy_process_group()


if __name__ == "__main__":
    main()
