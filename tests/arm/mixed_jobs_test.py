"""Runs jobs whose ranks are on x86 and on emulated ARM processors, and compares their bits with x86 alone.

The library and the program are cross-compiled into build-arm/, without MPI, CUDA and PyTorch. QEMU on x86
does not reorder memory accesses as ARM does, so these tests cannot find a missing fence.
"""

import functools
import os
import platform
import random
import re
from pathlib import Path

import pytest
from jobs import accuracy_in, hash_in, listed_names
from network import Hosts
from programs import BUILD, CACHE, CONFIG, ROOT, TUTTI, assert_line, run
from waiting import wait_until

HERE = Path(__file__).parent
UNPACKED = CACHE / "arm"
LIBRARIES = UNPACKED / "usr/lib/aarch64-linux-gnu"
ARM_BUILD = ROOT / "build-arm"
QEMU = ["qemu-aarch64", "-L", "/usr/aarch64-linux-gnu", "-E", f"LD_LIBRARY_PATH={LIBRARIES}"]

# The processors, as reductions.cpp describes them.
X86 = "x86_64, pages of 4096"
NEOVERSE = "aarch64, pages of 4096"
SVE = "aarch64, pages of 65536, SVE"
EMULATORS = {NEOVERSE: [*QEMU, "-cpu", "neoverse-n1"], SVE: [*QEMU, "-cpu", "max", "-p", 65536]}
# The host and the processor of each rank. Of two nodes, ARM and x86 lead one each.
ONE_NODE = ((1, X86), (1, NEOVERSE), (1, SVE))
TWO_NODES = ((1, SVE), (1, X86), (2, X86), (2, NEOVERSE))

PLAIN_SGD = ["--lr", 0.1, "--momentum", 0]  # some codecs would change the defaults
# With their defaults, these would do nothing in a short run, or could not be repeated.
SETTINGS = {
    "codistill": "codistill:period=6:lag=2",
    "redsync": "redsync:small=0:density=0.01",
    "registry": "registry:client=job:period=5",
}
VARIANTS = ["gossip:wait=on", "local:period=4:fragments=2:delay=1+int4"]
DEPEND_ON_TIME = "async auto backup cutoff gossip param-exchange shadow smooth-switch sync-switch".split()

pytestmark = [
    pytest.mark.long("arm"),
    pytest.mark.root,
    pytest.mark.skipif(platform.machine() != "x86_64", reason="needs an x86 machine"),
    pytest.mark.skipif(not (UNPACKED / "ready").exists(), reason="run scripts/setup --arm-qemu"),
]
on_each_shape = pytest.mark.parametrize("shape", [ONE_NODE, TWO_NODES], ids=["one node", "two nodes"])


@pytest.fixture(scope="module", autouse=True)
def cross_build():
    run(
        *("cmake", "-S", ROOT, "-B", ARM_BUILD, "-G", "Ninja", "--toolchain", HERE / "toolchain.cmake"),
        f"-DCMAKE_FIND_ROOT_PATH={UNPACKED}",
        *"-DCMAKE_BUILD_TYPE=None -DCMAKE_CXX_FLAGS=-DNDEBUG -DCMAKE_UNITY_BUILD=ON".split(),
        *(f"-DTUTTI_{name}=OFF" for name in "MPI CUDA NCCL TORCH DEVELOPER INSTALL DOWNLOAD".split()),
    )
    cores = len(os.sched_getaffinity(0))
    run("ninja", "-C", ARM_BUILD, "-j", cores, "tutti_program", "libtutti.so", timeout=3000)


@pytest.fixture(scope="module")
def reductions(tmp_path_factory):
    """The programs of reductions.cpp for x86 and for ARM."""

    def compile_with(compiler, build, *options):
        program = tmp_path_factory.mktemp("reductions") / "reductions"
        run(
            *(compiler, "-std=c++20", f"-I{ROOT}/include", HERE / "reductions.cpp", "-o", program),
            *(f"-L{build}", "-ltutti", f"-Wl,-rpath,{build}", *options),
            timeout=600,
        )
        return program

    return (
        compile_with(CONFIG.cxx, BUILD),
        compile_with("aarch64-linux-gnu-g++", ARM_BUILD, f"-Wl,-rpath-link,{LIBRARIES}"),
    )


