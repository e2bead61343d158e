"""`tutti report`: its findings on traces with known times, its plots, its errors, and real output
of the program."""

import base64
import heapq
import itertools
import json
import random
import re
import subprocess
from pathlib import Path
from xml.etree import ElementTree

import pytest
from programs import ROOT, TUTTI
from simulated import allreduce, message_spans, step_spans, write_spans, write_trace
from tutti_report.command import main
from tutti_report.inputs import analyze
from tutti_report.page import findings_html

BENCH = (
    "bytes,count,type,op,median_us,p1_us,p99_us,algbw_GBps,busbw_GBps,wrong,in_place_us,mpi_us,mpi_ratio,"
    "limit_us\n"
)
SUMMARY = '{"event":"summary","ranks":4}\n'
COMPARE = (
    "options;ranks;link;pace;method;seed;step;samples;seconds;sent_bytes;step_ms;exposed_ms;accuracy;peak_MB;"
    "chosen;loss\n"
)


def written(name, text):
    Path(name).parent.mkdir(exist_ok=True)
    Path(name).write_text(text)
    return Path(name)


def titles(*paths):
    return [finding.title for finding in analyze(paths).findings]


def seconds_lost(spans, ranks):
    """Maps the titles of the findings, up to their colon, to the seconds that they cost."""
    return {
        finding.title.partition(":")[0]: finding.seconds
        for finding in analyze([write_spans("trace.json", ranks, spans)]).findings
    }


def curves(report, title):
    chart = next(chart for section in report.sections for chart in section.charts if chart.title == title)
    return {curve.label: curve for curve in chart.curves}


def epoch(number, **fields):
    return (
        json.dumps(
            {
                "event": "epoch",
                "epoch": number,
                "step": 10 * number,
                "train_loss": 1 / number,
                "test_loss": 1,
                "seconds": 2,
                "steps": 10,
                "sent_bytes": 3e6,
                "communication_fraction": 0.1,
                **fields,
            }
        )
        + "\n"
    )


def tutti(*words):
    return subprocess.run([TUTTI, *words], stdout=subprocess.PIPE, text=True, check=True, timeout=120).stdout


# Without a cause, a step computes for 100 ms, 60 of them in the backward pass, and its 8 buckets
# need 5 ms each.
@pytest.mark.parametrize(
    "cause, title, cost",
    [
        (dict(slow={3: 2}), "Rank 3 on node3 is slow: it was last in 100 % of the steps", 100 / 205),
        (dict(slow={1: 2, 2: 2}), "Ranks 1 and 2 on node1 and node2 are slow", 100 / 205),
        (dict(slow={1: 2, 2: 2.1}), "Ranks 1 and 2 on node1 and node2 are slow", 110 / 215),
        (dict(slow={0: 2}, ranks=2), "Rank 0 on node0 is slow", 100 / 205),
        (dict(slow={3: 2}, has_steps=False, buckets=1, transfer=2), "Rank 3 on node3 is slow", 100 / 202),
        (dict(slow_links={(1, 2): 10}), "The link from node1 to node2 is slow", 0.7),
        (dict(slow_links={(1, 2): 10, (2, 1): 10}), "The link between node1 and node2 is slow", 0.7),
        (
            dict(slow_links={pair: 10 for other in (0, 1, 3) for pair in ((2, other), (other, 2))}),
            "The link of node2 is slow",
            0.7,
        ),
        (dict(buckets=1), "Buckets are too large", 40 / 140),
        (dict(transfer=400), "78 % of a step waits for the network", 0.78),
        (dict(buckets=1, transfer=400), "80 % of a step waits for the network", 340 / 500),
        (dict(transfer=400, encoding=0.9), "Encoding and decoding take", 0.78),
        (dict(jitter=6), "The slowest rank varies", 0.35),
    ],
)
def test_the_first_finding_names_the_cause(cause, title, cost):
    first = analyze([write_trace("trace.json", **cause)]).findings[0]
    assert first.title.startswith(title) and first.cost == pytest.approx(cost, abs=0.06)


@pytest.mark.parametrize(
    "harmless",
    [
        {},
        dict(jitter=0.3),
        dict(ranks=1),
        dict(slow={3: 1.08}),
        dict(buckets=1, transfer=5),
        dict(slow_links={(1, 2): 5}, transfer=4),
        dict(has_steps=False, buckets=1, transfer=5),
    ],
)
def test_what_costs_little_is_no_finding(harmless):
    assert titles(write_trace("trace.json", **harmless)) == []


def test_two_causes_are_ranked_by_their_cost():
    assert [title[:7] for title in titles(write_trace("a.json", buckets=1, slow={3: 2}))] == [
        "Rank 3 ",
        "Buckets",
    ]
    assert [title[:7] for title in titles(write_trace("b.json", buckets=1, slow={3: 1.25}))] == [
        "Buckets",
        "Rank 3 ",
    ]


