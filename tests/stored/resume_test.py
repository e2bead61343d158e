"""Resumes what the program and the libraries of each release have stored. See also torch/stored_test.py."""

import shutil

import pytest
from programs import TUTTI, run

from stored.corpus import CORPUS, stored
from stored.kinds import check


@stored("train", "partial", "journal", "registry", "elastic", "finished", "profile", "report")
def test_files_of_the_program(release, item, tmp_path):
    check(release, item, tmp_path / "item")


@pytest.mark.parametrize(
    ("item", "notices"), [("0.4/train-local-outer-momentum", 1), ("0.5/train-diloco", 0)]
)
def test_a_run_that_continues_under_a_new_rule_says_so_once(item, notices, tmp_path):
    shutil.copytree(CORPUS / item / "run", folder := tmp_path / "run")
    output = run(TUTTI, "train", "--ranks", 2, "--resume", folder, "--output-dir", folder)
    assert output.count("the outer momentum is now bounded") == notices


@stored("c", "cpp", "elsewhere")
def test_files_of_the_libraries(release, item, tmp_path):
    check(release, item, tmp_path / "item")


@pytest.mark.long("stored")
@pytest.mark.skipif(not shutil.which("etcd"), reason="needs etcd")
@stored("etcd")
def test_stores_in_etcd(release, item, tmp_path):
    check(release, item, tmp_path / "item")
