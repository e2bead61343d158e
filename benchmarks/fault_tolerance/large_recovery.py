"""Compares tutti with torchft on the tensors of GPT-2: pauses at a join and a kill, CPU time and memory.

It needs root, `scripts/setup --frameworks`, and about 90 bytes of memory per parameter.

    python large_recovery.py [--model gpt2] [--turns 3] [--contenders torchft tutti]

In each turn, each system trains on three simulated nodes with unlimited links. Two workers begin, a third one
joins, all complete a period, and one of the first two is killed. A step sleeps, and then applies a fixed
random gradient with plain SGD. All systems have a period of 8, four fragments, and a delay of one step:

    torchft     Streaming DiLoCo in fp32, since its quantization needs a GPU
    tutti       the same outer optimizer, also in fp32
    tutti-int4  what `auto` would run: automatic outer momentum, and int4

A pause is the longest step of the other workers, without its sleep, until all have completed an exchange in
the new group. CPU time is that of all threads of a worker, with the steps. Peak memory is the most that any
worker has had beyond weights and gradients. The table has medians and ranges.
"""

import argparse
import collections
import functools
import gc
import itertools
import os
import random
import re
import signal
import statistics
import sys
import time
from datetime import timedelta
from pathlib import Path
from typing import NamedTuple

os.environ["RUST_LOG"] = "error"  # read when torchft is imported

import torch
import torchft
import tutti_torch
from measuring.data_files import add_results_option, write_results
from measuring.forks import Fork
from measuring.gpt2 import MODELS
from measuring.hosts import Hosts, wait_until
from measuring.results import format_range, markdown_table
from torch import distributed, nn
from torchft.checkpointing.pg_transport import PGTransport
from torchft.coordination import LighthouseServer
from torchft.local_sgd import DiLoCo
from tutti_report.command_line import Failure, positive, run_script

MEMBERS = 3
SERVER_HOST = 4
LIGHTHOUSE_PORT = 29510
PERIOD = 8
FRAGMENTS = 4
DELAY = 1
SCHEDULE = f"period={PERIOD}:fragments={FRAGMENTS}:delay={DELAY}"
PATIENCE = timedelta(minutes=5)


class Step(NamedTuple):
    """What a member reports after each step."""

    end: float  # of time.monotonic(), which all hosts share
    pause: float
    contributors: int  # to the exchange that the step has merged; 0 if there was none
    cpu: float  # seconds so far
    peak: int  # bytes so far
    weight: float  # one value of the model


class Weights(nn.Module):
    def __init__(self, shapes, value):
        super().__init__()
        self.tensors = nn.ParameterList(torch.full(shape, value) for shape in shapes)

    def forward(self):
        """Only runs the hooks."""


def bytes_in_status(key):
    return 1024 * int(re.search(rf"{key}:\s*(\d+)", Path("/proc/self/status").read_text())[1])


def balanced_fragments(model):
    """torchft cannot split a tensor, so the largest tensors are dealt out first."""
    fragments = [nn.ParameterList() for _ in range(FRAGMENTS)]
    for parameter in sorted(model.parameters(), key=torch.numel, reverse=True):
        min(fragments, key=lambda fragment: sum(map(torch.numel, fragment))).append(parameter)
    return fragments


# These generators yield before each step. The value is Step.contributors of the step before.


def with_torchft(model, optimizer, host, _folder, options):
    timeout = timedelta(seconds=options.timeout)
    store = distributed.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    group = torchft.ProcessGroupGloo(timeout)
    manager = torchft.Manager(
        group,
        model.load_state_dict,
        model.state_dict,
        min_replica_size=MEMBERS - 1,
        use_async_quorum=False,  # DiLoCo requires that
        init_sync=False,
        checkpoint_transport=PGTransport(group, timeout, torch.device("cpu")),  # needs less memory than HTTP
        timeout=timeout,
        quorum_timeout=PATIENCE,
        heartbeat_interval=timedelta(seconds=options.heartbeat_timeout / 5),
        rank=0,
        world_size=1,
        store_addr=f"h{host}",
        store_port=store.port,
        lighthouse_addr=f"http://h{SERVER_HOST}:{LIGHTHOUSE_PORT}",
        replica_id=str(host),
        hostname=f"h{host}",
    )
    fragments = balanced_fragments(model)
    outer = [torch.optim.SGD(each, 0.7, 0.9, nesterov=True, fused=True) for each in fragments]
    with DiLoCo(manager, fragments, optimizer, outer, PERIOD, pin_memory=False, fragment_sync_delay=DELAY):
        contributors = 0
        while True:
            before = manager.current_step()
            yield contributors
            # A newcomer's count jumps when it receives the state.
            contributors = manager.num_participants() if manager.current_step() == before + 1 else 0


