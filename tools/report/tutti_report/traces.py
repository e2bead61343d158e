"""Reads a trace, and works out where its time goes. All times are in microseconds.

A file is read line by line, and only the numbers that the report needs are kept.
"""

import math
from bisect import bisect_left, bisect_right, insort
from collections import Counter, defaultdict, namedtuple
from dataclasses import dataclass, field
from functools import cached_property
from itertools import accumulate, groupby, pairwise
from statistics import median_low, quantiles

from .exchanges import Exchanges
from .files import InputError, json_lines, malformed

Bucket = namedtuple("Bucket", "start end bytes codec")  # from its start until the program has its result
Call = namedtuple("Call", "start end")
Failure = namedtuple("Failure", "time pid name error group")
StepEvent = namedtuple("StepEvent", "start name length step group has_data")
Idle = namedtuple("Idle", "step start length")  # a rank has no data from this step on, while others train
Activity = namedtuple(
    "Activity", "events idle"
)  # map pids to the StepEvents of their steps, and to lists of Idle
Pause = namedtuple("Pause", "start end")  # no rank is in a step
Link = namedtuple("Link", "bytes busy messages")  # `busy` is the time in which a message was in flight
Stall = namedtuple(
    "Stall", "round length is_freeze is_checkpoint"
)  # time by which a rank has worked longer than usual in one round
Slowdowns = namedtuple(
    "Slowdowns", "ranges lags"
)  # [(first step, last step)] in which a rank is slow, and {step: smoothed lag} for those steps
STEP_SPANS = ("gradient", "update", "synchronize")
CODEC_PHASES = ("encode", "decode", "reduce")
LONG_TRACE = 5  # with at least this many steps, the first is dropped as warm-up: it opens connections and causes page faults
SMALLEST_MESSAGE = 8 << 10  # bytes; the time of shorter ones is mostly latency
MIN_MESSAGES = 8  # needed to estimate the throughput of a link
STALL_FACTOR = (
    3  # a stall takes this many times the usual work of its rank, and of the other ranks in that round
)
SHORTEST_STALL = 50_000
SHORTEST_SLOWDOWN = 8  # the fewest consecutive slow steps that count as a slowdown
FILTER_WIDTH = 2 * SHORTEST_SLOWDOWN - 1  # steps; the widest median filter that keeps such a slowdown
SLOWDOWN_LAG = (
    0.25  # a slow step exceeds the median rank's compute time by at least this fraction of the usual one
)
QUEUED = (
    1000  # a collective that starts less than this after the previous one may have been waiting in a queue
)


@dataclass(slots=True)
class RankStep:
    """What one rank did in one step."""

    spans: list = field(default_factory=list)  # (name, start, duration)
    buckets: list = field(default_factory=list)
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
    def work(self):
        return self.gradient + self.update

    def add(self, event, waits=(), frozen=0):
        """`waits` are the intervals within the event in which the program has waited for other ranks.

        A process that is `frozen` inside tutti is not waiting, but keeps the others waiting. So that time counts as its work.
        """
        waiting = covered(waits)
        self.spans += [
            (event.name, event.start, event.length),
            *(("synchronize", start, end - start) for start, end in waits),
        ]
        setattr(self, event.name, getattr(self, event.name) + event.length - waiting)
        self.synchronize += waiting
        self.own_waiting += waiting
        if event.name == "synchronize":
            self.synchronize -= frozen
            self.gradient += frozen


@dataclass
class Parts:
    """How the time of a step is spent. Waiting counts as `slower_rank` as far as another rank has worked longer, and else as `communication`."""

    gradient: float
    update: float
    slower_rank: float
    communication: float

    @property
    def total(self):
        return self.gradient + self.update + self.slower_rank + self.communication


def covered(intervals):
    """Returns the time that lies in at least one of the intervals, which are (start, end)."""
    total, reached = 0, -math.inf
    for start, end in sorted(intervals):
        total += max(0, end - max(start, reached))
        reached = max(reached, end)
    return total


def extent(calls):
    return max(call.end for call in calls) - min(call.start for call in calls)


