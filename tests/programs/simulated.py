"""Writes traces of a simulated training, in which the time that each cause costs is known."""

import itertools
import json
import random
from pathlib import Path

GRADIENT_BYTES = 8 << 20
COMPUTE_MS = 100
BACKWARD = 0.6  # share of the computation


def write_spans(name, ranks, spans, metadata=()):
    """Returns the path.

    `ranks` has the rank of each pid, all on one host. A span is (pid, category, name, start ms, end
    ms, args).

    `metadata` has further events as (pid, name, args).
    """
    events = [
        {"ph": "M", "name": "process_name", "pid": pid, "args": {"rank": rank, "host": "node"}}
        for pid, rank in enumerate(ranks)
    ]
    events += [
        {
            "ph": "X",
            "pid": pid,
            "cat": category,
            "name": what,
            "ts": 1e3 * start,
            "dur": 1e3 * (end - start),
            "args": args,
        }
        for pid, category, what, start, end, args in spans
    ]
    events += [{"ph": "M", "pid": pid, "name": what, "args": args} for pid, what, args in metadata]
    Path(name).write_text("[\n" + ",\n".join(map(json.dumps, events)) + "\n]\n")
    return Path(name)


def allreduce(pid, start, end, sequence, **args):
    return (
        pid,
        "collective",
        "allreduce",
        start,
        end,
        {"group": 0, "sequence": sequence, "ranks": 2, "bytes": 1 << 20, **args},
    )


def message_spans(sender, receiver, start, end, size, number):
    args = {"bytes": size, "id": number}
    return [
        (sender, "message", "send", start, start, {"to": receiver, **args}),
        (receiver, "message", "receive", start, end, {"from": sender, **args}),
    ]


def step_spans(pid, start, computed, end, step, **args):
    args["step"] = step
    return [
        (pid, "step", "gradient", start, computed, args),
        (pid, "step", "synchronize", computed, end, args),
    ]


def write_trace(
    name,
    ranks=4,
    steps=20,
    buckets=8,
    transfer=40,
    slow=None,
    slow_links=None,
    jitter=0,
    encoding=0,
    has_steps=True,
    host="node",
    method="bsp",
    control_calls=0,
):
    """Returns the path. Each rank has a host, and sends a part of each bucket to every other rank.

    `transfer` is the time of the whole gradient in ms, and `encoding` the share of it in a codec. `slow` maps
    ranks, and `slow_links` pairs of ranks, to factors of their time. Each computation is longer by a random
    share of up to `jitter`. Each step ends with `control_calls` collectives of 4 bytes, which take no time.
    """
    slow, slow_links = slow or {}, slow_links or {}
    generator, ids = random.Random(0), itertools.count()
    size, bucket_ms = GRADIENT_BYTES // buckets, transfer / buckets
    with open(name, "w") as file:

        def span(rank, category, name, start, end, **args):
            if has_steps or category not in ("step", "bucket", "exchange"):
                event = {
                    "ph": "X",
                    "pid": rank,
                    "tid": 0,
                    "cat": category,
                    "name": name,
                    "ts": 1e3 * start,
                    "dur": 1e3 * (end - start),
                }
                file.write(",\n" + json.dumps({**event, "args": args}))

        file.write(
            "[\n"
            + ",\n".join(
                json.dumps(
                    {
                        "ph": "M",
                        "name": "process_name",
                        "pid": rank,
                        "args": {"rank": rank, "host": f"{host}{rank}"},
                    }
                )
                for rank in range(ranks)
            )
        )
        now = 0
        for step in range(steps):
            begin = now
            computed = [
                COMPUTE_MS * slow.get(rank, 1) * (1 + jitter * generator.random() ** 2)
                for rank in range(ranks)
            ]
            for bucket in range(buckets):
                starts = [begin + time * (1 - BACKWARD * (1 - (bucket + 1) / buckets)) for time in computed]
                ready = max(now, *starts)
                now = ready + bucket_ms * max(slow_links.values(), default=1)
                for sender, receiver in itertools.permutations(range(ranks), 2):
                    message = {"bytes": size // ranks, "id": next(ids)}
                    span(sender, "message", "send", ready, ready, to=receiver, **message)
                    span(
                        receiver,
                        "message",
                        "receive",
                        starts[receiver],
                        ready + bucket_ms * slow_links.get((sender, receiver), 1),
                        **{"from": sender},
                        **message,
                    )
                for rank, start in enumerate(starts):
                    args = {
                        "bucket": bucket,
                        "step": step,
                        "bytes": size,
                        "buckets": buckets,
                        "codec": "topk" if encoding else "",
                    }
                    span(
                        rank,
                        "bucket",
                        "waiting for gradients",
                        begin + computed[rank] * (1 - BACKWARD),
                        start,
                        **args,
                    )
                    span(rank, "bucket", "in flight", start, now, **args)
                    span(
                        rank,
                        "collective",
                        "allreduce",
                        start,
                        now,
                        group=0,
                        sequence=step * buckets + bucket,
                        ranks=ranks,
                        bytes=size,
                    )
                    if encoding:
                        span(rank, "phase", "encode", ready, ready + encoding * bucket_ms)
            for rank, time in enumerate(computed):
                span(rank, "step", "gradient", begin, begin + time, step=step)
                span(rank, "step", "synchronize", begin + time, now, step=step)
                span(rank, "exchange", "exchange", begin + time, now, step=step, method=method)
                for call in range(control_calls):
                    span(
                        rank,
                        "collective",
                        "allreduce",
                        now,
                        now,
                        group=1,
                        sequence=step * control_calls + call,
                        ranks=ranks,
                        bytes=4,
                    )
        file.write("\n]\n")
    return Path(name)
