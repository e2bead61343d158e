"""Finds the causes of lost time in a trace.

Each finding claims the time that removing its cause would save. The finding on the network gets only the
communication time that links, codec and buckets do not explain. So a cause comes before this symptom, unless
it explains less than half of it.
"""

import math
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from statistics import fmean, median, median_low, quantiles

from .content import (
    FAILURE,
    NOTABLE_CAUSE,
    NOTABLE_OVERHEAD,
    Finding,
    bit_rate,
    counted,
    duration,
    listed,
    percent,
    size,
)
from .intervals import covered
from .traces import (
    SHORTEST_SLOWDOWN,
    CallKey,
    Pid,
    RankStep,
    Round,
    Route,
    Slowdowns,
    StepRange,
    Trace,
    is_stall,
    slowdowns_of,
    smoothed_lags,
)

EXIT_STOPPED = 75  # the status of a run that has saved its state after a signal
LOST_AT_KILL = 200_000  # µs; a process sends its events every 0.1 s, and the writer needs as long again
SLOW_LINK = 3  # how many times slower than the fast links
SLOW_GRADIENT = 1.5  # how many times longer than on the median rank, with an asynchronous method
IN_SLOWDOWNS = 0.75  # a finding names steps only if they account for this fraction of the rank's extra time
MAX_RANGES = 3  # a finding lists at most this many ranges of steps
MAX_LISTED_RANKS = 3  # a finding lists each rank's own steps for at most this many slow ranks
# Share of the gradient that starts at the end of the backward pass, if buckets are too large.
LATE_BYTES = 0.75
SMALLEST_BUCKET = 64 << 10  # bytes; below this, latency costs more than overlap gains
STALL_ADVICE = (
    "Look for work that only some steps do there: loading data, garbage collection, logging, evaluation or a "
    "checkpoint. Move it to a background thread, or make all ranks do it in the same step."
)
IN_A_PROGRAM = {
    "--sync": "pass the method to `tutti_torch.synchronize()` or `Synchronizer`",
    "--codec": "pass the codec to `synchronize()`, `compress()` or `Reducer`",
    "--bucket-size": "set `bucket_bytes` (for DDP, `bucket_cap_mb`)",
    "--global-batch-size": "use larger batches",
}

SlowSteps = dict[Pid, Slowdowns | None]  # for each slow rank; None if the rank is slow throughout


@dataclass
class SlowRound:
    number: Round
    behind: set[Pid]  # its slow ranks
    others: set[Pid]


def capitalized(text: str) -> str:
    return text[0].upper() + text[1:]


def whole(trace: Trace) -> str:
    return "a step" if trace.steps else "the time"


def is_plain(trace: Trace) -> bool:
    """Tells whether all ranks exchange in every step. Only then is another `--sync` method advised."""
    return trace.methods <= {"bsp"}


def has_codec(trace: Trace) -> bool:
    return bool(trace.codec_spans or codecs_of(trace))


def failure(trace: Trace) -> Finding | None:
    if not trace.fatal_failures:
        return None
    first = min(trace.fatal_failures)
    failed = {failure.pid for failure in trace.fatal_failures}
    ranks = {pid for key, calls in trace.calls.items() if key.group == first.group for pid in calls}
    silent = [trace.label(pid) for pid in trace.ranks if pid in ranks - failed]
    return Finding(
        trace.name,
        f"The collective {first.name} has failed on {trace.label(first.pid)}",
        FAILURE,
        f"The first error is: {first.error}."
        + (f" No error was recorded by {listed(silent)}." if silent else ""),
        "Read the output of the rank that the error names. A rank that was killed records no error.",
    )


def failed_exit(trace: Trace) -> Finding | None:
    failed = {
        pid: status
        for pid in trace.final_pids
        if (status := trace.exit_statuses.get(pid, 0)) not in (0, EXIT_STOPPED)
    }
    if not failed:
        return None
    return Finding(
        trace.name,
        f"{capitalized(listed(map(trace.label, failed)))} exited with status "
        f"{listed(sorted(set(failed.values())))}",
        FAILURE,
        "No collective has failed, so the error is probably in the program itself.",
        "Read the output of the job.",
    )


