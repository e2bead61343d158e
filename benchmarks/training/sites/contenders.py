"""How each library trains across sites.

A rank creates one of these classes, calls `model` and then `step()`, and reads `exchanges`.
"""

import itertools
import math
import os
import signal
from datetime import timedelta
from types import SimpleNamespace
from typing import NamedTuple

# torchft reads this at import; without it, it logs six lines for each exchange.
os.environ["RUST_LOG"] = "error"

import torch
import torchft
import tutti_torch
from measuring.forks import Fork
from torch import distributed, nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook
from torch.distributed.algorithms.model_averaging.averagers import PeriodicModelAverager
from torch.distributed.optim import PostLocalSGDOptimizer
from torch.nn.parallel import DistributedDataParallel
from torch.nn.utils import parameters_to_vector
from torchft.coordination import LighthouseServer
from torchft.local_sgd import DiLoCo
from tutti_report.command_line import Failure

SERVER = "10.94.9.1"  # the first site also runs etcd or the lighthouse


class Place(NamedTuple):
    site: int  # from 1
    rank: int  # in the site
    sizes: list[int]  # of the sites in this rank's job
    batch: int  # the sequences of this site in a step

    @property
    def leaders(self):
        """The first rank of each site of the job."""
        return [0, *itertools.accumulate(self.sizes[:-1])]

    def site_group(self):
        """Collective."""
        sites = [list(range(first, first + size)) for first, size in zip(self.leaders, self.sizes)]
        return distributed.new_subgroups_by_enumeration(sites)[0]


def parts_of(values, parameters):
    """Cuts a flat tensor into views with the shapes of the parameters."""
    parts = values.split([each.numel() for each in parameters])
    return [part.view_as(each) for each, part in zip(parameters, parts)]


class Contender:
    defaults: dict  # of the options of a setting
    # Whether each site is a job of its own. Otherwise all are one job, which a failure ends.
    is_elastic = False
    shares_optimizer = False  # whether a site that returns to such a job needs the optimizer's state too
    plan = ""  # what the library has chosen by itself

    @staticmethod
    def start_server(hosts):
        pass


class Tutti(Contender):
    """`method` has commas in place of colons, as in `tutti:method=local,period=8+int4`."""

    defaults, is_elastic = {"method": "auto,pace=on"}, True
    URL = f"http://{SERVER}:2379"

    @classmethod
    def start_server(cls, hosts):
        hosts.start(1, "etcd", "--listen-client-urls", cls.URL, "--advertise-client-urls", cls.URL).wait_for(
            "ready to serve"
        )

    def __init__(self, model, optimizer, place, options):
        self.model, self.step = DistributedDataParallel(model, init_sync=False), optimizer.step
        members = tutti_torch.Membership(f"etcd://{SERVER}:2379/run", expected_ranks=3)
        self._sync = tutti_torch.synchronize(
            self.model, optimizer, options["method"].replace(",", ":"), across=members, batch_size=place.batch
        )

    @property
    def exchanges(self):
        return self._sync.statistics()["exchanges"]

    @property
    def plan(self):
        return self._sync.plan


class Ddp(Contender):
    """`fp16` is PyTorch's hook that compresses gradients."""

    defaults, shares_optimizer = {"no-return": False, "fp16": False}, True

    def __init__(self, model, optimizer, _place, options):
        self.model = DistributedDataParallel(model, init_sync=False)
        self._optimizer, self.exchanges = optimizer, 0
        if options["fp16"]:
            self.model.register_comm_hook(None, default_hooks.fp16_compress_hook)

    def step(self):
        self._optimizer.step()
        self.exchanges += 1


class PostLocal(Contender):
    """Averages the gradients of a site in each step, and the parameters of all ranks after each period."""

    defaults = {"no-return": False, "period": 16}

    def __init__(self, model, optimizer, place, options):
        self.model = DistributedDataParallel(model, process_group=place.site_group(), init_sync=False)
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

    is_elastic = True
    defaults = {"period": 16, "delay": 0, "outer-lr": 1.0, "outer-momentum": 0.0}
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
            for parameter, part in zip(parameters, parts_of(values, parameters)):
                parameter.copy_(part)
        self.exchanges = int(exchanges)


