"""Tests how process groups form on several hosts, and after a restart."""

import subprocess
import sys

import pytest
from network import Hosts

SUMS = """
import torch, tutti_torch
from torch import distributed
distributed.init_process_group("tutti")
for ranks in ([0, 1, 2], [1, 2], [0, 2]):
    group, total = distributed.new_group(ranks), torch.ones(1 << 20)
    if distributed.get_rank() in ranks:
        distributed.all_reduce(total, group=group)
        assert total.min() == len(ranks)
distributed.barrier()
distributed.destroy_process_group()
"""

LAST_CALL = """
import torch, tutti_torch
from torch import distributed
distributed.init_process_group("tutti")
values = torch.full((1 << 18,), float(distributed.get_rank()))
distributed.broadcast(values, 1)
assert values.min() == 1
distributed.destroy_process_group()
"""

# In the second attempt, one rank joins only after the other has begun to, and has found the key of
# the first attempt.
RESTART = """
import os, pathlib, signal, sys, time
import tutti_torch
from torch import distributed
rank = int(os.environ["RANK"])
attempt = int(os.environ["TORCHELASTIC_RESTART_COUNT"])
begun = pathlib.Path("begun")
while attempt == 1 and rank == 0 and not begun.exists():
    time.sleep(0.1)
if attempt == 1:
    begun.touch()
distributed.init_process_group("tutti")
distributed.barrier()
if attempt == 0 and rank == 1:
    os.kill(os.getpid(), signal.SIGKILL)
distributed.barrier()
os.write(1, b"complete in attempt %d\\n" % attempt)
"""


@pytest.mark.root
@pytest.mark.parametrize(
    ("variables", "network"),
    [
        pytest.param({}, "net0"),
        pytest.param({"GLOO_SOCKET_IFNAME": "net1"}, "net1", marks=pytest.mark.long("torch")),
    ],
)
def test_groups_form_on_hosts_that_know_their_own_names_as_loopback_addresses(variables, network):
    with Hosts(2) as hosts:
        hosts.add_network(1)
        hosts.set_names(1, {"h1": "127.0.1.1", "h2": "10.94.0.2"})
        hosts.set_names(2, {"h1": "10.94.0.1", "h2": "127.0.1.1"})
        for rank in hosts.start_ranks(
            sys.executable, "-c", SUMS, places=[1, 1, 2], MASTER_ADDR="h1", **variables
        ):
            assert rank.status(120) == 0, rank.output
        assert hosts.sent_bytes(2, network) > 12_000_000


@pytest.mark.root
def test_a_rank_does_not_end_before_its_last_data_have_crossed_a_slow_link():
    with Hosts(2) as hosts:
        # The socket takes the whole megabyte at once, and the link needs four seconds for it.
        hosts.run(2, ["sysctl", "-qw", "net.ipv4.tcp_wmem=4096 4194304 4194304"])
        hosts.run(2, "tc qdisc add dev net0 root tbf rate 2mbit burst 16kb latency 50ms")
        for rank in hosts.start_ranks(sys.executable, "-c", LAST_CALL):
            assert rank.status(120) == 0, rank.output


def test_ranks_meet_again_although_the_store_has_the_key_of_the_first_attempt(tmp_path):
    (tmp_path / "program.py").write_text(RESTART)
    launch = [
        sys.executable,
        "-m",
        "torch.distributed.run",
        "--standalone",
        "--nproc-per-node",
        "2",
        "--max-restarts",
        "1",
    ]
    result = subprocess.run(
        [*launch, "program.py"], cwd=tmp_path, capture_output=True, text=True, timeout=120
    )
    assert result.returncode == 0 and result.stdout.count("complete in attempt 1") == 2, result.stderr
