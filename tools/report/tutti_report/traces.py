"""Reads a trace, and works out where its time goes. All times are in microseconds.

A file is read line by line, and only the numbers that the report needs are kept.
"""

import math
from bisect import bisect_left, bisect_right, insort
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import accumulate, groupby, pairwise
from pathlib import Path
from statistics import median_low, quantiles
from typing import NamedTuple

from .exchanges import Exchanges
from .files import InputError, Record, json_lines, malformed
from .intervals import Interval, count_before, covered, extent, overlap, overlaps

STEP_SPANS = ("gradient", "update", "synchronize")
CODEC_PHASES = ("encode", "decode", "reduce")
# With at least this many steps, the first is dropped as warm-up: it opens connections and causes page faults.
LONG_TRACE = 5
SMALLEST_MESSAGE = 8 << 10  # bytes; the time of shorter ones is mostly latency
MIN_MESSAGES = 8  # needed to estimate the throughput of a link
# A stall takes this many times the usual work of its rank, and of the other ranks in that round.
STALL_FACTOR = 3
SHORTEST_STALL = 50_000
SHORTEST_SLOWDOWN = 8  # the fewest consecutive slow steps that count as a slowdown
FILTER_WIDTH = 2 * SHORTEST_SLOWDOWN - 1  # steps; the widest median filter that keeps such a slowdown
# A slow step exceeds the median rank's compute time by at least this fraction of the usual one.
SLOWDOWN_LAG = 0.25
# A collective that starts less than this after the previous one may have been waiting in a queue.
QUEUED = 1000


Pid = int  # identifies a process in the trace
Route = tuple[str, str]  # the places of a sender and a receiver; see Trace.places


class CallKey(NamedTuple):
    """Identifies a collective on all its ranks."""

    group: int
    sequence: int


Round = int | CallKey  # a step, or a collective if the trace has no steps


class CallSize(NamedTuple):
    name: str  # such as "allreduce"
    bytes: int
    ranks: int


class Training(NamedTuple):
    """Identifies a Synchronizer."""

    group: int
    predecessors: int  # how many had this group before


class TimeInSteps(NamedTuple):
    total: float
    waiting: float  # the part inside tutti

    @property
    def work(self) -> float:
        return self.total - self.waiting


@dataclass(slots=True)
class Receive:
    sender: Pid
    receiver: Pid
    id: int
    posted: float
    arrived: float
    bytes: int


@dataclass(slots=True, order=True)
class Bucket:
    start: float
    end: float  # when the program has the result
    bytes: int
    codec: str


@dataclass(frozen=True, order=True)
class Failure:
    time: float
    pid: Pid
    name: str  # of the collective
    error: str
    group: int


@dataclass(slots=True)
class Span:
    name: str  # one of STEP_SPANS
    start: float
    length: float

    @property
    def end(self) -> float:
        return self.start + self.length


@dataclass(slots=True)
class StepEvent(Span):
    step: int
    group: int
    has_data: bool


@dataclass
class Idle:
    """A rank has no data from this step on, while others train."""

    step: int
    time: Interval


@dataclass
class Activity:
    events: dict[Pid, list[StepEvent]]  # only those that belong to steps
    idle: dict[Pid, list[Idle]]


@dataclass
class Link:
    bytes: int
    busy: float  # the time in which a message was in flight
    messages: int

    @property
    def rate(self) -> float:
        return self.bytes / self.busy


@dataclass(slots=True)
class RankRound:
    """What one rank did in one round."""

    work: float
    arrival: float


@dataclass
class Stall:
    round: Round
    length: float  # by which the rank has worked longer than usual
    is_freeze: bool
    is_checkpoint: bool


@dataclass
class Delays:
    excess: dict[Pid, dict[Round, float]]
    stalls: dict[Pid, list[Stall]]


@dataclass(order=True)
class StepRange:
    first: int
    last: int


@dataclass
class Slowdowns:
    """The steps in which a rank is slow."""

    ranges: list[StepRange] = field(default_factory=list)
    lags: dict[int, float] = field(default_factory=dict)  # the smoothed lag in each of these steps


@dataclass(slots=True)
class RankStep:
    """What one rank did in one step."""

    spans: list[Span] = field(default_factory=list)
    buckets: list[Bucket] = field(default_factory=list)
    gradients: int = 0  # several if an asynchronous method lets the rank run ahead
    gradient: float = 0
    update: float = 0
    synchronize: float = 0
    own_waiting: float = 0  # the part of `synchronize` that was spent in collectives of the program
    start: float = 0  # of its first gradient
    gradient_end: float = 0
    absence: float = 0  # the time in which the program was in no step, as for an evaluation or a checkpoint
    first_gradient: float | None = None  # when the backward pass delivered it

    @property
    def work(self) -> float:
        return self.gradient + self.update

    @property
    def end(self) -> float:
        return self.start + self.work + self.synchronize

    def add(self, event: StepEvent, waits: Sequence[Interval], frozen: float) -> None:
        """`waits` are the intervals within the event in which the program has waited for other ranks.

        A process that is `frozen` inside tutti is not waiting, but keeps the others waiting. So that time
        counts as its work.
        """
        waiting = covered(waits)
        self.spans.append(event)
        self.spans += [Span("synchronize", wait.start, wait.length) for wait in waits]
        setattr(self, event.name, getattr(self, event.name) + event.length - waiting)
        self.synchronize += waiting
        self.own_waiting += waiting
        if event.name == "synchronize":
            self.synchronize -= frozen
            self.gradient += frozen


