"""Runs the programs of docs/guides/frameworks.md on tutti and on Gloo, lets torchft lose a replica, and runs
the benchmark against it."""

import contextlib
import importlib.util
import json
import os
import re
import signal
import subprocess
import sys
import tempfile

import pytest
import torch
from ports import free_port
from programs import ROOT
from ranks import run_ranks, seconds
from torch import distributed

psutil = pytest.importorskip("psutil")
pytestmark = pytest.mark.long("torch-frameworks")
EXAMPLES = ROOT / "examples/frameworks"
TORCHRUN = [sys.executable, "-m", "torch.distributed.run"]
TWO_RANKS = [*TORCHRUN, "--standalone", "--nproc-per-node=2"]
STEPS = 8  # of each program
LIMIT = 300  # seconds for a program, most of which go into imports


def require(package):
    if not importlib.util.find_spec(package):
        pytest.skip(f"{sys.executable} lacks {package}; `scripts/setup --frameworks` installs it")


def without_the_change(name):
    """Returns the text of a program with its diff from the page undone.

    So the page cannot omit a line that changes.
    """
    page, text = (ROOT / "docs/guides/frameworks.md").read_text(), (EXAMPLES / name).read_text()
    diff = re.search(rf"^```diff examples/frameworks/{name}\n(.*?)^```", page, re.MULTILINE | re.DOTALL)[1]
    for change in re.findall(r"((?:^-.*\n)*)((?:^\+.*\n)+)", diff, re.MULTILINE):
        removed, added = (re.sub(r"^.", "", lines, flags=re.MULTILINE) for lines in change)
        assert text.count(added) == 1, f"{name} must contain {added!r} once"
        text = text.replace(added, removed)
    return text


@contextlib.contextmanager
def started(command, **options):
    process = subprocess.Popen(command, **options)
    try:
        yield process
    finally:
        if process.poll() is None:
            # Launchers put their ranks into sessions of their own, which a signal to the process
            # group would miss.
            for member in [*psutil.Process(process.pid).children(recursive=True), process]:
                with contextlib.suppress(psutil.NoSuchProcess):
                    member.kill()
            process.wait()


def run(*commands, folder, **variables):
    """Runs the commands at the same time, and returns the reports of their ranks."""
    environment = {
        **os.environ,
        "REPORT_FOLDER": str(folder),
        "HOME": str(folder),
        "OMP_NUM_THREADS": "1",
        **variables,
        "PYTHONPATH": os.pathsep.join(
            [str(EXAMPLES), *map(os.path.abspath, os.environ.get("PYTHONPATH", "").split(os.pathsep))]
        ),
    }
    with contextlib.ExitStack() as stack:
        for process in [
            stack.enter_context(started(command, cwd=folder, env=environment)) for command in commands
        ]:
            assert process.wait(LIMIT) == 0
    return [json.loads(file.read_text()) for file in folder.glob("*.json")]


def compare(name, folder, launch):
    """Calls launch(program, folder) for the program on each backend, and compares the reports that
    it returns."""
    on_gloo, losses = folder / name, {}
    on_gloo.write_text(without_the_change(name))
    for backend, program in ("tutti", EXAMPLES / name), ("gloo", on_gloo):
        (folder / backend).mkdir()
        reports = launch(program, folder / backend)
        assert len(reports) == 2
        for report in reports:
            assert list(report["collectives"]) == [backend] and report["collectives"][backend] >= STEPS
            assert report["loss"] < report["loss_before"]
        losses[backend] = [report["loss"] for report in reports]
    # A sum of two numbers does not depend on their order.
    # The ranks see different data, so they agree only if they communicate.
    assert len({*losses["tutti"], *losses["gloo"]}) == 1, losses


def test_trainer(tmp_path):
    require("transformers")
    compare("with_trainer.py", tmp_path, lambda program, folder: run([*TWO_RANKS, program], folder=folder))


def test_accelerate(tmp_path):
    require("accelerate")
    compare("with_accelerate.py", tmp_path, lambda program, folder: run([*TWO_RANKS, program], folder=folder))


def test_lightning(tmp_path):
    require("lightning")
    compare(
        "with_lightning.py", tmp_path, lambda program, folder: run([sys.executable, program], folder=folder)
    )


@pytest.mark.parametrize("stage", [1, 2, 3])
def test_deepspeed(tmp_path, stage):
    require("deepspeed")
    compare(
        "with_deepspeed.py",
        tmp_path,
        lambda program, folder: run(
            [*TWO_RANKS, program, f"--stage={stage}"], folder=folder, DS_ACCELERATOR="cpu"
        ),
    )