def short_run_on(file, samples):
    """Writes random samples, which QEMU loads faster than the digits. Returns the options of a short run."""
    numbers = random.Random(1)
    file.write_text("\n".join(",".join(numbers.choices("0123456789", k=40)) for _ in range(samples)))
    return "--data", file, "--model", 32, "--global-batch-size", 12, "--steps", 26


@pytest.fixture(scope="module")
def short_run(tmp_path_factory):
    return short_run_on(tmp_path_factory.mktemp("data") / "data.csv", 100)


def run_job(shape, x86_program, arm_program=None, arguments=()):
    """Returns the output of each rank. Without `arm_program`, all ranks are on x86."""
    with Hosts(2) as hosts:
        ranks = []
        for rank, (host, processor) in enumerate(shape):
            is_emulated = arm_program and processor != X86
            command = [*EMULATORS[processor], arm_program] if is_emulated else [x86_program]
            ranks.append(hosts.start_rank(rank, *command, *arguments, host=host, WORLD_SIZE=len(shape)))

        def log():
            return "".join(rank.output for rank in ranks)

        def has_succeeded():
            statuses = [rank.status() for rank in ranks if not rank.is_running]
            assert not any(statuses), log()
            return len(statuses) == len(ranks)

        wait_until(has_succeeded, log, 600)
        return [rank.output for rank in ranks]


def compare_training(shape, *options, replay=False):
    """Returns the log of the mixed job. With `replay`, the job on x86 follows its journal."""
    folder = Path("mixed").absolute()
    mixed = "".join(run_job(shape, TUTTI, ARM_BUILD / "tutti", ["train", *options, "--output-dir", folder]))
    journal = ["--replay", folder / "journal.jsonl"] if replay else []
    x86 = run_job(shape, TUTTI, arguments=["train", *options, *journal, "--output-dir", ""])[0]
    assert hash_in(mixed) == hash_in(x86), mixed + x86
    return mixed


@functools.cache
def uncompressed_hash(shape, short_run):
    return hash_in(run_job(shape, TUTTI, arguments=["train", *short_run, *PLAIN_SGD, "--output-dir", ""])[0])


@on_each_shape
def test_every_type_and_op_has_the_bits_of_x86(shape, reductions):
    def hashes_in(output):
        return dict(re.findall(r"^allreduce (.*): (\d+)$", output, re.MULTILINE))

    x86_program, arm_program = reductions
    expected = hashes_in(run_job(shape, x86_program)[0])
    assert expected
    for (_, processor), output in zip(shape, run_job(shape, x86_program, arm_program)):
        assert_line(f"^processor {processor}$", output)
        assert hashes_in(output) == expected, processor


@on_each_shape
def test_a_mixed_job_learns_and_ends_with_the_hash_of_x86(shape):
    log = compare_training(shape, "--model", 16, "--epochs", 3)
    assert accuracy_in(log) > 90
    assert f"bit-identical on {len(shape)} ranks" in log


@on_each_shape
def test_ranks_with_different_pages_share_their_data(shape, folder):
    """The first rank of a node moves the samples to shared memory, and frees its own copy page by page."""
    assert "cannot share" not in compare_training(shape, *short_run_on(folder / "data.csv", 1500))


@on_each_shape
@pytest.mark.parametrize("codec", listed_names("--list-codecs"))
def test_a_codec_has_the_bits_of_x86(shape, codec, short_run):
    log = compare_training(shape, *short_run, *PLAIN_SGD, "--codec", SETTINGS.get(codec, codec))
    assert hash_in(log) != uncompressed_hash(shape, short_run)


@pytest.mark.parametrize("method", [*listed_names("--list-sync"), *VARIANTS])
def test_a_method_has_the_bits_of_x86(method, short_run):
    options = ["--optimizer", "adam", "--sync", SETTINGS.get(method, method)]
    compare_training(ONE_NODE, *short_run, *options, replay=method in DEPEND_ON_TIME)