class CompressedGradients(Contender):
    """DDP averages inside each site. The first ranks of the sites exchange compressed gradients in each
    step, and broadcast the result, so a slow link carries one message instead of one for each rank."""

    def __init__(self, model, optimizer, place, options):
        self._site, self._leaders = place.site_group(), distributed.new_group(place.leaders)
        self.model = DistributedDataParallel(model, process_group=self._site, init_sync=False)
        self._optimizer, self._options, self._parameters = optimizer, options, list(model.parameters())
        self._weight = self._site.size() * len(place.sizes) / sum(place.sizes)
        self.exchanges = 0

    @torch.no_grad()
    def step(self):
        values = parameters_to_vector(each.grad for each in self._parameters)
        if self._site.rank() == 0:
            values = self.exchange(values.mul_(self._weight))
        distributed.broadcast(values, group=self._site, group_src=0)
        self.update(parts_of(values, self._parameters))
        self.exchanges += 1


class PowerSgd(CompressedGradients):
    """PyTorch's hook for PowerSGD (Vogels et al., 2019), with the whole model as one bucket."""

    defaults, shares_optimizer = {"no-return": False, "rank": 1}, True

    def __init__(self, model, optimizer, place, options):
        super().__init__(model, optimizer, place, options)
        self._state = powerSGD_hook.PowerSGDState(self._leaders, options["rank"], start_powerSGD_iter=2)
        self._state.iter = 2  # skips the uncompressed steps, in which DDP would rebuild its buckets

    def exchange(self, gradient):
        bucket = SimpleNamespace(
            buffer=lambda: gradient,
            gradients=lambda: parts_of(gradient, self._parameters),
            index=lambda: 0,
            is_last=lambda: True,
        )
        return powerSGD_hook.powerSGD_hook(self._state, bucket).wait()

    def update(self, gradients):
        for parameter, gradient in zip(self._parameters, gradients):
            parameter.grad.copy_(gradient)
        self._optimizer.step()


class Demo(CompressedGradients):
    """Our reconstruction of DeMo (Peng et al., 2024), not its authors' code.

    A site sends the `top` largest DCT coefficients of each tile of its momentum, as bf16 with an index of 16
    bits, and removes them from the momentum. The step is the sign of the sum, times `rate` learning rates.
    """

    defaults = {"no-return": False, "top": 16, "rate": 1.0}
    SIDE = 64  # of a square tile of consecutive parameters
    DECAY = 0.999

    def __init__(self, model, optimizer, place, options):
        super().__init__(model, optimizer, place, options)
        tiles = math.ceil(sum(each.numel() for each in self._parameters) / self.SIDE**2)
        self._momentum = torch.zeros(tiles, self.SIDE**2)  # as DCT coefficients
        angles = torch.outer(torch.arange(self.SIDE), torch.arange(0.5, self.SIDE)) * math.pi / self.SIDE
        self._dct = nn.functional.normalize(angles.cos())

    def exchange(self, gradient):
        shape = (-1, self.SIDE, self.SIDE)
        tiles = nn.functional.pad(gradient, (0, self._momentum.numel() - len(gradient))).view(shape)
        self._momentum.mul_(self.DECAY).add_((self._dct @ tiles @ self._dct.T).flatten(1))
        indices = self._momentum.abs().topk(self._options["top"], sorted=False).indices
        values = self._momentum.gather(1, indices).bfloat16()
        self._momentum.scatter_(1, indices, 0)
        message = torch.stack([indices.short(), values.view(torch.int16)]).view(torch.uint8)
        # Gloo's all_gather is a ring, which takes more round trips.
        sent = message.repeat(self._leaders.size(), 1, 1, 1)
        distributed.all_to_all_single(received := torch.empty_like(sent), sent, group=self._leaders)
        indices, values = torch.cat(list(received), 2).view(torch.int16)
        total = torch.zeros_like(self._momentum)
        total.scatter_add_(1, indices.long(), values.view(torch.bfloat16).float())
        return (self._dct.T @ total.view(shape) @ self._dct).flatten()[: len(gradient)].sign()

    def update(self, signs):
        group = self._optimizer.param_groups[0]
        for parameter, sign in zip(self._parameters, signs):
            parameter.mul_(1 - group["lr"] * group["weight_decay"])
            parameter.sub_(sign, alpha=group["lr"] * self._options["rate"])


class Limit(Contender):
    """Ideal DDP, which Run.measure_limit() simulates in one process with a calculated clock."""

    defaults = {}


CONTENDERS = {
    "limit": Limit,
    "tutti": Tutti,
    "torchft": Torchft,
    "post-local": PostLocal,
    "demo": Demo,
    "powersgd": PowerSgd,
    "ddp": Ddp,
}


def parse_setting(setting):
    """Returns the class and the options for a text such as `post-local:period=8:no-return`."""
    name, *given = setting.split(":")
    if name not in CONTENDERS:
        raise Failure(f"unknown system '{name}'; expected one of {', '.join(CONTENDERS)}")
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
