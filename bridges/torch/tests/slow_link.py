"""Fine-tunes a language model on two simulated hosts behind a slow link, and compares tutti with its peers. It needs root.

    python slow_link.py shakespeare.txt ddp post-local torchft local:period=16:fragments=4:delay=4+int4

A contender is `ddp` (on Gloo), `post-local` (PyTorch's PostLocalSGDOptimizer on Gloo), `torchft` (its Streaming DiLoCo on Gloo; pip
install torchft-nightly), or a method of tutti with an optional +CODEC. All see the same samples: one sequence for each rank and step.

Time and bytes begin when all ranks have the model, and end when they have the same one again; the start is given beside them.
Computing is the processor time of forward, backward and the optimizer. Bytes are those of a host's interface, with headers.
"""
import argparse
import datetime
import gzip
import json
import os
import resource
import subprocess
import sys
import time
from pathlib import Path

HOSTS = Path(__file__).resolve().parents[3] / "tests/hosts/hosts.sh"
LENGTH, HELD_OUT_SEQUENCES = 128, 16
PATIENCE = datetime.timedelta(hours=1)


def start_torchft(model, optimizer, options, rank):
    """Returns the object that keeps DiLoCo running. Each host is a replica group of one rank."""
    import torch
    import torchft
    from torchft.coordination import LighthouseServer
    from torchft.local_sgd import DiLoCo
    lighthouse = LighthouseServer(bind="[::]:29510", min_replicas=2) if rank == 0 else None
    store = torch.distributed.TCPStore("127.0.0.1", 29511, is_master=True, wait_for_workers=False)
    torch.distributed.barrier()
    manager = torchft.Manager(torchft.ProcessGroupGloo(PATIENCE), lambda _: None, dict, min_replica_size=2, use_async_quorum=False,
                              timeout=PATIENCE, quorum_timeout=PATIENCE, rank=0, world_size=1, store_addr=f"10.78.0.{rank + 1}",
                              store_port=29511, lighthouse_addr="http://10.78.0.1:29510", replica_id=str(rank), init_sync=False,
                              hostname=f"10.78.0.{rank + 1}")
    # Two fragments of similar size, each exchanged behind all steps but one until the next. The outer step is the plain mean.
    embeddings = torch.nn.ModuleList([model.transformer.wte, model.transformer.wpe])
    fragments = [embeddings, torch.nn.ModuleList([model.transformer.h, model.transformer.ln_f])]
    diloco = DiLoCo(manager, fragments, optimizer, [torch.optim.SGD(part.parameters(), 1.0) for part in fragments], options.period,
                    pin_memory=False, fragment_sync_delay=options.period // 2 - 1)
    return diloco.__enter__(), lighthouse, store


def run_rank(options):
    import torch
    import transformers
    from torch.distributed.algorithms.model_averaging.averagers import PeriodicModelAverager
    from torch.distributed.algorithms.model_averaging.utils import average_parameters
    from torch.distributed.optim import PostLocalSGDOptimizer

    import tutti_torch
    torch.set_num_threads(1)
    contender, rank = options.contenders[0], int(os.environ["RANK"])
    is_tutti = contender not in ("ddp", "post-local", "torchft")
    torch.distributed.init_process_group("tutti" if is_tutti else "gloo", timeout=PATIENCE)
    with (gzip.open if options.text.endswith(".gz") else open)(options.text, "rt") as file:
        tokens = torch.tensor(transformers.AutoTokenizer.from_pretrained(options.model)(file.read(), verbose=False).input_ids)
    rows = tokens[:len(tokens) // LENGTH * LENGTH].view(-1, LENGTH)
    training, held_out = rows[:len(rows) * 9 // 10], rows[len(rows) * 9 // 10:]
    order = torch.randperm(len(training), generator=torch.Generator().manual_seed(0))
    model = trained = transformers.AutoModelForCausalLM.from_pretrained(options.model).train()
    optimizer = torch.optim.AdamW(model.parameters(), options.lr, fused=True)
    computing = [0.0]

    def count(sign):
        computing[0] += sign * time.thread_time()

    def mark():
        torch.distributed.barrier()
        return time.perf_counter(), int(Path("/sys/class/net/v0/statistics/tx_bytes").read_text())

    optimizer.register_step_post_hook(lambda *_: count(1))  # before the hooks that exchange
    loaded, averager, sync = mark(), None, None
    if contender == "ddp":
        trained = torch.nn.parallel.DistributedDataParallel(model)
    elif contender == "post-local":
        averager = PeriodicModelAverager(options.period, options.period - 1)
    elif contender == "torchft":
        _kept = start_torchft(model, optimizer, options, rank)
    else:
        sync = tutti_torch.synchronize(model, optimizer, *contender.split("+"))
    optimizer.register_step_pre_hook(lambda *_: count(-1))
    stepping = PostLocalSGDOptimizer(optimizer, averager) if averager else optimizer
    torch.manual_seed(rank)

    begin = mark()
    for step in range(options.steps):
        batch = training[order[2 * step + rank]][None]
        count(-1)
        optimizer.zero_grad()
        trained(batch, labels=batch).loss.backward()
        count(1)
        stepping.step()
    if sync:
        sync.finish()
    elif contender == "torchft":  # its last fragment has just been merged; the other one has steps that were not sent
        average_parameters(iter([model.transformer.wte.weight, model.transformer.wpe.weight]), None)
    elif averager and options.steps % options.period != 0:
        average_parameters(model.parameters(), None)
    end, peak = mark(), resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024

    with torch.no_grad():
        own = held_out[::len(held_out) // HELD_OUT_SEQUENCES][:HELD_OUT_SEQUENCES][rank::2]
        loss = sum(model.eval()(row[None], labels=row[None]).loss for row in own) / HELD_OUT_SEQUENCES
    torch.distributed.all_reduce(loss)
    if rank == 0:
        print(json.dumps({"seconds": end[0] - begin[0], "bytes": end[1] - begin[1], "computing": computing[0], "peak": peak,
                          "loss": loss.item(), "start_seconds": begin[0] - loaded[0], "start_bytes": begin[1] - loaded[1]}), flush=True)
    os._exit(0)  # torchft would keep the process alive


def measure(options, contender, prefix):
    arguments = [f"--{name}={getattr(options, name)}" for name in ("model", "steps", "period", "lr")]
    # The hosts cannot reach a model hub, so they use what this process has downloaded.
    variables = {"WORLD_SIZE": "2", "MASTER_ADDR": "10.78.0.1", "MASTER_PORT": "29500", "GLOO_SOCKET_IFNAME": "v0", "HF_HUB_OFFLINE": "1",
                 "HF_HUB_DISABLE_PROGRESS_BARS": "1", "OMP_NUM_THREADS": "1", "RUST_LOG": "error"}
    ranks = [subprocess.Popen([HOSTS, "_enter", f"{prefix}{rank + 1}", sys.executable, __file__, options.text, contender, *arguments],
                              env={**os.environ, **variables, "RANK": str(rank)}, stdout=subprocess.PIPE, text=True) for rank in range(2)]
    output = [rank.communicate()[0] for rank in ranks][0]
    if any(rank.returncode for rank in ranks):
        sys.exit(f"{contender} has failed")
    return json.loads(output.splitlines()[-1])


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("text")
    parser.add_argument("contenders", nargs="+")
    parser.add_argument("--model", default="distilbert/distilgpt2")
    parser.add_argument("--rate", default="100mbit")
    parser.add_argument("--steps", type=int, default=32)
    parser.add_argument("--period", type=int, default=16, help="of post-local and torchft")
    parser.add_argument("--lr", type=float, default=1e-4)
    options = parser.parse_args()
    if "RANK" in os.environ:
        run_rank(options)
    import transformers
    transformers.AutoTokenizer.from_pretrained(options.model)
    transformers.AutoModelForCausalLM.from_pretrained(options.model)
    prefix = os.environ["TUTTI_TEST_HOSTS"] = f"tutti-link{os.getpid()}-"
    subprocess.run([HOSTS, "up", "2", options.rate], check=True)
    try:
        print("| contender | steps | seconds | MB sent | computing | peak memory (GB) | held-out loss | start |\n" + "|---" * 8 + "|")
        for contender in options.contenders:
            row = measure(options, contender, prefix)
            print(f"| {contender} | {options.steps} | {row['seconds']:.1f} | {row['bytes'] / 1e6:.1f} | {row['computing'] / row['seconds']:.0%} "
                  f"| {row['peak'] / 1e9:.1f} | {row['loss']:.4f} | {row['start_seconds']:.1f} s, {row['start_bytes'] / 1e6:.1f} MB |", flush=True)
    finally:
        subprocess.run([HOSTS, "down"], check=True)


if __name__ == "__main__":
    main()
