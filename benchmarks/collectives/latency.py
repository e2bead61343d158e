"""Times single calls on two ranks: tutti in turns with Gloo, a backend that does nothing, and
DeepSpeed's operator.

Usage: torchrun --standalone --nproc-per-node 2 benchmarks/collectives/latency.py
           [collectives] [operators] [llama]
       benchmarks/on-hosts 2 100gbit python benchmarks/collectives/latency.py collectives

Each time is the median of seven rounds, and each round has the mean time of a call on the slower rank.
DeepSpeed is measured if it is installed (scripts/setup --frameworks); it compiles its operator at the first
use. `llama` needs Transformers.
"""

import functools
import importlib.util
import os
import statistics
import sys
import tempfile
import time

import torch
import torch.testing._internal.distributed.fake_pg  # noqa: F401  (registers the backend "fake")
from torch import distributed

import tutti_torch

KIB, MIB = 1 << 10, 1 << 20


def slowest(seconds):
    both = torch.tensor(seconds)
    distributed.all_reduce(both, distributed.ReduceOp.MAX)
    return both.item()


def medians(calls, repeats):
    """Returns the microseconds of each call."""
    times = {name: [] for name in calls}
    for _ in range(7):
        for name, call in calls.items():
            distributed.barrier()
            call()
            start = time.perf_counter()
            for _ in range(repeats):
                call()
            times[name].append(slowest(time.perf_counter() - start) / repeats * 1e6)
    return {name: statistics.median(values) for name, values in times.items()}


def report(title, figures):
    if os.environ["RANK"] == "0":
        print(
            f"{title:36}",
            "  ".join(f"{name} {value:.{2 if value < 10 else 1}f}" for name, value in figures.items()),
            flush=True,
        )


def collectives_of(size, rank):
    x, y, both = torch.zeros(size // 4), torch.zeros(size // 4), torch.zeros(size // 2)
    pair, third = [torch.zeros_like(x) for _ in range(2)], len(x) // 3
    parts = [third, len(x) - third][:: 1 - 2 * rank]

    def ping_pong(group):
        for sender in range(2):
            (distributed.send if rank == sender else distributed.recv)(x, 1 - rank, group=group)

    return {
        "all_reduce": functools.partial(distributed.all_reduce, x),
        "reduce": functools.partial(distributed.reduce, x, 0),
        "broadcast": functools.partial(distributed.broadcast, x, 0),
        "all_gather": functools.partial(distributed.all_gather, pair, x),
        "all_gather_into_tensor": functools.partial(distributed.all_gather_into_tensor, both, x),
        "reduce_scatter": functools.partial(distributed.reduce_scatter, x, pair),
        "reduce_scatter_tensor": functools.partial(distributed.reduce_scatter_tensor, x, both),
        "gather": functools.partial(distributed.gather, x, None if rank else pair, 0),
        "scatter": functools.partial(distributed.scatter, x, None if rank else pair, 0),
        "all_to_all_single": functools.partial(distributed.all_to_all_single, y, x),
        "all_to_all_single, sizes": functools.partial(distributed.all_to_all_single, y, x, parts, parts),
        "ping-pong": ping_pong,
    }


def collectives(groups):
    ratios = {}
    for size in (KIB, 64 * KIB, MIB, 4 * MIB):
        for title, collective in collectives_of(size, distributed.get_rank()).items():
            names = ["tutti", "gloo", "fake"] if title == "all_reduce" else ["tutti", "gloo"]
            found = medians(
                {name: functools.partial(collective, group=groups[name]) for name in names},
                100 if size < MIB else 8,
            )
            found["gloo/tutti"] = ratios[f"{title}, {size // KIB} KiB"] = found["gloo"] / found["tutti"]
            if "fake" in found:
                found["tutti/fake"] = found["tutti"] / found["fake"]
            report(f"{title}, {size // KIB} KiB", found)
    worst = min(ratios, key=ratios.get)
    report("worst cell against Gloo", {worst: ratios[worst]})
    report("geometric mean against Gloo", {"gloo/tutti": statistics.geometric_mean(ratios.values())})


def operators(groups):
    others = {}
    if importlib.util.find_spec("deepspeed"):
        os.environ["LOCAL_SIZE"] = "2"
        from deepspeed.ops.op_builder.cpu import ShareMemCommBuilder

        ShareMemCommBuilder().load(verbose=False).initialize(2, distributed.get_rank())
        others["deepspeed"] = torch.ops.deepspeed.inference_all_reduce_
    for dtype in (torch.float32, torch.bfloat16):
        for size in (KIB, 8 * KIB, 64 * KIB, 512 * KIB, 4 * MIB, 16 * MIB):
            x = torch.zeros(size // dtype.itemsize, dtype=dtype)
            symmetric = tutti_torch.symmetric_zeros(x.shape, dtype, groups["tutti"])
            calls = {
                "tutti": functools.partial(torch.ops.tutti.all_reduce_, x),
                "symmetric": functools.partial(torch.ops.tutti.all_reduce_, symmetric),
                **{name: functools.partial(operator, x) for name, operator in others.items()},
            }
            report(
                f"all_reduce_, {dtype}, {size // KIB} KiB", medians(calls, 1000 if size < 512 * KIB else 20)
            )


def llama():
    """Generates tokens with a small Llama whose layers are split over the ranks.

    Transformers always uses the default group.
    """
    import transformers

    transformers.logging.disable_progress_bar()
    store, rank, _ = next(distributed.rendezvous("env://"))
    torch.manual_seed(0)
    config = transformers.LlamaConfig(
        hidden_size=512, intermediate_size=1536, num_hidden_layers=8, num_attention_heads=8, vocab_size=4096
    )
    tokens, rates, outputs = 32, {"tutti": [], "gloo": []}, set()
    with tempfile.TemporaryDirectory() as folder:
        transformers.LlamaForCausalLM(config).save_pretrained(folder)
        for turn, name in enumerate([*rates] * 7):
            distributed.init_process_group(
                name, store=distributed.PrefixStore(f"llama {turn}", store), rank=rank, world_size=2
            )
            model = transformers.LlamaForCausalLM.from_pretrained(folder, tp_plan="auto")
            generate = functools.partial(
                model.generate, torch.arange(3, 11)[None], do_sample=False, pad_token_id=0
            )
            generate(max_new_tokens=2)
            start = time.perf_counter()
            outputs.add(tuple(generate(min_new_tokens=tokens, max_new_tokens=tokens)[0].tolist()))
            rates[name].append(tokens / slowest(time.perf_counter() - start))
            distributed.destroy_process_group()
    assert len(outputs) == 1, "the backends have generated different tokens"
    found = {name: statistics.median(values) for name, values in rates.items()}
    report("tokens per second", {**found, "tutti/gloo": found["tutti"] / found["gloo"]})


if __name__ == "__main__":
    torch.set_num_threads(1)
    parts = sys.argv[1:] or ["collectives", "operators", "llama"]
    if "OMPI_COMM_WORLD_RANK" in os.environ:
        os.environ.update(RANK=os.environ["OMPI_COMM_WORLD_RANK"], WORLD_SIZE="2")
    distributed.init_process_group("gloo")
    all_groups = {name: distributed.new_group(backend=name) for name in ("tutti", "gloo", "fake")}
    for part in (collectives, operators):
        if part.__name__ in parts:
            part(all_groups)
    distributed.destroy_process_group()
    if "llama" in parts:
        llama()
