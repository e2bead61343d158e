"""The ranks of cuda_test.py.

The first argument names one of the functions below, and the others are passed to it.
"""

import contextlib
import copy
import dataclasses
import gc
import hashlib
import os
import pathlib
import signal
import sys
import warnings

import on_gpu
import torch
import tutti_torch
from on_gpu import STREAMING, Setup, flat_parameters, prepare, take_steps
from ranks import wait_until
from torch import distributed, nn
from torch.distributed.fsdp import CPUOffloadPolicy, fully_shard

GPU = torch.device("cuda", 0)


def report(*words):
    os.write(1, (" ".join(map(str, words)) + "\n").encode())


def count(setup, period):
    """Returns the bytes over PCIe for each parameter in a period, the waits in each of its steps, and those
    in pageable memory."""
    import on_cuda

    torch.manual_seed(0)
    model = module = nn.Sequential(nn.Linear(128, 256), nn.Linear(256, 128)).to(GPU, setup.dtype)
    if setup.wrapper == "DDP":
        model = nn.parallel.DistributedDataParallel(module)
    optimizer = torch.optim.AdamW(model.parameters(), foreach=False)
    sync = (
        tutti_torch.synchronize(model, optimizer, setup.method, setup.codec, steps=100)
        if setup.method
        else tutti_torch.compress(model, setup.codec)
    )
    inputs, counts = torch.randn(4, 128).to(GPU, setup.dtype), []
    for _ in range(13 + period):  # the first steps check the program, and after step 13 nothing is in flight
        counts.append(on_cuda.counts())
        optimizer.zero_grad()
        model(inputs).square().mean().backward()
        optimizer.step()
    counts = [*counts[-period:], on_cuda.counts()]
    if setup.method:
        sync.finish()
    parameters = sum(each.numel() for each in module.parameters())
    return (
        (counts[-1].pcie_bytes - counts[0].pcie_bytes) / parameters,
        [after.waits - before.waits for before, after in zip(counts, counts[1:])],
        counts[-1].pageable_bytes - counts[0].pageable_bytes,
    )


def check_buffers():
    for method in ("bsp", "local:period=2:delay=1+int4"):
        model = nn.Linear(4, 1)
        model.register_buffer("real", torch.zeros(6))
        model.register_buffer("whole", torch.zeros(6, dtype=torch.int64))
        optimizer = torch.optim.SGD(model.to(GPU).parameters(), 0.1, foreach=False)
        with tutti_torch.synchronize(model, optimizer, method) as sync:
            for step in range(6):
                model(torch.ones(2, 4).to(GPU)).sum().backward()
                model.real[step].fill_(1 + sync.replica)
                model.whole[step].fill_(2**40 + 1 + sync.replica)
                optimizer.step()
            assert model.real.tolist()[:4] == [1] * 4, method
            assert model.whole.tolist()[:4] == [2**40 + 1] * 4, method


def check_counts():
    for setup, most_waits in [
        (
            Setup("module", method="local:period=4", codec="int4", dtype=torch.bfloat16),
            [0, 0, 2, 0],
        ),
        (Setup("module", method="local:period=4:fragments=2:delay=1", codec="int4"), [1, 1, 1, 1]),
        (Setup("module", method="local:period=4", codec=on_gpu.SPARSE + ":sum=everywhere"), [0, 0, 2, 0]),
        (Setup("DDP", method="bsp", codec="int4"), [1]),
        (Setup("DDP", codec="int4"), [0]),
    ]:
        pcie, waits, pageable = count(setup, len(most_waits))
        report(f"{setup.method or 'compress()'}: {pcie:.3f} bytes over PCIe, waits {waits}")
        low, high = (1, 1.2) if setup.codec == "int4" else (0.25, 0.3)
        assert low < pcie < high and all(map(int.__le__, waits, most_waits)) and pageable < 1000, (
            setup,
            pcie,
            waits,
            pageable,
        )