def unfinished(trace: Trace) -> Finding | None:
    # One orderly end is enough, since a process that outlives the collector may record none.
    if any(pid in trace.exit_statuses or not trace.open_groups[pid] for pid in trace.final_pids):
        return None
    return Finding(
        trace.name,
        "The job has not finished: it was killed or aborted, has crashed, or is still running",
        FAILURE,
        "No rank of the newest group has recorded its exit or destroyed its groups, "
        "and no collective has failed.",
        "Look for a signal, a time limit or a lack of memory in the output of the job and its launcher. "
        "A trace also ends like this if tracing has stopped with a warning, or if the program calls "
        "`tutti_abort()`, or `os._exit()` without destroying its groups.",
    )


def early_end(trace: Trace) -> Finding | None:
    # A file that is cut may end between the events of one collective.
    # If the whole job is killed, it is chance whose events end first.
    min_gap = LOST_AT_KILL if unfinished(trace) else 0

    def ends_early(keys: Sequence[CallKey]) -> bool:
        starts = [call.start for key in keys for call in trace.calls[key].values()]
        return (
            len(keys) > 1 and min(starts) >= trace.last_group_start and max(starts) - min(starts) >= min_gap
        )

    missed = {pid: keys for pid, keys in trace.missed_calls.items() if ends_early(keys)}
    if not missed:
        return None
    return Finding(
        trace.name,
        f"The events of {listed(map(trace.label, missed))} end before those of the other ranks",
        FAILURE,
        f"These have recorded up to {max(map(len, missed.values()))} more collectives, and no error.",
        "Read the output of the job: a rank that is killed loses its last events. "
        "They are also missing while the job runs, and if tracing has stopped with a warning.",
    )


def distinct_slowdowns(trace: Trace) -> dict[Pid, float]:
    """Maps pids to the extra compute time of their slowdowns, if these are well above the jitter of their
    other steps."""
    extra = {}
    for pid, slowdowns in trace.slowdowns.items():
        outside = dict(trace.excess[pid])
        inside = [outside.pop(number) for number in slowdowns.lags]
        level = median(outside.values() or [0])  # the rank may otherwise be faster or slower than the others
        jitter = fmean([abs(time - level) for time in outside.values()] or [0])
        if not outside or quantiles(inside)[0] - level > 3 * jitter:
            extra[pid] = sum(inside)
    return extra


def slow_ranks(trace: Trace) -> SlowSteps:
    """Finds the ranks that work notably longer than the typical one."""
    means = {pid: fmean(excess.values()) for pid, excess in trace.excess.items()}
    typical = median_low(means.values())
    in_slowdowns = distinct_slowdowns(trace)
    # Ranks that are slow in turn may all have the same mean, so the threshold applies to the sum of
    # their slowdowns.
    are_costly = sum(in_slowdowns.values()) >= NOTABLE_CAUSE * trace.total
    slow: SlowSteps = {}
    for pid, excess in trace.excess.items():
        longer = means[pid] - typical
        # If all ranks jitter, one of them has the highest mean by chance.
        standard_error = math.sqrt(fmean((time - means[pid]) ** 2 for time in excess.values()) / len(excess))
        if longer * len(excess) >= NOTABLE_CAUSE * trace.total and longer >= 4 * standard_error:
            slow[pid] = None
        if pid in in_slowdowns and (pid in slow or are_costly):
            has_normal_steps = len(excess) - len(trace.slowdowns[pid].lags) >= SHORTEST_SLOWDOWN
            explain_most = in_slowdowns[pid] >= IN_SLOWDOWNS * sum(excess.values())
            slow[pid] = trace.slowdowns[pid] if has_normal_steps and explain_most else None
    return slow


