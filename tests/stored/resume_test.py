"""Resumes what the program and the libraries of each release have stored. See also torch/stored_test.py."""

import shutil

import pytest

from stored.corpus import stored
from stored.kinds import check


@stored("train", "partial", "journal", "registry", "elastic", "finished", "profile", "report")
def test_files_of_the_program(release, item, tmp_path):
    check(release, item, tmp_path / "item")


@stored("c", "cpp", "elsewhere")
def test_files_of_the_libraries(release, item, tmp_path):
    check(release, item, tmp_path / "item")


@pytest.mark.long("stored")
@pytest.mark.skipif(not shutil.which("etcd"), reason="needs etcd")
@stored("etcd")
def test_stores_in_etcd(release, item, tmp_path):
    check(release, item, tmp_path / "item")