def check_short_run():
    def train(device):
        torch.manual_seed(distributed.get_rank())
        model = nn.Linear(40, 20).to(device)
        optimizer = torch.optim.AdamW(model.parameters(), foreach=False)
        with tutti_torch.synchronize(model, optimizer, "local:period=6", steps=8) as sync:
            for x in torch.randn(8, 2, 40):
                optimizer.zero_grad()
                model(x.to(device)).square().mean().backward()
                optimizer.step()
        return sync.statistics()["shortfall"]

    on_host = train("cpu")
    assert on_host > 1.1 and abs(train(GPU) - on_host) < 1e-4


def check_resume(offload):
    """A state with an exchange in flight is saved on the GPU.

    It continues to the bit there, with and without offloading, and on the CPU.
    """
    setup = Setup("module", method=STREAMING, codec="int4", dtype=torch.bfloat16, offload=offload)
    model, optimizer, sync = prepare(GPU, setup)
    take_steps(model, optimizer, GPU, range(3))
    saved = copy.deepcopy((model.state_dict(), optimizer.state_dict(), sync.state_dict()))
    take_steps(model, optimizer, GPU, range(3, 6))
    sync.finish()
    for device, offloads in ((GPU, False), (GPU, True), (torch.device("cpu"), False)):
        resumed = prepare(device, dataclasses.replace(setup, offload=offloads))
        for each, state in zip(resumed, copy.deepcopy(saved)):
            each.load_state_dict(state)
        take_steps(*resumed[:2], device, range(3, 6))
        resumed[2].finish()
        assert torch.equal(flat_parameters(resumed[0]), flat_parameters(model)), (device, offload, offloads)


def check_without_kernels():
    """A codec without kernels and a build without them both fall back to the host."""
    on_gpu.require_result_of_cpu(GPU, Setup("DDP", codec="redsync"))
    tutti_torch._model.replica._why_no_kernels.cache_clear()
    tutti_torch.engine.why_no_gpu_kernels = lambda: "built without CUDA"
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("default")
        on_gpu.require_result_of_cpu(GPU, Setup("module", method=STREAMING, codec="int4"))
    assert (
        sum(
            "s per billion of them, because tutti cannot use its kernels: built without CUDA"
            in str(each.message)
            for each in caught
        )
        == 1
    )


def pair():
    """Without NCCL in tutti, all encoded bytes cross PCIe, where the test can count them."""
    os.environ.update(TUTTI_NCCL="off", TUTTI_ORDER="levels")
    distributed.init_process_group("cpu:tutti,cuda:nccl")
    check_counts()
    check_buffers()
    check_short_run()
    for offload in (False, True):
        check_resume(offload)
    check_without_kernels()
    distributed.destroy_process_group()


def check_unused_parameters(add_collective_to_backward):
    """Ranks that leave out different parameters still launch NCCL in the same order, or they would hang."""

    def train(is_synchronized, first_step_without_branch):
        torch.manual_seed(0)
        branch = nn.Linear(304, 608, bias=False)
        layers = nn.Sequential(*(nn.Linear(304, 304, bias=False) for _ in range(5)))
        for layer in layers[1:4]:
            layer.register_forward_hook(add_collective_to_backward)
        model = nn.ModuleList([branch, layers]).to(GPU)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.5, foreach=False)
        sync = tutti_torch.synchronize(model, optimizer, "bsp") if is_synchronized else None
        torch.manual_seed(distributed.get_rank())
        for step, inputs in enumerate(torch.randn(4, 2, 304).to(GPU)):
            has_branch = distributed.get_rank() == 0 or step < first_step_without_branch
            optimizer.zero_grad()
            (layers(branch(inputs)[:, :304] if has_branch else inputs) - 1).square().mean().backward()
            for parameter in () if sync else model.parameters():
                parameter.grad = torch.zeros_like(parameter) if parameter.grad is None else parameter.grad / 2
                distributed.all_reduce(parameter.grad)
            optimizer.step()
        if sync:
            sync.finish()
        return flat_parameters(model)

    for step in (0, 2):
        torch.testing.assert_close(train(True, step), train(False, step))


