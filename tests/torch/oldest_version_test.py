"""Builds the package for the oldest supported PyTorch, and runs the guide and the tests of meshes with it.

The first run installs that PyTorch into tutti's cache folder, which takes about 7 GB.
"""

import re
import shutil
import sys

import pytest
from programs import BUILD, CACHE, ROOT, execute, run

from tutti_torch._torch_private import OLDEST_TESTED

pytestmark = pytest.mark.long("torch-oldest")
HOUR = 3600
OLD_ENVIRONMENT = CACHE / f"torch-{OLDEST_TESTED}"
OLD_PYTHON = OLD_ENVIRONMENT / "bin/python"
OLD_BUILD = ROOT / "build-oldest-torch"
EXAMPLES = ROOT / "examples/pytorch"


@pytest.fixture(scope="module", autouse=True)
def old_build():
    if not OLD_PYTHON.exists():
        has_oldest_python = shutil.which("python3.10") and execute("python3.10", "-V").returncode == 0
        run("python3.10" if has_oldest_python else sys.executable, "-m", "venv", OLD_ENVIRONMENT)
    packages = [f"torch=={OLDEST_TESTED}.*", "numpy", "pytest", "pytest-timeout"]
    packages += ["transformers", "accelerate", "lightning"]
    run(OLD_PYTHON, "-m", "pip", "install", *packages, timeout=HOUR)
    # With CI's preset, all but the bridge comes from the compiler cache.
    run(
        "cmake",
        "--preset",
        "ci",
        "-B",
        OLD_BUILD,
        f"-DPython_EXECUTABLE={OLD_PYTHON}",
        cwd=ROOT,
        timeout=HOUR,
    )
    run("cmake", "--build", OLD_BUILD, "--target", "tutti_torch", timeout=HOUR)


def torchrun(ranks, example, *arguments, python=OLD_PYTHON, build=OLD_BUILD):
    launcher = [python, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", ranks]
    return run(*launcher, EXAMPLES / example, *arguments, env={"PYTHONPATH": build / "python"}, timeout=HOUR)


def losses_in(output):
    return {int(step): float(loss) for step, loss in re.findall(r"step (\d+): held-out loss (\S+)", output)}


def test_the_first_example_learns():
    weights = re.findall(r"the first weight is ([\d.]+)", torchrun(2, "synchronize.py"))
    assert list(map(float, weights)) == pytest.approx([1, 1], abs=0.02)


def test_the_trainer_fine_tunes_a_language_model(tmp_path):
    output = torchrun(
        2, "finetune.py", ROOT / "docs/reference/methods.md", "--steps", 2, "--output", tmp_path
    )
    before, after = re.search(r"held-out loss: (\S+) before, (\S+) after", output).groups()
    assert float(after) < float(before)


def test_a_checkpoint_of_hsdp_resumes_on_the_oldest_and_the_newest_version(tmp_path):
    """checkpoint_test.py compares a resumed run of this example with an uninterrupted one."""
    torchrun(4, "hsdp.py", tmp_path / "old", 40)
    shutil.copytree(tmp_path / "old", tmp_path / "new")
    expected = losses_in(torchrun(4, "hsdp.py", tmp_path / "old", 60))
    assert list(expected) == [60]
    upgraded = torchrun(4, "hsdp.py", tmp_path / "new", 60, python=sys.executable, build=BUILD)
    assert "replica 0" not in upgraded  # an inexact resume would say that it starts from that replica
    assert losses_in(upgraded) == pytest.approx(expected, rel=1e-3)  # PyTorch's kernels may round differently


@pytest.mark.parametrize("name", ["parallelism", "checkpoint", "private_names"])
def test_with_the_oldest_version(name):
    file = ROOT / f"tests/torch/{name}_test.py"
    run(OLD_PYTHON, "-m", "pytest", file, cwd=ROOT, env={"TUTTI_BUILD": OLD_BUILD}, timeout=HOUR)
