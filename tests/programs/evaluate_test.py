"""Tests a job from the file to the decision: `--test-data`, `tutti evaluate` and `--init-from`.

The reference computes the scores by their definitions from the output of `tutti predict`.
"""

import csv
import gzip
import json
import os
import re
import shlex
import shutil
import subprocess
from pathlib import Path

import numpy as np
import pytest
from programs import TUTTI, Background, assert_line, execute, run

REFUSED = 2
LONG = pytest.mark.long("programs")
SMALL = ("--model", "8,8", "--steps", 20)
FROZEN = ("--steps", 2, "--lr", 1e-30, "--weight-decay", 0)  # these steps change no parameter


def write_table(path, rows, seed, names=("no", "yes"), shift=0):
    """Returns the labels. Few different inputs give ties among the predictions."""
    generator = np.random.default_rng(seed)
    shares = np.arange(len(names), 0, -1) ** 2
    numbers = generator.choice(len(names), rows, p=shares / shares.sum())
    sizes = np.round(generator.normal(shift + 1.5 * numbers, 1))
    colors = generator.choice(["red", "blue"], rows)
    labels = [names[number] for number in numbers]
    lines = (f"{size},{color},{label}\n" for size, color, label in zip(sizes, colors, labels))
    Path(path).write_text("size,color,kind\n" + "".join(lines))
    return np.array(labels)


def train(*options, output="run", status=0):
    return run(TUTTI, "train", *options, "--output-dir", output, status=status)


def predictions(model, data):
    result = execute(TUTTI, "predict", model, "--data", data)
    assert result.returncode == 0, result.stderr
    return list(csv.reader(result.stdout.splitlines()))


def rows_of(output):
    """Returns the lines of a table of results by their names."""
    return {line[:24].strip().removeprefix("test "): line[24:] for line in output.splitlines()}


def reference(model, data, truth):
    header, *lines = predictions(model, data)
    predicted = np.array([line[0] for line in lines])
    counts = {name: np.sum(truth == name) for name in header[1:]}
    largest = max(counts, key=counts.get)
    rows = {
        "accuracy": f"{100 * np.mean(predicted == truth):.2f} %",
        "accuracy of guessing": f"{100 * counts[largest] / len(truth):.2f} %, always '{largest}'",
    }
    for name, count in counts.items():
        found, given = np.sum((truth == name) & (predicted == name)), np.sum(predicted == name)
        precision = f"precision {100 * found / given:.2f} %" if given else "never predicted"
        rows[f"recall of '{name}'"] = f"{100 * found / count:.2f} % ({found} of {count}), {precision}"
    if len(counts) == 2:
        ratings = np.array([float(line[2]) for line in lines])
        pairs = ratings[truth == header[2], None] - ratings[None, truth == header[1]]
        rows["AUC"] = f"{np.mean(pairs > 0) + np.mean(pairs == 0) / 2:.4f}"
    return rows


def hash_in(output):
    return re.search(r"hash (\w+)", output)[1]


OTHER_MODES = [
    "--ranks 2 --sync local:period=3",
    "--ranks 2 --layout tensor:grid=2x1",
    "--ranks 2 --sync subnet",
    "--ranks 2 --sync codistill",
]


@pytest.mark.parametrize(
    "mode, names",
    [
        ("--ranks 3", ("no", "yes")),
        ("--ranks 2 --layout pipeline:stages=2", ("a", "b", "c")),
        ("--elastic", ("no", "yes")),
        *(pytest.param(mode, ("no", "yes"), marks=LONG) for mode in OTHER_MODES),
    ],
)
def test_scores_equal_their_definitions_and_a_new_run_starts_from_the_model(mode, names):
    write_table("train.csv", 200, 1, names)
    truth = write_table("test.csv", 1100, 2, names)
    files = ("--data", "train.csv", "--test-data", "test.csv")
    output = train(*files, *SMALL, *mode.split())
    assert "(200 samples, 1100 to test)" in output
    expected = reference("run", "test.csv", truth)
    assert expected.items() <= rows_of(output).items(), output
    assert rows_of(run(TUTTI, "evaluate", "run", "--data", "test.csv")) == expected | {"samples": "1100"}

    # Alone, this file would give another scaling and other classes.
    write_table("new.csv", 100, 3, names[1:], shift=5)
    model = SMALL[:2] if mode == "--elastic" else ()
    train("--init-from", "run", "--data", "new.csv", *model, *FROZEN, *mode.split(), output="next")
    before, after = (np.array(predictions(name, "test.csv")) for name in ("run", "next"))
    assert list(before[0]) == list(after[0])
    np.testing.assert_allclose(after[1:, 1:].astype(float), before[1:, 1:].astype(float), atol=1e-6)


