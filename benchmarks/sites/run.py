"""One run: trains with one setting on three simulated sites, kills and restarts one of them, and evaluates
the snapshots of another."""

import copy
import dataclasses
import functools
import itertools
import json
import os
import time
from pathlib import Path

import torch
from convergence import Text
from measuring.command_line import Failure
from measuring.forks import EndedEarly, Fork
from measuring.hosts import Hosts
from tasks import bytes_of
from torch import distributed, nn
from torch.nn import functional

from .contenders import Place, parse_setting

SITES = OBSERVED, KILLED, SLOW = 1, 2, 3
SLOWDOWN = 3
ROUND_TRIP = 0.05  # seconds


@dataclasses.dataclass(frozen=True)
class Scenario:
    """What all contenders have in common. The options of three_sites.py explain the fields."""

    text: str
    model: str
    ranks: list[int]
    mbit: int
    pace: int
    batch: int
    lr: float
    kill: float
    downtime: float
    target: float
    limit: float
    interval: float
    held_out: int

    @property
    def end_of_failure(self):
        """The restarted site gets as long to join as it was away."""
        return self.kill + 2 * self.downtime


class Pretrained(nn.Module):
    """Gives a model of Hugging Face the interface of convergence.py's."""

    def __init__(self, model):
        super().__init__()
        self.model = model.train()

    def forward(self, x):
        return self.model(x, use_cache=False).logits.flatten(0, 1)


class Tokens(Text):
    """A pretrained model predicts the next token."""

    def __init__(self, path, name):
        import transformers

        text = bytes_of(Path(path)).numpy().tobytes().decode(errors="replace")
        self.split(
            torch.tensor(transformers.AutoTokenizer.from_pretrained(name)(text, verbose=False).input_ids)
        )
        self.create = lambda: Pretrained(transformers.AutoModelForCausalLM.from_pretrained(name))


def sleep_until(moment):
    time.sleep(max(0, moment - time.monotonic()))