def with_tutti(method, model, optimizer, _host, folder, _options):
    members = tutti_torch.Membership(str(folder / "store"), min_ranks=MEMBERS - 1, expected_ranks=MEMBERS - 1)
    sync = tutti_torch.synchronize(model, optimizer, method, across=members)
    contributors = 0
    while True:
        exchanges = sync.statistics()["exchanges"]
        generation = members.generation
        yield contributors
        # If the members have changed in a step, its exchange may have been one of the old generation.
        has_merged = sync.statistics()["exchanges"] > exchanges and members.generation == generation
        contributors = members.size if has_merged else 0


CONTENDERS = {
    "torchft": with_torchft,
    "tutti": functools.partial(with_tutti, f"diloco:{SCHEDULE}:outer-lr=0.7:outer-momentum=0.9"),
    "tutti-int4": functools.partial(with_tutti, f"local:{SCHEDULE}+int4"),
}


def serve_lighthouse(options, pipe):
    _server = LighthouseServer(
        f"[::]:{LIGHTHOUSE_PORT}",
        min_replicas=MEMBERS - 1,
        join_timeout_ms=60000,  # it ends with the heartbeat of a dead member
        quorum_tick_ms=5,
        heartbeat_timeout_ms=round(1000 * options.heartbeat_timeout),
    )
    pipe.send("ready")
    signal.pause()


def train(contender, host, folder, options, pipe):
    # The newcomer has other weights, so it agrees with the others only if it has received the model.
    model = Weights(MODELS[options.model].shapes(), 0.0 if host == MEMBERS else 1.0)
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-5)
    torch.manual_seed(host)
    noise = torch.randn(max(map(torch.numel, model.parameters())))
    gradients = {each: noise[: each.numel()].view_as(each) for each in model.parameters()}
    first_bytes = bytes_in_status("VmRSS")
    pipe.send("ready")
    pipe.recv()
    library = CONTENDERS[contender](model, optimizer, host, folder, options)
    next(library)
    while True:
        begin = time.monotonic()
        model()
        time.sleep(options.compute)
        for parameter, gradient in gradients.items():
            parameter.grad = gradient
        optimizer.step()
        end = time.monotonic()
        step = Step(
            end=end,
            pause=end - begin - options.compute,
            contributors=next(library),
            cpu=time.process_time(),
            peak=bytes_in_status("VmHWM") - first_bytes,
            weight=model.tensors[-1][0].item(),
        )
        pipe.send(step)


class Member(Fork):
    """Builds its model, and then waits for start()."""

    def __init__(self, hosts, host, contender, options):
        super().__init__(hosts, host, functools.partial(train, contender, host, hosts.folder, options))
        self.steps = []

    def start(self):
        self.pipe.send("start")

    def steps_until(self, exchanges, contributors, after):
        """Waits for some exchanges after a time, and returns the steps from then to the last exchange."""

        def find():
            while self.pipe.poll():
                self.steps.append(self.receive())
            steps = [step for step in self.steps if step.end > after]
            ends = [count for count, step in enumerate(steps, 1) if step.contributors == contributors]
            return len(ends) >= exchanges and steps[: ends[exchanges - 1]]

        return wait_until(find, self.log.read_text, PATIENCE.total_seconds())


def longest_pause(steps_by_member):
    return max(step.pause for steps in steps_by_member for step in steps)


