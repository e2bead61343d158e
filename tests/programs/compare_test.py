"""Tests benchmarks/training/compare."""

import os
import re
from pathlib import Path

import pytest
from programs import (
    BENCHMARKS,
    SCRIPTS,
    TUTTI,
    Background,
    assert_line,
    csv_rows,
    run,
    text_of,
    write_program,
)

pytestmark = pytest.mark.mpi
COMPARE = BENCHMARKS / "training/compare"
HEADER = (
    "options;ranks;link;pace;method;seed;step;samples;seconds;sent_bytes;step_ms;exposed_ms;accuracy;peak_MB;"
    "chosen;loss"
)


def rows():
    return csv_rows("compare.csv", ";")


def runs():
    return list(dict.fromkeys((row["link"], row["method"], row["seed"]) for row in rows()))


@pytest.fixture
def fake_tutti(folder):
    """Returns the start of a command whose tutti has two epochs of 10 steps, of which step N takes N ms."""
    write_program(
        "tutti",
        r"""
        if [ -n "${HANG:-}" ]; then echo >started; exec sleep 600; fi
        while [ "$1" != --output-dir ]; do shift; done
        echo 'training digits (95 samples, 5 to test): global batch 10, 20 steps'
        for n in {1..20}; do
          if [ $n = 1 ] && [ -n "${STEP_0_MS:-}" ]; then echo '{"step":0,"step_ms":'$STEP_0_MS'}'; fi
          printf '{"step":%s,"loss":-nan,"step_ms":%s,"exposed_communication_ms":1,"sent_bytes":5}\n' $n $n
        done >"$2/steps.jsonl"
        printf '{"event":"epoch","step":%s,"test_accuracy":0.5}\n' 10 20 >"$2/metrics.jsonl" """,
    )
    return ["env", "TUTTI=./tutti", COMPARE, "--launcher", "env"]


def test_methods_run_in_turns_and_only_once(fake_tutti):
    command = [*fake_tutti, "--codecs", "dense int8", "--links", "none 100mbit", "--seeds", "1 2"]
    run(*command)
    assert runs() == [
        (link, method, seed)
        for seed in "12"
        for link in ("none", "100mbit")
        for method in ("none", "--codec int8")
    ]
    lines = text_of("compare.csv").splitlines(keepends=True)
    kept = [line for line in lines if not re.search(";none;none;--codec int8;2;|;100mbit;none;none;1;", line)]
    Path("compare.csv").write_text("".join(kept))
    run(*command)
    assert runs()[-2:] == [("100mbit", "none", "1"), ("none", "--codec int8", "2")]
    assert len(rows()) == 16


def test_totals_and_means_of_the_last_steps(fake_tutti):
    Path("compare.csv").touch()  # as mktemp leaves it
    run(*fake_tutti, "--seeds", 1)
    run(*fake_tutti, "--seeds", 1, "--last", 5)
    assert text_of("compare.csv").splitlines() == [
        HEADER,
        ";env;none;none;none;1;10;95;0.0550;50;5.5000;1.0000;0.5;;;",
        ";env;none;none;none;1;20;190;0.2100;100;10.5000;1.0000;0.5;;;",
        " (times of the last 5 steps);env;none;none;none;1;10;95;0.0550;50;8.0000;1.0000;0.5;;;",
        " (times of the last 5 steps);env;none;none;none;1;20;190;0.2100;100;18.0000;1.0000;0.5;;;",
    ]


def test_the_mean_includes_records_before_the_first_step_of_the_run(fake_tutti):
    run(*fake_tutti, "--seeds", 1, env={"STEP_0_MS": "90"})
    assert (rows()[-1]["seconds"], rows()[-1]["step_ms"]) == ("0.3000", "15.0000")


def test_speed_is_compared_for_the_same_samples():
    Path("compare.csv").write_text(f"""{HEADER}
-;2;none;none;none;1;100;6400;0.3;0;3;1;0.9;;;
-;2;none;none;--global-batch-size 16;1;400;6400;0.8;0;2;1;0.9;;;
-;2;none;none;--steps 50;1;50;3200;0.15;0;3;1;0.9;;;
""")
    output = run(COMPARE, "--table")
    assert "| --global-batch-size 16 | 1 | 2.00 (2.00..2.00) | 0.38 |" in output
    assert "| --steps 50 | 1 | 3.00 (3.00..3.00) | 1.00 |" in output


def test_an_accuracy_that_equals_the_target_reaches_it():
    Path("compare.csv").write_text(f"{HEADER}\n-;2;none;none;none;1;100;6400;0.3;0;3;1;0.57;;;\n")
    assert "| 1 | 6400 (6400..6400) |" in run(COMPARE, "--table", "--target", 57)


def test_a_signal_leaves_no_row(fake_tutti):
    job = Background(*fake_tutti, env={"HANG": "1"})
    job.wait_for("started")
    job.terminate()
    assert "Start again to continue" in job.finish(75)
    assert rows() == []


