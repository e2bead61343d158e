"""PyTorch's real code for CUDA and NCCL, with the PTX of tutti's kernels, on the stand-ins of
tests/gpu/ptx."""

import concurrent.futures
import re
import sys
from pathlib import Path

import on_gpu
import pytest
import torch
from programs import BUILD, execute

HERE = Path(__file__).parent
STAND_INS = [BUILD / "tests/gpu/ptx" / name for name in ("libtutti_under_pytorch.so", "libcuda.so.1")]
pytestmark = [
    pytest.mark.skipif(
        not STAND_INS[0].exists() or not (torch.version.cuda or "").startswith("13."),
        reason="needs nvcc, nccl.h and PyTorch for CUDA 13",
    ),
    pytest.mark.timeout(600),
]


def launch(ranks, script, *arguments, device="cuda"):
    """Without a number of ranks, the process belongs to no job."""
    command = [sys.executable, HERE / script, *arguments]
    if device == "cuda":
        command = [
            "env",
            "TUTTI_TEST_DEVICES=pytorch",
            "LD_PRELOAD=" + " ".join(map(str, STAND_INS)),
            sys.executable,
            HERE / "on_cuda.py",
            *command[1:],
        ]
    launcher = (
        [
            sys.executable,
            "-m",
            "torch.distributed.run",
            "--standalone",
            f"--nproc-per-node={ranks}",
            "--no-python",
        ]
        if ranks
        else []
    )
    return execute(*launcher, *command, timeout=500)


def output_of(result):
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


@pytest.mark.parametrize(
    ("ranks", "checks"),
    [
        (4, ["half precision", "offloaded state", "FSDP2 and its sites"]),
        *(pytest.param(ranks, list(on_gpu.TRAININGS), marks=pytest.mark.long("torch")) for ranks in (3, 4)),
    ],
)
def test_training_has_the_bits_of_the_cpu(ranks, checks):
    result = launch(ranks, "on_gpu.py", *checks)
    assert output_of(result).count(": good") == len(checks)
    assert (
        "on cuda, nccl inside sites" in result.stdout
        and "to the CPU" not in result.stderr
        and "through host memory" not in result.stderr
    )


def test_only_encoded_bytes_cross_pcie_and_a_state_resumes_anywhere():
    result = launch(2, "cuda_program.py", "pair")
    print(output_of(result))
    assert result.stderr.count("through host memory, which is slow: the codec 'redsync' has no kernels") == 1


def test_bsp_uses_nccl_beside_the_program_and_gives_the_model_of_ddp():
    result = launch(2, "cuda_program.py", "beside_nccl")
    print(output_of(result))
    assert "without NCCL" not in result.stderr
    assert result.stderr.count("copies a large CUDA tensor through host memory") == 1


@pytest.mark.long("torch")
def test_the_step_times_of_tests_gpu_run_are_measured():
    output = output_of(
        launch(2, "../gpu/step_times.py", "--width=16", "--layers=2", "--steps=2", "--turns=1")
    )
    assert (
        len(re.findall(r"^\| (DDP|bsp|auto) \| torch\.\w+ \| [\d.]+ \| [\d.]+ \|", output, re.MULTILINE)) == 6
    )


def test_the_state_is_offloaded_on_request_and_where_it_would_undo_cpu_offloading():
    result = launch(2, "cuda_program.py", "offloading")
    output_of(result)
    assert "through host memory instead of NCCL" in result.stderr


@pytest.mark.long("torch")
@pytest.mark.parametrize(
    "offloading_roles",
    [[], ["victim"], ["survivor"], ["victim", "survivor"]],
    ids=lambda roles: " and ".join(roles) or "no offloading",
)
def test_a_site_survives_a_kill_with_the_bits_of_the_cpu(tmp_path, offloading_roles):
    def models_on(device):
        (tmp_path / device).mkdir()
        site = ("cuda_program.py", "site", device, tmp_path / device)
        with concurrent.futures.ThreadPoolExecutor() as threads:
            victim = threads.submit(launch, None, *site, "victim", *offloading_roles, device=device)
            output = output_of(launch(2, *site, "survivor", *offloading_roles, device=device))
        assert victim.result().returncode == -9, victim.result().stderr
        return sorted(re.findall("model .*", output))

    on_cuda = models_on("cuda")
    assert len(on_cuda) == 2 and on_cuda == models_on("cpu")
