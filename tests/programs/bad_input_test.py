"""Tests that every invalid input ends the job with one clear message and the right exit status,
without hanging."""

import shlex
from pathlib import Path

import pytest
from programs import ROOT, TUTTI, mpirun, run

# The arguments of tutti, after any environment variables, and a part of the message.
CASES = [
    ("train --epochz 5", "--epochz"),
    ("train --lr fast", "--lr"),
    ("train --batch-size 32", "unknown option --batch-size; use --global-batch-size"),
    ("train --resume", "there is no latest run"),
    ("train --resume ''", "--resume: the value is empty"),
    (
        "train --steps first --steps last",
        "--steps: expected a whole number from 0 to 1000000000000, not 'last'",
    ),
    ("train --config abc.toml", "--config abc.toml: --steps: expected a whole number"),
    ("train --config dashes.toml", "has no option's name; expected COMMAND.OPTION=VALUE"),
    ("train --config marked.toml", "--config marked.toml: --steps: expected a whole number"),
    ("train --config wide.toml", "--config wide.toml: --steps: expected a whole number"),
    (
        "train --config latin.toml",
        "--config, line 2: byte 0xe9 is not valid in UTF-8; save the file as UTF-8",
    ),
    ("train --config /dev/zero", "too long for a file of options"),
    ("train --config none.toml", "--config: cannot read the file 'none.toml'"),
    ("explain", "choose what to explain: --algorithm NAME"),
    ("", "name a command"),
    ("train --data missing.csv", "no such file or directory"),
    ("train --data cut.csv.gz", "cut.csv.gz': the compressed data are cut short"),
    ("train --data infinite.csv", "line 2 column 2: 'inf' is not a finite number"),
    ("train --data label.csv", "line 3 column 3: the label 0.5 is not a class"),
    (
        "train --data cut/train-images-idx3-ubyte",
        "'cut/train-images-idx3-ubyte' is not a table in text form, but an IDX file",
    ),
    ("train --data idx", "all images have the label 10, so there is nothing to learn"),
    ("train --data cut", "cut/train-images-idx3-ubyte' is cut short"),
    ("train --data empty.csv", "0 samples"),
    ("train --data single.csv", "found 1 samples; at least one for training"),
    ("train --epochs -1", "--epochs: expected a whole number"),
    ("train --steps=-5", "--steps: expected a whole number"),
    ("train --global-batch-size 1e99", "--global-batch-size: expected a whole number"),
    ("train --test-fraction 0", "test fraction 0: expected more than 0"),
    ("train --epochs 999999999999", "expected at most"),
    ("train --codec zip", "--codec zip (see --list-codecs): unknown codec 'zip'; expected one of"),
    ("train --global-batch-size 0", "global batch is 0"),
    ("train --resume short.tutti", "short.tutti' is cut short"),
    ("train --resume good/checkpoint.tutti --model 16", "belongs to another run: its model is"),
    (
        "train --model lenet",
        "lenet needs images of at least 12 × 12 pixels, but the samples of digits are images of 8 × 8",
    ),
    (
        "train --model lstm:64 --data numbers.csv",
        "--model lstm:64 needs images, but the samples of numbers.csv are not images; "
        "use a model of dense layers, such as --model 128",
    ),
    (
        "train --model lstm:16 --sync subnet",
        "--sync subnet cannot divide a model that contains: LSTM layer; use dense layers",
    ),
    ("train --sync subnet:by=block", "--sync subnet:by=block requires a model with residual blocks"),
    (
        "TUTTI_DATA_DIR=nowhere train --data fashion-mnist",
        "no directory 'nowhere/fashion-mnist'; install Debian's dataset-fashion-mnist",
    ),
    ("train --resume none.tutti", "cannot open 'none.tutti'"),
    ("predict none.tutti --data numbers.csv", "cannot open 'none.tutti'"),
    ("predict good --data none.csv", "cannot open 'none.csv'"),
    ("train --output-dir empty.csv", "cannot make the output directory"),
    ("train --algorithm fancy --steps 1 --output-dir ''", "unknown allreduce algorithm 'fancy'"),
    ("train --model residual:128x1000000", "of memory on each rank, but"),
    ("bench -b 4 -e 1T", "--maxbytes 1099511627776 would need 2.0 TiB"),
    ("train --model 1000000,1000000,1000000", "of memory on each rank, but"),
    ("TUTTI_ALGORITHM=fancy train --steps 1 --output-dir ''", "unknown allreduce algorithm 'fancy'"),
    (
        "TUTTI_TUNE=segment=many train --steps 1 --output-dir ''",
        "TUTTI_TUNE='segment=many': segment='many': expected a number of bytes",
    ),
]

