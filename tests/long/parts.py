"""The parts of the long tier. A test joins one with the marker `long("PART")` or `scales("PART")`.

A part has passed only if none of its tests was skipped, so tests with special needs are in parts of their
own. The parts named torch… are in tests/torch, and run with the Python of PyTorch.
"""

PARTS = {
    "unit": "Catch2 programs with more cases and ranks",
    "mpi": "Catch2 programs and bad input on more ranks of MPI",
    "guarantees": "variants of the paths, and a million random calls",
    "programs": "more signals, terminals, failures and comparisons",
    "faults": "a fault at every system call",
    "elastic": "elastic runs, also on hosts with partitions (root)",
    "networks": "long partitions, 512 ranks, faulty links, traces and predictions on hosts (root)",
    "vm": "NFS, and verbs on software RoCE, in QEMU (setup --vm; with AVX-512, the preset ci)",
    "arm": "a build for aarch64, under QEMU in jobs with x86 ranks (root, setup --arm-qemu)",
    "kills": "200 ranks killed at random (root)",
    "launchers": "restarts by torchrun and run-mpi",
    "slurm": "job scripts under a real Slurm (root, setup --slurm)",
    "defaults": "every codec and method learns with default options",
    "data": "Fashion-MNIST, scikit-learn and dlib (setup --dlib)",
    "browser": "the site, the report and traces in Chromium (setup --site --browser)",
    "devices": "programs on simulated GPUs",
    "ptx": "the PTX of each architecture (nvcc)",
    "torch": "more random calls and kills, torchrun, and PyTorch's own tests (root)",
    "torch-random": "300 random programs around synchronize(), against a reference",
    "torch-mpi": "the table of guarantees and PyTorch's own tests over Open MPI and MPICH (root)",
    "torch-clusters": (
        "C++ and PyTorch under seven real launchers on two hosts, and mpi4py (root, setup "
        "--slurm, micromamba)"
    ),
    "torch-frameworks": "the examples for frameworks against Gloo or MPI (root, setup --frameworks)",
    "torch-recipes": (
        "torchtitan, TRL, the Trainer and Lightning through a kill and a resume (root, setup --frameworks, "
        "a model hub)"
    ),
    "torch-oldest": "the guide and HSDP on the oldest supported PyTorch, and an upgrade (7 GB, a model hub)",
    "torch-install": "pip install, from a fresh clone to a step of DDP",
    "asan": "the unit tests with the address sanitizer",
    "ubsan": "the unit tests with the undefined-behavior sanitizer",
    "tsan": "the unit tests with the thread sanitizer",
    "fuzz": "20 seconds of each fuzzer (setup --fuzz)",
    "lint": "every source compiled alone, and clang-tidy (setup --lint)",
    "builds": "with FetchContent, without MPI, with Eigen 5 and CUDA 12 (nvcc, micromamba)",
    "portable": (
        "with the newest Clang, and with the libraries that CMake downloads (micromamba, the internet)"
    ),
    "package": "the Debian package (setup --package)",
    "debian": "the installation instructions on a fresh Debian (root, setup --package)",
    "wheel": "the manylinux wheel, built by GCC 11, on a fresh Debian (root, setup --package, micromamba)",
    "conda": "the demo and the tests for a user with only conda-forge (root, setup --package, micromamba)",
    "docs": "the slow commands of the documentation (root)",
    "docs-cluster": "its commands for clusters (root)",
    "docs-build": "its commands that build a fresh clone",
    "docs-gpu": "its commands for GPUs (a GPU)",
}

PROGRESS_VARIABLE = "TUTTI_TEST_PROGRESS"  # the folder in which pytest notes outcomes for the runner
SKIPPED_STATUS = 77  # of a test program that has skipped everything, as in Automake


def read_progress(file):
    """Returns the latest outcome of each test: passed, failed or skipped."""
    lines = file.read_text().splitlines() if file.exists() else []
    return {test: outcome for outcome, _, test in (line.partition(" ") for line in lines)}
