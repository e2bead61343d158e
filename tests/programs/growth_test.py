"""Tests that the work for many tensors or messages grows in proportion to their number.

It counts instructions, which unlike time do not depend on the load of the machine.
"""

import re

import pytest
from programs import BUILD, CONFIG, run

pytestmark = [
    pytest.mark.long("growth"),
    pytest.mark.skipif("AVX3" in CONFIG.simd_only, reason="Valgrind has no AVX-512; use the preset ci"),
]


def instructions(program, *arguments):
    output = run(
        *("valgrind", "--tool=cachegrind", "--cache-sim=no", "--cachegrind-out-file=/dev/null", "--log-fd=1"),
        *(BUILD / "tests/programs" / program, *arguments),
    )
    return int(re.search(r"I\s+refs:\s+([\d,]+)", output)[1].replace(",", ""))


@pytest.mark.parametrize("uncompressed", [2, 10**6], ids=["many buckets", "few buckets"])
@pytest.mark.parametrize("codec", ["int4", "topk", "powersgd"])  # one for each kind of aggregation
@pytest.mark.parametrize("method", ["bsp", "local:period=2"])
def test_twice_as_many_tensors_take_twice_the_work(method, codec, uncompressed):
    few, many = (
        instructions("many_tensors", f"{method}+{codec}", tensors, uncompressed, f"run-{tensors}")
        for tensors in (2000, 4000)
    )
    assert many < 2.15 * few  # a lookup by name takes logarithmic work


@pytest.mark.parametrize("order", ["posted", "unexpected"])
def test_twice_as_many_messages_take_twice_the_work(order):
    few, many = (instructions("many_receives", messages, order) for messages in (20_000, 40_000))
    assert many < 2.5 * few  # open receives are also checked for lost peers, by the clock
