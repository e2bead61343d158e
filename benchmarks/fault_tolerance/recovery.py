"""Compares elastic training of tutti with torchft on three simulated nodes.

The model has 85,002 parameters; large_recovery.py uses GPT-2.
It needs root, and `scripts/setup --frameworks`.

    python recovery.py [--turns 5] [--methods bsp local] [--contenders torchft-tuned tutti-etcd] [--ranks 2]

With bsp, torchft 0.2.0 can fail an assertion in its DDP hook after the kill. That run counts as a
failed recovery.

In each turn, each system trains the same small model with one process on each node. Two processes begin, a
third one joins, all take some steps, and then one is killed, in each turn another. A fourth node runs the
lighthouse or etcd. With --ranks, each node is a site of that many processes, with DDP over Gloo inside it,
and all of them are killed at once; only the method local is measured then.

An exchange is the averaging of gradients in each step (bsp, and torchft's DDP), or of parameters after each
period (local, and its LocalSGD). The table has the median and the range of these times, and the ratio of each
median to that of the first system:

    kill      from SIGKILL until both survivors have completed an exchange without the victim
    newcomer  from the first call of the library in the new process, which has imported PyTorch and built
              its model, until all three have completed an exchange to which it contributes
    step      the mean time of a step of three processes without failures
"""

import argparse
import collections
import contextlib
import functools
import gc
import itertools
import math
import os
import random
import signal
import statistics
import sys
import time
from datetime import timedelta
from typing import NamedTuple

os.environ["RUST_LOG"] = "error"  # read when torchft is imported; otherwise it logs six lines in each step

import torch
import torchft
from torch import distributed, nn
from torchft.coordination import LighthouseServer
from torchft.local_sgd import LocalSGD

import tutti_torch

from measuring.forks import EndedEarly, Fork
from measuring.hosts import Hosts, wait_until

RANKS, SERVER_HOST, SERVER = 3, 4, "10.94.0.4"
PERIODS = {"bsp": 1, "local": 8}  # steps from one exchange to the next
CONTENDERS = ["torchft-tuned", "torchft", "tutti-folder", "tutti-etcd", "tutti-fixed"]
MEASURES = ["kill", "newcomer", "step"]
# Seconds after which a recovery is no longer waited for.
# A survivor can hang in Gloo until torchft's timeout, which is 60 s by default.
MAX_RECOVERY = 8
# In torchft/ddp.py; it fails when the wait for an allreduce has raised an error.
TORCHFT_ASSERTION = "assert fut._fut"


class Exchange(NamedTuple):
    """What a process reports after each exchange that it has completed."""

    time: float  # of time.monotonic(), which all hosts share
    step: int
    ranks: int  # those that have contributed
    checksum: float


def create_model():
    model = nn.Sequential(nn.Linear(64, 256), nn.ReLU(), nn.Linear(256, 256), nn.ReLU(), nn.Linear(256, 10))
    return model, torch.optim.SGD(model.parameters(), 0.01, momentum=0.9)


def in_site(model):
    return nn.parallel.DistributedDataParallel(model) if distributed.is_initialized() else model


def take_step(model, optimizer):
    inputs = torch.randn(32, 64)
    optimizer.zero_grad()
    nn.functional.cross_entropy(model(inputs), inputs[:, :10].argmax(1)).backward()
    optimizer.step()


# Each of these generators trains forever, and yields the step and the number of contributing ranks
# after each exchange.


def train_torchft(limits, model, optimizer, method, host):
    """Each host is a replica group."""

    def state_dict():
        return {"model": model.state_dict(), "optimizer": optimizer.state_dict()}

    def load_state_dict(state):
        model.load_state_dict(state["model"])
        optimizer.load_state_dict(state["optimizer"])

    rank, size = (
        (distributed.get_rank(), distributed.get_world_size()) if distributed.is_initialized() else (0, 1)
    )
    store = distributed.TCPStore("127.0.0.1", 29520, is_master=rank == 0, wait_for_workers=False)
    group = torchft.ProcessGroupGloo(**{name: limit for name, limit in limits.items() if name == "timeout"})
    manager = torchft.Manager(
        group,
        load_state_dict,
        state_dict,
        min_replica_size=RANKS - 1,
        rank=rank,
        world_size=size,
        store_addr=f"h{host}",
        store_port=store.port,
        lighthouse_addr=f"http://{SERVER}:29510",
        replica_id=str(host),
        hostname=f"h{host}",
        **limits,
    )
    wrapped = in_site(model), optimizer
    if method == "bsp":
        wrapped = torchft.DistributedDataParallel(manager, model), torchft.Optimizer(manager, optimizer)
    with (
        LocalSGD(manager, model, optimizer, PERIODS[method])
        if method == "local"
        else contextlib.nullcontext()
    ):
        while True:
            before = manager.current_step()
            take_step(*wrapped)
            # In the step in which a newcomer receives the state, it sends zeros and is not a participant.
            if manager.current_step() > before and not manager.errored():
                yield manager.current_step() * PERIODS[method], manager.num_participants()


