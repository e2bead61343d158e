"""Tests the examples that are built along with tutti: narx, and the one with libtorch."""

import gzip
import re
from pathlib import Path

import pytest
from programs import ANY_FAILURE, BUILD, CONFIG, ROOT, assert_line, assert_lines, mpirun, run

pytestmark = pytest.mark.mpi


def test_derivatives_are_right_and_models_have_the_same_bits_on_any_number_of_ranks():
    hashes = set()
    for ranks in (1, 2, 3, 4):
        output = run(
            *mpirun(ranks),
            BUILD / "narx",
            "--noise",
            "equation=0.1,output=0.5",
            "--seeds",
            1,
            "--samples",
            400,
        )
        assert_line(r"^derivatives: .* \de-(0[7-9]|1\d) for SP, \de-(0[7-9]|1\d) for P$", output)
        hashes.add(re.search("hash of all models: (.+)", output)[1])
    assert len(hashes) == 1


def test_an_unknown_kind_of_noise():
    assert_line("^usage: narx", run(BUILD / "narx", "--noise", "input=1", status=ANY_FAILURE))


@pytest.mark.skipif(not CONFIG.has_libtorch, reason="the build has no libtorch")
@pytest.mark.parametrize(
    "ranks",
    [
        pytest.param(1, marks=pytest.mark.long("programs")),
        pytest.param(2, marks=pytest.mark.long("programs")),
        3,
    ],
)
def test_the_example_with_libtorch(ranks):
    Path("digits.csv").write_bytes(gzip.decompress((ROOT / "tools/data/digits.csv.gz").read_bytes()))
    output = run(*mpirun(ranks), BUILD / "examples/libtorch/digits", "digits.csv")
    assert_lines(
        output, once=[rf"^{ranks} ranks: test accuracy (9\d|100)\.\d %, equal parameters on all ranks$"]
    )