def transfer_of(calls):
    """Returns the interval in which a collective had all its ranks: from the last arrival to the last completion."""
    return Call(max(call.start for call in calls), max(call.end for call in calls))


def overlaps(intervals, start, end):
    """Tells whether one of the intervals, which are sorted and disjoint, overlaps with this one."""
    before_end = bisect_left(intervals, (end,))
    return before_end > 0 and intervals[before_end - 1][1] > start


def weighted_median(pairs):
    """`pairs` are (value, weight)."""
    pairs = sorted(pairs)
    sums = list(accumulate(weight for _, weight in pairs))
    return pairs[bisect_left(sums, sums[-1] / 2)][0]


def overlap(intervals, start, end):
    """Returns the time that the intervals, which are sorted and disjoint, have in common with this one."""
    nearby = intervals[max(0, bisect_left(intervals, (start,)) - 1) : bisect_left(intervals, (end,))]
    return sum(max(0, min(end, last) - max(start, first)) for first, last in nearby)


def smoothed_lags(lags):
    """Removes stalls from a list of lags with a median filter. Near the ends, the window is shifted so that it keeps its width."""
    width = min(FILTER_WIDTH, len(lags))
    starts = (min(max(0, index - width // 2), len(lags) - width) for index in range(len(lags)))
    return [median_low(lags[start : start + width]) for start in starts]


def consecutive_runs(numbers):
    """Splits [1, 2, 5] into [1, 2] and [5]."""
    return [
        [number for _, number in run]
        for _, run in groupby(enumerate(numbers), key=lambda pair: pair[1] - pair[0])
    ]


def is_stall(work, expected):
    return work > max(STALL_FACTOR * expected, expected + SHORTEST_STALL)


def slowdowns_of(lags, min_lag):
    """Returns the Slowdowns in which a rank is consistently more than `min_lag` behind, or None if there are none.

    `lags` maps step numbers, in order, to the rank's compute time minus that of the median rank.
    """
    if len(lags) < FILTER_WIDTH:
        return None
    numbers, values = list(lags), list(lags.values())
    smoothed = smoothed_lags(values)
    found = Slowdowns([], {})
    for is_behind, indices in groupby(range(len(values)), key=lambda index: smoothed[index] > min_lag):
        # With jitter, the filter can widen a slowdown. Trim it so that its first and last steps are slow themselves.
        slow = [index for index in indices if is_behind and values[index] > min_lag]
        is_steady = len(slow) >= SHORTEST_SLOWDOWN and quantiles(values[slow[0] : slow[-1] + 1])[0] > min_lag
        # The filter also joins slowdowns that are close together. If the result has too many normal steps, split it at these.
        for run in [slow] if is_steady else consecutive_runs(slow):
            if len(run) >= SHORTEST_SLOWDOWN:
                found.ranges.append((numbers[run[0]], numbers[run[-1]]))
                found.lags.update((numbers[index], smoothed[index]) for index in range(run[0], run[-1] + 1))
    return found if found.ranges else None


def trainings_of(events):
    """Splits the StepEvents of a process by Synchronizer. Returns {(group, how many had this group before): events}.

    Of models that are trained in turns, only the first is kept. The work on the others is a part of its steps.
    """
    trainings, counts, reached = defaultdict(list), Counter(), {}
    for event in sorted(events, key=lambda event: event[:2]):
        if event.name == "gradient":
            counts[event.group] += event.step < reached.get(event.group, 0)
            reached[event.group] = event.step
        trainings[event.group, counts[event.group]].append(event)
    kept, busy_until = {}, -math.inf
    for key, own in trainings.items():
        if own[0].start >= busy_until:
            kept[key] = own
            busy_until = max((event.start for event in own if event.name == "gradient"), default=busy_until)
    return kept


class Trace:
    """Processes are identified by their pid in the trace."""

    def __init__(self, name):
        self.name = name
        self.ranks = {}  # pid: rank
        self.hosts = {}  # pid: host
        self.sites = {}  # pid: site; empty names if the job declares none
        self.freezes = defaultdict(list)  # pid: [(start, end)] in which the whole process stood still
        self.checkpoints = defaultdict(list)  # pid: when it began to save its state
        self.exchanges = {}  # step: when a rank began the exchange after it
        self.exchange_counts = None  # at the last one
        self.calls = defaultdict(dict)  # (group, sequence): {pid: Call}
        self.call_sizes = {}  # (group, sequence): (name, bytes, ranks)
        self.failures = []
        self.created_groups = set()  # all but those that were split from another
        self.open_groups = defaultdict(set)  # pid: the groups that it has created and not destroyed
        self.exit_statuses = {}  # pid: status
        self.methods = set()  # such as "bsp"
        self.codec_spans = defaultdict(list)  # pid: [(start, end)]
        self._tensors = {}  # (group, sequence): the name that the caller has given to the data
        self._step_events = defaultdict(list)  # pid: [StepEvent]
        self._buckets = defaultdict(list)  # pid: [Bucket]
        self._first_gradients = defaultdict(
            list
        )  # pid: when each backward pass has delivered its first gradient
        self._sends = {}  # (sender, receiver, id): when it was posted
        self._receives = []

    def add_metadata(self, pid, name, args):
        if name == "process_name" and "rank" in args:
            self.ranks[pid], self.hosts[pid] = int(args["rank"]), str(args["host"])
            self.sites[pid] = str(args.get("site", ""))
        elif name == "tutti_group_created":
            self.created_groups.add(args["group"])
            self.open_groups[pid].add(args["group"])
        elif name == "tutti_group_destroyed":
            self.open_groups[pid].discard(args["group"])
        elif name == "tutti_exit":
            self.exit_statuses[pid] = int(args["status"])

    def add(self, event):
        pid, name, args = event.get("pid"), event.get("name"), event.get("args", {})
        if event["ph"] == "M":
            self.add_metadata(pid, name, args)
        if event["ph"] != "X":
            return
        category, start, length = event.get("cat"), float(event["ts"]), float(event["dur"])
        end = start + length
        if not -1e18 < start <= end < 1e18:
            raise ValueError(
                f"ts is {start} and dur is {length}; expected finite times, and a duration of at least 0"
            )
        if category == "message" and name == "send":
            self._sends[pid, args["to"], args["id"]] = start
        elif category == "message":
            self._receives.append((int(args["from"]), pid, args["id"], start, end, int(args["bytes"])))
        elif category == "collective":
            key = args["group"], int(args["sequence"])
            self.calls[key][pid] = Call(start, end)
            self.call_sizes[key] = str(name), int(args["bytes"]), int(args["ranks"])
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
            insort(self.freezes[pid], (start, end))
        elif category == "pause":
            self.checkpoints[pid].append(start)
        elif category == "phase" and name in CODEC_PHASES:
            self.codec_spans[pid].append((start, end))
        elif category == "step" and name in STEP_SPANS:
            self._step_events[pid].append(
                StepEvent(
                    start,
                    name,
                    length,
                    int(args["step"]),
                    int(args.get("group", 0)),
                    args.get("has_data", True),
                )
            )
        elif category == "bucket" and name == "in flight":
            self._buckets[pid].append(Bucket(start, end, int(args["bytes"]), str(args["codec"])))
        elif category == "bucket" and name == "waiting for gradients":
            self._first_gradients[pid].append(start)

    @cached_property
    def lifetimes(self):
        """Maps pids to the start of their first collective and the end of their last."""
        lifetimes = {}
        for calls in self.calls.values():
            for pid, call in calls.items():
                start, end = lifetimes.get(pid, call)
                lifetimes[pid] = min(start, call.start), max(end, call.end)
        return lifetimes

    @cached_property
    def rank_count(self):
        """The most ranks at a time. An elastic run may have had more processes."""
        if len(set(self.ranks.values())) == len(self.ranks):
            return len(self.ranks)
        lives = self.lifetimes.values()
        return max(
            (sum(start <= time <= end for start, end in lives) for time, _ in lives), default=len(self.ranks)
        )

    @cached_property
    def names(self):
        """Maps pids to "rank 2", or to "rank 2 (process 2)" if an earlier process of an elastic run had that rank."""
        names, counts = {}, Counter()
        for pid in sorted(self.ranks, key=lambda pid: self.lifetimes.get(pid, ())):
            counts[rank := self.ranks[pid]] += 1
            names[pid] = f"rank {rank}" + (f" (process {counts[rank]})" if counts[rank] > 1 else "")
        return names

    def label(self, pid):
        return f"{self.names[pid]} on {self.hosts[pid]}"

    @cached_property
    def _failed_groups(self):
        return {failure.group for failure in self.failures}

    @cached_property
    def last_group_start(self):
        """When the newest group began in which no collective has failed. A job has recovered from what has failed before.

        A split does not count, since the ranks outside of it still belong to the job.
        """
        starts = {}
        for (group, _), calls in self.calls.items():
            if group not in self._failed_groups and (group in self.created_groups or not self.created_groups):
                starts[group] = min(starts.get(group, math.inf), *(call.start for call in calls.values()))
        return max(starts.values(), default=-math.inf)

    @cached_property
    def fatal_failures(self):
        """The failures after which no new group has formed. A rank may notice one late, so the first of each group decides."""
        recovered = {failure.group for failure in self.failures if failure.time < self.last_group_start}
        return [failure for failure in self.failures if failure.group not in recovered]

    @cached_property
    def final_pids(self):
        """The processes that have taken part since the newest group began, unlike those that an elastic run has lost before."""
        pids = {
            pid
            for (group, _), calls in self.calls.items()
            if group not in self._failed_groups
            for pid, call in calls.items()
            if call.start >= self.last_group_start
        }
        return sorted(pids or self.ranks, key=self.ranks.get)

    def time_in_steps(self, pid):
        """Returns the time of all steps of a rank, including those that `steps` leaves out, and its part inside tutti."""
        events = self._step_events.get(pid, [])
        return tuple(
            sum(event.length for event in events if event.name in names)
            for names in (STEP_SPANS, ["synchronize"])
        )

    @cached_property
    def missed_calls(self):
        """Maps pids to the keys of collectives that other ranks of their groups have recorded after their own last one."""
        last = defaultdict(dict)  # group: {pid: sequence}
        for (group, sequence), calls in self.calls.items():
            for pid in calls:
                last[group][pid] = max(sequence, last[group].get(pid, sequence))
        missed = defaultdict(list)
        for (group, sequence), calls in self.calls.items():
            if len(calls) < self.call_sizes[group, sequence][2]:
                for pid, reached in last[group].items():
                    if reached < sequence:
                        missed[pid].append((group, sequence))
        return missed

    @cached_property
    def _numbered_events(self):
        """Maps pids to their StepEvents in order. Each training continues the step numbers of the one before it."""
        trainings = defaultdict(dict)
        for pid, events in self._step_events.items():
            for key, own in trainings_of(events).items():
                trainings[key][pid] = own
        numbered, next_step = defaultdict(list), Counter()
        for ranks in sorted(
            trainings.values(), key=lambda ranks: min(own[0].start for own in ranks.values())
        ):
            steps = [
                event.step
                for own in ranks.values()
                for event in own
                if event.name == "gradient" and event.has_data
            ] or [0]
            shift, last = max(0, max(next_step[pid] for pid in ranks) - min(steps)), max(steps)
            for pid, own in ranks.items():
                numbered[pid] += [event._replace(step=event.step + shift) for event in own] if shift else own
                next_step[pid] = last + shift + 1
        return numbered

    @cached_property
    def _activity(self):
        """Separates the events of each rank into those of its steps, and the times in which others train while it has no data.

        A rank also goes without data while it meets the others after the same number of steps. That is ordinary waiting.
        """
        first_starts = {}  # step: when a rank first began to compute it
        for events in self._numbered_events.values():
            for event in events:
                if event.name == "gradient" and event.has_data:
                    first_starts[event.step] = min(event.start, first_starts.get(event.step, math.inf))
        active, idle = defaultdict(list), defaultdict(list)
        for pid, events in self._numbered_events.items():
            for has_data, stretch in groupby(events, key=lambda event: event.has_data):
                stretch = list(stretch)
                first, end = stretch[0], stretch[-1].start + stretch[-1].length
                if has_data:
                    active[pid] += stretch
                elif first_starts.get(first.step, math.inf) < end:
                    idle[pid].append(Idle(first.step, first.start, end - first.start))
                else:
                    active[pid] += [event for event in stretch if event.name != "gradient"]
        return Activity(active, idle)

    @property
    def idle(self):
        """Maps the pids of ranks that have run out of data to lists of Idle."""
        return self._activity.idle

    @cached_property
    def _own_waits(self):
        """Maps pids to the sorted intervals in which a collective of the program itself has waited for the last rank.

        Examples are the average of the loss for a log, and the broadcast of buffers in DDP. A Synchronizer waits for its own collectives
        at times, so calls with the same group and name are the program's if none of them is open during a call of the Synchronizer.
        """
        in_tutti = {
            pid: [
                (event.start, event.start + event.length) for event in events if event.name == "synchronize"
            ]
            for pid, events in self._numbered_events.items()
        }
        of_tutti = {
            (key[0], self._tensors[key])
            for key, calls in self.calls.items()
            if any(overlaps(in_tutti.get(pid, ()), *call) for pid, call in calls.items())
        }
        waits = defaultdict(list)
        for key, calls in self.calls.items():
            if (key[0], self._tensors[key]) not in of_tutti:
                last_arrival = transfer_of(calls.values()).start
                for pid, call in calls.items():
                    if call.start < last_arrival:
                        waits[pid].append((call.start, min(call.end, last_arrival)))
        return {pid: sorted(intervals) for pid, intervals in waits.items()}

    def _steps_of(self, pid):
        """Maps step numbers to the RankSteps of one process.

        A step of a rank lasts from one gradient to the next with another number. With asynchronous methods, a slow rank skips numbers.
        """
        steps = defaultdict(RankStep)
        waits = self._own_waits.get(pid, [])
        idle = [(each.start, each.start + each.length) for each in self.idle.get(pid, ())]
        step = RankStep()  # takes what comes before the first gradient
        timeline = [(-math.inf, step)]
        returned = math.inf  # when the last event ended
        for event in self._activity.events[pid]:
            end = event.start + event.length
            if event.name == "gradient":
                step = steps[event.step]
                step.start = step.start if step.gradients else event.start
                step.gradient_end = end
                step.gradients += 1
                timeline.append((event.start, step))
            inside = waits[bisect_left(waits, (event.start,)) : bisect_left(waits, (end,))]
            step.add(
                event,
                [(start, min(stop, end)) for start, stop in inside],
                overlap(self.freezes.get(pid, ()), event.start, end),
            )
            if event.start > returned:
                step.absence += event.start - returned - overlap(idle, returned, event.start)
            returned = end
        # A rank without data still sends buckets, which belong to no step.
        timeline += [(start, RankStep()) for start, _ in idle]
        self._assign_buckets(pid, timeline)
        return steps

    def _assign_buckets(self, pid, timeline):
        """Adds each bucket to the step that began last before it. `timeline` is a list of (start, RankStep)."""
        starts, steps = zip(*sorted(timeline, key=lambda entry: entry[0]))
        for bucket in sorted(self._buckets[pid]):
            steps[bisect_right(starts, bucket.start) - 1].buckets.append(bucket)
        for start in sorted(self._first_gradients[pid]):
            steps[bisect_right(starts, start) - 1].first_gradient = start

    @cached_property
    def steps(self):
        """Maps step numbers to {pid: RankStep}. Leaves out steps that are incomplete on a rank, as the last one after a crash."""
        steps = defaultdict(dict)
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
        # An absence of all ranks is no part of training. But the others wait for a rank that is absent for longer.
        for ranks in steps.values():
            shortest = min(step.absence for step in ranks.values())
            for step in ranks.values():
                step.gradient += step.absence - shortest
        return steps

    @property
    def step_count(self):
        return max(self.steps) - min(self.steps) + 1

    def start_of(self, number):
        """Returns when the first rank began this step."""
        return min(step.start for step in self.steps[number].values())

    @cached_property
    def _step_numbers(self):
        numbers = defaultdict(list)
        for number, ranks in self.steps.items():
            for pid in ranks:
                numbers[pid].append(number)
        return numbers

    @cached_property
    def rank_steps(self):
        """Maps pids to their RankSteps, and to the number of steps that the job has made meanwhile."""
        return {
            pid: ([self.steps[number][pid] for number in own], own[-1] - own[0] + 1)
            for pid, own in self._step_numbers.items()
        }

    @cached_property
    def is_asynchronous(self):
        """Tells whether ranks compute notably different numbers of gradients, over the run or within many of its steps."""
        rates = [sum(step.gradients for step in steps) / count for steps, count in self.rank_steps.values()]
        uneven_steps = sum(
            len({step.gradients for step in ranks.values()}) > 1 for ranks in self.steps.values()
        )
        return bool(rates) and (max(rates) > 1.1 * min(rates) or uneven_steps > len(self.steps) / 4)

    def _weighted_parts(self, weight):
        """Maps pids to the weighted sums of their steps, as Parts. `weight` is a function of the pid and the step number."""
        rows = defaultdict(list)
        for number, ranks in self.steps.items():
            longest = max(step.work for step in ranks.values())
            for pid, step in ranks.items():
                factor = weight(pid, number)
                rows[pid].append(
                    [
                        factor * time
                        for time in (step.gradient, step.update, longest - step.work, step.synchronize)
                    ]
                )
        parts = {}
        for pid in sorted(rows, key=self.ranks.get):
            gradient, update, behind, waiting = map(sum, zip(*rows[pid]))
            # With an asynchronous method, a rank waits for less than the others are behind.
            parts[pid] = Parts(gradient, update, min(behind, waiting), waiting - min(behind, waiting))
        return parts

    @cached_property
    def parts(self):
        """Maps pids to their mean step. Empty if the program has no steps."""
        return self._weighted_parts(lambda pid, _: 1 / self.rank_steps[pid][1])

    @cached_property
    def mean_parts(self):
        """The mean step of the job. All steps have the same weight, however many members an elastic run had in each."""
        # A rank is a member from its first step to its last, even in those that it skips with an asynchronous method.
        members = Counter(
            number for own in self._step_numbers.values() for number in range(own[0], own[-1] + 1)
        )
        count = self.step_count
        shares = self._weighted_parts(lambda _, number: 1 / (members[number] * count))
        return Parts(*map(sum, zip(*(vars(parts).values() for parts in shares.values()))))

    @cached_property
    def rounds(self):
        """Maps rounds to {pid: (compute time, arrival time)}. A round is a step, or a collective if the trace has no steps.

        Slow ranks are found by their work, not by their arrival: a rank behind a slow link arrives last, too, because it got
        the previous result last. Before a collective, the work is the time since the rank was last in one.

        That misses work during an open collective. A rank that is ahead in the backward pass of DDP starts each bucket as soon as the
        previous one ends, and seems to do nothing. Such collectives are left out, so that a delay counts once, not for each bucket.
        """
        if self.steps:
            return {
                number: {
                    pid: (step.work, step.gradient_end - step.own_waiting) for pid, step in ranks.items()
                }
                for number, ranks in self.steps.items()
            }
        rounds, reached = defaultdict(dict), {}
        for call, key, pid in sorted(
            ((call, key, pid) for key, calls in self.calls.items() for pid, call in calls.items()),
            key=lambda entry: entry[0],
        ):
            since = reached.get(pid, call.start)
            frozen = overlap(self.freezes.get(pid, ()), max(since, call.start), call.end)
            rounds[key][pid] = max(0, call.start - since) + frozen, call.start + frozen
            reached[pid] = max(call.end, reached.get(pid, call.end))
        return {
            key: ranks
            for key, ranks in rounds.items()
            if median_low(works := [work for work, _ in ranks.values()]) >= min(QUEUED, max(works) / 10)
        }

    @cached_property
    def total(self):
        """The time of all rounds."""
        if self.steps:
            return self.mean_parts.total * self.step_count
        return extent(
            [*self._all_calls(), *(Call(posted, arrived) for _, _, _, posted, arrived, _ in self._receives)]
        )

    def _all_calls(self):
        return [call for calls in self.calls.values() for call in calls.values()]

    @property
    def has_mostly_messages(self):
        """Tells whether the collectives end early, as do those of the start-up in a program that only sends and receives."""
        return not self.steps and extent(self._all_calls()) < self.total / 2

    @cached_property
    def in_collectives(self):
        """Maps pids to the time in which they had an open collective."""
        intervals = defaultdict(list)
        for calls in self.calls.values():
            for pid, call in calls.items():
                intervals[pid].append(call)
        return {pid: covered(intervals[pid]) for pid in sorted(intervals, key=self.ranks.get)}

    @cached_property
    def communication(self):
        """The share of the time that communication takes when no rank is missing. Without steps, computation may overlap it."""
        if self.steps:
            return self.mean_parts.communication / self.mean_parts.total
        freezes = [interval for own in self.freezes.values() for interval in own]
        transfers = [transfer_of(calls.values()) for calls in self.calls.values() if len(calls) > 1]
        return (covered(transfers + freezes) - covered(freezes)) / self.total

    @cached_property
    def typical_size(self):
        """The median bytes of the collectives, weighted by time, so that short calls for control do not count."""
        return weighted_median(
            (self.call_sizes[key][1], extent([transfer_of(calls.values())]))
            for key, calls in self.calls.items()
        )

    def _is_saving(self, pid, step, stall):
        """Tells whether a RankStep has a checkpoint that can explain its stall.

        A C++ program saves between two steps, so most of the stall must lie there. In PyTorch, the time between steps is a part of the
        next gradient, and so is the checkpoint. It can explain the stall only if at least half that time remains after it begins.
        """
        end = step.start + step.work + step.synchronize
        return any(
            step.start < time < step.gradient_end - stall / 2
            or (step.absence > stall / 2 and step.start <= time <= end)
            for time in self.checkpoints.get(pid, ())
        )

    @cached_property
    def typical_work(self):
        """Maps each round to the median work of its ranks."""
        return {
            number: median_low(work for work, _ in ranks.values()) for number, ranks in self.rounds.items()
        }

    @cached_property
    def slowdowns(self):
        """Maps the pids of ranks that have Slowdowns to these. Empty if the program has no steps."""
        lags = defaultdict(dict)
        for number, ranks in self.steps.items():
            for pid, step in ranks.items():
                # Freezes are reported separately, so they do not count as a slowdown.
                frozen = overlap(
                    self.freezes.get(pid, ()), step.start, step.start + step.work + step.synchronize
                )
                lags[pid][number] = step.work - frozen - self.typical_work[number]
        min_lag = SLOWDOWN_LAG * median_low(self.typical_work.values() or [0])
        return {pid: slowdowns for pid, own in lags.items() if (slowdowns := slowdowns_of(own, min_lag))}

    @cached_property
    def _delays(self):
        """Returns `excess` and `stalls`."""
        excess, stalls = defaultdict(dict), defaultdict(list)
        lags = {
            (pid, number): lag
            for pid, slowdowns in self.slowdowns.items()
            for number, lag in slowdowns.lags.items()
        }
        # Without steps, most rounds may have hardly any work, and say nothing about the speed of a rank.
        usual = {
            pid: weighted_median(
                (ranks[pid][0], self.typical_work[number])
                for number, ranks in self.rounds.items()
                if pid in ranks
            )
            for pid in {pid for ranks in self.rounds.values() for pid in ranks}
        }
        for number, ranks in self.rounds.items():
            typical = self.typical_work[number]
            for pid, (work, arrival) in ranks.items():
                expected = typical + lags[pid, number] if (pid, number) in lags else max(typical, usual[pid])
                if is_stall(work, expected):
                    frozen = overlap(self.freezes.get(pid, ()), arrival - work, arrival + work)
                    stalls[pid].append(
                        Stall(
                            number,
                            work - expected,
                            frozen > (work - expected) / 3,
                            bool(self.steps)
                            and self._is_saving(pid, self.steps[number][pid], work - expected),
                        )
                    )
                    work = expected
                excess[pid][number] = work - typical
        return excess, stalls

    @property
    def excess(self):
        """Maps pids to {round: the time by which they have worked longer than the typical rank, apart from stalls}."""
        return self._delays[0]

    @property
    def stalls(self):
        """Maps pids to lists of Stall."""
        return self._delays[1]

    @cached_property
    def member_changes(self):
        """The Pauses between those generations of an elastic run whose members differ."""
        starts, ends, members = {}, {}, defaultdict(set)
        for pid, events in self._step_events.items():
            for event in events:
                starts[event.group] = min(event.start, starts.get(event.group, math.inf))
                ends[event.group] = max(event.start + event.length, ends.get(event.group, -math.inf))
                members[event.group].add(pid)
        return [
            Pause(min(ends[before], starts[after]), starts[after])
            for before, after in pairwise(sorted(starts, key=starts.get))
            if members[before] != members[after] and after in self.created_groups
        ]

    def traffic_between(self, places):
        """Returns the bytes of all messages between `places`, which maps pids to hosts or sites, and the least that the collectives need."""
        sent = sum(
            size
            for sender, receiver, *_, size in self._receives
            if sender in places and places[sender] != places[receiver]
        )
        least = 0
        for key, calls in self.calls.items():
            name, size, ranks = self.call_sizes[key]
            if (
                self._tensors[key] == "codec state"
            ):  # needed only with a codec, and mostly summed within a site or host
                continue
            # Each additional place needs at least `copies * size` bytes. For allgather and reduce_scatter, `size` is one rank's block.
            copies = {
                "allreduce": 2,
                "broadcast": 1,
                "reduce": 1,
                "allgather": ranks,
                "reduce_scatter": ranks,
            }.get(name, 0)
            least += copies * size * (len({places[pid] for pid in calls}) - 1)
        return sent, least

    @cached_property
    def places(self):
        """Maps pids to the ends of links: hosts, or ranks if all are on one host, as with emulated links."""
        return self.hosts if len(set(self.hosts.values())) > 1 else self.names

    @cached_property
    def links(self):
        """Maps the places of sender and receiver to a Link.

        A message is in flight from when both sides have posted it, so a late rank does not make its links look slow. Nor does a frozen one,
        since messages that it has held up are left out.
        """
        places = self.places
        intervals, sizes = defaultdict(list), defaultdict(int)
        for sender, receiver, number, posted, arrived, size in self._receives:
            sent = self._sends.get((sender, receiver, number))
            if (
                size >= SMALLEST_MESSAGE
                and sent is not None
                and sender in places
                and places[sender] != places[receiver]
            ):
                if any(
                    overlap(self.freezes.get(pid, ()), max(sent, posted), arrived)
                    for pid in (sender, receiver)
                ):
                    continue
                pair = places[sender], places[receiver]
                intervals[pair].append((max(sent, posted), arrived))
                sizes[pair] += size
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
    def uses_network(self):
        """Tells whether collectives send messages. Ranks that use shared memory send only a few, while their group forms."""
        begin = (
            min(step.gradient_end for step in self.steps[min(self.steps)].values())
            if self.steps
            else -math.inf
        )
        calls = sum(min(call.start for call in calls.values()) >= begin for calls in self.calls.values())
        return bool(self.links) or sum(posted >= begin for _, _, _, posted, _, _ in self._receives) > calls


def read(path, name):
    trace, pids = Trace(name), set()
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
            f"'{path}' has no steps and no collectives; expected a trace that tutti has written, with one event in each line"
        )
    return trace
