"""Tests the default secret between simulated nodes."""

import os
import re
import shutil

import pytest
from network import MASTER, Hosts
from programs import CONFIG, TUTTI

pytestmark = [pytest.mark.root, pytest.mark.skipif(not CONFIG.has_tls, reason="needs OpenSSL")]
INFO = [TUTTI, "info", "--json"]


def test_a_node_without_the_secret_is_told_what_to_copy():
    with Hosts(2) as hosts:
        homes = [{"XDG_CONFIG_HOME": "", "HOME": hosts.folder / name} for name in ("first", "second")]
        first = hosts.start_rank(0, *INFO, **homes[0])
        refused = hosts.start_rank(1, *INFO, **homes[1])
        assert refused.status() == 2
        source, target = re.search(rf"scp -p {MASTER}:(\S+) (\S+)", refused.output).groups()
        shutil.copy(homes[0]["HOME"] / source, target)
        assert hosts.start_rank(1, *INFO, **homes[1]).status() == 0 and first.status() == 0

        os.chown(target, 61002, 61002)
        refused = hosts.start_rank(0, *INFO, **homes[1])
        assert refused.status() == 2 and "belongs to another user" in refused.output


@pytest.mark.parametrize(
    ("second_node", "encrypts"),
    [({}, False), ({"TUTTI_ADDRESS": "203.0.113.2"}, True), ({"TUTTI_ENCRYPT": "on"}, True)],
)
def test_the_default_secret_encrypts_if_any_rank_needs_it(second_node, encrypts):
    with Hosts(2) as hosts:
        for node, command in ((2, "address add 203.0.113.2/32"), (1, "route add 203.0.113.2/32")):
            assert hosts.start(node, "ip", *command.split(), "dev", "net0").status() == 0
        ranks = [hosts.start_rank(0, *INFO), hosts.start_rank(1, *INFO, **second_node)]
        assert [rank.status() for rank in ranks] == [0, 0]
        assert ("TCP with TLS" in ranks[0].output) == encrypts