def measure_change(name, change, others, contributors):
    begin = time.monotonic()
    change()
    steps_by_member = [member.steps_until(1, contributors, begin) for member in others]
    return {
        f"pause at a {name} (s)": longest_pause(steps_by_member),
        f"from the {name} to an exchange (s)": max(steps[-1].end for steps in steps_by_member) - begin,
    }


def measure_period(founders):
    """Measures the period that follows the first exchange of all members."""
    firsts = [member.steps_until(1, MEMBERS, 0)[-1] for member in founders]
    periods = [member.steps_until(FRAGMENTS, MEMBERS, first.end) for member, first in zip(founders, firsts)]
    if any(len(steps) > PERIOD for steps in periods):
        raise Failure("an exchange of healthy workers has failed; raise --heartbeat-timeout or --timeout")
    cpu = statistics.fmean(steps[-1].cpu - first.cpu for steps, first in zip(periods, firsts))
    return {"pause in an undisturbed period (s)": longest_pause(periods), "CPU time of a period (s)": cpu}


def measure(contender, turn, options):
    """Returns the figures of one run, by the headings of their rows."""
    moments = random.Random(turn)  # of the events between two exchanges; equal for all contenders
    interval = options.compute * PERIOD / FRAGMENTS
    with Hosts(SERVER_HOST) as hosts:
        if contender == "torchft":
            Fork(hosts, SERVER_HOST, functools.partial(serve_lighthouse, options))
        members = [Member(hosts, host, contender, options) for host in range(1, MEMBERS + 1)]
        *founders, newcomer = members
        for member in founders:
            member.start()
        founders[0].steps_until(FRAGMENTS, len(founders), 0)  # now all of the outer momentum exists
        time.sleep(moments.uniform(0, interval))
        figures = measure_change("join", newcomer.start, founders, MEMBERS)
        figures |= measure_period(founders)
        time.sleep(moments.uniform(0, interval))
        victim = founders.pop(turn % len(founders))
        figures |= measure_change("kill", victim.process.kill, [*founders, newcomer], MEMBERS - 1)
    weights = [member.steps[-1].weight for member in members]
    if not all(abs(weight - 1) < 0.1 for weight in weights):
        raise Failure(f"{contender} has lost the model: the workers have {weights}; expected about 1")
    peak = max(member.steps[-1].peak for member in members)
    return figures | {"peak memory (bytes per parameter)": peak / MODELS[options.model].parameters()}


def main():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--model", choices=MODELS, default="gpt2")
    parser.add_argument("--contenders", nargs="+", choices=CONTENDERS, default=list(CONTENDERS))
    parser.add_argument("--turns", type=positive, default=3)
    parser.add_argument("--compute", type=float, default=0.25, help="seconds that each step sleeps")
    parser.add_argument("--heartbeat-timeout", type=float, default=0.25, help="of torchft, in seconds")
    parser.add_argument("--timeout", type=float, default=20, help="of torchft's transfers, in seconds")
    add_results_option(parser)
    options = parser.parse_args()
    os.environ.update(GLOO_SOCKET_IFNAME="net0", TUTTI_TUNING_FILE="off")
    torch.set_num_threads(1)
    torch.optim.SGD([torch.zeros(1)])  # the first optimizer imports much, which each member would repeat
    gc.freeze()  # otherwise the garbage collector of each fork copies the memory of all objects of PyTorch
    rows = collections.defaultdict(lambda: collections.defaultdict(list))
    for turn, contender in itertools.product(range(options.turns), options.contenders):
        for heading, value in measure(contender, turn, options).items():
            print(f"turn {turn + 1}, {contender}: {heading} {value:.2f}", file=sys.stderr)
            rows[heading][contender].append(round(value, 3))
    results = [{"measure": heading, "turns": row} for heading, row in rows.items()]
    write_results(options.results, {"model": options.model}, results)
    title = f"{options.model}, {MODELS[options.model].parameters():,} parameters"
    lines = [[heading, *(format_range(each, 2) for each in row.values())] for heading, row in rows.items()]
    print(markdown_table([title, *options.contenders], lines))


if __name__ == "__main__":
    run_script(main)