def specification(method):
    return "bsp" if method == "bsp" else f"local:period={PERIODS[method]}:outer-momentum=0"


def train_elastic(store, model, optimizer, method, _host):
    members = tutti_torch.Membership(store, min_ranks=RANKS - 1, expected_ranks=RANKS - 1)
    sync = tutti_torch.synchronize(model := in_site(model), optimizer, specification(method), across=members)
    while True:
        step, generation = sync.step, members.generation
        take_step(model, optimizer)
        # If the members have changed in a step, its exchange has failed or was one of the old generation.
        if (sync.step, members.generation) == (step + 1, generation) and sync.step % PERIODS[method] == 0:
            yield sync.step, members.size


def train_fixed(store, model, optimizer, method, host):
    distributed.init_process_group("tutti", init_method=f"file://{store}", rank=host - 1, world_size=RANKS)
    _sync = tutti_torch.synchronize(model, optimizer, specification(method))
    for step in itertools.count(1):
        take_step(model, optimizer)
        if step % PERIODS[method] == 0:
            yield step, RANKS


class Worker(Fork):
    """The training processes of a host.

    They build their model, and then wait for start(). The first one reports.
    """

    def __init__(self, hosts, host, train, method, ranks):
        def body(pipe, rank=0):
            torch.manual_seed(os.getpid())  # so the checksums agree only if the state is transferred
            take_step(*create_model())  # the first step of a fork has many page faults
            model, optimizer = create_model()
            pipe.send("ready")
            if ranks > 1:
                distributed.init_process_group(
                    "gloo", f"file://{hosts.folder}/site{host}", rank=rank, world_size=ranks
                )
            pipe.recv()
            for step, members in train(model, optimizer, method, host):
                if rank == 0:
                    pipe.send((time.monotonic(), step, members, model[-1].bias[0].item()))

        super().__init__(hosts, host, body)
        self._forks = [
            self,
            *(Fork(hosts, host, functools.partial(body, rank=rank)) for rank in range(1, ranks)),
        ]
        self._exchanges = []

    def start(self):
        for fork in self._forks:
            fork.pipe.send("start")

    def kill(self):
        for fork in self._forks:
            fork.process.kill()

    def exchanges(self):
        while self.pipe.poll():
            self._exchanges.append(Exchange(*self.receive()))
        return self._exchanges


def find_exchange(workers, after=0.0, min_step=0):
    """Returns the first exchange of exactly these workers that ends after a time and step, as the slowest has
    reported it, or None."""
    found = [
        {
            each.step: each
            for each in worker.exchanges()
            if each.ranks == len(workers) and each.time > after and each.step >= min_step
        }
        for worker in workers
    ]
    steps = set.intersection(*map(set, found))
    if not steps:
        return None
    reports = [by_step[min(steps)] for by_step in found]
    assert len({report.checksum for report in reports}) == 1, f"the replicas differ: {reports}"
    return max(reports)


def wait_for_exchange(workers, **conditions):
    return wait_until(
        lambda: find_exchange(workers, **conditions),
        lambda: "\n".join(worker.log.read_text() for worker in workers),
    )


def prepare(contender, hosts, options):
    """Starts the server that the contender needs, and returns its training function."""
    if contender.startswith("torchft"):
        # The defaults of the program torchft_lighthouse; the class has others.
        lighthouse, manager = (
            {"join_timeout_ms": 60000, "heartbeat_timeout_ms": 5000, "quorum_tick_ms": 100},
            {},
        )
        if contender == "torchft-tuned":
            # The join timeout stays: it ends with the heartbeat of a dead replica, and a short one keeps
            # excluding healthy ones.
            lighthouse.update(heartbeat_timeout_ms=options.heartbeat_timeout, quorum_tick_ms=5)
            manager = {
                "heartbeat_interval": timedelta(seconds=options.heartbeat_timeout / 5000),
                "timeout": timedelta(seconds=options.timeout / 1000),
            }

        def serve(pipe):
            _server = LighthouseServer(bind="[::]:29510", min_replicas=RANKS - 1, **lighthouse)
            pipe.send("ready")
            signal.pause()

        Fork(hosts, SERVER_HOST, serve)
        return functools.partial(train_torchft, manager)
    if contender == "tutti-etcd":
        url = f"http://{SERVER}:2379"
        # etcd starts after an election timeout.
        hosts.start(
            SERVER_HOST,
            *("etcd", "--listen-client-urls", url, "--advertise-client-urls", url),
            *"--heartbeat-interval 10 --election-timeout 100".split(),
        ).wait_for("serving insecure client")
        return functools.partial(train_elastic, f"etcd://{SERVER}:2379/run")
    return functools.partial(
        train_elastic if contender == "tutti-folder" else train_fixed, str(hosts.folder / "store")
    )