def in_steps(*slowdowns: Slowdowns) -> str:
    """Formats Slowdowns as "in steps 10 to 29 and 70 to 89". Overlapping and adjacent ranges are merged."""
    ranges: list[StepRange] = []
    for steps in sorted(steps for own in slowdowns for steps in own.ranges):
        if ranges and steps.first <= ranges[-1].last + 1:
            ranges[-1] = StepRange(ranges[-1].first, max(steps.last, ranges[-1].last))
        else:
            ranges.append(steps)
    if len(ranges) > MAX_RANGES:
        return f"in {len(ranges)} stretches between steps {ranges[0].first} and {ranges[-1].last}"
    return f"in steps {listed(f'{steps.first} to {steps.last}' for steps in ranges)}"


def hosts_of(trace: Trace, pids: Iterable[Pid]) -> str:
    return listed(dict.fromkeys(trace.hosts[pid] for pid in trace.by_rank(pids)))


def subject(trace: Trace, pids: Sequence[Pid]) -> str:
    """Names ranks and their hosts at the beginning of a title."""
    if len(pids) == 1:
        return capitalized(trace.label(pids[0]))
    numbers = (trace.names[pid].removeprefix("rank ") for pid in trace.by_rank(pids))
    return f"Ranks {listed(numbers)} on {hosts_of(trace, pids)}"


def slow_title(trace: Trace, slow_steps: SlowSteps) -> str:
    title = f"{subject(trace, list(slow_steps))} {'is' if len(slow_steps) == 1 else 'are'} slow"
    return f"{title} {in_steps(*filter(None, slow_steps.values()))}" if all(slow_steps.values()) else title


def slow_advice(trace: Trace, pids: Iterable[Pid]) -> str:
    advice = (
        f"Look on {hosts_of(trace, pids)} for other load, a throttled processor, or slower input of data, "
        "and check that all ranks get equal work."
    )
    if is_plain(trace):
        advice += (
            " If that cannot be changed, `--sync backup` and `--sync async` do not wait for the slowest "
            "rank, but may need more steps to converge."
        )
    return advice


def slow_rounds(trace: Trace, slow_steps: SlowSteps) -> list[SlowRound]:
    """Returns the rounds with both slow and other ranks. An elastic run or a subgroup may lack either."""
    rounds = []
    for number, ranks in trace.rounds.items():
        behind = {
            pid for pid, own in slow_steps.items() if pid in ranks and (own is None or number in own.lags)
        }
        if behind and ranks.keys() - behind:
            rounds.append(SlowRound(number, behind, ranks.keys() - behind))
    return rounds


def waiting_of_others(trace: Trace, pids: Collection[Pid]) -> float:
    """Returns how long a typical rank apart from `pids` has waited in the whole run, for any reason."""
    if not trace.steps:
        return fmean(trace.in_collectives[pid] for pid in trace.excess if pid not in pids)
    # Average per step, since the membership may change.
    # If every rank of a step is in `pids`, take the longest wait.
    total = 0.0
    for ranks in trace.steps.values():
        others = [step.synchronize for pid, step in ranks.items() if pid not in pids]
        total += fmean(others) if others else max(step.synchronize for step in ranks.values())
    return total


def slowdown_timing(trace: Trace, slow_steps: SlowSteps, first_step: int) -> str:
    """Says when the slowdowns begin, and lists the steps of each rank if they differ."""
    text = ""
    if onset := trace.start_of(first_step) - trace.start_of(min(trace.steps)):
        text = f" The slowdown begins {duration(onset)} into the run."
    when = {pid: in_steps(own) for pid, own in slow_steps.items() if own}
    if len(when) <= MAX_LISTED_RANKS and len(set(when.values())) > 1:
        for pid in trace.by_rank(when):
            text += f" {capitalized(trace.names[pid])} is slow {when[pid]}."
    return text


def share_of_last_arrivals(trace: Trace, rounds: Iterable[SlowRound]) -> float:
    """Returns the share of the rounds in which a slow rank has arrived last."""
    weights = {True: 0.0, False: 0.0}
    for each in rounds:
        ranks = trace.rounds[each.number]
        last = max(ranks, key=lambda pid: ranks[pid].arrival)
        # Without steps, most collectives may follow each other at once. They count by the work before them.
        weights[last in each.behind] += 1 if trace.steps else max(own.work for own in ranks.values())
    return weights[True] / sum(weights.values())