def test_scores_of_a_regression():
    prices = (1000, 2500, 4000)
    write_table("train.csv", 200, 1, prices)
    truth = write_table("test.csv", 1100, 2, prices)
    output = train(
        "--ranks", 2, "--data", "train.csv", "--test-data", "test.csv", "--loss", "squared", *SMALL
    )
    errors = np.array(predictions("run", "test.csv")[1:], dtype=float)[:, 0] - truth
    expected = {
        "RMSE": np.sqrt(np.mean(errors**2)),
        "RMSE of guessing": truth.std(),
        "mean absolute error": np.abs(errors).mean(),
        "R squared": 1 - np.mean(errors**2) / truth.var(),
    }
    for rows in map(rows_of, (output, run(TUTTI, "evaluate", "run", "--data", "test.csv"))):
        found = {name: float(rows[name].split(",")[0]) for name in expected}
        assert found == pytest.approx(expected, rel=1e-4, abs=1e-4)


@pytest.mark.parametrize("kind, model", [("text", "transformer:8x1"), ("words", "wide:8")])
def test_a_text_is_scored_as_in_training(kind, model):
    Path("a.txt").write_text("the cat sat on the mat and the dog ran " * 30)
    data = ("--data", f"{kind}:a.txt:length=3")
    whole = train(*data, "--model", model, "--steps", 30, "--test-data", "a.txt")
    samples, tested = re.search(r"\((\d+) samples, (\d+) to test", whole).groups()
    assert samples == tested
    # A run on the same text has the same samples, whichever code has read them.
    again = train(*data, "--init-from", "run", *FROZEN, "--test-data", "a.txt", output="next")
    scored = run(TUTTI, "evaluate", "run", "--data", "a.txt")
    assert rows_of(whole)["accuracy"] == rows_of(again)["accuracy"] == rows_of(scored)["accuracy"]
    assert float(rows_of(scored)["accuracy"].split()[0]) > 25


def test_images_are_scored_on_their_test_set():
    output = train(*SMALL)
    scored = rows_of(run(TUTTI, "evaluate", "run", "--data", "digits"))
    assert scored.pop("samples") == "360" and scored.items() <= rows_of(output).items()
    assert hash_in(train("--init-from", "run", *FROZEN, output="next")) == hash_in(output)


def test_a_test_file_may_be_written_in_another_way():
    write_table("train.csv", 200, 1)
    write_table("test.csv", 50, 2)
    train("--data", "train.csv", *SMALL)
    lines = [line.split(",") for line in Path("test.csv").read_text().splitlines()]
    other = [f"{kind.upper()};{color};{size}\r\n" for size, color, kind in lines[1:]]
    Path("other.gz").write_bytes(
        gzip.compress("".join(["kind;color;size\r\n", ";red;1\r\n", *other]).encode())
    )
    clean, result = (execute(TUTTI, "evaluate", "run", "--data", name) for name in ("test.csv", "other.gz"))
    assert result.stdout == clean.stdout and "skipped 1 row without a label" in result.stderr


def test_further_files_are_read_with_the_options_of_the_run():
    names = ("None", "кошка")
    truth = write_table("test.csv", 50, 2, names)
    write_table("train.csv", 200, 1, names)
    for encoding in ("windows-1251", "koi8-r"):
        Path(encoding).write_text(Path("test.csv").read_text(), encoding)
    files = ("--data", "train.csv", "--test-data", "test.csv")
    outputs = [
        train(*files, "--categorical", "size", *SMALL),
        run(TUTTI, "evaluate", "run", "--data", "koi8-r", "--encoding", "koi8-r"),
    ]
    files = ("--data", "windows-1251", "--test-data", "windows-1251", "--encoding", "windows-1251")
    outputs.append(train("--init-from", "run", *files, *FROZEN, output="next"))
    expected = reference("run", "test.csv", truth)
    assert all(expected.items() <= rows_of(output).items() for output in outputs), outputs


def test_resuming_needs_neither_the_earlier_run_nor_the_names_of_the_files():
    """The names are not UTF-8."""
    data, test = os.fsdecode(b"caf\xe9.csv"), os.fsdecode(b"th\xe9.csv")
    for seed, name in enumerate(("old.csv", data, test)):
        write_table(name, 100, seed, shift=seed)
    train("--data", "old.csv", *SMALL, output="old")
    command = ("--ranks", 2, "--init-from", "old", "--data", data, "--test-data", test, "--steps", 20)
    whole = train(*command, "--checkpoint-interval", 10)
    shutil.rmtree("old")
    resumed = train("--ranks", 2, "--resume", "run/checkpoint-10.tutti", output="second")
    assert hash_in(resumed) == hash_in(whole) and rows_of(resumed)["AUC"] == rows_of(whole)["AUC"]
    assert "nothing is left to train" in train(*command, "--resume", "run")
    write_table(test, 100, 9)
    assert "belongs to another run" in train("--resume", "run", "--steps", 30, status=REFUSED)