def test_ray_train(tmp_path):
    require("ray")

    def launch(program, folder):
        # The paths of Ray's sockets would be too long in pytest's folder.
        with tempfile.TemporaryDirectory() as short:
            return run(
                [sys.executable, program],
                folder=folder,
                RAY_TMPDIR=short,
                RAY_ADDRESS="local",
                RAY_USAGE_STATS_ENABLED="0",
            )

    compare("with_ray.py", tmp_path, launch)


def test_torchft(tmp_path):
    require("torchft")
    from torchft.coordination import LighthouseServer

    def launch(program, folder):
        lighthouse = LighthouseServer(bind="[::]:0", min_replicas=2)
        replicas = [
            [*TORCHRUN, f"--master-port={free_port()}", program, str(replica)] for replica in range(2)
        ]
        try:
            return run(*replicas, folder=folder, TORCHFT_LIGHTHOUSE=lighthouse.address())
        finally:
            lighthouse.shutdown()

    compare("with_torchft.py", tmp_path, launch)


@pytest.mark.parametrize("victim", [0, 2])  # the first replica also hosts the store of the group
def test_torchft_continues_without_a_killed_replica(victim):
    require("torchft")
    import torchft
    from torchft.coordination import LighthouseServer
    from torchft.local_sgd import LocalSGD

    from tutti_torch.torchft import ProcessGroupTutti

    timeout = seconds(LIMIT)  # longer than run_ranks waits, so the survivors must notice the death itself

    def body(replica):
        sizes = []  # the number of replicas in each round, or None for a round that torchft has discarded

        class Group(ProcessGroupTutti):
            def allreduce(self, *arguments):
                # The victim is in the quorum now, so the others wait for it inside tutti.
                if replica == victim and sizes.count(3) == 2:
                    os.kill(os.getpid(), signal.SIGKILL)
                return super().allreduce(*arguments)

        lighthouse = (
            LighthouseServer(bind="[::]:0", min_replicas=2, join_timeout_ms=LIMIT * 1000)
            if replica == 1
            else None
        )
        address = [lighthouse and lighthouse.address()]
        distributed.broadcast_object_list(address, src=1)
        distributed.destroy_process_group()

        torch.manual_seed(0)
        model = torch.nn.Linear(8, 1)
        optimizer = torch.optim.SGD(model.parameters(), 0.05)
        store = distributed.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
        manager = torchft.Manager(
            Group(timeout),
            model.load_state_dict,
            model.state_dict,
            min_replica_size=2,
            use_async_quorum=False,
            timeout=timeout,
            rank=0,
            world_size=1,
            store_addr="127.0.0.1",
            store_port=store.port,
            lighthouse_addr=address[0],
            replica_id=str(replica),
        )
        inputs, weights = torch.randn(32, 8, generator=torch.Generator().manual_seed(replica)), []
        with LocalSGD(manager, model, optimizer, sync_every=1):
            # Two replicas may begin without the third, so the end is defined by what has happened, not by a
            # number of steps.
            while 3 not in sizes or sizes[-3:] != [2, 2, 2]:
                step = manager.current_step()
                optimizer.zero_grad()
                (model(inputs) - 1).square().mean().backward()
                optimizer.step()
                sizes.append(manager.num_participants() if manager.current_step() > step else None)
                weights.append(model.weight.tolist())
        manager.shutdown()
        return sizes, weights[-3:]

    (sizes, weights), (_, other_weights) = filter(None, run_ranks(3, body, killed=[victim]))
    assert None in sizes[sizes.index(3) :]
    assert weights == other_weights and weights[0] != weights[1] != weights[2]


@pytest.mark.root
@pytest.mark.parametrize(
    ("options", "contenders", "measures"),
    [
        ("--model=tiny --compute=0.02", "torchft tutti tutti-int4", 7),
        (
            "--model=small",
            "torchft-bsp tutti-bsp tutti-bsp-etcd torchft-local tutti-local tutti-local-etcd",
            3,
        ),
        ("--model=small --ranks=2", "torchft-local tutti-local tutti-local-etcd", 3),
    ],
)
def test_benchmark_against_torchft(options, contenders, measures):
    """The program itself checks that the newcomer gets the model, and that exchanges go on after the kill.

    With the small model, it also checks that the replicas are equal after each change. No time is judged.
    """
    require("torchft")
    command = [sys.executable, ROOT / "benchmarks/fault_tolerance/large_recovery.py", *options.split()]
    command += ["--turns=1", "--heartbeat-timeout=2", "--timeout=5"]
    table = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True, timeout=LIMIT).stdout
    heading, _, *rows = table.splitlines()
    assert heading.endswith(f"| {' | '.join(contenders.split())} |")
    assert [row.count("..") for row in rows] == [len(contenders.split())] * measures