def work_without_stall(trace: Trace, pid: Pid, number: Round) -> float:
    return trace.typical_work[number] + trace.excess[pid][number]


def slow_rank(trace: Trace) -> Finding | None:
    slow_steps = slow_ranks(trace) if trace.rounds else {}
    rounds = slow_rounds(trace, slow_steps)
    if not rounds:
        return None
    excess = sum(max(trace.excess[pid][each.number] for pid in each.behind) for each in rounds)
    lost = min(excess, waiting_of_others(trace, slow_steps), trace.total)
    if lost < NOTABLE_CAUSE * trace.total:
        return None

    if isinstance(first := rounds[0].number, CallKey):
        among = "the collectives, weighted by time"
        unit = "between two collectives"
        loss = (
            f"That costs about {percent(lost / trace.total)} of the time. This is uncertain, since a "
            "trace without steps does not show what ranks compute while a collective is open."
        )
    else:
        among = "the steps"
        unit = "in a step"
        loss = f"The others wait for {percent(lost / trace.total)} of the run."
        if all(slow_steps.values()):
            among = "these steps"
            loss += slowdown_timing(trace, slow_steps, first)

    pids = trace.by_rank(slow_steps)
    title = slow_title(trace, slow_steps)
    was_last = share_of_last_arrivals(trace, rounds)
    slow = fmean(work_without_stall(trace, pid, each.number) for each in rounds for pid in each.behind)
    usual = fmean(work_without_stall(trace, pid, each.number) for each in rounds for pid in each.others)
    return Finding(
        trace.name,
        f"{title}: {'it' if len(pids) == 1 else 'one of them'} was last in {percent(was_last)} of {among}",
        lost / trace.total,
        f"{'It computes' if len(pids) == 1 else 'They compute'} for {duration(slow)} {unit}, and the other "
        f"ranks for {duration(usual)}. {loss}",
        slow_advice(trace, pids),
    )


def how_often(lengths: Sequence[float]) -> str:
    if len(lengths) == 1:
        return f"once, for {duration(lengths[0])}"
    return f"{len(lengths)} times, for up to {duration(max(lengths))}"


def main_stalls(trace: Trace, lengths: Mapping[Pid, list[float]]) -> tuple[list[Pid], list[float]]:
    """Returns the ranks with the most stall time, and the durations of their stalls."""
    worst = max(map(sum, lengths.values()))
    pids = trace.by_rank(pid for pid in lengths if sum(lengths[pid]) >= worst / 4)
    return pids, [length for pid in pids for length in lengths[pid]]


def stalled_ranks(trace: Trace, are_freezes: bool) -> Finding | None:
    """Reports ranks with occasional long steps: either freezes of the whole process, or stalls in
    the program."""
    lengths = defaultdict(list)
    longest: dict[Round, float] = defaultdict(float)
    for pid, stalls in trace.stalls.items():
        for stall in stalls:
            if stall.is_freeze == are_freezes:
                lengths[pid].append(stall.length)
                longest[stall.round] = max(longest[stall.round], stall.length)
    if not lengths:
        return None
    # Of simultaneous stalls only the longest counts, and only as far as other ranks wait for it.
    waiting = (
        max(parts.slower_rank for parts in trace.parts.values()) * trace.step_count
        if trace.steps
        else max(trace.in_collectives.values())
    )
    cost = min(sum(longest.values()), waiting, trace.total) / trace.total
    if cost < NOTABLE_CAUSE:
        return None
    pids, times = main_stalls(trace, lengths)
    who = subject(trace, pids)
    evidence = f"That is {duration(sum(times))} in all, and the other ranks wait for it."
    if are_freezes:
        return Finding(
            trace.name,
            f"{who} froze {how_often(times)}",
            cost,
            f"{evidence} The whole process stood still, including tutti's own threads.",
            f"Look on {hosts_of(trace, pids)} for swapping, a CPU quota of the container, "
            "a paused or migrated virtual machine, or a debugger or profiler that stops the process.",
        )
    in_program = [stall for pid in pids for stall in trace.stalls[pid] if not stall.is_freeze]
    if sum(stall.length for stall in in_program if stall.is_checkpoint) > 0.75 * sum(times):
        return Finding(
            trace.name,
            f"{who} stalled at checkpoints {how_often(times)}",
            cost,
            evidence,
            f"Save less often, or to faster storage on {hosts_of(trace, pids)}. "
            "An evaluation in the same steps counts too.",
        )
    return Finding(
        trace.name,
        f"{who} stalled {how_often(times)}",
        cost,
        f"{evidence} The program was outside of tutti, and the process kept running.",
        STALL_ADVICE,
    )