def check_mixed_types():
    """fp32 norms between small bf16 layers do not make a bucket of every tensor."""
    import on_cuda

    layers = [each for _ in range(6) for each in (nn.Linear(8, 8).bfloat16(), nn.LayerNorm(8))]
    model = nn.ModuleList(layers).to(GPU)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01, foreach=False)
    with tutti_torch.synchronize(model, optimizer, "bsp"):
        for _ in range(3):
            before = on_cuda.counts()
            sum(each.float().sum() for each in model.parameters()).backward()
            optimizer.step()
        assert on_cuda.counts().nccl_calls - before.nccl_calls == 1


def check_units_share_a_communicator():
    import on_cuda

    model = on_gpu.create_model().to(GPU)
    mesh = distributed.init_device_mesh("cuda", (2, 1), mesh_dim_names=("replica", "shard"))
    for module in (model[0], model[2], model):
        fully_shard(module, mesh=mesh)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.125, foreach=False)
    take_steps(model, optimizer, GPU, range(1))
    gc.collect()
    before = on_cuda.counts().nccl_communicators
    tutti_torch.compress(model, "int8")
    take_steps(model, optimizer, GPU, range(2))
    assert on_cuda.counts().nccl_communicators - before == 1


def beside_nccl():
    """With default settings, tutti uses NCCL as DDP does, between the NCCL calls of the program itself."""
    import on_cuda

    def train(wrapper, method, dtype):
        """Returns the parameters, and the last step's bytes per parameter over PCIe and NCCL."""
        torch.manual_seed(0)
        model = module = nn.Sequential(nn.Linear(128, 129), nn.Tanh(), nn.Linear(129, 128)).to(GPU, dtype)
        if wrapper:
            model = nn.parallel.DistributedDataParallel(module)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.5, foreach=False)
        sync = method and tutti_torch.synchronize(model, optimizer, method)
        torch.manual_seed(distributed.get_rank())
        for inputs in torch.randn(7, 4, 128).to(GPU, dtype):
            before = on_cuda.counts()
            optimizer.zero_grad()
            hidden = module[1].register_forward_hook(add_collective_to_backward)
            loss = (model(inputs) - inputs).square().mean()
            hidden.remove()
            loss.backward()
            distributed.all_reduce(loss.detach(), async_op=True)
            optimizer.step()
        after = on_cuda.counts()
        if sync:
            sync.finish()
        count = sum(each.numel() for each in module.parameters())
        pcie, nccl = after.pcie_bytes - before.pcie_bytes, after.nccl_bytes - before.nccl_bytes
        return flat_parameters(module).float(), pcie / count, nccl / count

    def add_collective_to_backward(_module, _inputs, output):
        """SyncBatchNorm has such a collective."""
        output.register_hook(lambda gradient: distributed.all_reduce(gradient.sum()))

    distributed.init_process_group("cpu:tutti,cuda:nccl")
    for dtype, rounding in ((torch.float32, 1e-7), (torch.bfloat16, 2e-3)):
        expected, _, _ = train(True, None, dtype)
        for wrapper in (False, True):
            found, pcie, nccl = train(wrapper, "bsp", dtype)
            report(f"bsp in {dtype}: {pcie:.3f} bytes over PCIe, {nccl:.3f} through NCCL")
            # About 1 KiB of totals and samples crosses PCIe, whatever the size of the model.
            assert pcie < 0.05 and abs(nccl - dtype.itemsize) < 0.05, (wrapper, dtype, pcie, nccl)
            torch.testing.assert_close(found, expected, atol=rounding, rtol=0)
    check_unused_parameters(add_collective_to_backward)
    check_mixed_types()
    staged = distributed.new_group(backend="tutti")
    for _ in range(2):
        distributed.all_reduce(torch.ones(1 << 18).to(GPU), group=staged)
    distributed.destroy_process_group()


