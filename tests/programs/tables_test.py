"""Trains on a table with categories, names and gaps, and uses the model."""

import csv
import json
import re
from pathlib import Path

import numpy as np
import pytest
from programs import TUTTI, assert_line, csv_rows, run

NUMERIC = ["age", "income"]
CATEGORICAL = ["job", "port", "member"]


def write_people(path, count, seed):
    """Writes a table whose label depends on interactions of its columns, and on noise. Returns its rows."""
    random = np.random.default_rng(seed)
    rows = []
    for number in range(count):
        age, income = random.normal(size=2)
        job, port, member = random.integers([12, 3, 2])
        score = 1.5 * np.sin(job) + (port - 1) * age + (2 * member - 1) * income + random.normal(0, 0.5)
        row = {
            "age": f"{40 + 12 * age:.0f}",
            "job": f"job {job}",
            "income": f"{30000 * np.exp(income / 2):.2f}",
            "port": "CQS"[port],
            "member": ["no", "yes"][member],
        }
        row = {name: "" if random.random() < 0.1 else value for name, value in row.items()}
        rows.append(
            {
                "id": number,
                "name": f"Doe, Person {number}",
                **row,
                "label": "stays" if score > 0 else "leaves",
            }
        )
    with open(path, "w", newline="") as file:
        writer = csv.DictWriter(file, rows[0])
        writer.writeheader()
        writer.writerows(rows)
    return rows


def predict(run_folder):
    run(TUTTI, "predict", run_folder, "--data", "new.csv", "--output", "results.csv")
    return csv_rows("results.csv")


def test_a_run_resumed_on_other_ranks_gives_the_same_model():
    write_people("people.csv", 200, 1)
    write_people("new.csv", 30, 2)
    train = (TUTTI, "train", "--data", "people.csv", "--shards", 2, "--lr-schedule", "constant")
    whole = run(*train, "--steps", 10, "--output-dir", "whole")
    assert_line(r"^left out: column 1 \('id'\).*column 2 \('name'\)", whole)
    run(*train, "--steps", 5, "--output-dir", "parts")
    resumed = run(TUTTI, "train", "--ranks", 2, "--steps", 10, "--resume", "parts", "--output-dir", "parts")
    assert re.search(r"hash \w+", whole)[0] in resumed
    assert predict("whole") == predict("parts")


def test_an_export_has_all_that_predict_needs():
    write_people("people.csv", 200, 1)
    rows = write_people("new.csv", 30, 2)
    run(TUTTI, "train", "--data", "people.csv", "--model", "none", "--steps", 10, "--output-dir", "run")
    run(TUTTI, "export", "run", "model.safetensors")
    content = Path("model.safetensors").read_bytes()
    end = 8 + int.from_bytes(content[:8], "little")
    inputs = json.loads(json.loads(content[8:end])["__metadata__"]["tutti.inputs"])
    bias, weight = np.split(np.frombuffer(content[end:], np.float32), [2])  # in the order of their names

    def encode(row):
        cells = [row[inputs["columns"][column]] for column in inputs["features"]]
        return [
            cell == category if category else float(cell or fill)
            for cell, category, fill in zip(cells, inputs["categories"], inputs["fill"])
        ]

    x = (np.array([encode(row) for row in rows]) - inputs["mean"]) / inputs["scale"]
    odds = np.exp(x @ weight.reshape(2, -1).T + bias)
    assert [float(row["stays"]) for row in predict("run")] == pytest.approx(
        odds[:, 1] / odds.sum(axis=1), abs=1e-5
    )


@pytest.mark.filterwarnings("ignore:Stochastic Optimizer")
@pytest.mark.parametrize("seed", [1, 2, 3])
@pytest.mark.long("data")
def test_accuracy_is_within_two_points_of_sklearn(seed):
    pytest.importorskip("sklearn", reason="scripts/setup --data installs scikit-learn")
    from sklearn import compose, impute, neural_network, pipeline, preprocessing

    def cells_of(rows):
        return np.array(
            [
                [float(row[name] or "nan") for name in NUMERIC] + [row[name] for name in CATEGORICAL]
                for row in rows
            ],
            object,
        )

    known, new = write_people("people.csv", 5000, seed), write_people("new.csv", 5000, 100 + seed)
    labels = np.array([row["label"] for row in new])
    encoder = compose.make_column_transformer(
        (
            pipeline.make_pipeline(impute.SimpleImputer(strategy="median"), preprocessing.StandardScaler()),
            slice(len(NUMERIC)),
        ),
        (preprocessing.OneHotEncoder(handle_unknown="ignore"), slice(len(NUMERIC), None)),
    )
    reference = pipeline.make_pipeline(encoder, neural_network.MLPClassifier(random_state=seed))
    expected = reference.fit(cells_of(known), [row["label"] for row in known]).score(cells_of(new), labels)
    run(TUTTI, "train", "--data", "people.csv", "--output-dir", "run")
    accuracy = np.mean(labels == [row["class"] for row in predict("run")])
    print(f"tutti {accuracy:.2%}, scikit-learn {expected:.2%}")
    assert accuracy >= expected - 0.02
