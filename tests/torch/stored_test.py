"""Resumes what PyTorch programs have stored with each release; see tests/stored/README.md."""

import pytest
from stored.corpus import stored
from stored.kinds import check


@stored("torch")
def test_state_dicts(release, item, tmp_path):
    check(release, item, tmp_path)


@pytest.mark.long("torch-stored")
@stored("huggingface", "lightning")
def test_checkpoints_of_frameworks(release, item, tmp_path):
    check(release, item, tmp_path)