def asynchronous_cost(trace: Trace, pids: Collection[Pid], extra: float) -> float:
    """Returns the share of the time of all ranks that is lost if `pids` compute for `extra` longer, and the
    others wait for that."""
    waiting = sum(
        min(extra, parts.slower_rank * len(trace.steps_while_present(pid)))
        for pid, parts in trace.parts.items()
        if pid not in pids
    )
    return min(1, (extra + waiting) / (len(trace.parts) * trace.total))


def asynchronous_delays(trace: Trace) -> Iterator[Finding]:
    """Yields the findings on slow and on stalled ranks of an asynchronous run.

    A step may have several gradients, so single ones are compared.
    """
    times: dict[Pid, dict[int, float]] = defaultdict(dict)
    for number, ranks in trace.steps.items():
        for pid, step in ranks.items():
            times[pid][number] = step.gradient / step.gradients
    medians = {pid: median(own.values()) for pid, own in times.items()}
    usual = median_low(medians.values())

    def baseline(pid: Pid, number: int) -> float:
        """Compares with the other ranks in the same step, so that a slowdown of the whole job is not blamed
        on one rank."""
        others = [times[other][number] for other in trace.steps[number] if other != pid]
        return max(usual, median_low(others or [usual]))

    slow_steps: SlowSteps = {}
    lags: dict[Pid, dict[int, float]] = defaultdict(dict)
    stalls = defaultdict(list)
    for pid, own in times.items():
        expected = {number: baseline(pid, number) for number in own}
        behind = {number: time - expected[number] for number, time in own.items()}
        if medians[pid] > SLOW_GRADIENT * usual:
            slow_steps[pid] = None
            lags[pid] = dict(zip(own, smoothed_lags(list(behind.values()))))
        # A rank makes few steps while it is slow, so its median misses even a long slowdown.
        elif found := slowdowns_of(behind, (SLOW_GRADIENT - 1) * usual):
            slow_steps[pid] = found
            lags[pid] = found.lags
        for number, time in own.items():
            without_stall = expected[number] + lags[pid].get(number, 0)
            if is_stall(time, without_stall):
                stalls[pid].append(trace.steps[number][pid].gradients * (time - without_stall))

    pids = trace.by_rank(slow_steps)
    extra = sum(trace.steps[number][pid].gradients * lag for pid in pids for number, lag in lags[pid].items())
    cost = asynchronous_cost(trace, pids, extra)
    if cost >= NOTABLE_CAUSE:
        slow = usual + fmean(median(lags[pid].values()) for pid in pids)
        yield Finding(
            trace.name,
            f"{slow_title(trace, slow_steps)}: a gradient takes {duration(slow)}, "
            f"against {duration(usual)} elsewhere",
            cost,
            "Faster ranks compute more gradients in its place. The extra time, and waiting for it, "
            f"are {percent(cost)} of the time of all ranks.",
            slow_advice(trace, pids),
        )
    cost = asynchronous_cost(trace, stalls, sum(map(sum, stalls.values())))
    if cost >= NOTABLE_CAUSE:
        pids, lengths = main_stalls(trace, stalls)
        yield Finding(
            trace.name,
            f"{subject(trace, pids)} stalled {how_often(lengths)}",
            cost,
            f"That is {duration(sum(lengths))} in all. Including any time that others wait for it, "
            f"that is {percent(cost)} of the time of all ranks.",
            STALL_ADVICE,
        )