def test_mistakes_are_named():
    write_table("train.csv", 100, 1)
    write_table("third.csv", 100, 1, ("no", "maybe"))
    Path("unlabeled.csv").write_text("size,color\n1,red\n")
    Path("bare.csv").write_text("1,red\n2,blue\n")
    train("--data", "train.csv", *SMALL)
    new = "train --output-dir next --data"
    for command, message in {
        "evaluate run --data third.csv": r"line \d+ column 3 .*'maybe' is not in the training data.* no, yes",
        "evaluate run --data unlabeled.csv": "no column 'kind'",
        "evaluate run --data bare.csv": "found 2 columns; .* including the label",
        "evaluate run --data digits": "not a table",
        "evaluate run": "--data needs a file",
        f"{new} train.csv --test-data absent.csv": "cannot open 'absent.csv'",
        f"{new} train.csv --test-data train.csv --test-fraction 0.5": "no samples are held out",
        f"{new} digits --test-data train.csv": "have their own test set",
        f"{new} train.csv --init-from absent --ranks 2": "cannot open 'absent'",
        f"{new} third.csv --init-from run": "'maybe' is not in the training data",
        f"{new} train.csv --init-from run --model 9": "has another model .* give --model 8,8",
        f"{new} train.csv --init-from run --ignore color": "the earlier run decides",
        f"{new} train.csv --init-from run --resume run": "did not begin with --init-from run",
    }.items():
        assert_line(message, run(TUTTI, *command.split(), status=REFUSED))


def test_labels_stay_text_in_predictions():
    cells = {"=SUM(A1:A9)": "'=SUM(A1:A9)", "@a": "'@a", "+ve": "'+ve", "-1+2": "'-1+2", "-1": "-1", "a": "a"}
    Path("t.csv").write_text("x,kind\n" + "".join(f"{i % 7},{name}\n" for i, name in enumerate([*cells] * 9)))
    train("--data", "t.csv", *SMALL)
    header, *lines = predictions("run", "t.csv")
    assert set(header[1:]) == set(cells.values()) >= {line[0] for line in lines}


def test_a_name_may_begin_with_a_dash():
    write_table("t.csv", 100, 1)
    command = (TUTTI, "train", "--data", "t.csv", *SMALL, "--output-dir=-my run")
    run(*command)
    advice = re.search(r"run with (.*), choose", run(*command, status=REFUSED))[1]
    assert "continuing after step 20" in run(TUTTI, "train", *shlex.split(advice), "--steps", 21)
    for name in ("predict", "evaluate"):
        run(TUTTI, name, "--data", "t.csv", "--", "-my run")
    run(TUTTI, "export", "--", "-my run", "-model")
    assert Path("-model").exists()


def test_a_failed_write_to_the_standard_output_is_an_error():
    write_table("t.csv", 1000, 1)
    for command in (
        "train --data t.csv --steps 2 --output-dir run --ranks 2",
        "predict run --data t.csv",
        "evaluate run --data t.csv",
        "bench -e 1K -n 2 --format csv",
        "info",
        "--version",
    ):
        with open("/dev/full", "w") as full:
            result = subprocess.run([TUTTI, *command.split()], stdout=full, stderr=subprocess.PIPE, text=True)
        assert result.returncode == 1 and "cannot write to the standard output" in result.stderr, command


@LONG
def test_predictions_need_little_memory():
    """The output has over 50 MB, and the limit is on private data."""
    Path("t.txt").write_text("".join(map(chr, np.random.default_rng(1).integers(48, 123, 60000))))
    train(
        "--data", "text:t.txt:length=4", "--model", "transformer:8x1", "--steps", 1, "--test-fraction", 0.001
    )
    limited = ("sh", "-c", 'ulimit -d 40000; exec "$@"', "sh", TUTTI)
    run(*limited, "predict", "run", "--data", "t.txt", "--output", "/dev/null")
    assert "out of memory" in run(*limited, "bench", "-b", "64M", "-e", "64M", status=(1, 2))


def test_steps_are_logged_during_an_epoch():
    slow = ("--steps", 1000, "--global-batch-size", 1, "--stragglers", "500ms")
    job = Background(TUTTI, "train", *slow, "--log-steps", "--output-dir", "run")
    job.wait_for("run/steps.jsonl", "\n")
    assert json.loads(Path("run/steps.jsonl").read_text().splitlines()[0])["step"] == 1
    assert not Path("run/metrics.jsonl").read_text()
    job.terminate()
    job.finish(75)


@pytest.mark.parametrize(
    "seed, share", [(0, 0.023), *(pytest.param(seed, 0.01, marks=LONG) for seed in (1, 2))]
)
def test_only_random_labels_of_a_rare_class_get_the_warning(seed, share):
    generator = np.random.default_rng(seed)
    labels = generator.random(9000) < share
    x = np.exp(generator.normal(1.1 * labels[:, None], 0.8, (9000, 6)))
    for y, warns in ((labels, False), (generator.permutation(labels), True)):
        np.savetxt("t.csv", np.column_stack([x, y]), "%.4g", ",")
        assert ("does not learn" in train("--data", "t.csv", "--epochs", 5, output="")) == warns