FILES = {
    "abc.toml": b"train.steps=abc\n",
    "marked.toml": "train.steps=abc\r\n".encode("utf-8-sig"),
    "wide.toml": "train.steps=abc\r\n".encode("utf-16"),
    "latin.toml": "train.steps=7\ntrain.label=café\n".encode("cp1252"),
    "dashes.toml": b"--epochs=3\n",
    "cut.csv.gz": (ROOT / "tools/data/digits.csv.gz").read_bytes()[:20000],
    "infinite.csv": b"1,2,0\n2,inf,1\n3,4,1\n",
    "label.csv": b"1,2,0\n2,3,1\n3,4,0.5\n",
    "single.csv": b"1,2,0\n",
    "numbers.csv": b"1,2,0\n2,3,1\n3,4,1\n4,1,0\n5,6,1\n",
    "empty.csv": b"",
}
# Two images of one pixel, both with the label 10.
for part in ("idx/train", "idx/t10k", "cut/train", "cut/t10k"):
    FILES[f"{part}-images-idx3-ubyte"] = bytes.fromhex("00000803 00000002 00000001 00000001 6162")
    FILES[f"{part}-labels-idx1-ubyte"] = bytes.fromhex("00000801 00000002 0a0a")
FILES["cut/train-images-idx3-ubyte"] = bytes.fromhex("00000803 00000005 00000001 00000001 6162")


@pytest.fixture(
    scope="module", params=["one_process", pytest.param("three_ranks", marks=pytest.mark.long("mpi"))]
)
def launch(request):
    """The launcher of Open MPI waits two seconds after each failure, so it is for the long tier."""
    return [TUTTI] if request.param == "one_process" else [*mpirun(3), TUTTI]


@pytest.fixture(scope="module")
def inputs(launch, tmp_path_factory):
    folder = tmp_path_factory.mktemp("inputs")
    for name, content in FILES.items():
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).write_bytes(content)
    run(*launch, "train", "--steps", 5, "--output-dir", folder / "good")
    (folder / "short.tutti").write_bytes((folder / "good/checkpoint.tutti").read_bytes()[:1000])
    return list(folder.iterdir())


def assert_once(message, output):
    assert sum(message in line for line in output.splitlines()) == 1, (
        f"expected one line with: {message}\n{output}"
    )


@pytest.mark.parametrize("command, message", CASES, ids=[command for command, _ in CASES])
def test_invalid_input(launch, inputs, command, message):
    for path in inputs:
        Path(path.name).symlink_to(path)
    words = shlex.split(command)
    variables = dict(word.split("=", 1) for word in words if word.startswith("TUTTI_"))
    assert_once(message, run(*launch, *words[len(variables) :], env=variables, status=2))


def test_divergence(launch):
    assert_once("the loss is nan", run(*launch, "train", "--lr", "1e30", "--output-dir", "", status=3))


@pytest.mark.mpi
@pytest.mark.parametrize(
    ("command", "difference"),
    [
        (
            'TUTTI_ORDER=any exec "$@"',
            "the options of tutti differ: rank 1 has TUTTI_ORDER any, but rank 0 has TUTTI_ORDER not set;",
        ),
        pytest.param(
            'exec "$@" --global-batch-size 32',
            "the options differ: rank 1 has --global-batch-size '32', but rank 0 has "
            "--global-batch-size '64';",
            marks=pytest.mark.long("mpi"),
        ),
    ],
    ids=["variable", "option"],
)
def test_one_of_three_ranks_has_another_setting(command, difference):
    wrapper = f'if [ "${{OMPI_COMM_WORLD_RANK:-$PMI_RANK}}" = 1 ]; then {command}; fi; exec "$@"'
    assert_once(
        difference,
        run(
            *mpirun(3), "sh", "-c", wrapper, "sh", TUTTI, "train", "--steps", 5, "--output-dir", "", status=2
        ),
    )
