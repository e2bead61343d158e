"""The commands on the pages of the last release, and its examples for C and C++, work with today's build."""

import re
from pathlib import Path

import pytest

from old_programs.checkout import make_checkout, run_script, write_file
from old_programs.last_release import BLOCKS

pytestmark = [pytest.mark.long("old-programs"), pytest.mark.mpi]

# A measurement that the changelog lists as replaced, and a program that CMake builds from today's source.
LEFT_OUT = re.compile(r"one_node\.py|build/narx")


def is_command(block):
    """Blocks of shell commands that have an argument need a cluster, a GPU, a fresh clone, or minutes."""
    return block.language == "sh" and not block.argument and not LEFT_OUT.search(block.text)


def is_file(block):
    return block.language in ("c", "cpp", "cmake", "python") and re.fullmatch(r"\S+", block.argument)


@pytest.mark.parametrize("page", sorted({block.page for block in BLOCKS if is_command(block)}))
def test_commands_of_a_page(page):
    make_checkout()
    for block in (block for block in BLOCKS if block.page == page):
        if is_file(block) and not Path(block.argument).exists():
            write_file(block.argument, block.text.encode())
        elif is_command(block):
            # A busy machine may need more than a second to start a server.
            script = block.text.replace("\nsleep 1\n", "\nsleep 10\n")
            run_script(f"# {page}:{block.line}\n{script}")


@pytest.mark.parametrize(
    "name, arguments, result",
    [("allreduce", "", "ranks: 0.5"), ("train", "local:period=8+int4 run", "first weight: 1.0")],
)
def test_c_programs_need_not_be_compiled_again(name, arguments, result):
    make_checkout()
    run_script(f"""
        cc -std=c99 -Iold/include examples/c/{name}.c -Lbuild -l:libtutti_c.so.2 -Wl,-rpath,"$PWD/build"
        scripts/run-mpi 2 ./a.out {arguments} | grep '{result}'""")
