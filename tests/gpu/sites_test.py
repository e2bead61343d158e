"""Kills a process while its simulated NCCL adds the values of its site. The ranks run sites.cpp."""

import re
import signal

import pytest
from jobs import Job
from programs import BUILD

PROGRAM = BUILD / "tests/gpu/gpu_sites"
LOCAL = "local:period=2:delay=1:outer-momentum=0"
pytestmark = pytest.mark.timeout(300)
# The first kernel belongs to the start of NCCL.
kernels = pytest.mark.parametrize(
    "kernel", [5, *(pytest.param(each, marks=pytest.mark.long("devices")) for each in (2, 3, 4, 6, 7, 8))]
)


def two_sites(job, folder, method, **of_rank_1):
    variables = {
        rank: {"TUTTI_SITE": "aabb"[rank], "TUTTI_EMULATE_LINK": "100Gbit", "TUTTI_TEST_DEVICES": "open"}
        for rank in range(4)
    }
    variables[1] |= of_rank_1
    return job.start_ranks([PROGRAM, method], [folder] * 4, variables).wait()


@kernels
@pytest.mark.parametrize("method", ["bsp+fp16", f"{LOCAL}:replica=site+fp16"])
def test_all_ranks_of_a_job_name_the_killed_rank(folder, method, kernel):
    with Job(folder / "log") as job:
        statuses = two_sites(job, folder, method, TUTTI_TEST_DEVICES=f"killed:{kernel}")
    assert statuses == [1, -signal.SIGKILL, 1, 1] and "WRONG" not in job.log, job.log
    victim = rf"rank 1 \(\S+, pid {job.processes[1].pid}\)"
    assert len(re.findall(f"^error: .*{victim}", job.log, re.MULTILINE)) == 3, job.log


@kernels
@pytest.mark.parametrize("victim", [0, 1], ids=["leader", "other rank"])
@pytest.mark.parametrize("method", ["bsp+fp16", f"{LOCAL}+fp16"])
def test_the_other_site_of_an_elastic_run_continues(folder, method, victim, kernel):
    command = [PROGRAM, method, folder / "store"]
    with Job(folder / "log") as job:
        job.start_ranks(command, [folder] * 2, {victim: {"TUTTI_TEST_DEVICES": f"killed:{kernel}"}})
        statuses = job.start_ranks(command, [folder] * 2).wait()
    assert (statuses[victim], statuses[1 - victim], statuses[2:]) == (-signal.SIGKILL, 1, [0, 0]), job.log
    assert "WRONG" not in job.log and "rank 0 has finished with 1 members" in job.log, job.log
    assert re.search(rf"^error: .*pid {job.processes[victim].pid}\)", job.log, re.MULTILINE), job.log


@pytest.mark.parametrize(("method", "warnings"), [("bsp", 1), ("bsp+fp16", 0)])
def test_only_uncompressed_sums_between_sites_get_a_warning(folder, method, warnings):
    with Job(folder / "log") as job:
        assert two_sites(job, folder, method) == [0] * 4, job.log
    assert job.log.count("host memory") == job.log.count("NCCL does not connect sites") == warnings, job.log
