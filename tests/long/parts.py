"""The parts of the long tier, and the steps of the release check.

A test of pytest joins a part with the marker `long("PART")` or `scales("PART")`. Such a part has passed only
if none of its tests was skipped, so tests with special needs are in parts of their own. The parts named
torch… are in tests/torch, and run with the Python of PyTorch.
"""

SKIPPED_STATUS = 77  # of a test program that has skipped everything, as in Automake

# These must pass before a release. The other parts run when their subject changes.
RELEASE_STEPS = [
    "ci",
    "asan",
    "asan-rest",
    "tsan",
    "tsan-sync",
    "random",
    "guarantees",
    "random-calls",
    "fuzz",
    "cmake",
    "torch-install",
    "stored",
    "torch-stored",
    "old-programs",
]

PARTS = {
    "ci": ".ci/run in a fresh clone of the last commit (root)",
    "asan": "the unit tests of the layers that have threads, with ASan and UBSan",
    "asan-rest": "the other unit tests, in the same build",
    "tsan": "the unit tests of the layers that have threads, except the synchronizer, with TSan",
    "tsan-sync": "the unit tests of the synchronizer and its random runs, in the same build",
    "random": "1,000 seeds each of fixed jobs, elastic runs and crashes, and 10,000 of simulated rounds",
    "guarantees": "the whole table of guarantees",
    "random-calls": "a million random calls of collectives, against a reference",
    "fuzz": "a minute of each fuzzer (setup --fuzz)",
    "cmake": "the plain CMake build of the installation guide, FetchContent, and the engine alone",
    "torch-install": "pip install, from a fresh clone to a step of DDP",
    "stored": "the stores that earlier releases have written into etcd",
    "torch-stored": "their checkpoints of the Trainer and Lightning",
    "old-programs": "the examples and documented commands of the last release, with today's build",
    "unit": "the other Catch2 programs with more cases and ranks",
    "mpi": "Catch2 programs and bad input on more ranks of MPI",
    "programs": "more signals, terminals, failures and comparisons, and most cases of the benchmark scripts",
    "growth": "the work for many tensors or messages is linear (Valgrind; with AVX-512, the preset ci)",
    "faults": "a fault at every system call",
    "elastic": "elastic runs, also on hosts with partitions (root)",
    "networks": "long partitions, 512 ranks, faulty links, traces and predictions on hosts (root)",
    "vm": "NFS, and verbs on software RoCE, in QEMU (setup --vm; with AVX-512, the preset ci)",
    "arm": "a build for aarch64, under QEMU in jobs with x86 ranks (root, setup --arm-qemu)",
    "kills": "200 ranks killed at random, 200 kills while a C trainer saves, and 400 requeued runs (root)",
    "launchers": "restarts by torchrun and run-mpi",
    "clusters": "scaling runs on clusters with planted faults (root)",
    "slurm": "job scripts under a real Slurm (root, setup --slurm)",
    "defaults": "every codec and method learns with default options",
    "data": "Fashion-MNIST, scikit-learn and dlib (setup --dlib)",
    "browser": "the site, the report and traces in Chromium (setup --site --browser)",
    "devices": "programs on simulated GPUs, and the kernels with other compilers (nvcc, micromamba)",
    "ptx": "the PTX of each architecture (nvcc)",
    "torch": "more random calls and kills, torchrun, and PyTorch's own tests (root)",
    "torch-random": "300 random programs around synchronize() against a reference, and 300 against DDP",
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
    "lint": "every source compiled alone, and clang-tidy (setup --lint)",
    "builds": "without MPI, with Eigen 5 and CUDA 12 (nvcc, micromamba)",
    "portable": (
        "with the newest Clang, and with the libraries that CMake downloads (micromamba, the internet)"
    ),
    "package": "the Debian package (setup --package)",
    "debian": "the installation instructions on a fresh Debian (root, setup --package, micromamba)",
    "wheel": "the manylinux wheel on a fresh Debian (root, setup --package, micromamba)",
    "conda": "the demo and the tests for a user with only conda-forge (root, setup --package, micromamba)",
    "docs": "the slow commands of the documentation (root)",
    "docs-cluster": "its commands for clusters (root)",
    "docs-build": "its commands that build a fresh clone",
    "docs-gpu": "its commands for GPUs (a GPU)",
}


def long_catch2_entries(selection):
    """Returns a command that runs long entries of ctest, and does not pass if a test case is skipped."""
    return f"""
        scripts/build "$PRESET" all long_tests
        ctest --preset "$PRESET" -j "$(nproc)" -L '^long$' {selection} 'random_runs|simulated_rounds'
        source scripts/building.sh
        if print_skipped "$TUTTI_BUILD" | grep .; then exit {SKIPPED_STATUS}; fi"""


def sanitized_entries(preset, target, selection):
    """Returns a command that runs entries of ctest with a sanitizer, and lists the skipped test cases."""
    return f"""
        scripts/build {preset} {target}
        ctest --preset {preset} {selection}
        source scripts/building.sh
        print_skipped build-{preset}"""


# These parts are shell commands instead of tests of pytest.
COMMANDS = {
    "ci": """
        clone=$(mktemp -d); trap 'rm -rf "$clone"' EXIT
        git clone -q . "$clone"
        env -u TUTTI_BUILD "$clone/.ci/run" """,
    "asan": sanitized_entries("asan", "thread_tests", "-L '^threads$' -LE '^long$'"),
    "asan-rest": sanitized_entries("asan", "unit_tests", "-LE '^(threads|long)$'"),
    "tsan": sanitized_entries("tsan", "thread_tests", "-E 'synchronizer|random_runs'"),
    "tsan-sync": sanitized_entries("tsan", "thread_tests", "-R 'synchronizer|random_runs'"),
    "random": long_catch2_entries("-R"),
    "unit": long_catch2_entries("-E"),
    "lint": "scripts/lint --all",
}
