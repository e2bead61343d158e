"""Tests the method auto on real links.

tests/unit/sync/synchronizer/auto_test.cpp has its timing, in virtual time.
"""

import re

import pytest
from jobs import hash_in
from network import Hosts
from programs import TUTTI
from waiting import wait_until

pytestmark = [pytest.mark.root, pytest.mark.mpi("openmpi"), pytest.mark.long("networks")]


def test_auto_plans_again_when_the_link_becomes_slower_and_the_run_can_be_replayed():
    def train(*options):
        return hosts.start_mpirun(
            TUTTI,
            *"train --model 512,512 --steps 600 --eval-interval 0 --sync auto --stragglers 30ms".split(),
            *options,
        )

    def plans():
        return re.findall(r"the method is (\S+) \(a step takes (?:\S+ to )?(\S+) ms", job.output)

    with Hosts("2+2") as hosts:
        hosts.limit_links("40mbit")
        job = train("--output-dir", "run")
        job.wait_for("the method is")
        before = len(plans())
        hosts.limit_links("4mbit")
        wait_until(lambda: len(plans()) > before, lambda: job.output, 100)
        assert job.status(200) == 0, job.output
        # The link now has 13 bits for each parameter and second. Codec and steps depend on the processor.
        plan, step_ms = plans()[-1]
        bits = {"": 32, "int8": 8, "int4": 4.5, "blocktopk": 1}[plan.partition("+")[2].partition(":")[0]]
        period = int(re.search(r"period=(\d+)", plan)[1]) if plan.startswith("local") else 1
        assert bits / (period * float(step_ms) / 1000) < 2.5 * 13, job.output
        hosts.limit_links("1gbit")
        replay = train("--replay", "run/journal.jsonl", "--output-dir", "")
        assert replay.status(200) == 0 and hash_in(replay.output) == hash_in(job.output), replay.output


def test_under_auto_unequal_hosts_are_the_replicas_and_count_each_sample_once():
    def train(*options):
        job = hosts.start_mpirun(TUTTI, "train", "--model", "256", "--epochs", 2, *options)
        assert job.status(200) == 0, job.output
        return job.output

    with Hosts("3+1") as hosts:
        # The model hardly moves, so the training loss is the mean over the same samples.
        options = ("--lr", "1e-9", "--stragglers", "50ms")
        train(*options, "--output-dir", "bsp")
        hosts.limit_links("500kbit")
        assert ":replica=node+" in train(*options, "--sync", "auto:pace=off", "--output-dir", "auto")
        bsp, auto = (
            [
                float(each)
                for each in re.findall(
                    r'"train_loss":([\d.]+)', (hosts.folder / name / "metrics.jsonl").read_text()
                )
            ]
            for name in ("bsp", "auto")
        )
        assert len(bsp) >= 2 and auto == pytest.approx(bsp, rel=1e-5)
