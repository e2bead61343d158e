"""Runs pages_test.sh, which describes the kinds of code blocks."""

import re

import pytest
from network import Hosts
from programs import BUILD, ROOT, TUTTI, run, run_or_skip

pytestmark = pytest.mark.mpi


def pages_with(kind):
    return [
        str(page.relative_to(ROOT))
        for page in sorted([*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md")])
        if f"\n```sh {kind}" in page.read_text()
    ]


def check(*arguments, env=None, timeout=3500):
    print(run_or_skip(ROOT / "tests/docs/pages_test.sh", ROOT, BUILD, *arguments, env=env, timeout=timeout))


@pytest.mark.timeout(880)
def test_all_pages():
    check(timeout=870)


def test_the_command_line_reference_shows_every_subcommand():
    commands = re.findall(r"^  ([a-z]+)  ", run(TUTTI, "--help"), re.MULTILINE)
    page = (ROOT / "docs/reference/command-line.md").read_text()
    assert commands
    assert re.findall(r"^```text build/tutti ([a-z]+) --help", page, re.MULTILINE) == commands


@pytest.mark.long("docs")
@pytest.mark.root
@pytest.mark.parametrize("page", pages_with("long"))
def test_slow_commands(page):
    check("--kind", "long", page)


@pytest.mark.long("docs-cluster")
@pytest.mark.root
@pytest.mark.parametrize("page", pages_with("cluster"))
def test_commands_for_a_cluster(page):
    with Hosts(4, name="node") as hosts:
        hosts.limit_links("10gbit")
        check("--kind", "cluster", page, env={"TUTTI_TEST_HOSTS": hosts.folder})


@pytest.mark.long("docs-build")
@pytest.mark.timeout(14400)
@pytest.mark.parametrize("page", pages_with("build"))
def test_commands_that_build(page):
    check("--kind", "build", page, timeout=14000)


@pytest.mark.long("docs-gpu")
@pytest.mark.parametrize("page", pages_with("gpu"))
def test_commands_for_a_gpu(page):
    check("--kind", "gpu", page)