def time_newcomer(workers):
    """Starts all workers, the last one when the others are training."""
    *founders, newcomer = workers
    for worker in founders:
        worker.start()
    wait_for_exchange(founders, min_step=16)
    time.sleep(random.uniform(0, 0.1))  # so that the event is not in phase with a step, a heartbeat or a poll
    start = time.monotonic()
    newcomer.start()
    return wait_for_exchange(workers).time - start


def time_step(workers, steps):
    first = wait_for_exchange(workers, min_step=wait_for_exchange(workers).step + 16)
    last = wait_for_exchange(workers, min_step=first.step + steps)
    if any(
        each.ranks != RANKS for worker in workers for each in worker.exchanges() if each.step > first.step
    ):
        print(
            "a healthy process was excluded from an exchange; the time limits are too short for this machine",
            file=sys.stderr,
        )
    return (last.time - first.time) / (last.step - first.step)


def time_kill(workers, victim):
    """Returns infinity if the recovery takes more than MAX_RECOVERY, or if a survivor crashes at
    TORCHFT_ASSERTION."""
    survivors = [worker for worker in workers if worker is not victim]
    time.sleep(random.uniform(0, 0.1))
    start = time.monotonic()
    victim.kill()
    try:
        while (
            not (exchange := find_exchange(survivors, after=start))
            and time.monotonic() < start + MAX_RECOVERY
        ):
            time.sleep(0.01)
    except EndedEarly as error:
        if TORCHFT_ASSERTION not in str(error):
            raise
        print(
            f"recovery failed: a surviving rank crashed at `{TORCHFT_ASSERTION}` in torchft", file=sys.stderr
        )
        return math.inf
    return exchange.time - start if exchange else math.inf


def measure(contender, method, turn, options):
    """Returns the seconds for each measure that applies to the contender."""
    with Hosts(RANKS + 1) as hosts:
        train = prepare(contender, hosts, options)
        workers = [Worker(hosts, host, train, method, options.ranks) for host in range(1, RANKS + 1)]
        if contender == "tutti-fixed":
            for worker in workers:
                worker.start()
            return {"step": time_step(workers, options.steps)}
        return {
            "newcomer": time_newcomer(workers),
            "step": time_step(workers, options.steps),
            "kill": time_kill(workers, victim=workers[turn % RANKS]),
        }


def milliseconds(duration):
    if duration == math.inf:
        return f">{MAX_RECOVERY * 1000:,}"
    return f"{duration * 1000:,.{2 if duration < 0.01 else 1 if duration < 0.1 else 0}f}"


def cells(times, reference):
    if not times:
        return " | "
    median = statistics.median(times)
    ratio = median / statistics.median(reference)
    return f"{milliseconds(median)} ({milliseconds(min(times))} to {milliseconds(max(times))}) | " + (
        f"{ratio:.2f}" if 0 < ratio < math.inf else ""
    )


def main():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--contenders",
        nargs="+",
        choices=CONTENDERS,
        default=CONTENDERS,
        help="tutti-fixed has no membership",
    )
    parser.add_argument("--methods", nargs="+", choices=PERIODS, default=list(PERIODS))
    parser.add_argument("--ranks", type=int, default=1, help="of each site")
    parser.add_argument("--turns", type=int, default=5)
    parser.add_argument("--steps", type=int, default=64, help="timed steps in each turn")
    parser.add_argument(
        "--heartbeat-timeout",
        type=int,
        default=25,
        help="of torchft-tuned, in ms; it sends five heartbeats in this time",
    )
    parser.add_argument("--timeout", type=int, default=500, help="of the operations of torchft-tuned, in ms")
    options = parser.parse_args()
    if options.ranks > 1:
        options.methods, options.contenders = (
            ["local"],
            [each for each in options.contenders if each != "tutti-fixed"],
        )
    os.environ.update(GLOO_SOCKET_IFNAME="net0", TUTTI_TUNING_FILE="off")
    torch.set_num_threads(1)
    create_model()  # the first optimizer imports much, which each process would repeat
    gc.freeze()  # otherwise the garbage collector of each fork copies the memory of all objects of PyTorch
    contenders, times = sorted(options.contenders, key=CONTENDERS.index), collections.defaultdict(list)
    for turn, method, contender in itertools.product(range(options.turns), options.methods, contenders):
        results = measure(contender, method, turn, options)
        print(
            f"turn {turn + 1}, {method}, {contender}:",
            ", ".join(f"{name} {milliseconds(each)} ms" for name, each in results.items()),
            file=sys.stderr,
        )
        for name, duration in results.items():
            times[method, contender, name].append(duration)
    print(
        "| method | contender | "
        + "".join(f"{name} (ms) | ratio | " for name in MEASURES).strip()
        + "\n"
        + "|---" * 8
        + "|"
    )
    for method, contender in itertools.product(options.methods, contenders):
        row = (cells(times[method, contender, name], times[method, contenders[0], name]) for name in MEASURES)
        print(f"| {method} | {contender} | {' | '.join(row)} |")


if __name__ == "__main__":
    main()
