"""Starts jobs of `tutti train` for the tests of restarts, kills their ranks, and reads what they
have printed and saved."""

import json
import os
import re
import signal
import struct
import subprocess
from pathlib import Path

from ports import free_port
from waiting import wait_until

# Not taken from programs.py, since kills.py has no pytest.
TUTTI = Path(os.environ.get("TUTTI_BUILD", Path(__file__).resolve().parents[2] / "build")).resolve() / "tutti"
SAME_COMMAND = ["--resume", "run", "--output-dir", "run"]
RANK_VARIABLES = ("RANK", "OMPI_COMM_WORLD_RANK", "PMI_RANK", "SLURM_PROCID")


def train(*options):
    return [str(TUTTI), "train", "--model", "16", *map(str, options)]


def wait_for(condition, what, limit=90):
    """Returns the first result of `condition` that is true."""
    return wait_until(condition, f"no {what}", limit)


def hash_in(log):
    hashes = re.findall(r"hash ([0-9a-f]{16})", log)
    assert hashes, log
    return hashes[-1]


def accuracy_in(log):
    """Returns the test accuracy in percent."""
    found = re.search(r"^test accuracy +([0-9.]+) %$", log, re.MULTILINE)
    assert found, log
    return float(found[1])


def listed(option):
    """Maps the names that --list-codecs or --list-sync prints to their descriptions on one line."""
    entries = re.findall(
        r"^([a-z0-9-]+)\s(.*\n(?: .*\n)*)",
        subprocess.check_output([TUTTI, "train", option], text=True),
        re.MULTILINE,
    )
    assert entries
    return {name: " ".join(text.split()) for name, text in entries}


def listed_names(option):
    return list(listed(option))


def neutral_settings(reference, ranks):
    """Returns the settings that give the results of `reference`, for the methods that any program can use."""
    return [
        f"{name}:{found[1].replace('#', str(ranks))}"
        for name, text in listed("--list-sync").items()
        if "Only in tutti train" not in text and (found := re.search(rf"Equals {reference} with (\S+)", text))
    ]


def wait_for_compute_lock(job, path, is_blocked=False):
    """Waits until a Background job holds the lock of `--interleave path`, or until it is blocked by
    that lock."""
    wait_for(Path(path).exists, path)
    job.wait_for(
        "/proc/locks", rf"^\d+: {'-> ' if is_blocked else ''}OFDLCK .*:{Path(path).stat().st_ino} 0 "
    )


def first_steps(log):
    """Returns, for each attempt that has started to train, the step after which it has."""
    lines = re.findall(r"^training .* on \d+ ranks?:.*", log, re.MULTILINE)
    return [
        int(found[1]) if (found := re.search(r"continuing after step (\d+)", line)) else 0 for line in lines
    ]


def read_numbers(path):
    """Returns the single numbers of a checkpoint, by name."""
    formats = {"U64": "<Q", "F64": "<d"}
    with open(path, "rb") as file:
        header = json.loads(file.read(struct.unpack("<Q", file.read(8))[0]))
        start, numbers = file.tell(), {}
        for name, entry in header.items():
            if name != "__metadata__" and entry["shape"] == [] and entry["dtype"] in formats:
                file.seek(start + entry["data_offsets"][0])
                [numbers[name]] = struct.unpack(formats[entry["dtype"]], file.read(8))
        return numbers


def read_checkpoint(path):
    """Returns the step of a checkpoint, and whether it is partial."""
    numbers = read_numbers(path)
    return numbers["step"], "partial" in numbers


def saved_step(folder):
    """Returns the highest step of the checkpoints that a run can continue from; 0 if there is none."""
    steps = [0]
    for path in Path(folder).glob("checkpoint*.tutti"):
        try:
            step, is_partial = read_checkpoint(path)
        except FileNotFoundError:  # the run has just removed it
            continue
        if not is_partial:
            steps.append(step)
    return max(steps)


def ranks_in(folder):
    """Returns the process of each rank that runs in this folder, whatever has launched it."""
    ranks = {}
    for process in Path("/proc").glob("[0-9]*"):
        try:
            if (process / "exe").readlink() != TUTTI or (process / "cwd").readlink() != Path(
                folder
            ).resolve():
                continue
            variables = dict(
                entry.partition("=")[::2] for entry in (process / "environ").read_text().split("\0")
            )
        except OSError:  # it has ended, or is not ours
            continue
        if numbers := [variables[name] for name in RANK_VARIABLES if name in variables]:
            ranks[int(numbers[0])] = int(process.name)
    return ranks


class Job:
    """Processes with one log. As a context manager, it ends those that a failed test has left."""

    def __init__(self, log):
        self.path = log
        self.processes = []
        log.write_text("")

    def start(self, command, folder, variables=None):
        folder.mkdir(exist_ok=True)
        with open(self.path, "a") as log:
            self.processes.append(
                subprocess.Popen(
                    command,
                    cwd=folder,
                    env=os.environ | (variables or {}),
                    stdin=subprocess.DEVNULL,
                    stdout=log,
                    stderr=log,
                )
            )
        return self

    def start_ranks(self, command, folders, variables=None):
        """Starts a rank in each folder, without a launcher that would end the others after a failure.

        `variables` maps ranks to additional variables.
        """
        port = free_port()
        for rank, folder in enumerate(folders):
            own = {
                "RANK": str(rank),
                "WORLD_SIZE": str(len(folders)),
                "MASTER_ADDR": "127.0.0.1",
                "MASTER_PORT": str(port),
            }
            self.start(command, folder, own | (variables or {}).get(rank, {}))
        return self

    @property
    def log(self):
        return self.path.read_text(errors="replace")

    def wait_for(self, pattern, count=1):
        def found():
            running = any(process.poll() is None for process in self.processes)
            if len(re.findall(pattern, self.log, re.MULTILINE)) >= count:
                return True
            assert running, f"the job has ended without '{pattern}':\n{self.log}"

        wait_for(found, f"'{pattern}' in {self.path}")

    def send(self, number, *ranks):
        for rank in ranks:
            self.processes[rank].send_signal(number)

    def kill(self, *ranks):
        self.send(signal.SIGKILL, *ranks)

    def wait(self):
        return [process.wait(120) for process in self.processes]

    def __enter__(self):
        return self

    def __exit__(self, *error):
        for process in self.processes:
            process.kill()
            process.wait()