def test_real_runs():
    run(
        COMPARE,
        *("--ranks", 2, "--codecs", "dense int8", "--links", "100mbit", "--seeds", 1, "--", "--model", 16),
        *("--epochs", "2"),
    )
    # There are 1437 samples in batches of 64, so the last batch of an epoch is shorter.
    assert [(row["step"], row["samples"]) for row in rows()] == [("23", "1437"), ("46", "2874")] * 2
    for row in rows():
        assert re.fullmatch(r"[0-9.]+;\d+;[0-9.]+;[0-9.]+;0\.\d+", ";".join(list(row.values())[8:13]))
        assert 0 < float(row["loss"]) < 2.3
        assert re.fullmatch(r"[1-9]\d*\.\d" if os.path.exists("/usr/bin/time") else "", row["peak_MB"])
    assert 2 * int(rows()[3]["sent_bytes"]) < int(rows()[1]["sent_bytes"])


def test_real_choice_of_codecs_with_another_launcher():
    launcher = f"{SCRIPTS}/run-mpi 2"
    run(
        COMPARE,
        *"--seeds 1 --last 5".split(),
        *("--launcher", launcher, "--method", "--sync auto:overhead=1e12", "--", "--model", 32),
        *"--steps 180 --emulate-link 20mbit".split(),
    )
    assert rows()[-1]["chosen"] == "bsp"
    assert f"(times of the last 5 steps);{launcher};none;none;--sync auto:overhead=1e12;1;180;" in text_of(
        "compare.csv"
    )


def test_real_divergence_is_a_row():
    run(COMPARE, "--ranks", 1, "--seeds", 1, "--", "--loss", "squared", "--lr", "1e30", "--steps", 40)
    assert text_of("compare.csv").endswith(";none;1;;;;;;;diverged;;;\n")


def test_real_failure_leaves_no_row_and_the_next_method_runs():
    output = run(
        COMPARE,
        *"--ranks 1 --seeds 1".split(),
        *("--method", "--codec nothing", "--method", "none", "--", "--steps", 4),
        status=1,
    )
    assert "1 runs failed" in output and "--codec nothing" in output
    assert runs() == [("none", "none", "1")]


def test_tables_of_known_numbers():
    Path("compare.csv").write_text(f"""{HEADER}
-;8;none;20ms;--sync bsp;1;10;100;1;1000000;100;50;0.90;20;;
-;8;none;20ms;--sync bsp;1;20;200;2;2000000;100;50;0.96;20;;
-;8;none;20ms;--sync bsp;1;30;300;3;3000000;100;40;0.94;20;;
-;8;none;20ms;--sync auto;1;30;300;1;600000;25;10;0.90;;bsp+bf16;
-;8;none;20ms;--sync bsp;2;30;300;4;3000000;110;70;0.98;30;;
-;8;none;20ms;--sync auto;2;;;;;;;diverged;;;
-;8;none;20ms;--sync bsp;3;30;300;9;3000000;150;60;0.80;10;;
-;8;none;20ms;--sync auto;3;30;300;1;600000;50;20;0.86;;bsp+bf16;
-;8;none;20ms;--sync auto;4;30;300;1;600000;50;20;0.99;;bsp+int8;
x;8;1gbit;none;none;1;30;300;9;3000000;150;60;0.80;10;;
""")
    lines = run(COMPARE, "--table").splitlines()
    assert lines[0] == "- on 8 ranks, link none, pace 20ms"
    assert "| bsp | 3 | 110.00 (100.00..150.00) | 1.00 | 60.00 | 0.100 | 20.0 | - |" in lines
    assert (
        "| bsp | 94.00 (80.00..98.00) | +0.00 | +0.00 | 2 | 250 (200..300) | 3.00 (2.00..4.00) | 2.50 "
        "(2.00..3.00) |" in lines
    )
    # Speedups and differences are taken seed by seed, without the run that has diverged.
    assert "| auto | 4 | 50.00 (25.00..50.00) | 3.50 | 20.00 | 0.020 | - | bsp+int8 |" in lines
    assert (
        "| auto | 90.00 (86.00..99.00) (1 diverged) | +1.00 | -4.00 | 1 | 300 (300..300) | 1.00 (1.00..1.00) "
        "| 0.60 (0.60..0.60) |"
    ) in lines
    assert_line(
        r"^\| none \| .* \| 1 \| 300 \(300\.\.300\) \| 9\.00 ", run(COMPARE, "--table", "--target", 80)
    )


@pytest.mark.parametrize(
    "text, options",
    [
        ("has other columns", "--csv other.csv --table"),
        ("cannot read 'compare.csv'", "--table"),
        ("unknown option '--rranks'", "--rranks 1"),
        ("--ranks needs a value", "--ranks"),
        ("--torch with --links needs --hosts", "--torch --links 100mbit"),
        ("but not their latency", "--hosts --links 100mbit,1ms"),
        ("a semicolon", "-- --data a;b"),
    ],
)
def test_wrong_input(text, options):
    Path("other.csv").write_text("options;codec\n")
    assert text in run(COMPARE, *options.split(), status=1)


@pytest.mark.long("programs")
def test_all_methods_codecs_and_layouts():
    run(
        COMPARE,
        *"--all --ranks 2 --seeds 1 -- --model 32,16 --steps 4".split(),
        env={"PYTHON": "false"},
        timeout=280,
    )
    listed = re.findall(
        "^[a-z]", run(TUTTI, "train", "--list-sync") + run(TUTTI, "train", "--list-codecs"), re.MULTILINE
    )
    assert len(runs()) == len(listed) + 3
    assert [row["accuracy"][:2] for row in rows()] == ["0."] * len(runs())
