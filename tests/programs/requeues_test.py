"""Repeats one command on random nodes with local disks, while ranks are killed and disks fill up.

A node is a working directory. The test reads the checkpoint files itself, and checks after each attempt:
- The newest complete checkpoint of every run still exists.
- An attempt continues from the newest checkpoint on its nodes, or is refused for a good reason.
- No attempt goes back behind a checkpoint that one of its nodes has witnessed.
At the end, the furthest run continues to the model of an undisturbed one.
"""

import errno
import functools
import random
import re
import tempfile
from pathlib import Path

import pytest
from jobs import SAME_COMMAND, Job, first_steps, hash_in, read_numbers, train, wait_for
from programs import TUTTI, is_long

HELPERS = TUTTI.parent / "tests/programs"
# With a codec, local SGD flushes its residuals at the last step, so an extended run would differ.
METHODS = ["bsp", "bsp+topk", "local:period=4"]
INTERVAL = 5
ATTEMPTS = 5
STEPS_OF_ATTEMPT = 4 * INTERVAL
LAST_STEP = (ATTEMPTS + 1) * STEPS_OF_ATTEMPT
KILL = 0


def command(program, method, steps):
    if program == "loop":
        return [HELPERS / "checkpoint_loop", method, str(steps), str(INTERVAL)]
    return train(
        *f"--sync {method} --steps {steps} --checkpoint-interval {INTERVAL} --lr-schedule constant".split(),
        *SAME_COMMAND,
    )


def attempt(arguments, nodes, faults=None):
    """Runs a job without a launcher. Returns its log."""
    variables = {
        rank: {"LD_PRELOAD": str(HELPERS / "libinject_fault.so"), "INJECT_FAULT": f"checkpoint {fault}"}
        for rank, fault in (faults or {}).items()
    }
    with Job(nodes[0].parent / "log").start_ranks(arguments, nodes, variables) as job:
        # After an error that all ranks agree on, the others wait for a launcher to end them.
        wait_for(
            lambda: job.processes[0].poll() in (2, 3) or None not in [each.poll() for each in job.processes],
            "end of the job",
        )
        return job.log


@functools.cache
def undisturbed(program, method, ranks):
    with tempfile.TemporaryDirectory() as folder:
        return hash_in(attempt(command(program, method, LAST_STEP), [Path(folder, "node")] * ranks))


def runs_on(nodes):
    """Maps each run that has a complete checkpoint on these nodes to its highest step, and a node with it."""
    runs = {}
    for node in nodes:
        for path in node.glob("run/*.tutti"):
            numbers = read_numbers(path)
            if "partial" not in numbers:
                run = numbers.get("run_id") or numbers["run_number"]
                runs[run] = max(runs.get(run, (0, node)), (numbers["step"], node))
    return runs


def random_faults(dice, ranks):
    """Maps ranks to their faults."""
    victim = dice.choice([0, dice.randrange(ranks)])
    kill = f"{dice.choice(['write', 'fsync', 'rename', 'link', 'remove'])} {dice.randint(1, 8)} {KILL}"
    full_disk = f"{dice.choice(['write', 'fsync'])} {dice.randint(1, 8)} {errno.ENOSPC} on"
    return dice.choice([{}, {victim: kill}, {victim: kill}, {victim: full_disk}, {0: full_disk, 1: kill}])


def check_sequence(folder, program, seed):
    dice = random.Random(seed)
    method, ranks = dice.choice(METHODS), dice.choice([2, 3])
    cluster = [folder / f"node{number}" for number in range(ranks + 2)]
    witnessed = dict.fromkeys(cluster, 0)
    for number in range(1, ATTEMPTS + 1):
        nodes, faults = dice.sample(cluster, ranks), random_faults(dice, ranks)
        before, reachable = runs_on(cluster), runs_on(nodes)
        log = attempt(command(program, method, number * STEPS_OF_ATTEMPT), nodes, faults)
        print(f"== {[node.name for node in nodes]}, faults {faults}\n{log}")
        after = runs_on(cluster)
        assert all(after.get(run, [0])[0] >= step for run, (step, _) in before.items()), (before, after)
        if re.search("no rank of this job has found it|two different runs", log):
            steps_here = [step for step, _ in reachable.values()]
            assert len(before) > 1 or steps_here != [step for step, _ in before.values()], "needless refusal"
            assert after == before and not first_steps(log)
        elif first_steps(log):
            [begin] = first_steps(log)
            assert [begin] == ([step for step, _ in reachable.values()] or [0])
            assert begin >= max(witnessed[node] for node in nodes)
            assert begin > 0 or "has no checkpoint to" in log
            # All ranks have heard of a checkpoint before rank 0 writes the next one.
            if max((step for step, _ in runs_on(nodes).values()), default=0) > begin + 2 * INTERVAL:
                for rank, node in enumerate(nodes):
                    if "on" not in faults.get(rank, "").split():
                        witnessed[node] = begin + 1
        else:
            assert faults, log

    step, holder = max(runs_on(cluster).values(), default=(0, folder / "empty"))
    nodes = [folder / f"new{number}" for number in range(1, ranks)] + [holder]
    log = attempt(command(program, method, LAST_STEP), nodes)
    assert first_steps(log) == [step] and hash_in(log) == undisturbed(program, method, ranks), log


@pytest.mark.scales("kills")
@pytest.mark.parametrize("program", ["train", "loop"])
def test_no_run_is_lost(tmp_path, program):
    for seed in range(200 if is_long() else 2):
        print(f"==== seed {seed}")
        (tmp_path / str(seed)).mkdir()
        check_sequence(tmp_path / str(seed), program, seed)
