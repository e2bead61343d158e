"""How each library trains across sites.

A rank creates one of these classes, calls `model` and then `step()`, and reads `exchanges`.
"""

import itertools
import os
import signal
from datetime import timedelta
from typing import NamedTuple

# torchft reads this at import; without it, it logs six lines for each exchange.
os.environ["RUST_LOG"] = "error"

import torch
import torchft
from measuring.command_line import Failure
from measuring.forks import Fork
from torch import distributed, nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook
from torch.distributed.algorithms.model_averaging.averagers import PeriodicModelAverager
from torch.distributed.optim import PostLocalSGDOptimizer
from torch.nn.parallel import DistributedDataParallel
from torch.nn.utils import parameters_to_vector
from torchft.coordination import LighthouseServer
from torchft.local_sgd import DiLoCo

import tutti_torch

SERVER = "10.94.9.1"  # the first site also runs etcd or the lighthouse


class Place(NamedTuple):
    site: int  # from 1
    rank: int  # in the site
    sizes: list[int]  # of the sites in this rank's job


class Contender:
    title: str
    defaults: dict  # of the options of a setting
    # Whether each site is a job of its own. Otherwise all are one job, which a failure ends.
    is_elastic = False
    plan = ""  # what the library has chosen by itself

    @staticmethod
    def start_server(hosts):
        pass


class Tutti(Contender):
    title, defaults, is_elastic = "tutti", {}, True
    URL = f"http://{SERVER}:2379"

    @classmethod
    def start_server(cls, hosts):
        hosts.start(1, "etcd", "--listen-client-urls", cls.URL, "--advertise-client-urls", cls.URL).wait_for(
            "ready to serve"
        )

    def __init__(self, model, optimizer, _place, _options):
        self.model, self.step = DistributedDataParallel(model, init_sync=False), optimizer.step
        members = tutti_torch.Membership(f"etcd://{SERVER}:2379/run", expected_ranks=3)
        self._sync = tutti_torch.synchronize(self.model, optimizer, "auto", across=members)

    @property
    def exchanges(self):
        return self._sync.statistics()["exchanges"]

    @property
    def plan(self):
        return self._sync.plan


class Ddp(Contender):
    """`fp16` and `powersgd=RANK` are PyTorch's hooks that compress gradients."""

    title, defaults = "DDP", {"balanced": False, "fp16": False, "powersgd": 0}

    def __init__(self, model, optimizer, _place, options):
        # PowerSGD starts allreduces in callbacks.
        # With several buckets, Gloo's ranks would start them in different orders.
        self.model = DistributedDataParallel(
            model, init_sync=False, bucket_cap_mb=2**12 if options["powersgd"] else None
        )
        self._optimizer, self.exchanges = optimizer, 0
        if options["powersgd"]:
            state = powerSGD_hook.PowerSGDState(None, options["powersgd"], start_powerSGD_iter=2)
            self.model.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
        elif options["fp16"]:
            self.model.register_comm_hook(None, default_hooks.fp16_compress_hook)

    def step(self):
        self._optimizer.step()
        self.exchanges += 1


class PostLocal(Contender):
    """Averages the gradients of a site in each step, and the parameters of all ranks after each period."""

    title, defaults = "post-local SGD", {"balanced": False, "period": 16}

    def __init__(self, model, optimizer, place, options):
        bounds = itertools.pairwise([0, *itertools.accumulate(place.sizes)])
        site, _ = distributed.new_subgroups_by_enumeration([list(range(*each)) for each in bounds])
        self.model = DistributedDataParallel(model, process_group=site, init_sync=False)
        self._averager = PeriodicModelAverager(options["period"], warmup_steps=options["period"] - 1)
        self.step = PostLocalSGDOptimizer(optimizer, self._averager).step

    @property
    def exchanges(self):
        return self._averager.step // self._averager.period


