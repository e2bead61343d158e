"""Runs examples/pytorch/finetune.py on three simulated hosts with a Membership: undisturbed with three seeds, and once with failures.

    PYTHONPATH=build/python python benchmarks/elastic_finetune.py book.txt [OPTIONS OF finetune.py]

In that run, host 1 is killed, host 2 is cut off and comes back, and host 4 joins. It must end with equal replicas, and with a held-out
loss at most 0.05 above the median of the others. It needs root, and for distilgpt2 about 12 GB of memory.
"""
import hashlib
import re
import signal
import statistics
import sys
from pathlib import Path

from measuring.hosts import Hosts, wait_until

EXAMPLE = Path(__file__).resolve().parents[1] / "examples/pytorch/finetune.py"
PATIENCE = 1800  # seconds
STEPS = 64


def step_of(process):
    """Reads the newest progress bar of the training, which unlike those of evaluations has STEPS steps."""
    return int([0, *re.findall(rf"(\d+)/{STEPS} \[", process.output)][-1])


def wait_for_steps(process, count):
    first = step_of(process)
    wait_until(lambda: step_of(process) >= first + count or not process.is_running, lambda: process.output, PATIENCE)


def disturb(hosts, processes, start):
    witness = processes[3]
    wait_for_steps(witness, 8)
    processes.pop(1).signal(signal.SIGKILL)
    witness.wait_for("2 ranks continue", PATIENCE)
    wait_for_steps(witness, 4)
    hosts.cut_off(2)
    wait_until(lambda: any("1 rank continue" in each.output for each in processes.values()), lambda: witness.output, PATIENCE)
    hosts.reconnect(2)
    processes[4] = start(4)


def run(arguments, seed, has_failures=False):
    """Returns the held-out loss, after checking that all hosts have saved the same model."""
    with Hosts(4) as hosts:
        def start(host):
            return hosts.start(host, sys.executable, EXAMPLE, *arguments, "--store=store", "--hosts=3", f"--steps={STEPS}",
                               f"--seed={10 * seed + host}", f"--output=host{host}", OMP_NUM_THREADS=1,
                               TUTTI_HOST_TIMEOUT=40)

        processes = {host: start(host) for host in (1, 2, 3)}
        if has_failures:
            disturb(hosts, processes, start)
        hashes = set()
        for host, process in processes.items():
            assert process.status(PATIENCE) == 0, process.output
            hashes.add(hashlib.sha256((hosts.folder / f"host{host}/model.safetensors").read_bytes()).hexdigest())
        assert len(hashes) == 1, "the replicas differ"
        changes = {line for process in processes.values() for line in re.findall(r"tutti: (.* continues? after step .*)", process.output)}
        before, after = re.search(r"held-out loss: (\S+) before, (\S+) after", processes[3].output).groups()
        print(f"seed {seed}: held-out loss {before} before, {after} after; {len(processes)} equal replicas", *sorted(changes), sep="\n  ", flush=True)
        return float(after)


if __name__ == "__main__":
    text_and_options = [Path(sys.argv[1]).resolve(), *sys.argv[2:]]
    disturbed = run(text_and_options, 1, has_failures=True)
    median = statistics.median(run(text_and_options, seed) for seed in (1, 2, 3))
    print(f"with failures {disturbed:.3f}, undisturbed median {median:.3f}")
    sys.exit(0 if disturbed <= median + 0.05 else 1)
