"""Tests that the memory and the descriptors of a rank do not grow with the other ranks of its node."""

import contextlib
import os
import random
import re
import signal
import struct
import time
from pathlib import Path

import pytest
from jobs import Job, hash_in
from network import Hosts
from ports import free_port
from programs import TUTTI, Background, run
from waiting import wait_until

MIB = 1 << 20
TRAIN = (TUTTI, "train", "--eval-interval", 0)
SHORT_RUN = (*TRAIN, "--steps", 3, "--output-dir", "")


def write_images(count):
    """Each image takes 4 KiB in memory."""
    Path("images").mkdir()
    for part, images in (("train", count), ("t10k", 16)):
        pixels = random.Random(1).randbytes(images * 1024)
        Path(f"images/{part}-images-idx3-ubyte").write_bytes(
            struct.pack(">4I", 0x803, images, 32, 32) + pixels
        )
        labels = b"\0\1" * (images // 2)
        Path(f"images/{part}-labels-idx1-ubyte").write_bytes(struct.pack(">2I", 0x801, images) + labels)


def write_table(path, rows=60):
    Path(path).write_text(
        "x,y,label\n" + "".join(f"{i * 7 % 11},{'abc'[i % 3]},{i % 2}\n" for i in range(rows))
    )


def size_of(process, name):
    return int(re.search(rf"{name}:\s*(\d+)", Path(f"/proc/{process}/status").read_text())[1]) * 1024


@contextlib.contextmanager
def training(ranks, *options):
    """Yields the process IDs of a job that has taken a step."""
    endless = ("--steps", 100000, "--stragglers", "50ms", "--checkpoint-interval", 2, "--output-dir", "run")
    job = Background(*TRAIN, "--ranks", ranks, *endless, *options)
    try:
        wait_until(lambda: any(Path().glob("run/checkpoint*.tutti")), Path("log").read_text)
        processes = Path(f"/proc/{job.pid}/task/{job.pid}/children").read_text().split()
        assert len(processes) == ranks
        yield processes
    finally:
        job.send_signal(signal.SIGTERM)
        job.wait(120)


def test_a_node_holds_one_copy_of_the_data_even_while_it_loads_them():
    data = 96 * MIB
    write_images(data // 4096)
    with training(3, "--data", "images", "--model", "none") as ranks:
        assert max(size_of(rank, "RssAnon") for rank in ranks) < data / 4
        # The file has a quarter of the size, and only one rank reads it.
        read = [int(Path(f"/proc/{rank}/io").read_text().split()[1]) for rank in ranks]
        assert sum(count >= data / 4 for count in read) == 1
        assert data < max(size_of(rank, "VmHWM") for rank in ranks) < 1.75 * data


@pytest.mark.parametrize(
    "options",
    [
        "--data images --model lenet",
        "--data table.csv --data-partition by-label:1",
        "--data table.csv --loss squared --label x",
        "--data text:text:length=8 --model transformer:16x1",
        "--data words:text --model wide:8",
    ],
)
def test_shared_data_give_the_model_of_private_copies(options):
    write_images(16)
    write_table("table.csv")
    Path("text").write_text(" ".join(random.Random(1).choices("one two three four fünf".split(), k=200)))
    command = (*SHORT_RUN, "--ranks", 3, "--global-batch-size", 6, *options.split())
    shared = run(*command)
    assert "cannot share" not in shared
    assert hash_in(shared) == hash_in(run(*command, env={"TUTTI_SHM": "off"}))


@pytest.mark.parametrize(
    ("prefix", "shares"),
    [
        (["env", "TUTTI_SHM_LIMIT=6M"], False),
        (["prlimit", f"--fsize={6 * MIB}"], False),
        pytest.param(
            ["unshare", "--mount", "sh", "-c", 'mount -t tmpfs -o size=4k tmpfs /dev/shm && exec "$@"', "sh"],
            True,
            marks=pytest.mark.root,
        ),
    ],
)
def test_a_limit_on_shared_memory_does_not_end_the_job(prefix, shares):
    write_images(8 * MIB // 4096)
    command = (*SHORT_RUN, "--ranks", 2, "--data", "images", "--model", "none")
    output = run(*prefix, *command)
    assert output.count("cannot share the data") == (0 if shares else 1)
    assert hash_in(output) == hash_in(run(*command))


def test_different_files_with_the_same_path_are_still_noticed():
    group = {"WORLD_SIZE": 2, "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": free_port()}
    ranks = []
    for rank in range(2):
        Path(str(rank)).mkdir()
        write_table(f"{rank}/table.csv", 60 + rank)
        command = ("env", "-C", rank, *SHORT_RUN, "--data", "table.csv")
        ranks.append(Background(*command, env=group | {"RANK": rank}, log=f"log{rank}"))
    try:
        ranks[0].wait_for("log0", "the data differ between ranks")
    finally:
        for rank in ranks:
            rank.kill()
            rank.wait()


@pytest.mark.long("data")
def test_ranks_wait_beyond_their_timeout_for_data_that_keep_arriving_but_not_for_data_that_hang():
    os.mkfifo("slow.csv")
    command = (*SHORT_RUN, "--ranks", 2, "--data", "slow.csv")
    rows = "for i in $(seq 80); do echo $((i * 7 % 11)),$((i % 2)); sleep 0.1; done >slow.csv"
    with Background("sh", "-c", rows):
        assert "bit-identical on 2 ranks" in run(*command, env={"TUTTI_TIMEOUT": 3})
    job = Background(*command, env={"TUTTI_TIMEOUT": 3})
    try:
        job.wait_for("log", "timeout after 3 s.* waits for rank 0")
    finally:
        os.killpg(job.pid, signal.SIGKILL)  # the launcher would wait for the rank that hangs
        job.wait()


def write_slowly(fifo, text, seconds):
    part = len(text) // (10 * seconds)
    with open(fifo, "w") as file:
        for at in range(0, len(text), part):
            print(text[at : at + part], end="", file=file, flush=True)
            time.sleep(0.1)


@pytest.mark.long("data")
def test_data_that_keep_arriving_for_over_a_minute_cause_no_warning():
    write_table("table.csv", 2000)
    os.mkfifo("slow.csv")
    with Background(*SHORT_RUN, "--ranks", 2, "--data", "slow.csv", env={"TUTTI_TIMEOUT": None}) as job:
        write_slowly("slow.csv", Path("table.csv").read_text(), seconds=65)
    log = Path("log").read_text()
    assert job.returncode == 0 and "no progress" not in log, log


@pytest.mark.long("data")
@pytest.mark.timeout(300)
def test_ranks_wait_beyond_their_timeout_for_a_rank_that_must_load_its_own_copy(folder):
    """Ranks 0 and 1 find the same file, but cannot share it. Rank 1 then reads its copy slowly."""
    table = "".join(f"{i % 7}," * 100 + f"{i % 2}\n" for i in range(20_000))  # 8 MB in memory
    Path("fast").write_text(table)
    os.mkfifo("common")
    os.mkfifo("slow")
    folders = [folder / str(rank) for rank in range(3)]

    def link_to(*names):
        for own, name in zip(folders, names, strict=False):
            own.mkdir(exist_ok=True)
            (own / "table.csv").unlink(missing_ok=True)
            (own / "table.csv").symlink_to(folder / name)

    link_to("common", "common", "fast")
    command = ("env", "TUTTI_SHM_LIMIT=6M", "TUTTI_TIMEOUT=5", *SHORT_RUN, "--data", "table.csv")
    with Job(folder / "log") as job:
        job.start_ranks(list(map(str, command)), folders)
        with open("common", "w") as file:
            file.write(table)
            link_to("fast", "slow")
        write_slowly("slow", table, seconds=12)
        assert job.wait() == [0, 0, 0] and "cannot share the data" in job.log, job.log


@pytest.mark.root
@pytest.mark.long("networks")
def test_hosts_with_equal_names_share_the_data_separately():
    # As on real hosts, each has a boot ID of its own, and cannot see the processes of the other.
    script = (
        "hostname >/dev/shm/id && mount --bind /dev/shm/id /proc/sys/kernel/random/boot_id "
        '&& hostname localhost && exec "$@"'
    )
    prefix = ("unshare", "--pid", "--fork", "--kill-child", "--mount-proc", "sh", "-c", script, "sh")
    with Hosts("2+2") as hosts:
        write_table(hosts.folder / "table.csv", 600)
        for rank in hosts.start_ranks(*prefix, *SHORT_RUN, "--data", "table.csv"):
            assert rank.status() == 0 and "cannot share" not in rank.output, rank.output


def test_a_rank_maps_only_the_gradients_that_it_uses_and_has_no_descriptor_for_each_neighbor():
    gradient = 4 * 1000 * 1000
    with training(8, "--model", "1000,1000", "--global-batch-size", 8) as ranks:
        for rank in ranks:
            # Its own gradient, a slice of every other one, and staging buffers.
            assert gradient < size_of(rank, "RssShmem") < 4 * gradient
            assert run("ls", "-l", f"/proc/{rank}/fd", status=(0, 1, 2)).count("pidfd") < len(ranks) - 1