def uneven_ranks(trace: Trace) -> Finding | None:
    if not trace.steps:
        return None
    # Stalls have their own finding, so they are left out.
    # The median also keeps a few long steps from causing this one.
    excess = ([trace.excess[pid][number] for pid in ranks] for number, ranks in trace.steps.items())
    lag = median(max(times) - fmean(times) for times in excess)
    share = min(lag, trace.mean_parts.slower_rank) / trace.mean_parts.total
    if share < NOTABLE_OVERHEAD:
        return None
    return Finding(
        trace.name,
        f"The slowest rank varies, and {percent(share)} of a step waits for it",
        share,
        f"In the median step, the slowest rank computes for {duration(lag)} longer than the mean. "
        "No rank stands out.",
        "Check that each rank has cores of its own, and that batches take equally long."
        + (" With `--sync local`, the differences even out over several steps." if is_plain(trace) else ""),
    )


def out_of_data(trace: Trace) -> Finding | None:
    shares = {
        pid: min(1, sum(idle.time.length for idle in stretches) / trace.total)
        for pid, stretches in trace.idle.items()
    }
    pids = trace.by_rank(pid for pid in shares if shares[pid] >= NOTABLE_CAUSE)
    if not pids:
        return None
    return Finding(
        trace.name,
        f"{capitalized(listed(map(trace.label, pids)))} ran out of data while other ranks trained",
        sum(shares.values()) / trace.rank_count,
        f"That first happened in step {min(trace.idle[pid][0].step for pid in pids)}, and lasted for up to "
        f"{percent(max(shares.values()))} of the time.",
        "Give all ranks the same number of batches.",
    )


def regrouping(trace: Trace) -> Finding | None:
    lengths = [pause.length for pause in trace.member_changes]
    cost = sum(lengths) / (trace.total + sum(lengths))  # the pauses belong to no step
    if cost < NOTABLE_CAUSE:
        return None
    return Finding(
        trace.name,
        f"Changes of workers paused the training {how_often(lengths)}",
        cost,
        f"That is {duration(sum(lengths))} in all, between the last step of one generation and the first "
        "step of the next.",
        "The output of the job and its `journal.jsonl` say which processes have left or joined. "
        "If they join one by one at the start, raise the minimum number of ranks.",
        sum(lengths) / 1e6,
    )


def slow_uplink(trace: Trace, slow: Collection[Route]) -> str | None:
    """Returns the site whose uplink explains the slow pairs of hosts better than the link of one
    host does, or None."""
    site_of = {trace.places[pid]: site for pid, site in trace.sites.items()}
    shared = set.intersection(*({site_of[a], site_of[b]} for a, b in slow))
    if len(shared) != 1 or any(site_of[a] == site_of[b] for a, b in slow):
        return None
    [site] = shared
    # One host may do all the talking for its site. Its own link is fine if it is fast inside the site.
    hosts = {host for pair in slow for host in pair if site_of[host] == site}
    is_fast_inside = any(site_of[a] == site_of[b] == site for a, b in trace.links if a in hosts)
    return site if len(hosts) > 1 or is_fast_inside else None


def link_name(trace: Trace, slow: Collection[Route], site: str | None) -> str:
    """Names the part of the network that the slow pairs share. `site` is the result of `slow_uplink`."""
    if site:
        pids = [pid for pid in trace.sites if trace.sites[pid] == site]
        return f"uplink of {site} ({hosts_of(trace, pids)})"
    shared = set.intersection(*(set(pair) for pair in slow))
    if not shared:
        return f"network between {listed(sorted({place for pair in slow for place in pair}))}"
    if len(shared) == 1:
        return f"link of {min(shared)}"
    sender, receiver = min(slow)
    return f"link from {sender} to {receiver}" if len(slow) == 1 else f"link between {sender} and {receiver}"