class Torchft(Contender):
    """Streaming DiLoCo with two fragments. `outer-lr=1` without momentum takes the mean of the sites.

    The replica groups of torchft must have equal sizes. So only the first rank of each site uses it, and
    broadcasts the results.
    """

    title, is_elastic = "torchft", True
    defaults = {"balanced": False, "period": 16, "delay": 0, "outer-lr": 1.0, "outer-momentum": 0.0}
    PATIENCE = timedelta(minutes=10)
    LIGHTHOUSE_PORT = 29510

    @classmethod
    def start_server(cls, hosts):
        def serve(pipe):
            # The default heartbeat timeout, 5 s, would be most of the pause at a failure.
            _server = LighthouseServer(
                f"[::]:{cls.LIGHTHOUSE_PORT}",
                min_replicas=2,
                join_timeout_ms=60000,
                quorum_tick_ms=10,
                heartbeat_timeout_ms=1000,
            )
            pipe.send("ready")
            signal.pause()

        Fork(hosts, 1, serve)

    def __init__(self, model, optimizer, place, options):
        self.model, self._optimizer = DistributedDataParallel(model, init_sync=False), optimizer
        self._interval, self._steps, self.exchanges = options["period"] // 2, 0, 0
        self._manager = self._start_diloco(model, place.site, options) if place.rank == 0 else None

    def _start_diloco(self, model, site, options):
        host = f"h{site}"
        self._store = distributed.TCPStore(host, 0, is_master=True, wait_for_workers=False)
        manager = torchft.Manager(
            torchft.ProcessGroupGloo(self.PATIENCE),
            model.load_state_dict,
            model.state_dict,
            min_replica_size=2,
            use_async_quorum=False,
            timeout=self.PATIENCE,
            quorum_timeout=self.PATIENCE,
            rank=0,
            world_size=1,
            store_addr=host,
            store_port=self._store.port,
            hostname=host,
            replica_id=str(site),
            init_sync=False,
            lighthouse_addr=f"http://{SERVER}:{self.LIGHTHOUSE_PORT}",
        )
        parameters = list(model.parameters())
        ends = torch.tensor([each.numel() for each in parameters]).cumsum(0)
        cut = int((ends - ends[-1] / 2).abs().argmin()) + 1
        fragments = [nn.ParameterList(parameters[:cut]), nn.ParameterList(parameters[cut:])]
        momentum = options["outer-momentum"]
        outer = [
            torch.optim.SGD(each, options["outer-lr"], momentum, nesterov=momentum > 0) for each in fragments
        ]
        # A merge keeps half of the steps that were taken during the delay, as in the paper.
        DiLoCo(
            manager,
            fragments,
            self._optimizer,
            outer,
            options["period"],
            pin_memory=False,
            use_bucketization=True,
            fragment_sync_delay=options["delay"],
            fragment_update_alpha=0.5 if options["delay"] else 0,
        ).__enter__()
        return manager

    @torch.no_grad()
    def step(self):
        self._optimizer.step()
        self._steps += 1
        distributed.broadcast(
            exchanges := torch.tensor(self._manager.current_step() if self._manager else 0), 0
        )
        # The model changes at the end of each exchange, even of a failed one, and when a newcomer
        # receives it.
        if distributed.get_world_size() > 1 and (
            self._steps % self._interval == 0 or exchanges != self.exchanges
        ):
            parameters = list(self.model.parameters())
            distributed.broadcast(values := parameters_to_vector(parameters), 0)
            for parameter, part in zip(parameters, values.split([each.numel() for each in parameters])):
                parameter.copy_(part.view_as(parameter))
        self.exchanges = int(exchanges)


CONTENDERS = {"tutti": Tutti, "torchft": Torchft, "post-local": PostLocal, "ddp": Ddp}


def parse_setting(setting):
    """Returns the class and the options for a text such as `post-local:period=8:balanced`."""
    name, *given = setting.split(":")
    if name not in CONTENDERS:
        raise Failure(f"unknown contender '{name}'; expected one of {', '.join(CONTENDERS)}")
    options = dict(CONTENDERS[name].defaults)
    for key, _, value in (each.partition("=") for each in given):
        if key not in options:
            raise Failure(f"{setting}: unknown option '{key}'; {name} has {', '.join(options) or 'none'}")
        kind = type(options[key])
        try:
            options[key] = {"": True}[value] if kind is bool else kind(value)
        except (KeyError, ValueError):
            raise Failure(
                f"{setting}: {key} takes {'no value' if kind is bool else f'a number such as {options[key]}'}"
            ) from None
    return CONTENDERS[name], options
