"""Four programs of other people, with local SGD and int4 on four ranks, through training, evaluation, a
checkpoint, a kill and a resume.

The lines that tutti needs end with "# new". The control is the same program without them. Each replica has a
host of its own, so the hosts' interfaces count all bytes between replicas, also those of the framework. `-s`
prints the figures.
"""

import importlib.util
import os
import re
import sys

import pytest
from network import MASTER, Hosts
from programs import ROOT

pytestmark = [pytest.mark.long("torch-recipes"), pytest.mark.root, pytest.mark.timeout(2400)]
RECIPES = ROOT / "tests/torch/recipes"
LIMIT = 600  # seconds for a run
# The package that each needs, the ranks on its hosts, whether it resumes to the bit, and by what factor it
# must send less than the control.
PROGRAMS = {
    "titan": ("torchtitan", "2+2", True, 15),
    "sft": ("trl", "4", True, 1),
    "early_stopping": ("transformers", "4", True, 10),
    "weight_averaging": ("lightning", "4", False, 10),
}
# Kills the last rank in step 21, four steps after a checkpoint. It runs before the program.
KILL = """
import itertools, os, signal, torch.optim.optimizer
def kill(optimizer, *_, steps=itertools.count(1)):
    is_real = type(optimizer) is torch.optim.AdamW and len(optimizer.param_groups[0]["params"]) > 1
    if is_real and next(steps) == 21 and os.environ["RANK"] == "3":
        os.kill(os.getpid(), signal.SIGKILL)
from torch.optim.optimizer import register_optimizer_step_post_hook
register_optimizer_step_post_hook(kill)
"""


def run(hosts, folder, source):
    """Returns the exit status of each host's torchrun, the output of all, and the megabytes that
    they have sent."""
    folder.mkdir(exist_ok=True)
    (folder / "program.py").write_text(source)
    before = sum(hosts.sent_bytes(host, "net0") for host in hosts.numbers)
    launchers = [
        hosts.start(
            host,
            "env",
            "-C",
            folder,
            sys.executable,
            "-m",
            "torch.distributed.run",
            f"--nnodes={hosts.count}",
            f"--node-rank={host - 1}",
            f"--nproc-per-node={4 // hosts.count}",
            f"--master-addr={MASTER}",
            "program.py",
            GLOO_SOCKET_IFNAME="net0",
            HF_HUB_OFFLINE=1,
            PYTHONPATH=f"{RECIPES}:{os.environ['PYTHONPATH']}",
        )
        for host in hosts.numbers
    ]
    statuses = [each.status(LIMIT) for each in launchers]
    return (
        statuses,
        [each.output for each in launchers],
        (sum(hosts.sent_bytes(host, "net0") for host in hosts.numbers) - before) / 1e6,
    )


def result_of(statuses, outputs, megabytes):
    """Returns the last step and loss, on which all hosts must agree, and the megabytes."""
    assert not any(statuses), outputs[0]
    [(step, loss)] = {re.findall(r"step (\d+): loss ([\d.]+)", output)[-1] for output in outputs}
    return int(step), float(loss), megabytes


@pytest.mark.parametrize("name", PROGRAMS)
def test_program(name, tmp_path):
    package, shape, is_exact, saving = PROGRAMS[name]
    if not importlib.util.find_spec(package):
        pytest.skip(f"{sys.executable} lacks {package}; `scripts/setup --frameworks` installs it")
    if name == "sft":  # the hosts reach no hub
        pytest.importorskip("huggingface_hub").snapshot_download(
            "distilbert/distilgpt2", allow_patterns=["*.json", "*.txt", "*.safetensors"]
        )
    source = (RECIPES / f"{name}.py").read_text()
    control, changed_lines = re.subn(r"(?m)^.*# new\n", "", source)
    with Hosts(shape) as hosts:
        step, loss, megabytes = result_of(*(undisturbed := run(hosts, tmp_path / "undisturbed", source)))
        statuses, outputs, _ = run(hosts, tmp_path / "killed", KILL + source)
        assert all(statuses) and "SIGKILL" in outputs[-1], outputs[-1]
        resumed_step, resumed_loss, resumed_megabytes = result_of(*run(hosts, tmp_path / "killed", source))
        control_step, control_loss, control_megabytes = result_of(*run(hosts, tmp_path / "control", control))
    warned = sorted(set(re.findall(r"Warning: ((?:synchronize|tutti).*)", undisturbed[1][0])))
    print(
        f"\n{name}: {changed_lines} lines; loss {loss:.4f} at step {step}, {resumed_loss:.4f} after a kill, "
        f"{control_loss:.4f} without tutti (step {control_step}); {megabytes:.1f} MB, "
        f"{resumed_megabytes:.1f} MB for the resumed part, {control_megabytes:.1f} MB without tutti",
        *warned,
        sep="\n",
    )
    assert (resumed_step, resumed_loss) == (step, loss if is_exact else pytest.approx(loss, abs=0.05))
    assert resumed_megabytes < megabytes, "it has started from the beginning"
    assert loss < 1.15 * control_loss and megabytes / step * saving < control_megabytes / control_step
