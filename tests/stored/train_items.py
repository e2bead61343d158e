"""The checkpoints and journals of `tutti train`, and the state of `tutti registry`."""

import csv
import re
import shlex
import shutil
from pathlib import Path

from jobs import Job
from programs import TUTTI, execute, run

from stored.models import continued, exported, records_in


def train(line):
    run(TUTTI, "train", *shlex.split(line))


def from_scratch(directory):
    """Returns the outcome of a run that has no stored weights to compare with."""
    final = exported(directory).weights
    return {"saved": [0] * len(final), "final": final}


def write_table():
    """The table has numbers, gaps and categories, so that the checkpoint stores how to encode them."""
    lines = ["x,y,color,label"]
    for i in range(160):
        x, y, color = (i * 37 % 101) / 101, (i * 59 % 103) / 103, ["red", "green", "blue"][i % 3]
        label = "big" if x + (color == "red") > y + 0.3 else "small"
        lines.append(f"{x:.3f},{'' if i % 17 == 0 else round(y, 3)},{color},{label}")
    Path("table.csv").write_text("\n".join(lines) + "\n")


def rows_of(labels):
    return "".join(
        f"{i * 37 % 101},{i * 59 % 103},{i % len(labels)}.5,{labels[i % len(labels)]}\n" for i in range(60)
    )


# Files that a release could read in another way than a later one does by default.
PROSE = "“Über” the cafe\u0301—it’s near.\r\nA dog\u00a0runs; über a café, the dog’s way.\r\n" * 12
FILES = {
    "windows-1252.csv": ("größe,y,z,drink\n" + rows_of(["café", "thé"])).encode("cp1252"),
    "none.csv": ("x,y,z,disorder\n" + rows_of(["Apnea", "None", "Insomnia"])).encode(),
    "wavelengths.csv": ("400,402,404,class\n" + rows_of(["apple", "pear"])).encode(),
    "prose.txt": PROSE.encode(),
}


def write_train(item):
    if "table.csv" in item.args:
        write_table()
    for name, content in FILES.items():
        if name in item.args:
            Path(name).write_bytes(content)
    steps = f"--steps {item.until} --checkpoint-interval {item.at} --keep 9"
    train(f"--ranks {item.ranks} {item.args} {item.write_args} {steps} --output-dir whole")
    Path("run").mkdir()
    shutil.copy(f"whole/checkpoint-{item.at}.tutti", "run/checkpoint.tutti")
    shutil.rmtree("whole")


def read_train(item):
    model, more = exported("run"), {}
    if item.predict:
        result = execute(TUTTI, "predict", "run", "--data", item.predict)
        assert result.returncode == 0, result.stderr
        rows = list(csv.reader(result.stdout.splitlines()))
        cells = [cell for row in rows[:12] for cell in row]
        more["note"] = [float(cell) for cell in cells if re.fullmatch(r"-?\d*\.\d+(e-?\d+)?", cell)]
        assert more["note"], f"there are no predictions in {rows}"
        if item.predict in FILES:
            more["names"] = [*model.names, *rows[0], f"{len(rows)} rows"]
    train(f"--ranks {item.resume_ranks or item.ranks} --resume run --output-dir run --log-steps")
    outcome = continued("run", model.weights)
    outcome["step"].append(records_in("run/metrics.jsonl")[-1]["steps"])
    return outcome | {"names": model.names} | more


def write_partial(item):
    """Rank 0 saves what it has when rank 1 dies."""
    command = [TUTTI, "train", *shlex.split(item.args), "--stragglers", "50ms", "--output-dir", "run"]
    with Job(Path("../log")) as job:
        job.start_ranks(command, [Path(), Path()])
        job.wait_for("^epoch")
        job.kill(1)
        job.wait()


def read_partial(_):
    saved = exported("run/checkpoint-partial.tutti").weights
    train("--ranks 2 --resume run/checkpoint-partial.tutti --output-dir next --log-steps")
    return continued("next", saved)


def write_journal(item):
    train(f"--ranks {item.ranks} {item.args} {item.slow} --output-dir first")
    shutil.copy("first/journal.jsonl", ".")
    shutil.rmtree("first")


def read_journal(item):
    train(f"--ranks {item.ranks} {item.args} --replay journal.jsonl --output-dir again")
    return from_scratch("again")


def train_with_registry(server, client):
    with Job(Path("../log")) as registry:
        registry.start([TUTTI, "registry", "--output-dir", "registry", *shlex.split(server)], Path())
        registry.wait_for(address := r"(\S+:\d+)\s")
        train(f"--sync registry:address={re.search(address, registry.log)[1]}:period=4 {client}")
        registry.processes[0].terminate()
        registry.wait()


def write_registry(item):
    train_with_registry(item.server, f"{item.args} --steps 28 --output-dir ''")


def read_registry(item):
    server = f"{item.server} --resume registry/registry.tutti"
    train_with_registry(server, f"{item.args} --steps 4 --output-dir got")
    return from_scratch("got")