def slow_link(trace: Trace) -> Finding | None:
    rates = sorted(link.rate for link in trace.links.values())
    if len(rates) < 2:
        return None
    # The upper quartile, since the link of one host may be part of most pairs.
    fast = rates[len(rates) * 3 // 4]
    # Latency lowers the rate of short messages.
    # So a link is slow only if its messages also take longer than those of the fast links.
    message_time = median(link.busy / link.messages for link in trace.links.values() if link.rate >= fast)
    slow = {
        pair: link
        for pair, link in trace.links.items()
        if SLOW_LINK * link.rate < fast and link.busy / link.messages > message_time
    }
    if not slow:
        return None
    usual = median(link.rate for pair, link in trace.links.items() if pair not in slow)
    rate = median(link.rate for link in slow.values())
    worst = max(slow.values(), key=lambda link: link.busy)
    cost = min(
        (worst.busy - worst.bytes / usual) / trace.total, trace.communication * (1 - worst.rate / usual)
    )
    # Messages that a sender posts together queue at its interface, so on equal links their rates fall as 1,
    # 1/2, 1/3 and so on. The last are slow against the first, but not against the median.
    if cost < NOTABLE_CAUSE or SLOW_LINK * rate > usual:
        return None
    site = slow_uplink(trace, slow)
    where = link_name(trace, slow, site)
    advice = (
        f"Check the {where}: negotiated speed (`ethtool`), errors, routes and other traffic, or leave that "
        f"{'site' if site else 'node'} out."
    )
    if not has_codec(trace):
        advice += " If the link must stay, `--codec int8` sends a quarter of the bytes."
    return Finding(
        trace.name,
        f"The {where} is slow: {bit_rate(worst.rate)}, against {bit_rate(usual)} elsewhere",
        cost,
        f"The slow connections are {listed(f'{a} → {b}' for a, b in slow)}. Their bytes take up to "
        f"{usual / worst.rate:.0f} times as long, counted from when both sides are ready. "
        f"Communication takes {percent(trace.communication)} of {whole(trace)}.",
        advice,
    )


def large_buckets(trace: Trace, communication: float) -> Finding | None:
    """`communication` is the share of a step that no other finding explains."""
    steps = [
        step
        for ranks in trace.steps.values()
        for step in ranks.values()
        if step.buckets and step.first_gradient is not None
    ]
    # In shared memory, the processor itself does the communication, so overlap would gain nothing.
    if not steps or not trace.uses_network:
        return None

    def backward_time(step: RankStep) -> float:
        assert step.first_gradient is not None
        return step.gradient_end - step.first_gradient

    def late_bytes(step: RankStep) -> int:
        late = step.gradient_end - 0.1 * backward_time(step)
        return sum(bucket.bytes for bucket in step.buckets if bucket.start >= late)

    gradient = median(sum(bucket.bytes for bucket in step.buckets) for step in steps)
    largest = median(max(bucket.bytes for bucket in step.buckets) for step in steps)
    late = median(map(late_bytes, steps))
    backward = median(map(backward_time, steps))
    exposed = communication * trace.mean_parts.total
    cost = min(backward, exposed) / trace.mean_parts.total
    if (
        gradient < 4 * SMALLEST_BUCKET
        or late < LATE_BYTES * gradient
        or largest < gradient / 2
        or cost < NOTABLE_CAUSE
    ):
        return None
    buckets = counted(median(len(step.buckets) for step in steps), "bucket")
    proposal = max(SMALLEST_BUCKET, 2 ** int(math.log2(gradient / 8))) >> 10
    return Finding(
        trace.name,
        "Buckets are too large: communication does not overlap with the backward pass",
        cost,
        f"The gradient of {size(gradient)} is sent in {buckets}, and "
        f"{percent(late / gradient)} of it starts only at the end of the backward pass. "
        f"That pass takes {duration(backward)} from its first gradient, and then the ranks wait "
        f"{duration(exposed)} for the network.",
        f"Try `--bucket-size {proposal}K` with `--first-bucket-size {proposal}K`. "
        "A bucket has whole tensors, so this does not help if one tensor is most of the model.",
    )


def codecs_of(trace: Trace) -> list[str]:
    steps = (step for ranks in trace.steps.values() for step in ranks.values())
    return sorted({bucket.codec for step in steps for bucket in step.buckets if bucket.codec})


def costly_codec(trace: Trace) -> Finding | None:
    if not trace.codec_spans:
        return None
    share = fmean(map(covered, trace.codec_spans.values())) / trace.total
    cost = min(share, trace.communication)
    if cost < NOTABLE_OVERHEAD:
        return None
    return Finding(
        trace.name,
        f"Encoding and decoding take {percent(min(1, share))} of {whole(trace)}",
        cost,
        f"The ranks spend that time in {listed(codecs_of(trace) or ['the codec'])}. Communication takes "
        f"{percent(trace.communication)} of {whole(trace)}, including the codec.",
        "Try a cheaper codec, or none. The method `auto` chooses one by its measured speed.",
    )


def network(trace: Trace, unexplained: float) -> Finding | None:
    if unexplained < NOTABLE_OVERHEAD:
        return None
    medium = "the network" if trace.uses_network else "communication"
    if trace.steps:
        title = f"{percent(trace.communication)} of a step waits for {medium}"
        evidence = (
            f"That is {duration(trace.mean_parts.communication)} of {duration(trace.mean_parts.total)}, "
            "without the time of waiting for slower ranks."
        )
    else:
        title = f"Collectives take {percent(trace.communication)} of the time"
        evidence = (
            "That is without waiting for late ranks. The trace has no steps, so it does not show whether "
            "computation overlaps them."
        )
    if unexplained < trace.communication:
        evidence += f" Other findings explain {percent(1 - unexplained / trace.communication)} of it."
    if trace.links:
        rate = median(link.rate for link in trace.links.values())
        evidence += f" A connection carries {bit_rate(rate)} while it is in use."
    less_often = "Exchange less often" + (
        " with `--sync local`." if is_plain(trace) else ", if the method has an option for that."
    )
    if not trace.uses_network:
        advice = (
            "Give each rank more work with a larger `--global-batch-size`, and check that each rank has a "
            "core of its own."
        )
    elif has_codec(trace):
        advice = f"{less_often} A codec with fewer bits also sends less."
    elif trace.calls and trace.typical_size < SMALLEST_BUCKET:
        advice = (
            f"Half of that time is in collectives of at most {size(trace.typical_size)}, so latency may "
            f"decide: use a larger `--bucket-size`. {less_often} If bandwidth decides, try `--codec int8`."
        )
    else:
        advice = f"Try `--codec int8`, which sends a quarter of the bytes. {less_often}"
    return Finding(trace.name, title, unexplained, evidence, advice)


def with_options_of_programs(finding: Finding) -> Finding:
    """A trace does not tell which program has written it, so advice that names options of `tutti train` also
    says how others do that."""
    if others := [text for option, text in IN_A_PROGRAM.items() if f"`{option}" in finding.advice]:
        finding.advice += f" These are options of `tutti train`. In your own program, {listed(others)}."
    return finding


def with_seconds(trace: Trace, finding: Finding) -> Finding:
    if finding.cost == FAILURE or finding.seconds:
        return finding
    return replace(finding, seconds=finding.cost * trace.total / 1e6)


def findings_of(trace: Trace) -> list[Finding]:
    findings = [failure(trace) or failed_exit(trace) or early_end(trace) or unfinished(trace)]
    if trace.exchange_counts:
        findings.append(trace.exchange_counts.finding(trace.name))
    if len(trace.ranks) > 1:
        causes = [slow_link(trace), costly_codec(trace)]

        def unexplained() -> float:
            return max(0, trace.communication - sum(cause.cost for cause in causes if cause))

        causes.append(large_buckets(trace, unexplained()))
        if trace.is_asynchronous:
            findings += asynchronous_delays(trace)
        else:
            findings += [
                slow_rank(trace) or uneven_ranks(trace),
                stalled_ranks(trace, are_freezes=False),
                stalled_ranks(trace, are_freezes=True),
            ]
        findings += [*causes, out_of_data(trace), regrouping(trace), network(trace, unexplained())]
    return [with_seconds(trace, with_options_of_programs(finding)) for finding in findings if finding]