class Run:
    """The first rank of each site logs its steps in a folder that all hosts share.

    That of the observed site also saves snapshots there.
    """

    def __init__(self, scenario, task, setting, seed):
        self.scenario, self.task, self.seed = scenario, task, seed
        self.contender, self.options = parse_setting(setting)
        torch.manual_seed(seed)
        self.model = task.create()
        self.hosts, self.forks, self.jobs, self.begin = Hosts(len(SITES)), {}, 0, None

    def seconds(self):
        return time.monotonic() - self.begin

    def snapshots(self):
        return sorted(self.hosts.folder.glob("*.pt"), key=lambda path: float(path.stem))

    # ---- In each rank

    def train(self, place, rank_in_job, pipe):
        pipe.send("started")
        scenario, folder = self.scenario, self.hosts.folder
        os.environ["GLOO_SOCKET_IFNAME"] = f"far{place.site}"
        torch.manual_seed(hash((self.seed, self.jobs, rank_in_job)) % 2**32)
        optimizer = torch.optim.AdamW(
            self.model.parameters(), scenario.lr, betas=(0.9, 0.95), weight_decay=0.1, fused=True
        )
        if not self.contender.is_elastic and self.snapshots():
            checkpoint = torch.load(self.snapshots()[-1])
            self.model.load_state_dict(checkpoint["model"])
            optimizer.load_state_dict(checkpoint["optimizer"])
        distributed.init_process_group(
            "gloo", f"file://{folder}/job{self.jobs}", rank=rank_in_job, world_size=sum(place.sizes)
        )
        contender = self.contender(self.model, optimizer, place, self.options)
        batch, pace = scenario.batch, scenario.pace / 1000
        if place.site == SLOW:
            batch, pace = (
                (batch // SLOWDOWN, pace) if self.options.get("balanced") else (batch, pace * SLOWDOWN)
            )
        saved_at = self.seconds()
        while True:
            exchanges = contender.exchanges
            optimizer.zero_grad()
            duration = self.compute_gradient(contender.model, batch, pace)
            contender.step()
            if place.rank == 0:
                with open(folder / f"site{place.site}.jsonl", "a") as log:
                    print(
                        json.dumps(
                            {
                                "end": self.seconds(),
                                "pace": pace,
                                "duration": duration,
                                "plan": contender.plan,
                            }
                        ),
                        file=log,
                    )
            # A replica is at its best right after an exchange.
            if (
                (place.site, place.rank) == (OBSERVED, 0)
                and contender.exchanges != exchanges
                and self.seconds() >= saved_at + scenario.interval
            ):
                saved_at = self.seconds()
                self.save(saved_at, optimizer)

    def compute_gradient(self, model, batch, pace):
        """Sleeps so that forward takes a third of the pace and backward the rest, which DDP can overlap with
        its allreduce. Returns the time."""
        begin = time.monotonic()
        x, y = self.task.batch(batch, None)
        # The factor makes DDP weight all samples equally.
        loss = functional.cross_entropy(model(x), y) * (batch / self.scenario.batch)
        sleep_until(begin + pace / 3)
        loss.backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0, foreach=True)
        sleep_until(begin + pace)
        return time.monotonic() - begin

    def save(self, seconds, optimizer):
        sent = int(Path(f"/sys/class/net/far{OBSERVED}/statistics/tx_bytes").read_text())
        state = {
            "model": self.model.state_dict(),
            "optimizer": None if self.contender.is_elastic else optimizer.state_dict(),
            "sent": sent,
        }
        torch.save(state, partial := self.hosts.folder / "partial")
        partial.rename(self.hosts.folder / f"{seconds:.3f}.pt")

    # ---- In the launcher

    def start(self, sites):
        """Starts a job for each of these sites, or one for all of them."""
        for job in [[site] for site in sites] if self.contender.is_elastic else [sites]:
            self.jobs += 1
            sizes = [self.scenario.ranks[site - 1] for site in job]
            places = [Place(site, rank, sizes) for site, size in zip(job, sizes) for rank in range(size)]
            for rank_in_job, place in enumerate(places):
                self.forks[place.site, place.rank] = Fork(
                    self.hosts, place.site, functools.partial(self.train, place, rank_in_job)
                )

    def kill(self, sites):
        processes = [self.forks.pop(key).process for key in list(self.forks) if key[0] in sites]
        for process in processes:
            process.kill()
        for process in processes:
            process.join()

    def wait_until(self, seconds):
        while True:
            for fork in self.forks.values():
                if not fork.process.is_alive():
                    raise EndedEarly(
                        f"a rank has failed after {self.seconds():.0f} s:\n{fork.log.read_text()}"
                    )
            if self.seconds() >= seconds:
                return
            sleep_until(min(self.begin + seconds, time.monotonic() + 0.5))

    def fail_and_recover(self):
        """A job that is not elastic restarts from its last snapshot whenever the sites change, as under an
        elastic torchrun."""
        self.wait_until(self.scenario.kill)
        if self.contender.is_elastic:
            self.kill([KILLED])
        else:
            self.kill(SITES)
            self.start([OBSERVED, SLOW])
        self.wait_until(self.scenario.kill + self.scenario.downtime)
        if self.contender.is_elastic:
            self.start([KILLED])
        else:
            self.kill(SITES)
            self.start(SITES)
        self.wait_until(self.scenario.end_of_failure)

    @torch.no_grad()
    def held_out_loss(self, model):
        inputs, targets = self.task.test
        every = max(1, len(inputs) // self.scenario.held_out)
        return functional.cross_entropy(
            model(inputs[::every]), targets.view_as(inputs)[::every].flatten()
        ).item()

    def follow_loss(self, model, initial_loss):
        """Evaluates snapshots until one reaches the target, while the ranks go on.

        Returns the seconds, loss and megabytes of each.
        """
        curve = [[0, round(initial_loss, 4), 0]]
        while True:
            is_over = self.seconds() >= self.scenario.limit
            for path in self.snapshots():
                if float(path.stem) > self.scenario.limit:
                    return curve
                snapshot = torch.load(path, mmap=True)
                model.load_state_dict(snapshot["model"])
                path.unlink()
                curve.append(
                    [
                        round(float(path.stem), 1),
                        round(self.held_out_loss(model), 4),
                        round(snapshot["sent"] / 1e6, 2),
                    ]
                )
                if curve[-1][1] <= self.scenario.target:
                    return curve
            if is_over:
                return curve
            self.wait_until(self.seconds() + 0.5)

    def measure(self):
        """Returns the curve, and figures from the logs of the steps."""
        evaluated = copy.deepcopy(self.model).eval()
        if (initial_loss := self.held_out_loss(evaluated)) <= self.scenario.target:
            raise Failure(f"the held-out loss is {initial_loss:.3f} before training; choose a lower --target")
        with self.hosts as hosts:
            # Long packets save processor time. The published figures were measured with BBR.
            hosts.add_long_link(
                ROUND_TRIP, rate=self.scenario.mbit * 10**6, mtu=9000, congestion_control="bbr"
            )
            for site in SITES:
                hosts.cut_off(site)  # from the fast network
                hosts.set_names(site, {f"h{other}": f"10.94.9.{other}" for other in SITES})
            self.contender.start_server(hosts)
            logs = [hosts.folder / f"site{site}.jsonl" for site in SITES]
            for log in logs:
                log.touch()
            self.begin = time.monotonic()
            self.start(SITES)
            self.fail_and_recover()
            curve = self.follow_loss(evaluated, initial_loss)
            end = self.seconds()
            self.kill(SITES)
            steps = [[json.loads(line) for line in log.read_text().splitlines()] for log in logs]
        return {"curve": curve, **summarize(self.scenario, steps, curve[-1][0] or end, end)}


def summarize(scenario, steps, last_snapshot, end):
    """`steps` has the log of each site."""
    observed = steps[OBSERVED - 1]
    counted = [[step for step in site if step["end"] <= last_snapshot] for site in steps]
    computing = sum(ranks * step["pace"] for ranks, site in zip(scenario.ranks, counted) for step in site)
    gaps = itertools.pairwise([0, *(step["end"] for step in observed), end])
    return {
        "steps": [len(site) for site in counted],
        "computing": round(computing / sum(scenario.ranks) / last_snapshot, 3),
        "pause": round(
            max(
                after - before
                for before, after in gaps
                if after > scenario.kill and before < scenario.end_of_failure
            ),
            2,
        ),
        "gradient_ms": round(1000 * sum(step["duration"] for step in observed) / max(1, len(observed))),
        "plans": [
            [round(next(group)["end"], 1), plan]
            for plan, group in itertools.groupby(observed, lambda step: step["plan"])
            if plan
        ],
    }