def test_a_trace_may_be_cut_anywhere_and_a_failure_comes_first():
    text = write_trace("trace.json", slow={3: 2}).read_text()
    for length in random.Random(1).sample(range(len(text) // 2, len(text)), 5):
        assert titles(written("cut.json", text[:length]))[0].startswith("Rank 3 on node3 is slow")
    failed = text.replace('"sequence": 40,', '"sequence": 40, "error": "rank 2 has left",', 1)
    assert [title[:26] for title in titles(written("failed.json", failed))] == [
        "The collective allreduce h",
        "Rank 3 on node3 is slow: i",
    ]


def test_a_run_adds_up_its_epochs_and_forgets_those_that_were_repeated():
    written(
        "run/metrics.jsonl",
        epoch(1) + epoch(2, seconds=50) + epoch(3) + epoch(2) + epoch(3) + SUMMARY + '{"event":"ep',
    )
    report = analyze([Path("run")])
    for name, xs in (("steps", [10, 20, 30]), ("seconds", [2, 4, 6]), ("bytes", [3, 6, 9])):
        assert curves(report, f"Loss against {name}")["training"].points == list(zip(xs, [1, 1 / 2, 1 / 3]))
    assert report.findings == []


def test_findings_of_a_run_and_its_trace():
    times = {"seconds": 2.05, "communication_fraction": 105 / 205}
    run = written("run/metrics.jsonl", epoch(1, **times) + epoch(2, **times) + SUMMARY)
    assert titles(run) == ["Rank 0 waits for communication or for other ranks in 51 % of a step"]
    assert titles(run)[0] in titles(run, write_trace("other.json", slow={3: 2.02}))
    assert titles(run, write_trace("trace.json", slow={3: 2})) == [
        "Rank 3 on node3 is slow: it was last in 100 % of the steps"
    ]
    assert "Nothing stands out" not in findings_html(analyze([run, Path("trace.json")]))
    assert "Nothing stands out in good.json" in findings_html(
        analyze([Path("trace.json"), write_trace("good.json")])
    )
    assert titles(written("nan/metrics.jsonl", epoch(1, train_loss=None))) == ["The model does not learn"]


def finished(name, **fields):
    return written(f"{name}/metrics.jsonl", epoch(1, **fields) + SUMMARY)


def test_several_runs_open_with_their_comparison_and_share_their_findings(capsys):
    runs = [
        finished(name, test_accuracy=accuracy, seconds=seconds, communication_fraction=waiting)
        for name, accuracy, seconds, waiting in [
            ("dense", 0.86, 9, 0.8),
            ("int8", 0.85, 4, 0.5),
            ("topk", 0.805, 2, 0.3),
            ("local", 0.855, 5, 0.1),
        ]
    ]
    assert main(list(map(str, runs))) == 0
    lines = capsys.readouterr().out.splitlines()
    assert re.match("Comparison of the runs. The run int8 is the fastest .* topk lost 5.5 points", lines[0])
    assert lines[3].split()[:5] == ["int8", "85.00", "%", "1", "4"]
    assert [line for line in lines if re.match(r"\d\. ", line)] == [
        "1. topk: Compared with dense, topk lost 5.5 points of test accuracy",
        "2. dense, int8 and topk: Rank 0 waits for communication or for other ranks in 30 to 80 % of a step",
    ]
    page = Path("report.html").read_text()
    assert page.index("<th>test accuracy") < page.index("Findings") and "Nothing stands out in local." in page


@pytest.mark.parametrize(
    "fields, text",
    [
        (dict(test_loss=1.05, seconds=1), "The run b is the fastest"),
        (dict(test_loss=1.5, seconds=1), "b ended with a test loss of 1.5 instead of 1."),
        (dict(test_loss=None, train_loss=None), "unfinished or diverged: b."),
        (dict(test_accuracy=0.5), "only some of them classify"),
    ],
)
def test_runs_without_an_accuracy_are_compared_by_their_loss(fields, text):
    assert text in analyze([finished("a"), finished("b", **fields)]).answers[0].text


def test_findings_about_different_ranks_are_not_merged():
    causes = dict(a={3: 2}, b={1: 2}, c={3: 3})
    report = analyze([write_trace(name, slow=slow) for name, slow in causes.items()])
    assert [finding.sources for finding in report.findings] == [["c", "a"], ["b"]]


def test_a_full_standard_output_is_an_error():
    with open("/dev/full", "w") as full:
        result = subprocess.run(
            [TUTTI, "report", finished("a")], stdout=full, stderr=subprocess.PIPE, text=True
        )
    assert result.returncode == 1 and re.fullmatch(
        ".*: cannot write to the standard output: .*\n", result.stderr
    )


def test_names_send_no_codes_to_the_terminal(capsys):
    name = "a\x1b[2Jb"
    assert main([name]) == 2
    assert main([str(written(f"{name}/metrics.jsonl", "")), "--output", f"{name}.html"]) == 0
    text = "".join(capsys.readouterr())
    assert "\x1b" not in text and "'a?[2Jb'" in text and "wrote a?[2Jb.html" in text


def test_a_run_matches_its_trace_on_a_busy_host():
    times = {"seconds": 2.049, "communication_fraction": 105 / 205}
    run = written("run/metrics.jsonl", epoch(1, **times) + epoch(2, **times) + SUMMARY)
    assert titles(run, write_trace("trace.json", slow={3: 2})) == [
        "Rank 3 on node3 is slow: it was last in 100 % of the steps"
    ]


def test_a_delay_counts_once_for_all_buckets_of_ddp():
    # Rank 1 begins each step of 150 ms with a delay of 25 ms.
    # Both ranks need 20 ms for each bucket, and rank 0 queues its own.
    spans = []
    for sequence in range(120):
        step, bucket = divmod(sequence, 6)
        late = 150 * step + 50 + 20 * bucket
        spans += [
            allreduce(0, late - (19.7 if bucket else 25), late + 0.1, sequence),
            allreduce(1, late, late + 0.1, sequence),
        ]
    [finding] = analyze([write_spans("ddp.json", [0, 1], spans)]).findings
    assert finding.title.startswith("Rank 1 on node is slow") and finding.cost == pytest.approx(
        25 / 150, abs=0.01
    )


@pytest.mark.parametrize("options", [["--eval-interval", "0"], ["--eval-interval", "2"], ["--sync", "async"]])
def test_the_time_of_a_step_is_right_for_any_interval_of_tests_and_after_resuming(options):
    train = ["train", "--ranks", "2", "--lr-schedule", "constant", "--output-dir", "run", *options]
    tutti(*train, "--steps", "100", "--checkpoint-interval", "60")
    whole = analyze([Path("run")])
    [checkpoint] = Path("run").glob("*60*.tutti")
    tutti("train", "--ranks", "2", "--resume", checkpoint, "--output-dir", "rest")
    for report, folder, steps in ((whole, "run", 100), (analyze([Path("rest")]), "rest", 40)):
        events = map(json.loads, Path(folder, "metrics.jsonl").read_text().splitlines())
        [table] = report.sections[0].tables
        expected = 1e3 * sum(event["seconds"] for event in events if event["event"] == "epoch") / steps
        assert float(table.rows[0][table.header.index("ms per step")]) == pytest.approx(expected, rel=0.01)


def lockstep(delays, ranks=3, steps=80, marks_steps=True):
    """Returns the spans of steps of 30 ms, each with 2 ms of messages in a ring.

    delays(rank, step) returns None, or a cause and its ms.
    """
    spans, now = [], 0
    for step in range(steps):
        delay = [dict(filter(None, [delays(rank, step)])) for rank in range(ranks)]
        starts = [now + own.get("absence", 0) for own in delay]
        arrivals = [start + 30 + own.get("stall", 0) for start, own in zip(starts, delay)]
        ready = max(arrivals)
        now = ready + 2 + max(own.get("freeze", 0) for own in delay)
        for rank, own in enumerate(delay):
            spans += [
                allreduce(rank, arrivals[rank], now, step, ranks=ranks),
                *step_spans(rank, starts[rank], arrivals[rank], now, step) * marks_steps,
            ]
            spans += message_spans(
                (rank - 1) % ranks, rank, ready, ready + 2 + own.get("freeze", 0), 64 << 10, step
            )
            spans += (
                [(rank, "pause", "frozen", ready + 50, ready + own["freeze"], {})] if "freeze" in own else []
            )
    return spans


@pytest.mark.parametrize("marks_steps", [True, False])
@pytest.mark.parametrize(
    "cause, every, title",
    [
        ("stall", 10, "stalled 8 times, for up to 1 s"),
        ("stall", 80, "stalled once, for 1 s"),
        ("absence", 10, "stalled 8 times"),
        ("freeze", 10, "froze 8 times"),
        ("freeze", 80, "froze once"),
    ],
)
def test_rare_delays_are_blamed_on_their_rank_and_not_on_the_network(cause, every, title, marks_steps):
    spans = lockstep(
        lambda rank, step: (cause, 1000) if rank == 2 and step % every == 5 else None, marks_steps=marks_steps
    )
    [finding] = analyze([write_spans("trace.json", range(3), spans)]).findings
    assert finding.title.startswith(f"Rank 2 on node {title}") and finding.seconds == pytest.approx(
        80 / every, rel=0.07
    )


@pytest.mark.parametrize(
    "delays, expected",
    [
        (lambda rank, step: ("stall", 1000) if step % 10 == 5 else None, []),
        (lambda rank, step: ("absence", 1000) if step % 10 == 5 else None, []),
        (lambda rank, step: ("stall", 150) if (rank, step) == (1, 40) else None, []),
        (
            lambda rank, step: ("stall", 500) if step % 30 == 10 * rank + 5 else None,
            ["Ranks 0, 1 and 2 on node stalled 8 times"],
        ),
        (lambda rank, step: ("stall", 200) if rank == 0 else None, ["Rank 0 on node is slow"]),
        (
            lambda rank, step: (
                ("stall", 30) if rank == 0 else ("stall", 3030) if (rank, step) == (1, 9) else None
            ),
            ["Rank 1 on node stalled once", "Rank 0 on node is slow"],
        ),
    ],
    ids=["all stall", "all evaluate", "short", "in turns", "steady", "both"],
)
def test_stalls_count_by_the_time_that_others_wait(delays, expected):
    found = titles(write_spans("trace.json", range(3), lockstep(delays)))
    assert len(found) == len(expected) and all(map(str.startswith, found, expected)), found


@pytest.mark.parametrize("jitter", [0, 5])
@pytest.mark.parametrize("ranks", [2, 5])
@pytest.mark.parametrize(
    "first, last, lag", [(48, 79, 30), (20, 49, 30), (1, 29, 30), (10, 79, 30), (30, 39, 200), (20, 79, 200)]
)
def test_a_rank_that_is_slow_in_a_part_of_the_run_is_named_with_these_steps(first, last, lag, ranks, jitter):
    """Consecutive slow steps are one slowdown, even if each is long enough to be a stall."""
    noise = random.Random(1)
    spans = lockstep(
        lambda rank, step: ("stall", noise.uniform(0, jitter) + lag * (rank == 1 and first <= step <= last)),
        ranks=ranks,
    )
    [finding] = analyze([write_spans("trace.json", range(ranks), spans)]).findings
    assert (
        finding.title
        == f"Rank 1 on node is slow in steps {first} to {last}: it was last in 100 % of these steps"
    )
    assert finding.seconds == pytest.approx((last - first + 1) * lag / 1000, rel=0.1)
    if (first, jitter) == (48, 0):
        assert (
            "computes for 60 ms in a step, and the other ranks for 30 ms" in finding.evidence
            and "begins 1.5 s into" in finding.evidence
        )


@pytest.mark.parametrize(
    "delays, expected",
    [
        (
            lambda rank, step: ("stall", 30) if rank > 2 and step >= 40 else None,
            ["Ranks 3 and 4 on node are slow in steps 40 to 79:"],
        ),
        (
            lambda rank, step: ("stall", 30) if rank == 3 or (rank == 4 and step >= 40) else None,
            ["Ranks 3 and 4 on node are slow:"],
        ),
        (
            lambda rank, step: ("stall", 3000 if step == 9 else 60 * (step >= 40)) if rank == 1 else None,
            ["Rank 1 on node stalled once", "Rank 1 on node is slow in steps 40 to 79:"],
        ),
        (
            lambda rank, step: ("stall", 30) if rank == 1 and step // 20 % 2 else None,
            ["Rank 1 on node is slow in steps 20 to 39 and 60 to 79:"],
        ),
        (
            lambda rank, step: ("stall", 300) if rank == 1 and step >= 40 and step % 3 == 0 else None,
            ["Rank 1 on node stalled 13 times"],
        ),
        (
            lambda rank, step: ("stall", 300) if rank == 1 and 40 <= step < 44 else None,
            ["Rank 1 on node stalled 4 times"],
        ),
        (
            lambda rank, step: ("freeze", 300) if rank == 1 and 40 <= step < 60 else None,
            ["Rank 1 on node froze 20 times"],
        ),
        (lambda rank, step: ("stall", 60) if step >= 40 else None, []),
    ],
    ids=["two ranks", "one always", "with a stall", "twice", "late stalls", "short", "freezes", "all"],
)
def test_steps_are_named_only_for_steady_slowdowns(delays, expected):
    found = titles(write_spans("trace.json", range(5), lockstep(delays, ranks=5)))
    assert len(found) == len(expected) and all(map(str.startswith, found, expected)), found


@pytest.mark.parametrize("ranks", [2, 4])
@pytest.mark.parametrize(
    "lag, expected",
    [
        (lambda rank, step: (rank == 1) * (60 if step < 12 else 10), {"Rank 1 on node is slow": 3.54}),
        (
            lambda rank, step: (rank == 1) * (200 if step < 12 else 2),
            {"Rank 1 on node is slow in steps 1 to 11": 2.2},
        ),
        (
            lambda rank, step: 30 * (rank == 1 and (30 <= step < 90 or 250 <= step < 280)),
            {"Rank 1 on node is slow in steps 30 to 89 and 250 to 279": 2.7},
        ),
        (
            lambda rank, step: 200 * (rank == 1 and step // 20 % 3 == 1),
            {"Rank 1 on node is slow in 5 stretches between steps 20 and 279": 20},
        ),
        (
            lambda rank, step: 200 * (step // 20 == {0: 1, 1: 9}.get(rank)),
            {"Ranks 0 and 1 on node are slow in steps 20 to 39 and 180 to 199": 8},
        ),
        (
            lambda rank, step: 40 * (step // 20 == {0: 1, 1: 2}.get(rank)),
            {"Ranks 0 and 1 on node are slow in steps 20 to 59": 1.6},
        ),
        (
            lambda rank, step: (rank == 1) * (1000 if step % 25 == 5 else 200 * (step >= 200)),
            {
                "Rank 1 on node is slow in steps 200 to 299": 20,
                "Rank 1 on node stalled 12 times, for up to 1 s": 11.2,
            },
        ),
        (
            lambda rank, step: 200 * (rank == 1 and (20 <= step < 30 or 37 <= step < 47)),
            {"Rank 1 on node is slow in steps 20 to 29 and 37 to 46": 4},
        ),
    ],
    ids=[
        "always, most in the warm-up",
        "warm-up",
        "twice",
        "often",
        "in turn",
        "each below the threshold",
        "many stalls",
        "close together",
    ],
)
def test_the_named_steps_account_for_the_cost(lag, expected, ranks):
    spans = lockstep(lambda rank, step: ("stall", lag(rank, step)), ranks=ranks, steps=300)
    assert seconds_lost(spans, range(ranks)) == pytest.approx(expected, rel=0.01)


@pytest.mark.parametrize(
    "lag, expected",
    [
        (
            lambda rank, step: (rank == 1) * (25 if 30 <= step < 60 else -10),
            {"Rank 1 on node is slow in steps 30 to 59": 0.75},
        ),
        (
            lambda rank, step: 16 * (rank == 0 and 1 <= step < 21) + 9 * (rank > 0 and step // 8 == 2 + rank),
            {"Ranks 0, 1, 2, 3, 4 and 5 on node are slow in steps 1 to 20 and 24 to 63": 0.68},
        ),
        (
            lambda rank, step: 60 * (rank == 3 and step >= 50) + 1000 * (rank in (1, 2) and step == 20),
            {
                "Rank 3 on node is slow in steps 50 to 99": 3,
                "Ranks 1 and 2 on node stalled 2 times, for up to 1 s": 1,
            },
        ),
        (
            lambda rank, step: 90 * (rank == step % 6),
            {"Ranks 0, 1, 2, 3, 4 and 5 on node stalled 99 times, for up to 90 ms": 7.5},
        ),
    ],
    ids=["otherwise faster", "one costly and many cheap", "simultaneous stalls", "a stall in each step"],
)
def test_lost_time_is_counted_once_and_in_full(lag, expected):
    assert seconds_lost(
        lockstep(lambda rank, step: ("stall", lag(rank, step)), ranks=6, steps=100), range(6)
    ) == pytest.approx(expected, rel=0.01)


@pytest.mark.parametrize("ranks, steps", [(2, 40), (4, 30), (4, 100)])
def test_heavy_jitter_has_no_slowdowns(ranks, steps):
    for seed in range(20):
        noise = random.Random(seed)
        spans = lockstep(
            lambda rank, step, noise=noise: ("stall", 30 * noise.lognormvariate(0, 0.7) - 30),
            ranks=ranks,
            steps=steps,
        )
        assert not [
            title
            for title in titles(write_spans("trace.json", range(ranks), spans))
            if " slow " in title or " slow:" in title
        ], seed


def elastic(generations, lag, period=1):
    """Returns the spans of steps of 30 ms plus lag(pid, step), with an exchange of 2 ms in each period.

    A generation is (steps, pids).
    """
    spans, now = [], {}
    for group, (steps, pids) in enumerate(generations):
        now = dict.fromkeys(pids, max(now.values(), default=0))
        for step in steps:
            arrivals = {pid: now[pid] + 30 + lag(pid, step) for pid in pids}
            for pid, arrival in arrivals.items():
                end = max(arrivals.values()) + 2 if (step + 1) % period == 0 else arrival + 0.01
                spans += step_spans(pid, now[pid], arrival, end, step, group=group)
                now[pid] = end
    return spans


@pytest.mark.parametrize("period", [1, 16])
def test_a_slowdown_costs_what_the_remaining_members_wait(period):
    """With local SGD, they wait for the last slow steps only at the next exchange."""
    spans = elastic(
        [(range(48), range(4)), (range(48, 128), range(2))],
        lambda pid, step: 60 * (pid == 1 and 70 <= step < 90),
        period,
    )
    assert seconds_lost(spans, range(4)) == pytest.approx(
        {"Rank 1 on node is slow in steps 70 to 89": 1.2}, rel=0.01
    )


@pytest.mark.parametrize(
    "generations, lag, seconds",
    [
        ([(range(21), range(4)), (range(21, 1000), range(3))], lambda pid, step: 270 * (pid == 3), 20 * 0.27),
        (
            [(range(50), range(4)), (range(50, 100), range(2))],
            lambda pid, step: 300 * (pid == 1 and step >= 50),
            50 * 0.3,
        ),
    ],
    ids=["the slow member leaves early", "the fast members leave early"],
)
def test_a_cost_is_a_share_of_the_whole_elastic_run(generations, lag, seconds):
    [finding] = analyze([write_spans("trace.json", range(4), elastic(generations, lag))]).findings
    total = 0.032 * generations[-1][0][-1] + seconds
    assert (finding.seconds, finding.cost) == pytest.approx((seconds, seconds / total), rel=0.01)


def test_two_slow_processes_with_the_same_rank_are_told_apart():
    spans = elastic(
        [(range(50), [0, 1, 2]), (range(50, 100), [0, 2, 3])],
        lambda pid, step: 60 * (pid in (1, 3) and step % 50 > 20),
    )
    assert list(seconds_lost(spans, [0, 1, 2, 1])) == [
        "Ranks 1 and 1 (process 2) on node are slow in steps 21 to 49 and 71 to 99"
    ]


def test_a_trace_whose_only_collective_has_a_freeze_is_read():
    assert " slow" not in str(
        seconds_lost(
            [allreduce(0, 0, 500, 0), allreduce(1, 0, 500, 0), (1, "pause", "frozen", 100, 400, {})], range(2)
        )
    )


@pytest.mark.parametrize(
    "cause, title", [("absence", "stalled at checkpoints 8 times"), ("stall", "stalled 8 times")]
)
def test_a_slow_checkpoint_is_told_from_a_slow_gradient_before_it(cause, title):
    spans = lockstep(lambda rank, step: (cause, 1000) if rank == 0 and step % 10 == 5 else None)
    ends = [
        end
        for pid, _, name, _, end, args in spans
        if (pid, name) == (0, "synchronize") and args["step"] % 10 == (4 if cause == "absence" else 5)
    ]
    spans += [(0, "pause", "checkpoint", end, end, {}) for end in ends]
    assert titles(write_spans("trace.json", range(3), spans)) == [f"Rank 0 on node {title}, for up to 1 s"]


@pytest.mark.parametrize(
    "saver, after, title",
    [(0, 1, "stalled at checkpoints 8 times"), (1, 1, "stalled 8 times"), (0, 1025, "stalled 8 times")],
)
def test_a_checkpoint_within_the_gradient_as_in_pytorch(saver, after, title):
    spans = lockstep(lambda rank, step: ("stall", 1000) if rank == 0 and step % 10 == 5 else None)
    starts = [
        start + after
        for pid, _, name, start, _, args in spans
        if (pid, name) == (0, "gradient") and args["step"] % 10 == 5
    ]
    spans += [(saver, "pause", "checkpoint", start, start, {}) for start in starts]
    assert titles(write_spans("trace.json", range(3), spans)) == [f"Rank 0 on node {title}, for up to 1 s"]


def test_the_plots_over_time_keep_a_single_stall_and_mark_events():
    spans = lockstep(lambda rank, step: ("freeze", 1000) if (rank, step) == (1, 501) else None, steps=1000)
    spans += [(rank, "pause", "checkpoint", 8032 + rank, 8040, {}) for rank in range(3)]
    spans += [
        (0, "exchange", "exchange", 32 * step + 32, 32 * step + 33, {"step": step, "method": "local"})
        for step in (100, 200)
    ]
    report = analyze([write_spans("trace.json", range(3), spans)])
    work, waiting = curves(report, "Work over the run"), curves(report, "Waiting over the run")
    assert len(work["rank 1 on node"].points) <= 201 and max(
        work["rank 1 on node"].points, key=lambda point: point[1]
    ) == (16, 980)
    assert [max(y for _, y in curve.points) for curve in waiting.values()] == [1002, 52, 1002]
    assert report.sections[0].charts[0].marks == {
        "exchange": [3.2, 6.4],
        "checkpoint": [8],
        "a process freezes": [16.08],
    }
    assert [curve.width for curve in waiting.values()] == pytest.approx([2.1, 1.4, 0.7])
    assert next(
        chart for chart in report.sections[0].charts if chart.title == "A typical step"
    ).caption.startswith("Step 199, ")


@pytest.mark.parametrize(
    "options, ratio", [([], 1), (["--algorithm", "recursive_doubling"], 4 / 3), (["--codec", "int8"], 0.26)]
)
def test_the_bytes_of_a_real_job_are_shown_beside_their_minimum(options, ratio):
    tutti(
        "train",
        *"--ranks 4 --model 512,512 --steps 20 --emulate-link 10gbit --trace trace.json".split(),
        *options,
    )
    table = analyze([Path("trace.json")]).sections[0].tables[0]
    assert table.rows[0][0] == "4 ranks" and float(table.rows[0][3]) == pytest.approx(ratio, abs=0.06)


def test_the_minimum_of_bytes_leaves_out_what_only_a_codec_needs():
    spans = lockstep(lambda rank, step: None, steps=10) + [
        allreduce(rank, 320, 321, 10, ranks=3, tensor="codec state") for rank in range(3)
    ]
    [row] = analyze([write_spans("trace.json", range(3), spans)]).sections[0].tables[0].rows
    assert row[2] == "40 MiB"  # 10 allreduces of 1 MiB, which two of three ranks must send and receive


def test_a_run_without_a_summary_has_not_finished():
    unfinished = ["The run has not finished: it has failed, or is still running"]
    assert titles(written("crashed/metrics.jsonl", epoch(1))) == unfinished
    assert titles(written("resumed/metrics.jsonl", epoch(1) + SUMMARY + epoch(2))) == unfinished
    written("diverged/steps.jsonl", '{"step":1,"loss":inf}\n{"step":2,"loss":-nan}\n')
    for path in (written("diverged/metrics.jsonl", ""), Path("diverged")):
        report = analyze([path, written("good/metrics.jsonl", epoch(1) + SUMMARY)])
        assert [(finding.source, finding.title) for finding in report.findings] == [("diverged", *unfinished)]
        assert [row[0] for row in report.sections[0].tables[0].rows] == ["good"]


def test_a_rank_whose_events_end_early_is_named():
    spans = [
        allreduce(pid, 10 * call, 10 * call + 1, call)
        for pid, calls in enumerate((20, 12))
        for call in range(calls)
    ]
    [finding] = analyze([write_spans("trace.json", [0, 1], spans)]).findings
    assert (
        finding.title == "The events of rank 1 on node end before those of the other ranks"
        and "8 more" in finding.evidence
    )


@pytest.mark.parametrize("calls, expected", [(42, "The job has not finished"), (12, "The events of rank 1")])
def test_no_rank_is_blamed_for_the_events_that_every_killed_process_loses(calls, expected):
    spans = [
        allreduce(pid, 10 * call, 10 * call + 1, call)
        for pid, count in enumerate((50, calls))
        for call in range(count)
    ]
    [title] = titles(
        write_spans(
            "trace.json", [0, 1], spans, [(pid, "tutti_group_created", {"group": 0}) for pid in (0, 1)]
        )
    )
    assert title.startswith(expected)


@pytest.mark.parametrize("group", [0, 1], ids=["shared group", "own group"])
def test_a_collective_of_the_program_does_not_hide_a_slow_rank(group):
    # Ranks compute for 10 and 40 ms, and then average their loss. An early bucket is in flight meanwhile.
    spans = []
    for step, (pid, work) in itertools.product(range(20), enumerate((10, 40))):
        begin = 42 * step
        spans += [
            *step_spans(pid, begin, begin + 41, begin + 42, step),
            allreduce(pid, begin + work / 2, begin + 41.5, 2 * step, tensor="gradients"),
            allreduce(pid, begin + work, begin + 40.5, 2 * step + 1, tensor="loss", group=group),
        ]
    [finding] = analyze([write_spans("trace.json", [0, 1], spans)]).findings
    assert (
        finding.title == "Rank 1 on node is slow: it was last in 100 % of the steps"
        and finding.cost == pytest.approx(30 / 42)
    )
    assert "In your own program, pass the method to `tutti_torch.synchronize()`" in finding.advice


@pytest.mark.parametrize(
    "batches, expected",
    [(40, ["Rank 1 on node ran out of data while other ranks trained"]), (95, []), (100, [])],
)
def test_a_rank_without_data_does_not_wait_for_the_network(batches, expected):
    spans = []
    for pid, count in enumerate((100, batches)):
        spans += [
            span
            for step in range(count)
            for span in step_spans(pid, 10 * step, 10 * step + 9.9, 10 * step + 10, step)
        ]
        spans += step_spans(pid, 10 * count, 10 * count, 1000, count, has_data=False)
    report = analyze([write_spans("trace.json", [0, 1], spans)])
    assert [
        finding.title for finding in report.findings
    ] == expected and "99 steps of 10 ms" in report.sections[0].notes[0]


@pytest.mark.parametrize(
    "second_group, starts, expected",
    [
        (1, (0, 600), "59 steps of 20 ms"),
        (0, (0, 600), "59 steps of 20 ms"),
        (1, (0, 10), "29 steps of 20 ms"),
    ],
    ids=["after", "same group", "in turns"],
)
def test_the_steps_of_two_synchronizers_are_not_added_up(second_group, starts, expected):
    spans = [
        span
        for pid in (0, 1)
        for group, first in zip((0, second_group), starts)
        for step in range(30)
        for span in step_spans(
            pid, first + 20 * step, first + 20 * step + 19, first + 20 * step + 20, step, group=group
        )
    ]
    assert expected in analyze([write_spans("trace.json", [0, 1], spans)]).sections[0].notes[0]


def test_a_program_that_only_sends_is_not_judged_by_its_start():
    spans = [allreduce(pid, 0, 1, 0) for pid in (0, 1)]
    spans += [
        span for number in range(40) for span in message_spans(0, 1, 50 * number, 50 * number + 50, 4, number)
    ]
    report = analyze([write_spans("trace.json", [0, 1], spans)])
    assert (
        not report.findings
        and "1 collective in 2 s" in report.sections[0].notes[0]
        and "point-to-point" in report.sections[0].notes[1]
    )


UNFINISHED = "The job has not finished: it was killed or aborted, has crashed, or is still running"


@pytest.mark.parametrize(
    "destroyed, statuses, expected",
    [
        ([], {}, [UNFINISHED]),
        ([1], {}, [UNFINISHED]),
        ([0, 1], {}, []),  # workers of multiprocessing end by os._exit()
        ([], {0: 0, 1: 75}, []),
        ([], {0: 0}, []),  # rank 1 has outlived the collector
        ([], {1: 1}, ["Rank 1 on node exited with status 1"]),
        ([0, 1], {0: 3, 1: 3}, ["Rank 0 on node and rank 1 on node exited with status 3"]),
    ],
)
def test_how_a_job_ends_whose_collectives_have_all_completed(destroyed, statuses, expected):
    spans = [allreduce(pid, 10 * call, 10 * call + 1, call) for pid in (0, 1) for call in range(20)]
    metadata = [
        (pid, f"tutti_group_{what}", {"group": group})
        for what, groups in (("created", [0, 1]), ("destroyed", destroyed))
        for group in groups
        for pid in (0, 1)
    ]
    metadata += [(pid, "tutti_exit", {"status": status}) for pid, status in statuses.items()]
    assert titles(write_spans("trace.json", [0, 1], spans, metadata)) == expected


@pytest.mark.parametrize("statuses, expected", [({0: 0}, []), ({0: 0, 1: 1}, []), ({1: 75}, [UNFINISHED])])
def test_only_the_last_generation_tells_how_an_elastic_run_has_ended(statuses, expected):
    spans = [allreduce(0, 0, 1, 0), allreduce(1, 0, 1, 0), allreduce(0, 100, 101, 0, group=1, ranks=1)]
    metadata = [(pid, "tutti_group_created", {"group": group}) for pid, group in ((0, 0), (1, 0), (0, 1))]
    metadata += [(pid, "tutti_exit", {"status": status}) for pid, status in statuses.items()]
    assert titles(write_spans("trace.json", [0, 1], spans, metadata)) == expected


def test_the_exit_of_a_rank_outside_of_a_split_group_counts():
    spans = [allreduce(0, 0, 1, 0), allreduce(1, 0, 1, 0), allreduce(1, 100, 101, 0, group=1, ranks=1)]
    metadata = [(pid, "tutti_group_created", {"group": 0}) for pid in (0, 1)] + [
        (0, "tutti_exit", {"status": 3})
    ]
    assert titles(write_spans("trace.json", [0, 1], spans, metadata)) == [
        "Rank 0 on node exited with status 3"
    ]


@pytest.mark.parametrize(
    "job, advised, not_advised",
    [
        (dict(control_calls=20), "--codec int8", "latency"),
        (dict(buckets=256, steps=2, ranks=2), "at most 32 KiB, so latency", "quarter"),
        (dict(encoding=0.01), "--sync local", "--codec topk"),
        (dict(method="local"), "--codec int8", "--sync local"),
    ],
)
def test_the_advice_on_the_network_fits_the_job(job, advised, not_advised):
    [finding] = analyze([write_trace("trace.json", **{"transfer": 400, "steps": 4, **job})]).findings
    assert advised in finding.advice and not_advised not in finding.advice


@pytest.mark.parametrize(
    "size, count, ms, plotted, is_slow",
    [
        (5 << 10, 200, 1.4, 2, False),
        (10 << 10, 200, 4, 3, False),
        (64 << 10, 5, 60, 2, False),
        (64 << 10, 20, 60, 3, True),
    ],
)
def test_a_link_is_judged_by_enough_long_messages(size, count, ms, plotted, is_slow):
    spans = [allreduce(pid, 0, 1200, 0, ranks=3) for pid in range(3)]
    for sender, (length, messages, time) in enumerate(
        [(size, count, ms), (64 << 10, 20, 6), (64 << 10, 20, 6)]
    ):
        for number in range(messages):
            spans += message_spans(
                sender, (sender + 1) % 3, number * time, (number + 1) * time, length, number
            )
    report = analyze([write_spans("trace.json", range(3), spans)])
    assert len(report.sections[0].charts[-1].values) == plotted
    assert (
        any("link from rank 0 to rank 1 is slow" in finding.title for finding in report.findings) == is_slow
    )


@pytest.mark.parametrize(
    "receivers, title",
    [((0, 3), "The uplink of b (node1 and node2) is slow"), ((0, 2, 3), "The link of node1 is slow")],
)
def test_a_slow_uplink_is_told_from_the_link_of_a_host(receivers, title):
    text = write_trace("trace.json", slow_links={(1, receiver): 10 for receiver in receivers}).read_text()
    for number, site in enumerate("abbc"):
        text = text.replace(f'"host": "node{number}"', f'"host": "node{number}", "site": "{site}"')
    assert titles(written("sites.json", text))[0].startswith(title)


def test_messages_that_queue_at_their_sender_make_no_link_slow():
    spans = [allreduce(pid, 0, 800, 0, ranks=8) for pid in range(8)]
    for sender, place, number in itertools.product(range(8), range(1, 8), range(10)):
        spans += message_spans(
            sender, (sender + place) % 8, 80 * number, 80 * number + 10 * place, 64 << 10, number
        )
    assert titles(write_spans("trace.json", range(8), spans)) == ["Collectives take 100 % of the time"]


def test_an_asynchronous_job_has_steps_of_the_job_and_a_slow_rank():
    # The job makes a step every 20 ms.
    # Ranks 0 and 1 compute two gradients in each, and rank 2 one in every second.
    spans = [
        span
        for pid, ms in enumerate((10, 10, 40))
        for start in range(0, 4000, ms)
        for span in step_spans(pid, start, start + 0.99 * ms, start + ms, start // 20)
    ]
    report = analyze([write_spans("trace.json", range(3), spans)])
    assert "199 steps of 20 ms" in report.sections[0].notes[0]
    [finding] = report.findings
    assert finding.title == "Rank 2 on node is slow: a gradient takes 39.6 ms, against 9.9 ms elsewhere"
    assert finding.cost == pytest.approx(0.75 / 3, abs=0.01)


def test_an_asynchronous_rank_that_slows_down_is_found_although_most_of_its_steps_are_fast():
    def gradients(pid, first, last, ms):
        return [
            span
            for start in range(first, last, ms)
            for span in step_spans(pid, start, start + 0.99 * ms, start + ms, start // 10)
        ]

    spans = (
        gradients(0, 0, 9000, 10)
        + gradients(1, 0, 9000, 10)
        + gradients(2, 0, 4000, 10)
        + gradients(2, 4000, 9000, 100)
    )
    [finding] = analyze([write_spans("trace.json", range(3), spans)]).findings
    assert (
        finding.title
        == "Rank 2 on node is slow in steps 400 to 890: a gradient takes 99 ms, against 9.9 ms elsewhere"
    )
    assert finding.cost == pytest.approx(0.9 * 5 / 9 / 3, abs=0.01)


@pytest.mark.parametrize(
    "ms, title, cost",
    [
        (lambda pid, now: (10 if now < 6000 else 30) * (1.2 if pid == 2 else 1), None, None),
        (
            lambda pid, now: (10 if now < 6000 else 30) * (4 if pid == 2 else 1),
            "Rank 2 on node is slow:",
            0.75 / 4,
        ),
        (
            lambda pid, now: 50 if now // 2500 == pid else 10,
            "Ranks 0, 1, 2 and 3 on node are slow in 4 stretches",
            0.8 / 4,
        ),
        (
            lambda pid, now: 1000 if pid == 1 and 2000 < now < 9000 else 10,
            "Rank 1 on node stalled 7 times",
            0.7 / 4,
        ),
        (
            lambda pid, now: 2000 if 0 <= now - 2000 * pid - 1000 < 10 else 10,
            "Ranks 0, 1, 2 and 3 on node stalled 4 times",
            0.8 / 4,
        ),
        (lambda pid, now: 300 if 0 <= now - 2000 * pid - 1000 < 10 else 10, None, None),
    ],
    ids=[
        "all slow down",
        "all slow down, and one is slower",
        "in turn",
        "few long gradients",
        "stalls in turn",
        "short stalls",
    ],
)
def test_an_asynchronous_rank_costs_only_its_own_time(ms, title, cost):
    """Four ranks compute for 10 s without waiting, and the job makes a step for every four gradients.

    A gradient takes ms(pid, start).
    """
    spans, starts = [], [(0, pid) for pid in range(4)]
    for count in itertools.takewhile(lambda _: starts[0][0] < 10_000, itertools.count()):
        start, pid = starts[0]
        end = start + ms(pid, start)
        spans += step_spans(pid, start, end, end + 0.01, count // 4)
        heapq.heapreplace(starts, (end + 0.01, pid))
    findings = analyze([write_spans("trace.json", range(4), spans)]).findings
    assert [(finding.title[: len(title or "")], finding.cost) for finding in findings] == (
        [(title, pytest.approx(cost, rel=0.1))] if title else []
    )


def test_an_elastic_job_that_has_recovered_has_not_failed():
    def generation(group, pids, start):
        return [
            allreduce(pid, start + 10 * call, start + 10 * call + 1, call, group=group)
            for pid in pids
            for call in range(10)
        ]

    # Process 1 is killed and loses its last events. Process 2 takes its rank.
    before = [*generation(0, [0, 1], 0)[:-3], allreduce(0, 100, 101, 10, error="rank 1 has exited")]
    assert titles(write_spans("failed.json", [0, 1], before)) == [
        "The collective allreduce has failed on rank 0 on node"
    ]
    report = analyze([write_spans("trace.json", [0, 1, 1], before + generation(1, [0, 2], 110))])
    [section] = report.sections
    assert (
        report.findings == []
        and section.notes[0].startswith("Up to 2 ranks")
        and "rank 1 has exited" in section.notes[1]
    )
    assert section.charts[0].rows == ["rank 0 on node", "rank 1 on node", "rank 1 (process 2) on node"]


@pytest.mark.parametrize(
    "pause, expected", [(50, []), (2000, ["Changes of workers paused the training once, for 2 s"])]
)
def test_an_elastic_run_is_judged_by_its_trace_and_long_pauses_count(pause, expected):
    spans = []
    for step in range(40):
        group, start = step // 20, 100 * step + pause * (step // 20)
        for pid in (0, 1 + group):
            spans += [
                *step_spans(pid, start, start + 90, start + 100, step, group=group),
                allreduce(pid, start + 90, start + 100, step, group=group),
            ]
    trace = write_spans(
        "trace.json", [0, 1, 1], spans, [(0, "tutti_group_created", {"group": group}) for group in (0, 1)]
    )
    run = written(
        "run/metrics.jsonl",
        epoch(4, steps=40, seconds=4 + pause / 1e3, communication_fraction=(400 + pause) / (4000 + pause))
        + SUMMARY,
    )
    report = analyze([run, trace])
    assert [(finding.title, finding.seconds) for finding in report.findings] == [
        (title, 2) for title in expected
    ]


def test_findings_of_a_benchmark():
    healthy = BENCH + "1024,,,,10,9,11,,0.1,0,,12,,\n2048,,,,10,9,11,,0.2,N/A,,,,\n"
    # The fastest calls show that this is noise.
    assert titles(written("good.csv", healthy + "4096,,,,100,10,900,,0.04,0,,,,\n")) == []
    assert titles(written("bad.csv", healthy + "4096,,,,100,90,110,,0.04,7,,50,,\n")) == [
        "Results are wrong at 4 KiB",
        "The bus bandwidth drops at 4 KiB",
        "MPI is faster than tutti at 4 KiB",
    ]


def test_each_data_type_of_a_benchmark_has_its_curve():
    report = analyze(
        [written("b.csv", BENCH + "1024,,f32,sum,10,9,11,,0.1,0,,,,\n2048,,bf16,sum,99,98,99,,0.02,0,,,,\n")]
    )
    assert (
        list(curves(report, "Time against size")) == ["b.csv f32, tutti", "b.csv bf16, tutti"]
        and report.findings == []
    )


def test_the_published_comparisons_are_read_although_some_have_no_steps_and_no_accuracy():
    report = analyze([ROOT / "docs/research/papers/results.csv"])
    section = next(section for section in report.sections if "narx" in section.notes[0])
    assert [chart.title for chart in section.charts] == ["Parts of a step on rank 0"]
    assert {row[-1] for row in section.tables[0].rows} == {"–"}


def test_a_comparison_recommends_the_fastest_method_that_keeps_the_accuracy():
    rows = [
        f";2;none;none;{method};1;{steps};640;{steps * ms / 1e3};1000;{ms};1;{accuracy};;;\n"
        for method, steps, ms, accuracy in (
            ("none", 10, 10, 0.95),
            ("--codec int8", 10, 5, 0.948),
            ("--codec topk", 10, 2, 0.9),
            ("--global-batch-size 16", 40, 4, 0.96),
        )
    ]
    assert titles(
        written("c.csv", COMPARE + "".join(rows) + ";2;none;none;--lr 9;1;;;;;;;diverged;;;\n")
    ) == [
        "The method `--lr 9` has diverged with 1 of 1 seed",
        "Training with `--codec int8` takes 50 % less time than with `none`",
    ]


@pytest.mark.parametrize(
    "text, message",
    [
        (None, "cannot read 'input': No such file"),
        ("\n", "'input' is empty"),
        ("\0\1binary", "expected the directory of a run, a trace"),
        ("[]", "has no steps and no collectives"),
        ('[\n{"ph":"X","ts":1}\n]', "input:2: the field 'dur' is missing"),
        ('[\n{"ph":\n{"ph":"M"}\n]', "input:2: expected one JSON object in each line"),
        ("[\n7,\n]", "input:2: unexpected value"),
        (epoch(1, seconds="long"), "input:1: unexpected value: seconds is 'long'"),
        ('{"collective": "allreduce", "rows": [', "input: unexpected value"),
        (BENCH, "has no rows"),
        (BENCH + "4,,,,nan,1,1,,1,0,,,,\n", "input:2: unexpected value: median_us is 'nan'"),
        (BENCH + "4,1\n", "input:2: 2 columns where 14 are expected"),
        (BENCH + "#\n4" + 15 * ",1" + "\n", "input:3: 16 columns where 14 are expected"),
        (BENCH + '4,"1\n5,1\n', "input:2: unexpected value: unexpected end of data"),
    ],
)
def test_bad_input_is_named(text, message, capsys):
    if text is not None:
        written("input", text)
    assert main(["input"]) == 2 and message in capsys.readouterr().err
    assert not Path("report.html").exists()


def test_names_are_escaped():
    name = '<script>"&$\\bad{$\x01'
    assert main([str(write_trace("_<img src=x>.json", slow={1: 2}, ranks=2, steps=2, host=name))]) == 0
    page = Path("report.html").read_text()
    assert "<script" not in page and "<img src=x" not in page and "&lt;script&gt;" in page
    pictures = [ElementTree.fromstring(base64.b64decode(data)) for data in re.findall('base64,([^"]+)', page)]
    assert len(pictures) == 5 and "$\\bad{$" in "".join(pictures[0].itertext())


def test_the_program_reports_on_its_own_output():
    train = [
        "train",
        "--ranks",
        "2",
        "--epochs",
        "2",
        "--global-batch-size",
        "256",
        "--emulate-link",
        "10gbit",
    ]
    tutti(*train, "--output-dir", "plain")
    tutti(
        *train,
        "--output-dir",
        "logged",
        "--log-steps",
        "--stragglers",
        "1ms:persistent=1x50",
        "--trace",
        "trace.json",
    )
    steps = [json.loads(line) for line in Path("logged/steps.jsonl").read_text().splitlines()]
    report = analyze([Path("plain"), Path("logged")])
    sent, seconds = curves(report, "Loss against bytes"), curves(report, "Loss against seconds")
    assert sent["plain, training"].points[-1][0] == pytest.approx(
        sum(step["sent_bytes"] for step in steps) / 1e6, rel=0.01
    )
    assert sent["logged, training"].points[-1][0] == pytest.approx(
        sum(step["sent_bytes"] for step in steps) / 1e6
    )
    assert seconds["logged, training"].points[-1][0] == pytest.approx(
        sum(step["step_ms"] for step in steps) / 1e3, rel=0.001
    )

    for name in ("json", "csv"):
        written(name, tutti("bench", "--ranks", "2", "-b", "4K", "-e", "8K", "-n", "2", "--format", name))
        assert [
            x for x, _ in curves(analyze([Path(name)]), "Bus bandwidth against size")["tutti"].points
        ] == [4096, 8192]

    output = tutti("report", "logged", "trace.json", "--output", "page.html", "--figures", "figures")
    assert re.search(r"trace.json: Rank 1 on \S+ is slow", output), output
    assert len(list(Path("figures").glob("*.svg"))) == Path("page.html").read_text().count("<img ") == 10


@pytest.mark.parametrize(("dropped", "found"), [(1, []), (5, ["Many exchanges were dropped"])])
def test_exchanges_are_counted_in_logs_and_traces(dropped, found):
    log = (
        epoch(1, exchanges=7, exchanges_due=8, exchanges_dropped=dropped) + '{"event":"summary","ranks":2}\n'
    )
    counts = {"step": 2, "method": "local", "due": 8, "made": 7, "dropped": dropped}
    spans = [*lockstep(lambda rank, step: None), (0, "exchange", "exchange", 96, 97, counts)]
    for path in written("metrics.jsonl", log), write_spans("trace.json", range(3), spans):
        assert f"8 due, 7 made, {dropped} dropped" in " ".join(analyze([path]).sections[0].notes)
        assert titles(path) == found
