"""Fine-tunes a language model on two simulated hosts behind a slow link, and compares tutti with its peers. It needs root.

These commands make the plot in README.md, from the Tiny Shakespeare text:

    python slow_link.py shakespeare.txt --plot slow-link.svg local:period=16:fragments=4:delay=4+int4 post-local torchft
    python slow_link.py shakespeare.txt --plot slow-link.svg --steps 16 ddp

A contender is `ddp` (on Gloo), `post-local` (PyTorch's PostLocalSGDOptimizer on Gloo), `torchft` (its Streaming DiLoCo on Gloo; see
`scripts/setup --frameworks`), or a method of tutti with an optional +CODEC. All see the same samples: one sequence for each rank and step.

Time and bytes begin when all ranks have the model, and end when they have the same one again; the start is given beside them.
Computing is the processor time of forward, backward and the optimizer. Bytes are those of a host's interface, with headers.

With --plot, each rank also saves its model every few steps, on the clock. These snapshots are evaluated after the run: pausing the
clock for an evaluation would give free time to the methods that communicate in the background. The curves are kept in a JSON file beside
the plot, so contenders can be measured in separate commands.
"""
import argparse
import datetime
import gzip
import json
import os
import resource
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from measuring.hosts import Hosts

LENGTH, HELD_OUT_SEQUENCES = 128, 16
SNAPSHOT_STEPS = 8
PEERS = {"ddp": "PyTorch DDP on Gloo", "post-local": "PyTorch post-local SGD", "torchft": "torchft Streaming DiLoCo"}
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
                              timeout=PATIENCE, quorum_timeout=PATIENCE, rank=0, world_size=1, store_addr=f"10.94.0.{rank + 1}",
                              store_port=29511, lighthouse_addr="http://10.94.0.1:29510", replica_id=str(rank), init_sync=False,
                              hostname=f"10.94.0.{rank + 1}")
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
    is_tutti = contender not in PEERS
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
        return time.perf_counter(), int(Path("/sys/class/net/net0/statistics/tx_bytes").read_text())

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

    def held_out_loss(candidate):
        own = held_out[::len(held_out) // HELD_OUT_SEQUENCES][:HELD_OUT_SEQUENCES][rank::2]
        with torch.no_grad():
            loss = sum(candidate.eval()(row[None], labels=row[None]).loss for row in own) / HELD_OUT_SEQUENCES
        torch.distributed.all_reduce(loss)
        return loss.item()

    begin, snapshots = mark(), []
    for step in range(options.steps):
        if options.snapshots and step % SNAPSHOT_STEPS == 0:
            snapshots.append((time.perf_counter() - begin[0], Path(options.snapshots, f"{rank}-{step}.pt")))
            torch.save(model.state_dict(), snapshots[-1][1])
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

    loss, curve = held_out_loss(model), []
    for seconds, file in snapshots:
        model.load_state_dict(torch.load(file))
        curve.append((seconds, held_out_loss(model)))
    curve.append((end[0] - begin[0], loss))
    if rank == 0:
        print(json.dumps({"seconds": end[0] - begin[0], "bytes": end[1] - begin[1], "computing": computing[0], "peak": peak,
                          "loss": loss, "curve": curve,
                          "start_seconds": begin[0] - loaded[0], "start_bytes": begin[1] - loaded[1]}), flush=True)
    os._exit(0)  # torchft would keep the process alive


def measure(options, contender, hosts, folder):
    arguments = [f"--{name}={getattr(options, name)}" for name in ("model", "steps", "period", "lr")]
    if options.plot:
        arguments.append(f"--snapshots={folder}")
    # The hosts cannot reach a model hub, so they use what this process has downloaded.
    variables = {"WORLD_SIZE": "2", "MASTER_ADDR": "10.94.0.1", "MASTER_PORT": "29500", "GLOO_SOCKET_IFNAME": "net0", "HF_HUB_OFFLINE": "1",
                 "HF_HUB_DISABLE_PROGRESS_BARS": "1", "OMP_NUM_THREADS": "1", "RUST_LOG": "error"}
    ranks = [subprocess.Popen([*hosts.enter(rank + 1), sys.executable, __file__, options.text, contender, *arguments],
                              env={**os.environ, **variables, "RANK": str(rank)}, stdout=subprocess.PIPE, text=True) for rank in range(2)]
    output = [rank.communicate()[0] for rank in ranks][0]
    if any(rank.returncode for rank in ranks):
        sys.exit(f"{contender} has failed")
    return json.loads(output.splitlines()[-1])


def plot(options, contender, curve):
    """Adds a curve to the plot, and marks when each contender was first seen at or below DDP's final loss."""
    from matplotlib import pyplot
    data = options.plot.with_suffix(".json")
    title = f"{options.model.split('/')[-1]} on two hosts, {options.rate.replace('mbit', ' Mbit/s').replace('gbit', ' Gbit/s')} between them"
    curves = json.loads(data.read_text()).get(title, {}) if data.exists() else {}
    curves[contender] = [[round(seconds, 1), round(loss, 4)] for seconds, loss in curve]
    data.write_text(json.dumps({title: curves}) + "\n")

    pyplot.rcParams.update({"axes.spines.top": False, "axes.spines.right": False, "svg.fonttype": "none", "svg.hashsalt": "tutti"})
    figure, axes = pyplot.subplots(figsize=(7.5, 2.8), layout="constrained")
    target = curves["ddp"][-1][1] if "ddp" in curves else None
    for name, points in sorted(curves.items(), key=lambda item: item[1][-1][0]):
        label = PEERS.get(name) or "tutti " + " + ".join(part.split(":")[0] for part in name.split("+"))
        if target:
            label += next((f": {seconds:.0f} s" for seconds, loss in points if loss <= target), f": not within {points[-1][0]:.0f} s")
        axes.plot(*zip(*points, strict=True), marker="o", markersize=3, linewidth=1.2 if name in PEERS else 2.2, label=label)
    if target:
        axes.axhline(target, color="gray", linestyle=":", linewidth=1)
    axes.legend(frameon=False, title=target and f"Time to a loss of {target:.2f}", alignment="left")
    axes.set(title=title, xlabel="seconds", ylabel="held-out loss")
    figure.savefig(options.plot, metadata={"Date": None})


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("text")
    parser.add_argument("contenders", nargs="+")
    parser.add_argument("--model", default="distilbert/distilgpt2")
    parser.add_argument("--rate", default="100mbit")
    parser.add_argument("--steps", type=int, default=32)
    parser.add_argument("--period", type=int, default=16, help="of post-local and torchft")
    parser.add_argument("--lr", type=float, default=1e-4)
    parser.add_argument("--plot", type=Path, metavar="FILE.svg", help="draw the held-out loss against time")
    parser.add_argument("--snapshots", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if "RANK" in os.environ:
        run_rank(options)
    import transformers
    transformers.AutoTokenizer.from_pretrained(options.model)
    transformers.AutoModelForCausalLM.from_pretrained(options.model)
    with Hosts(2) as hosts:
        hosts.limit_links(options.rate)
        print("| contender | steps | seconds | MB sent | computing | peak memory (GB) | held-out loss | start |\n" + "|---" * 8 + "|")
        for contender in options.contenders:
            with tempfile.TemporaryDirectory() as folder:
                row = measure(options, contender, hosts, folder)
            print(f"| {contender} | {options.steps} | {row['seconds']:.1f} | {row['bytes'] / 1e6:.1f} | {row['computing'] / row['seconds']:.0%} "
                  f"| {row['peak'] / 1e9:.1f} | {row['loss']:.4f} | {row['start_seconds']:.1f} s, {row['start_bytes'] / 1e6:.1f} MB |", flush=True)
            if options.plot:
                plot(options, contender, row["curve"])


if __name__ == "__main__":
    main()