def offloading():
    """The state is on the host if the program asks for that, or has said otherwise that the GPU's
    memory is short."""

    def is_on_gpu(start, shards=False, **policy):
        model = on_gpu.create_model().to(GPU)
        if shards:
            fully_shard(
                model,
                mesh=distributed.init_device_mesh(
                    "cuda", shards, mesh_dim_names=("replica", "shard")[-len(shards) :]
                ),
                **policy,
            )
        optimizer = torch.optim.SGD(model.parameters(), lr=0.125, foreach=False)

        def memory_after_step():
            take_steps(model, optimizer, GPU, range(1))
            gc.collect()
            return torch.cuda.memory_allocated()

        # Now and then, the buffer of a step's last collective is still allocated for a moment afterwards.
        before = min(memory_after_step() for _ in range(4))
        kept = start(model, optimizer)
        memory_after_step()
        extra = min(memory_after_step() for _ in range(4)) - before
        if isinstance(kept, tutti_torch.Synchronizer):
            kept.finish()
        return extra >= 4 * sum(each.numel() for each in model.parameters())

    distributed.init_process_group("tutti")
    check_units_share_a_communicator()
    for offload in (False, True):
        assert (
            is_on_gpu(
                lambda *both, offload=offload: tutti_torch.synchronize(
                    *both, STREAMING, "int4", offload=offload
                )
            )
            != offload
        )
    assert not is_on_gpu(lambda model, _: tutti_torch.compress(model, "int8", offload=True), (2, 1))
    assert is_on_gpu(lambda model, _: tutti_torch.compress(model, "int8"), (2, 1))
    assert not is_on_gpu(
        lambda model, _: tutti_torch.compress(model, "int8"),
        (2, 1),
        offload_policy=CPUOffloadPolicy(pin_memory=False),
    )
    distributed.destroy_process_group()


@contextlib.contextmanager
def only_encoded_bytes(model):
    """For a step that exchanges half of the model as int8, which crosses PCIe in both directions."""
    import on_cuda

    before = on_cuda.counts().pcie_bytes
    yield
    assert on_cuda.counts().pcie_bytes - before < 1.2 * sum(each.numel() for each in model.parameters())


def site(device, folder, role, *offloading_roles):
    """A member of an elastic run.

    The site "survivor" has FSDP2, and "victim" is killed between two exchanges.
    """
    device, folder = torch.device(device), pathlib.Path(folder)
    model = on_gpu.create_model().to(device)
    model.register_buffer("table", torch.arange(3, dtype=torch.int16).to(device))  # a type that NCCL lacks
    if role == "survivor":
        distributed.init_process_group("cpu:tutti,cuda:nccl" if device.type == "cuda" else "tutti")
        fully_shard(model, mesh=distributed.init_device_mesh(device.type, (distributed.get_world_size(),)))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.125, momentum=0.5, foreach=False)
    # A barrier between both jobs.
    # Membership waits only 10 s for the other member, and torchrun can take longer on a busy machine.
    (folder / f"{role} is ready").touch()
    wait_until(lambda: len(list(folder.glob("* is ready"))) == 2, timeout=400)
    members = tutti_torch.Membership(str(folder / "store"), expected_ranks=2)
    # If one member offloads, all encode on the host.
    encodes_on_gpu = device.type == "cuda" and not offloading_roles
    with tutti_torch.synchronize(
        model,
        optimizer,
        "local:period=4:fragments=2:outer-momentum=0.5",
        "int8",
        across=members,
        offload=role in offloading_roles,
    ) as sync:
        while (step := sync.step) < 10:
            if step == 5 and role == "survivor":
                (folder / "has merged").touch()
            elif step == 5:
                wait_until((folder / "has merged").exists)
                os.kill(os.getpid(), signal.SIGKILL)
            inputs = torch.randn(
                8, 64, generator=torch.Generator().manual_seed(2 * step + (role == "victim"))
            ).to(device)
            with only_encoded_bytes(model) if step == 3 and encodes_on_gpu else contextlib.nullcontext():
                optimizer.zero_grad()
                (model(inputs) - inputs[:, :1]).square().sum().div(64).backward()
                optimizer.step()
    report(
        "model", distributed.get_rank(), hashlib.sha256(flat_parameters(model).numpy().tobytes()).hexdigest()
    )
    distributed.destroy_process_group()


if __name__ == "__main__":
    {"pair": pair, "beside_nccl": beside_nccl, "offloading": offloading, "site": site}[sys.argv[1]](
        *sys.argv[2:]
    )
