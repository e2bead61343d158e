"""Writes the CSV of `tutti bench --links` for a described cluster of the hosts h1, h2, …"""

import itertools
import math
import random
from collections import defaultdict
from dataclasses import dataclass, field
from pathlib import Path


@dataclass
class Cluster:
    """Rates are in Mbit/s. The keys of a fault are (sender, receiver), where "*" stands for any host.

    For example: Cluster(8, slow=both("h3", 100)).write("a.links.csv")
    """

    count: int
    rate: float = 1000
    latency_us: float = 25
    slow: dict = field(default_factory=dict)  # rates
    lossy: dict = field(default_factory=dict)  # shares of the packets
    late: dict = field(default_factory=dict)  # microseconds
    one_flow: dict = field(default_factory=dict)  # rates; if there are any, all links have one
    paused: dict = field(default_factory=dict)  # microseconds
    cpus: dict = field(default_factory=dict)  # host: its speed, of typically 1,000
    expected: float = 0
    racks: str = ""  # a letter for each host, such as "AABB"
    uplink: float = math.inf  # of each rack, in each direction
    processors: float = math.inf  # the rate of all concurrent pairs together
    noise: float = 0.02  # the mean share of its rate that a transfer loses
    seed: int = 0

    @property
    def hosts(self):
        return [f"h{number}" for number in range(1, self.count + 1)]

    def _matchings(self, generator):
        count = self.count
        if count <= 16:
            size = count - 1 + count % 2
            for total in range(size):
                pairs = [(a, b) for a, b in itertools.combinations(range(size), 2) if (a + b) % size == total]
                yield pairs + [(a, size) for a in range(size) if 2 * a % size == total and size < count]
            return
        for step, phase in itertools.product((1, 2), (0, 1)):
            yield [(a, a + step) for a in range(count - step) if a // step % 2 == phase]
        for _ in range(10):
            order = generator.sample(range(count), count)
            yield [sorted(pair) for pair in zip(order[::2], order[1::2])]

    def _rates(self, pairs):
        """Shares all bottlenecks with max-min fairness."""
        rack_of = dict(zip(self.hosts, self.racks))
        users = defaultdict(list)
        for pair in pairs:
            users["processors", self.processors].append(pair)
            if rack_of.get(pair[0]) != rack_of.get(pair[1]):
                users["from " + rack_of[pair[0]], self.uplink].append(pair)
                users["to " + rack_of[pair[1]], self.uplink].append(pair)
        limits = {pair: min([self.rate, *matching(self.slow, pair)]) for pair in pairs}
        rates = {}
        while offers := {pair: limit for pair, limit in limits.items() if pair not in rates}:
            for (_, capacity), sharing in users.items():
                waiting = [pair for pair in sharing if pair in offers]
                left = capacity - sum(rates.get(pair, 0) for pair in sharing)
                offers.update({pair: min(offers[pair], left / len(waiting)) for pair in waiting})
            lowest = min(offers.values())
            rates.update({pair: offer for pair, offer in offers.items() if offer == lowest})
        return rates

    def write(self, path):
        generator = random.Random(self.seed)
        lines = [
            "sender,receiver,latency_us,GBps,round,pairs,streams,packets,lost,"
            "one_flow_GBps,pause_us,expected_GBps,cpu_Mops"
        ]
        rounds = itertools.count(1)
        suspicion = {}

        def measure(pairs):
            number = next(rounds)
            for pair, rate in self._rates(pairs).items():
                delay = math.exp(self.noise * generator.expovariate(1))
                latency = max([self.latency_us, *matching(self.late, pair)]) * delay
                lost = sum(
                    generator.random() < loss for loss in matching(self.lossy, pair) for _ in range(900)
                )
                rate /= delay
                one_flow = min([rate, *matching(self.one_flow, pair)]) if self.one_flow else 0
                pause = max([10e3, *matching(self.paused, pair)]) if number in (1, 3, 5) else 0
                lines.append(
                    f"{','.join(pair)},{latency:.2f},{rate / 8000:.6g},{number},{len(pairs)},1,900,{lost},"
                    f"{one_flow / 8000:.6g},{pause},{self.expected / 8000},{self.cpus.get(pair[0], 1000)}"
                )
                badness = 1 if lost or latency > 3 * self.latency_us else 1 - rate / self.rate
                suspicion[pair] = min(badness, suspicion.get(pair, 1))

        hosts = self.hosts
        for pairs in self._matchings(generator):
            measure([(hosts[a], hosts[b]) for a, b in pairs])
            measure([(hosts[b], hosts[a]) for a, b in pairs])
        if self.count <= 8 and (self.racks or self.noise > 0.1):
            for _ in range(10):
                order = generator.sample(hosts, self.count)
                measure(list(zip(order[::2], order[1::2])))
        for pair in sorted(suspicion, key=suspicion.get)[:4]:
            measure([pair])
        sent = defaultdict(int)
        received = defaultdict(int)
        for _ in range(20):
            if suspects := [pair for pair in suspicion if suspicion[pair] > 0.15]:
                pair = max(suspects, key=lambda p: suspicion[p] / (1 + sent[p[0]] ** 2 + received[p[1]] ** 2))
                measure([pair])
                sent[pair[0]] += 1
                received[pair[1]] += 1
        Path(path).write_text("\n".join(lines) + "\n")
        return Path(path)


def both(host, value, other="*"):
    """Returns a fault in both directions, of a host or of a pair."""
    return {(host, other): value, (other, host): value}


def matching(fault, pair):
    return [fault[key] for key in itertools.product((pair[0], "*"), (pair[1], "*")) if key in fault]