@dataclass
class Parts:
    """How the time of a step is spent.

    Waiting counts as `slower_rank` as far as another rank has worked longer, and else as `communication`.
    """

    gradient: float
    update: float
    slower_rank: float
    communication: float

    @property
    def total(self) -> float:
        return self.gradient + self.update + self.slower_rank + self.communication


def transfer_of(calls: Collection[Interval]) -> Interval:
    """Returns the interval in which a collective had all its ranks: from the last arrival to the
    last completion."""
    return Interval(max(call.start for call in calls), max(call.end for call in calls))


def weighted_median(pairs: Iterable[tuple[float, float]]) -> float:
    """`pairs` are (value, weight)."""
    values, weights = zip(*sorted(pairs))
    sums = list(accumulate(weights))
    return values[bisect_left(sums, sums[-1] / 2)]


def smoothed_lags(lags: Sequence[float]) -> list[float]:
    """Removes stalls from a list of lags with a median filter.

    Near the ends, the window is shifted so that it keeps its width.
    """
    width = min(FILTER_WIDTH, len(lags))
    starts = (min(max(0, index - width // 2), len(lags) - width) for index in range(len(lags)))
    return [median_low(lags[start : start + width]) for start in starts]


def consecutive_runs(numbers: Iterable[int]) -> list[list[int]]:
    """Splits [1, 2, 5] into [1, 2] and [5]."""
    return [
        [number for _, number in run]
        for _, run in groupby(enumerate(numbers), key=lambda pair: pair[1] - pair[0])
    ]


def is_stall(work: float, expected: float) -> bool:
    return work > max(STALL_FACTOR * expected, expected + SHORTEST_STALL)


def slowdowns_of(lags: Mapping[int, float], min_lag: float) -> Slowdowns | None:
    """Returns the Slowdowns in which a rank is consistently more than `min_lag` behind, or None if
    there are none.

    `lags` maps step numbers, in order, to the rank's compute time minus that of the median rank.
    """
    if len(lags) < FILTER_WIDTH:
        return None
    numbers = list(lags)
    values = list(lags.values())
    smoothed = smoothed_lags(values)
    found = Slowdowns()
    for is_behind, indices in groupby(range(len(values)), key=lambda index: smoothed[index] > min_lag):
        # With jitter, the filter can widen a slowdown.
        # Trim it so that its first and last steps are slow themselves.
        slow = [index for index in indices if is_behind and values[index] > min_lag]
        is_steady = len(slow) >= SHORTEST_SLOWDOWN and quantiles(values[slow[0] : slow[-1] + 1])[0] > min_lag
        # The filter also joins slowdowns that are close together.
        # If the result has too many normal steps, split it at these.
        for run in [slow] if is_steady else consecutive_runs(slow):
            if len(run) >= SHORTEST_SLOWDOWN:
                found.ranges.append(StepRange(numbers[run[0]], numbers[run[-1]]))
                found.lags.update((numbers[index], smoothed[index]) for index in range(run[0], run[-1] + 1))
    return found if found.ranges else None


def trainings_of(events: Iterable[StepEvent]) -> dict[Training, list[StepEvent]]:
    """Splits the StepEvents of a process by Synchronizer.

    Of models that are trained in turns, only the first is kept. The work on the others is a part of
    its steps.
    """
    trainings = defaultdict(list)
    counts: Counter[int] = Counter()
    reached: dict[int, int] = {}  # the latest step of each group
    for event in sorted(events, key=lambda event: (event.start, event.name)):
        if event.name == "gradient":
            counts[event.group] += event.step < reached.get(event.group, 0)
            reached[event.group] = event.step
        trainings[Training(event.group, counts[event.group])].append(event)
    kept = {}
    busy_until = -math.inf
    for key, own in trainings.items():
        if own[0].start >= busy_until:
            kept[key] = own
            busy_until = max((event.start for event in own if event.name == "gradient"), default=busy_until)
    return kept


class Trace:
    """Collects the events of a trace with `add`. Read its properties only after the last event."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.ranks: dict[Pid, int] = {}
        self.hosts: dict[Pid, str] = {}
        self.sites: dict[Pid, str] = {}  # empty names if the job declares none
        self.freezes: dict[Pid, list[Interval]] = defaultdict(list)  # the whole process stood still
        self.checkpoints: dict[Pid, list[float]] = defaultdict(list)  # when the process began to save
        self.exchanges: dict[int, float] = {}  # step: when a rank began the exchange after it
        self.exchange_counts: Exchanges | None = None  # at the last exchange
        self.calls: dict[CallKey, dict[Pid, Interval]] = defaultdict(dict)
        self.call_sizes: dict[CallKey, CallSize] = {}
        self.failures: list[Failure] = []
        self.created_groups: set[int] = set()  # all but those that were split from another
        self.open_groups: dict[Pid, set[int]] = defaultdict(set)  # created and not destroyed
        self.exit_statuses: dict[Pid, int] = {}
        self.methods: set[str] = set()  # such as "bsp"
        self.codec_spans: dict[Pid, list[Interval]] = defaultdict(list)
        self._tensors: dict[CallKey, str] = {}  # the name that the caller has given to the data
        self._step_events: dict[Pid, list[StepEvent]] = defaultdict(list)
        self._buckets: dict[Pid, list[Bucket]] = defaultdict(list)
        # When each backward pass has delivered its first gradient.
        self._first_gradients: dict[Pid, list[float]] = defaultdict(list)
        self._sends: dict[tuple[Pid, Pid, int], float] = {}  # (sender, receiver, id): when it was posted
        self._receives: list[Receive] = []

    def add_metadata(self, pid: Pid, name: str, args: Record) -> None:
        if name == "process_name" and "rank" in args:
            self.ranks[pid] = int(args["rank"])
            self.hosts[pid] = str(args["host"])
            self.sites[pid] = str(args.get("site", ""))
        elif name == "tutti_group_created":
            self.created_groups.add(args["group"])
            self.open_groups[pid].add(args["group"])
        elif name == "tutti_group_destroyed":
            self.open_groups[pid].discard(args["group"])
        elif name == "tutti_exit":
            self.exit_statuses[pid] = int(args["status"])

    def add(self, event: Record) -> None:
        pid = event.get("pid", -1)  # the metadata of other tools may have none
        name = event.get("name", "")
        args = event.get("args", {})
        if event["ph"] == "M":
            self.add_metadata(pid, name, args)
        if event["ph"] != "X":
            return
        category = event.get("cat")
        start = float(event["ts"])
        length = float(event["dur"])
        end = start + length
        if not -1e18 < start <= end < 1e18:
            raise ValueError(
                f"ts is {start} and dur is {length}; expected finite times, and a duration of at least 0"
            )
        if category == "message" and name == "send":
            self._sends[pid, args["to"], args["id"]] = start
        elif category == "message":
            self._receives.append(Receive(int(args["from"]), pid, args["id"], start, end, int(args["bytes"])))
        elif category == "collective":
            key = CallKey(args["group"], int(args["sequence"]))
            self.calls[key][pid] = Interval(start, end)
            self.call_sizes[key] = CallSize(str(name), int(args["bytes"]), int(args["ranks"]))
            self._tensors[key] = str(args.get("tensor"))
            if "error" in args:
                self.failures.append(Failure(end, pid, str(name), str(args["error"]), args["group"]))
        elif category == "exchange":
            self.methods.add(str(args["method"]))
            self.exchanges.setdefault(int(args["step"]), start)
            if "made" in args:
                counts = Exchanges(int(args["made"]), int(args["due"]), int(args["dropped"]))
                self.exchange_counts = max(counts, self.exchange_counts or counts)
        elif category == "pause" and name == "frozen":
            insort(self.freezes[pid], Interval(start, end))
        elif category == "pause":
            self.checkpoints[pid].append(start)
        elif category == "phase" and name in CODEC_PHASES:
            self.codec_spans[pid].append(Interval(start, end))
        elif category == "step" and name in STEP_SPANS:
            step = int(args["step"])
            group = int(args.get("group", 0))
            has_data = args.get("has_data", True)
            self._step_events[pid].append(StepEvent(name, start, length, step, group, has_data))
        elif category == "bucket" and name == "in flight":
            self._buckets[pid].append(Bucket(start, end, int(args["bytes"]), str(args["codec"])))
        elif category == "bucket" and name == "waiting for gradients":
            self._first_gradients[pid].append(start)

    @cached_property
    def lifetimes(self) -> dict[Pid, Interval]:
        """Maps pids to the start of their first collective and the end of their last."""
        lifetimes: dict[Pid, Interval] = {}
        for calls in self.calls.values():
            for pid, call in calls.items():
                start, end = lifetimes.get(pid, call)
                lifetimes[pid] = Interval(min(start, call.start), max(end, call.end))
        return lifetimes

    @cached_property
    def rank_count(self) -> int:
        """The most ranks at a time. An elastic run may have had more processes."""
        if len(set(self.ranks.values())) == len(self.ranks):
            return len(self.ranks)
        lives = self.lifetimes.values()
        alive = [sum(other.start <= life.start <= other.end for other in lives) for life in lives]
        return max(alive, default=len(self.ranks))

    @cached_property
    def names(self) -> dict[Pid, str]:
        """Maps pids to "rank 2", or to "rank 2 (process 2)" if an earlier process of an elastic run
        had that rank."""
        names = {}
        counts: Counter[int] = Counter()
        for pid in sorted(self.ranks, key=lambda pid: self.lifetimes.get(pid, ())):
            rank = self.ranks[pid]
            counts[rank] += 1
            names[pid] = f"rank {rank}" + (f" (process {counts[rank]})" if counts[rank] > 1 else "")
        return names

    def by_rank(self, pids: Iterable[Pid]) -> list[Pid]:
        return sorted(pids, key=lambda pid: self.ranks[pid])

    def frozen_time(self, pid: Pid, start: float, end: float) -> float:
        return overlap(self.freezes.get(pid, ()), start, end)

    def label(self, pid: Pid) -> str:
        return f"{self.names[pid]} on {self.hosts[pid]}"

    @cached_property
    def _failed_groups(self) -> set[int]:
        return {failure.group for failure in self.failures}

    @cached_property
    def last_group_start(self) -> float:
        """When the newest group began in which no collective has failed.

        A job has recovered from what has failed before.

        A split does not count, since the ranks outside of it still belong to the job.
        """
        starts: dict[int, float] = {}
        for (group, _), calls in self.calls.items():
            if group not in self._failed_groups and (group in self.created_groups or not self.created_groups):
                starts[group] = min(starts.get(group, math.inf), *(call.start for call in calls.values()))
        return max(starts.values(), default=-math.inf)

    @cached_property
    def fatal_failures(self) -> list[Failure]:
        """The failures after which no new group has formed.

        A rank may notice one late, so the first of each group decides.
        """
        recovered = {failure.group for failure in self.failures if failure.time < self.last_group_start}
        return [failure for failure in self.failures if failure.group not in recovered]

    @cached_property
    def final_pids(self) -> list[Pid]:
        """The processes that have taken part since the newest group began, unlike those that an elastic run
        has lost before."""
        pids = {
            pid
            for (group, _), calls in self.calls.items()
            if group not in self._failed_groups
            for pid, call in calls.items()
            if call.start >= self.last_group_start
        }
        return self.by_rank(pids or self.ranks)

    def time_in_steps(self, pid: Pid) -> TimeInSteps:
        """Returns the time of all steps of a rank, including those that `steps` leaves out."""
        events = self._step_events.get(pid, [])
        return TimeInSteps(
            total=sum(event.length for event in events),
            waiting=sum(event.length for event in events if event.name == "synchronize"),
        )

    @cached_property
    def missed_calls(self) -> dict[Pid, list[CallKey]]:
        """Maps pids to the keys of collectives that other ranks of their groups have recorded after
        their own last one."""
        last: dict[int, dict[Pid, int]] = defaultdict(dict)  # group: {pid: sequence}
        for (group, sequence), calls in self.calls.items():
            for pid in calls:
                last[group][pid] = max(sequence, last[group].get(pid, sequence))
        missed = defaultdict(list)
        for key, calls in self.calls.items():
            if len(calls) < self.call_sizes[key].ranks:
                for pid, reached in last[key.group].items():
                    if reached < key.sequence:
                        missed[pid].append(key)
        return missed

    @cached_property
    def _numbered_events(self) -> dict[Pid, list[StepEvent]]:
        """Maps pids to their StepEvents in order.

        Each training continues the step numbers of the one before it.
        """
        trainings: dict[Training, dict[Pid, list[StepEvent]]] = defaultdict(dict)
        for pid, events in self._step_events.items():
            for key, own in trainings_of(events).items():
                trainings[key][pid] = own
        numbered: dict[Pid, list[StepEvent]] = defaultdict(list)
        next_step: Counter[Pid] = Counter()
        in_order = sorted(trainings.values(), key=lambda ranks: min(own[0].start for own in ranks.values()))
        for ranks in in_order:
            steps = [
                event.step
                for own in ranks.values()
                for event in own
                if event.name == "gradient" and event.has_data
            ] or [0]
            shift = max(0, max(next_step[pid] for pid in ranks) - min(steps))
            last = max(steps)
            for pid, own in ranks.items():
                numbered[pid] += [replace(event, step=event.step + shift) for event in own] if shift else own
                next_step[pid] = last + shift + 1
        return numbered

    @cached_property
    def _activity(self) -> Activity:
        """Separates the events of each rank into those of its steps, and the times in which others train
        while it has no data.

        A rank also goes without data while it waits at a synchronization point after the same number of
        steps. That is ordinary waiting.
        """
        first_starts: dict[int, float] = {}  # step: when a rank first began to compute it
        for events in self._numbered_events.values():
            for event in events:
                if event.name == "gradient" and event.has_data:
                    first_starts[event.step] = min(event.start, first_starts.get(event.step, math.inf))
        active: dict[Pid, list[StepEvent]] = defaultdict(list)
        idle = defaultdict(list)
        for pid, events in self._numbered_events.items():
            for has_data, consecutive in groupby(events, key=lambda event: event.has_data):
                stretch = list(consecutive)
                first = stretch[0]
                end = stretch[-1].end
                if has_data:
                    active[pid] += stretch
                elif first_starts.get(first.step, math.inf) < end:
                    idle[pid].append(Idle(first.step, Interval(first.start, end)))
                else:
                    active[pid] += [event for event in stretch if event.name != "gradient"]
        return Activity(active, idle)

    @property
    def idle(self) -> dict[Pid, list[Idle]]:
        """Has only the ranks that have run out of data."""
        return self._activity.idle

    @cached_property
    def _own_waits(self) -> dict[Pid, list[Interval]]:
        """Maps pids to the sorted intervals in which a collective of the program itself has waited
        for the last rank.

        Examples are the average of the loss for a log, and the broadcast of buffers in DDP. A Synchronizer
        waits for its own collectives at times, so calls with the same group and name are the program's if
        none of them is open during a call of the Synchronizer.
        """
        in_tutti = {
            pid: [Interval(event.start, event.end) for event in events if event.name == "synchronize"]
            for pid, events in self._numbered_events.items()
        }
        of_tutti = {
            (key.group, self._tensors[key])
            for key, calls in self.calls.items()
            if any(overlaps(in_tutti.get(pid, ()), *call) for pid, call in calls.items())
        }
        waits = defaultdict(list)
        for key, calls in self.calls.items():
            if (key.group, self._tensors[key]) not in of_tutti:
                last_arrival = transfer_of(calls.values()).start
                for pid, call in calls.items():
                    if call.start < last_arrival:
                        waits[pid].append(Interval(call.start, min(call.end, last_arrival)))
        return {pid: sorted(intervals) for pid, intervals in waits.items()}

    def _steps_of(self, pid: Pid) -> dict[int, RankStep]:
        """Maps step numbers to the RankSteps of one process.

        A step of a rank lasts from one gradient to the next with another number. With asynchronous methods, a
        slow rank skips numbers.
        """
        steps: dict[int, RankStep] = defaultdict(RankStep)
        waits = self._own_waits.get(pid, [])
        idle = [each.time for each in self.idle.get(pid, ())]
        step = RankStep()  # takes what comes before the first gradient
        timeline = [(-math.inf, step)]
        returned = math.inf  # when the last event ended
        for event in self._activity.events[pid]:
            end = event.end
            if event.name == "gradient":
                step = steps[event.step]
                step.start = step.start if step.gradients else event.start
                step.gradient_end = end
                step.gradients += 1
                timeline.append((event.start, step))
            inside = waits[count_before(waits, event.start) : count_before(waits, end)]
            clipped = [Interval(wait.start, min(wait.end, end)) for wait in inside]
            step.add(event, clipped, self.frozen_time(pid, event.start, end))
            if event.start > returned:
                step.absence += event.start - returned - overlap(idle, returned, event.start)
            returned = end
        # A rank without data still sends buckets, which belong to no step.
        timeline += [(start, RankStep()) for start, _ in idle]
        self._assign_buckets(pid, timeline)
        return steps

    def _assign_buckets(self, pid: Pid, timeline: Iterable[tuple[float, RankStep]]) -> None:
        """Adds each bucket to the step that began last before it.

        `timeline` is a list of (start, RankStep).
        """
        starts, steps = zip(*sorted(timeline, key=lambda entry: entry[0]))
        for bucket in sorted(self._buckets[pid]):
            steps[bisect_right(starts, bucket.start) - 1].buckets.append(bucket)
        for start in sorted(self._first_gradients[pid]):
            steps[bisect_right(starts, start) - 1].first_gradient = start

    @cached_property
    def steps(self) -> dict[int, dict[Pid, RankStep]]:
        """Maps step numbers to {pid: RankStep}.

        Leaves out steps that are incomplete on a rank, as the last one after a crash.
        """
        steps: dict[int, dict[Pid, RankStep]] = defaultdict(dict)
        for pid in self._activity.events:
            for number, step in self._steps_of(pid).items():
                steps[number][pid] = step
        steps = {
            number: ranks
            for number, ranks in sorted(steps.items())
            if all(step.synchronize for step in ranks.values())
        }
        if len(steps) >= LONG_TRACE:
            del steps[min(steps)]
        # An absence of all ranks is no part of training.
        # But the others wait for a rank that is absent for longer.
        for ranks in steps.values():
            shortest = min(step.absence for step in ranks.values())
            for step in ranks.values():
                step.gradient += step.absence - shortest
        return steps

    @property
    def step_count(self) -> int:
        return max(self.steps) - min(self.steps) + 1

    def start_of(self, number: int) -> float:
        """Returns when the first rank began this step."""
        return min(step.start for step in self.steps[number].values())

    @cached_property
    def _step_numbers(self) -> dict[Pid, list[int]]:
        numbers = defaultdict(list)
        for number, ranks in self.steps.items():
            for pid in ranks:
                numbers[pid].append(number)
        return numbers

    def rank_steps(self, pid: Pid) -> list[RankStep]:
        return [self.steps[number][pid] for number in self._step_numbers[pid]]

    def steps_while_present(self, pid: Pid) -> range:
        """The job's steps from a rank's first to its last, even those that an asynchronous method skips."""
        own = self._step_numbers[pid]
        return range(own[0], own[-1] + 1)

    @cached_property
    def is_asynchronous(self) -> bool:
        """Tells whether ranks compute notably different numbers of gradients, over the run or
        within many of its steps."""
        rates = [
            sum(step.gradients for step in self.rank_steps(pid)) / len(self.steps_while_present(pid))
            for pid in self._step_numbers
        ]
        uneven_steps = sum(
            len({step.gradients for step in ranks.values()}) > 1 for ranks in self.steps.values()
        )
        return bool(rates) and (max(rates) > 1.1 * min(rates) or uneven_steps > len(self.steps) / 4)

    def _weighted_parts(self, weight: Callable[[Pid, int], float]) -> dict[Pid, Parts]:
        """Maps pids to the weighted sums of their steps, as Parts.

        `weight` is a function of the pid and the step number.
        """
        longest = {number: max(step.work for step in ranks.values()) for number, ranks in self.steps.items()}
        parts = {}
        for pid in self.by_rank(self._step_numbers):
            gradient = update = behind = waiting = 0.0
            for number in self._step_numbers[pid]:
                step = self.steps[number][pid]
                factor = weight(pid, number)
                gradient += factor * step.gradient
                update += factor * step.update
                behind += factor * (longest[number] - step.work)
                waiting += factor * step.synchronize
            # With an asynchronous method, a rank waits for less than the others are behind.
            slower_rank = min(behind, waiting)
            parts[pid] = Parts(gradient, update, slower_rank, communication=waiting - slower_rank)
        return parts

    @cached_property
    def parts(self) -> dict[Pid, Parts]:
        """Maps pids to their mean step. Empty if the program has no steps."""
        return self._weighted_parts(lambda pid, _: 1 / len(self.steps_while_present(pid)))

    @cached_property
    def mean_parts(self) -> Parts:
        """The mean step of the job.

        All steps have the same weight, however many members an elastic run had in each.
        """
        present = Counter(number for pid in self._step_numbers for number in self.steps_while_present(pid))
        count = self.step_count
        shares = self._weighted_parts(lambda _, number: 1 / (present[number] * count)).values()
        return Parts(
            gradient=sum(share.gradient for share in shares),
            update=sum(share.update for share in shares),
            slower_rank=sum(share.slower_rank for share in shares),
            communication=sum(share.communication for share in shares),
        )

    @cached_property
    def rounds(self) -> dict[Round, dict[Pid, RankRound]]:
        """The compute time and the arrival of each rank in each round.

        Slow ranks are found by their work, not by their arrival: a rank behind a slow link arrives last, too,
        because it got the previous result last. Before a collective, the work is the time since the rank was
        last in one.

        That misses work during an open collective. A rank that is ahead in the backward pass of DDP starts
        each bucket as soon as the previous one ends, and seems to do nothing. Such collectives are left out,
        so that a delay counts once, not for each bucket.
        """
        if self.steps:
            return {
                number: {
                    pid: RankRound(step.work, step.gradient_end - step.own_waiting)
                    for pid, step in ranks.items()
                }
                for number, ranks in self.steps.items()
            }
        rounds: dict[Round, dict[Pid, RankRound]] = defaultdict(dict)
        reached: dict[Pid, float] = {}
        entries = [(call, key, pid) for key, calls in self.calls.items() for pid, call in calls.items()]
        for call, key, pid in sorted(entries, key=lambda entry: entry[0]):
            since = reached.get(pid, call.start)
            frozen = self.frozen_time(pid, max(since, call.start), call.end)
            rounds[key][pid] = RankRound(
                work=max(0, call.start - since) + frozen, arrival=call.start + frozen
            )
            reached[pid] = max(call.end, reached.get(pid, call.end))
        return {
            key: ranks
            for key, ranks in rounds.items()
            if median_low(works := [each.work for each in ranks.values()]) >= min(QUEUED, max(works) / 10)
        }

    @cached_property
    def total(self) -> float:
        """The time of all rounds."""
        if self.steps:
            return self.mean_parts.total * self.step_count
        messages = [Interval(each.posted, each.arrived) for each in self._receives]
        return extent(self._all_calls() + messages)

    def _all_calls(self) -> list[Interval]:
        return [call for calls in self.calls.values() for call in calls.values()]

    @property
    def has_mostly_messages(self) -> bool:
        """Tells whether the collectives end early, as do those of the start-up in a program that only sends
        and receives."""
        return not self.steps and extent(self._all_calls()) < self.total / 2

    @cached_property
    def in_collectives(self) -> dict[Pid, float]:
        """Maps pids to the time in which they had an open collective."""
        intervals = defaultdict(list)
        for calls in self.calls.values():
            for pid, call in calls.items():
                intervals[pid].append(call)
        return {pid: covered(intervals[pid]) for pid in self.by_rank(intervals)}

    @cached_property
    def communication(self) -> float:
        """The share of the time that communication takes when no rank is missing.

        Without steps, computation may overlap it.
        """
        if self.steps:
            return self.mean_parts.communication / self.mean_parts.total
        freezes = [interval for own in self.freezes.values() for interval in own]
        transfers = [transfer_of(calls.values()) for calls in self.calls.values() if len(calls) > 1]
        return (covered(transfers + freezes) - covered(freezes)) / self.total

    @cached_property
    def typical_size(self) -> float:
        """The median bytes of the collectives, weighted by time, so that short calls for control do
        not count."""
        return weighted_median(
            (self.call_sizes[key].bytes, transfer_of(calls.values()).length)
            for key, calls in self.calls.items()
        )

    def _is_saving(self, pid: Pid, step: RankStep, stall: float) -> bool:
        """Tells whether a RankStep has a checkpoint that can explain its stall.

        A C++ program saves between two steps, so most of the stall must lie there. In PyTorch, the time
        between steps is a part of the next gradient, and so is the checkpoint. It can explain the stall only
        if at least half that time remains after it begins.
        """
        return any(
            step.start < time < step.gradient_end - stall / 2
            or (step.absence > stall / 2 and step.start <= time <= step.end)
            for time in self.checkpoints.get(pid, ())
        )

    @cached_property
    def typical_work(self) -> dict[Round, float]:
        """Maps each round to the median work of its ranks."""
        return {
            number: median_low(each.work for each in ranks.values()) for number, ranks in self.rounds.items()
        }

    @cached_property
    def slowdowns(self) -> dict[Pid, Slowdowns]:
        """Maps the pids of ranks that have Slowdowns to these. Empty if the program has no steps."""
        lags: dict[Pid, dict[int, float]] = defaultdict(dict)
        for number, ranks in self.steps.items():
            for pid, step in ranks.items():
                # Freezes are reported separately, so they do not count as a slowdown.
                frozen = self.frozen_time(pid, step.start, step.end)
                lags[pid][number] = step.work - frozen - self.typical_work[number]
        min_lag = SLOWDOWN_LAG * median_low(self.typical_work.values() or [0])
        return {pid: slowdowns for pid, own in lags.items() if (slowdowns := slowdowns_of(own, min_lag))}

    def _stall(self, pid: Pid, number: Round, length: float) -> Stall:
        own = self.rounds[number][pid]
        frozen = self.frozen_time(pid, own.arrival - own.work, own.arrival + own.work)
        is_checkpoint = isinstance(number, int) and self._is_saving(pid, self.steps[number][pid], length)
        return Stall(number, length, is_freeze=frozen > length / 3, is_checkpoint=is_checkpoint)

    @cached_property
    def _delays(self) -> Delays:
        delays = Delays(excess=defaultdict(dict), stalls=defaultdict(list))
        lags: dict[tuple[Pid, Round], float] = {
            (pid, number): lag
            for pid, slowdowns in self.slowdowns.items()
            for number, lag in slowdowns.lags.items()
        }
        # Without steps, most rounds may have hardly any work, and say nothing about the speed of a rank.
        usual = {
            pid: weighted_median(
                (ranks[pid].work, self.typical_work[number])
                for number, ranks in self.rounds.items()
                if pid in ranks
            )
            for pid in {pid for ranks in self.rounds.values() for pid in ranks}
        }
        for number, ranks in self.rounds.items():
            typical = self.typical_work[number]
            for pid, own in ranks.items():
                work = own.work
                expected = typical + lags[pid, number] if (pid, number) in lags else max(typical, usual[pid])
                if is_stall(work, expected):
                    delays.stalls[pid].append(self._stall(pid, number, work - expected))
                    work = expected
                delays.excess[pid][number] = work - typical
        return delays

    @property
    def excess(self) -> dict[Pid, dict[Round, float]]:
        """The time by which each rank has worked longer than the typical rank, apart from stalls."""
        return self._delays.excess

    @property
    def stalls(self) -> dict[Pid, list[Stall]]:
        return self._delays.stalls

    @cached_property
    def member_changes(self) -> list[Interval]:
        """The pauses between those generations of an elastic run whose members differ."""
        starts: dict[int, float] = {}
        ends: dict[int, float] = {}
        members = defaultdict(set)
        for pid, events in self._step_events.items():
            for event in events:
                starts[event.group] = min(event.start, starts.get(event.group, math.inf))
                ends[event.group] = max(event.end, ends.get(event.group, -math.inf))
                members[event.group].add(pid)
        return [
            Interval(min(ends[before], starts[after]), starts[after])
            for before, after in pairwise(sorted(starts, key=lambda group: starts[group]))
            if members[before] != members[after] and after in self.created_groups
        ]

    def _receives_between(self, places: Mapping[Pid, str]) -> Iterator[Receive]:
        for each in self._receives:
            if each.sender in places and places[each.sender] != places[each.receiver]:
                yield each

    def bytes_between(self, places: Mapping[Pid, str]) -> int:
        """Returns the bytes of all messages between `places`, which are hosts or sites."""
        return sum(each.bytes for each in self._receives_between(places))

    def min_bytes_between(self, places: Mapping[Pid, str]) -> int:
        """Returns the fewest bytes that the collectives need between `places`."""
        least = 0
        for key, calls in self.calls.items():
            name, size, ranks = self.call_sizes[key]
            # These sums are needed only with a codec, and mostly stay within a site or host.
            if self._tensors[key] == "codec state":
                continue
            # Each additional place needs at least `copies * size` bytes.
            # For allgather and reduce_scatter, `size` is one rank's block.
            copies = {
                "allreduce": 2,
                "broadcast": 1,
                "reduce": 1,
                "allgather": ranks,
                "reduce_scatter": ranks,
            }.get(name, 0)
            least += copies * size * (len({places[pid] for pid in calls}) - 1)
        return least

    @cached_property
    def places(self) -> dict[Pid, str]:
        """Maps pids to the ends of links: hosts, or ranks if all are on one host, as with emulated links."""
        return self.hosts if len(set(self.hosts.values())) > 1 else self.names

    @cached_property
    def links(self) -> dict[Route, Link]:
        """Maps the places of sender and receiver to a Link.

        A message is in flight from when both sides have posted it, so a late rank does not make its links
        look slow. Nor does a frozen one, since messages that it has held up are left out.
        """
        intervals = defaultdict(list)
        sizes: Counter[Route] = Counter()
        for message in self._receives_between(self.places):
            sent = self._sends.get((message.sender, message.receiver, message.id))
            if message.bytes < SMALLEST_MESSAGE or sent is None:
                continue
            flight = Interval(max(sent, message.posted), message.arrived)
            if self.frozen_time(message.sender, *flight) or self.frozen_time(message.receiver, *flight):
                continue
            pair = self.places[message.sender], self.places[message.receiver]
            intervals[pair].append(flight)
            sizes[pair] += message.bytes
        # Links that carry little say nothing about bandwidth.
        min_bytes = max(sizes.values(), default=0) / 10
        return {
            pair: Link(sizes[pair], busy, len(intervals[pair]))
            for pair in sorted(sizes)
            if sizes[pair] > min_bytes
            and len(intervals[pair]) >= MIN_MESSAGES
            and (busy := covered(intervals[pair]))
        }

    @cached_property
    def uses_network(self) -> bool:
        """Tells whether collectives send messages.

        Ranks that use shared memory send only a few, while their group forms.
        """
        begin = -math.inf
        if self.steps:
            begin = min(step.gradient_end for step in self.steps[min(self.steps)].values())
        calls = sum(min(call.start for call in calls.values()) >= begin for calls in self.calls.values())
        return bool(self.links) or sum(each.posted >= begin for each in self._receives) > calls


def read(path: Path, name: str) -> Trace:
    trace = Trace(name)
    pids = set()
    for line_number, event in json_lines(path):
        try:  # cheaper than reading(), which matters for millions of lines
            trace.add(event)
            if event["ph"] == "X":
                pids.add(event["pid"])
        except (KeyError, TypeError, ValueError, AttributeError, OverflowError) as error:
            raise malformed(f"{path}:{line_number}", error) from None
    if unnamed := pids - set(trace.ranks):
        raise InputError(
            f"'{path}' does not name the rank of pid {unnamed.pop()}; expected a trace that tutti has written"
        )
    if not (trace.steps or trace.calls) or trace.total <= 0:
        raise InputError(
            f"'{path}' has no steps and no collectives; expected a trace that tutti has written, "
            "with one event in each line"
        )
    return trace
