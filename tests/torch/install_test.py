"""`pip install .`: its errors, and in the long tier the whole way from a fresh clone to a step of DDP."""

import os
import re
import shutil
import subprocess
import sys
import sysconfig
import time
from pathlib import Path

import pytest
from programs import CONFIG, ROOT

import tutti_torch


def run(*command, **options):
    result = subprocess.run(
        command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False, **options
    )
    return result.returncode, " ".join(result.stdout.split())  # CMake breaks the lines of its messages


def create_environment(folder, has_torch):
    """Returns the variables of a shell in which a new virtual environment is not even activated, and no
    compiler cache helps."""
    subprocess.run([sys.executable, "-m", "venv", folder], check=True)
    if has_torch:
        next(folder.glob("lib/python*/site-packages")).joinpath("torch.pth").write_text(
            sysconfig.get_path("purelib")
        )
    inherited = {
        name: value for name, value in os.environ.items() if name not in ("PYTHONPATH", "VIRTUAL_ENV")
    }
    return {**inherited, "CCACHE_DISABLE": "1", "OMP_NUM_THREADS": "1"}


def test_another_pytorch_is_refused_with_the_command_that_rebuilds():
    major, minor = map(int, tutti_torch.version.BUILT_FOR.split(".")[:2])
    status, output = run(
        sys.executable,
        "-c",
        f"""
import torch
for torch.__version__ in ("{major}.{minor + 1}.0", "{major}.{minor}.0.dev20260101", "{major}.{minor}.9+cpu"):
    try:
        import tutti_torch
        print("accepted", torch.__version__)
    except ImportError as error:
        print(error)
""",
    )
    assert (
        status == 0
        and output.count("pip install --force-reinstall") == 2
        and output.endswith(f"accepted {major}.{minor}.9+cpu")
    ), output


def test_the_metadata_fit_the_build():
    assert tutti_torch.__version__.split(".") == re.findall(
        r"TUTTI_VERSION_\w+ (\d+)", (ROOT / "include/tutti/version.hpp").read_text()
    )
    libraries = set(re.findall(r"find_package\((\w+)", (ROOT / "cmake/dependencies.cmake").read_text()))
    not_in_a_wheel = {"Threads", "PkgConfig", "MPI", "ZLIB", "Iconv", "CURL", "Catch2"}
    licences = (ROOT / "THIRD_PARTY_LICENSES.md").read_text()
    assert not [name for name in {*libraries, "hwy", "xxHash"} - not_in_a_wheel if name not in licences]


@pytest.mark.long("torch-install")
def test_an_environment_without_pytorch_is_refused(tmp_path):
    environment = create_environment(tmp_path, has_torch=False)
    status, output = run(tmp_path / "bin/pip", "install", ROOT, env=environment)
    assert status != 0 and "install that first: pip install torch" in output, output


@pytest.mark.long("torch-install")
def test_from_a_fresh_clone_to_training(tmp_path):
    environment = create_environment(tmp_path / "venv", has_torch=True)
    programs = tmp_path / "venv/bin"
    start = time.monotonic()
    subprocess.run(["git", "clone", "--quiet", ROOT, tmp_path / "clone"], check=True)
    # The PyTorch of scripts/setup lacks its libraries for GPUs, which pip would add without --no-deps.
    status, output = run(
        programs / "pip",
        "install",
        "--no-deps",
        "--no-cache-dir",
        ".",
        env=environment,
        cwd=tmp_path / "clone",
    )
    assert status == 0, output
    shutil.rmtree(tmp_path / "clone")

    example = Path(shutil.copy(ROOT / "examples/pytorch/ddp.py", tmp_path))
    if (
        "torch.distributed.backends"
        in Path(sys.modules["torch.distributed.distributed_c10d"].__file__).read_text()
    ):
        # This PyTorch finds tutti by its entry point.
        example.write_text(re.sub("import tutti_torch.*", "", example.read_text()))
    bare = {"HOME": str(tmp_path), "PATH": str(programs), "OMP_NUM_THREADS": "1"}
    status, output = run(
        programs / "python",
        "-m",
        "torch.distributed.run",
        "--standalone",
        "--nproc-per-node",
        "2",
        example,
        env=bare,
    )
    assert status == 0 and "epoch 4: loss 0" in output, output
    print(f"installed and trained in {time.monotonic() - start:.0f} s")

    status, output = run("tutti", "train", "--ranks", "2", "--epochs", "1", env=bare, cwd=tmp_path)
    assert status == 0, output
    if CONFIG.mpi:
        status, output = run(
            CONFIG.mpiexec,
            "-n",
            "2",
            programs / "tutti",
            "train",
            "--epochs",
            "1",
            env=environment,
            cwd=tmp_path,
        )
        assert status == 0 and "bit-identical on 2 ranks" in output, output
        status, output = run(
            CONFIG.mpiexec,
            "-n",
            "2",
            programs / "python",
            ROOT / "tests/torch/job_program.py",
            env=environment,
            cwd=tmp_path,
        )
        assert status == 0 and '"transport": "MPI"' in output, output
    # --no-deps has left out matplotlib.
    status, output = run(programs / "pip", "install", "matplotlib", env=environment)
    assert status == 0, output
    for command in (["tutti", "report"], ["python", "-m", "tutti_report"]):
        status, output = run(*command, "tutti-runs/latest", env=bare, cwd=tmp_path)
        assert status == 0 and "wrote report.html" in output, output
    packages = next(tmp_path.glob("venv/lib/python*/site-packages"))
    assert (packages / "tutti_torch/py.typed").exists() and list(
        packages.glob("tutti_torch-*/licenses/THIRD_PARTY_LICENSES.md")
    )


@pytest.mark.long("torch-install")
@pytest.mark.skipif(
    not (sys.modules["torch"].version.cuda or "").startswith("13."),
    reason="PyPI has an nvcc only for CUDA 13",
)
def test_the_kernels_are_built_with_the_nvcc_from_pypi(tmp_path):
    environment = create_environment(tmp_path / "venv", has_torch=True)
    without_nvcc = [folder for folder in environment["PATH"].split(":") if not Path(folder, "nvcc").exists()]
    # The compilers may be in the same folder as nvcc.
    compilers = {"CC": environment.get("CC") or "cc", "CXX": environment.get("CXX") or "c++"}
    compilers = {name: shutil.which(command) or command for name, command in compilers.items()}
    status, output = run(
        tmp_path / "venv/bin/pip",
        "install",
        "--verbose",
        "--no-deps",
        "-C",
        "cmake.define.TUTTI_CUDA_ARCHITECTURES=80",
        ROOT,
        env=environment | compilers | {"PATH": ":".join(without_nvcc), "CUDA_HOME": str(tmp_path)},
    )
    version = sys.modules["torch"].version.cuda
    assert status == 0 and "nvidia-cuda-nvcc" in output and f"CUDA yes ({version}." in output, output
    library = next(tmp_path.glob("venv/lib/python*/site-packages/tutti_torch/libtutti-torch.so"))
    assert b"ApplyFormula" in library.read_bytes()
