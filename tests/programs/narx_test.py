"""Tests the example narx."""

import re

import pytest
from programs import ANY_FAILURE, BUILD, assert_line, mpirun, run

pytestmark = pytest.mark.mpi


def test_derivatives_are_right_and_models_have_the_same_bits_on_any_number_of_ranks():
    hashes = set()
    for ranks in (1, 2, 3, 4):
        output = run(*mpirun(ranks), BUILD / "narx", "--noise", "equation=0.1,output=0.5", "--seeds", 1, "--samples", 400)
        assert_line(r"^derivatives: .* \de-(0[7-9]|1\d) for SP, \de-(0[7-9]|1\d) for P$", output)
        hashes.add(re.search("hash of all models: (.+)", output)[1])
    assert len(hashes) == 1


def test_an_unknown_kind_of_noise():
    assert_line("^usage: narx", run(BUILD / "narx", "--noise", "input=1", status=ANY_FAILURE))
