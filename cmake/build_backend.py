"""The build backend of `pip install .`.

It is scikit-build-core, with the choice of a compiler for the GPU kernels.

The kernels are built if the installed PyTorch uses CUDA. The user's driver is known to run only that major
version, so nvcc must have it too. If the one in PATH has not, NVIDIA's is installed from PyPI for the build;
that exists from CUDA 13 on.
"""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

from scikit_build_core import build
from scikit_build_core.build import (  # noqa: F401
    build_sdist,
    get_requires_for_build_sdist,
    prepare_metadata_for_build_wheel,
)

_NVCC_PACKAGES = ("nvidia-cuda-nvcc", "nvidia-nvvm", "nvidia-cuda-crt", "nvidia-cuda-runtime")


def _output_of(*command):
    try:
        return subprocess.run(command, capture_output=True, text=True, check=False).stdout
    except OSError:
        return ""


def _folder_of_pytorch():
    """Returns the folder of the package, or None.

    It looks where cmake/FindLibtorch.cmake does, which explains why.
    """
    code = "import importlib.util as u; print(u.find_spec('torch').submodule_search_locations[0])"
    for python in (
        [sys.executable],
        [sys.executable, "-E"],
        [f"{os.environ.get('VIRTUAL_ENV')}/bin/python", "-E"],
    ):
        if text := _output_of(*python, "-c", code).strip():
            return Path(text)
    return None


def _cuda_of_pytorch():
    """Returns the major and the minor version, or None."""
    folder = _folder_of_pytorch()
    found = folder and re.search(r"^cuda\b.*'(\d+)\.(\d+)", (folder / "version.py").read_text(), re.MULTILINE)
    return found and (int(found[1]), int(found[2]))


def _find_nvcc(major):
    from_pypi = (Path(folder, f"nvidia/cu{major}/bin/nvcc") for folder in sys.path)
    candidates = [
        shutil.which("nvcc"),
        Path(os.environ.get("CUDA_HOME", "/usr/local/cuda"), "bin/nvcc"),
        *from_pypi,
    ]
    return next(
        (
            Path(each).resolve()
            for each in candidates
            if each and f"release {major}." in _output_of(each, "--version")
        ),
        None,
    )


def _is_chosen(settings):
    given = " ".join(
        [*(settings or {}), *(os.environ.get(name, "") for name in ("CMAKE_ARGS", "SKBUILD_CMAKE_DEFINE"))]
    )
    return bool(re.search(r"(TUTTI_CUDA|CUDAToolkit_ROOT)\b", given))


def get_requires_for_build_wheel(config_settings=None):
    requirements, cuda = build.get_requires_for_build_wheel(config_settings), _cuda_of_pytorch()
    if not cuda or cuda[0] < 13 or _is_chosen(config_settings) or _find_nvcc(cuda[0]):
        return requirements
    return [
        *requirements,
        *(f"{name}=={cuda[0]}.{cuda[1]}.*" for name in _NVCC_PACKAGES),
        f"nvidia-cuda-cccl=={cuda[0]}.*",
    ]


def build_wheel(wheel_directory, config_settings=None, metadata_directory=None):
    cuda, definitions = _cuda_of_pytorch(), {}
    # A machine without a GPU may be a login node or build an image, so any GPU may follow.
    if _output_of("nvidia-smi", "--list-gpus").startswith("GPU"):
        definitions["TUTTI_CUDA_ARCHITECTURES"] = "native"
    if not _is_chosen(config_settings):
        nvcc = cuda and _find_nvcc(cuda[0])
        definitions |= {"CUDAToolkit_ROOT": nvcc.parent.parent} if nvcc else {"TUTTI_CUDA": "OFF"}
        # CMake insists on a shared runtime, although tutti links the static one, and PyPI's has only a name
        # with its version.
        if nvcc and (runtime := nvcc.parent.parent / f"lib/libcudart.so.{cuda[0]}").exists():
            definitions["CUDA_CUDART"] = runtime
    # PyTorch's wheels for CUDA come with the NCCL that tutti will use, and with its header.
    if cuda and (nccl := _folder_of_pytorch().parent / "nvidia/nccl").exists():
        definitions["NCCL_ROOT"] = nccl
    settings = {f"cmake.define.{name}": str(value) for name, value in definitions.items()}
    return build.build_wheel(wheel_directory, settings | (config_settings or {}), metadata_directory)
