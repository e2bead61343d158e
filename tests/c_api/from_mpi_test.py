"""Programs that call MPI themselves, and give tutti their communicators."""

from pathlib import Path

import pytest
from mpi_programs import compile_with
from programs import BUILD, CONFIG, ROOT, assert_lines, from_conda_forge, mpirun, run

LONG = pytest.mark.long("mpi")
STARTS_TUTTI = """
#include <stdio.h>
#include <tutti_mpi.h>
int main(int argc, char* argv[]) {
  tutti_comm_t comm;
  MPI_Init(&argc, &argv);
  if (tutti_init(NULL, &comm) != TUTTI_SUCCESS) puts(tutti_last_error());
  if (tutti_comm_from_mpi(MPI_COMM_WORLD, &comm) != TUTTI_SUCCESS) puts(tutti_last_error());
  return MPI_Finalize();
}
"""
LINKS_TUTTI = [f"-I{ROOT}/include", f"-L{BUILD}", f"-Wl,-rpath,{BUILD}", "-ltutti_c"]


@pytest.mark.parametrize(
    ("library", "shared_memory"),
    [("openmpi", "on"), ("openmpi", "off"), pytest.param("mpich", "on", marks=LONG)],
)
def test_rows_and_columns_take_one_call_each(library, shared_memory):
    compile_with(library, "from_mpi")
    output = run(*mpirun(4, library), "./from_mpi", "grid", env={"TUTTI_SHM": shared_memory})
    assert output.count("cannot overlap") == 2  # the first rank of each row


@pytest.mark.parametrize(
    ("library", "ranks", "shared_memory"),
    [("openmpi", 3, "on"), ("mpich", 2, "off"), pytest.param("openmpi", 5, "off", marks=LONG)],
)
def test_mpi_in_place_works_as_in_mpi(library, ranks, shared_memory):
    compile_with(library, "from_mpi")
    run(*mpirun(ranks, library), "./from_mpi", "in-place", env={"TUTTI_SHM": shared_memory})


@pytest.mark.parametrize(
    ("library", "times"),
    [("openmpi", 30), *(pytest.param(library, 2000, marks=LONG) for library in ("openmpi", "mpich"))],
)
def test_freed_communicators_leave_nothing_and_blocking_calls_get_no_warning(library, times):
    compile_with(library, "from_mpi")
    assert_lines(run(*mpirun(2, library), "./from_mpi", times), never=["thread level"])


def test_an_unknown_mpi_library_is_named_and_gets_no_module():
    Path("mpi.h").write_text(
        "typedef long MPI_Comm;\n#define MPI_COMM_WORLD 7\n#define MPI_Comm_c2f(comm) (int)(comm)\n"
        "int MPI_Init(int*, char***), MPI_Initialized(int*), MPI_Finalized(int*), MPI_Finalize(void);\n"
    )
    Path("other.c").write_text(
        "int MPI_Init(int* argc, char*** argv) { return 0; }\nint MPI_Finalize(void) { return 0; }\n"
        "int MPI_Initialized(int* flag) { *flag = 1; return 0; }\n"
        "int MPI_Finalized(int* flag) { return *flag = 0; }\n"
    )
    Path("program.c").write_text(STARTS_TUTTI)
    run(CONFIG.cc, "-shared", "-fPIC", "other.c", "-o", "libother.so")
    run(CONFIG.cc, "-I.", "program.c", "./libother.so", *LINKS_TUTTI, "-o", "program")
    assert run("./program").count("there is no module for ./libother.so") == 2


@LONG
def test_the_standard_abi_is_named():
    mpich = from_conda_forge("mpich5", "mpich>=5", options=())
    Path("program.c").write_text(STARTS_TUTTI)
    run(
        *(CONFIG.cc, "-DMPI_ABI", "-idirafter", mpich / "include", "program.c", *LINKS_TUTTI),
        *(mpich / "lib/libmpi_abi.so", f"-Wl,-rpath,{mpich}/lib,--allow-shlib-undefined", "-o", "program"),
    )
    output = run(mpich / "bin/mpiexec", "-n", 2, "./program", env={"FI_PROVIDER": "tcp"})
    assert output.count("libmpi_abi") == output.count("the standard ABI of MPI 5") == 4


@pytest.mark.parametrize("standard", ["c++11", "c++17"])
def test_an_older_standard_gets_one_error_that_names_the_c_api(standard):
    for header in sorted((ROOT / "include/tutti").glob("*.hpp")):
        Path("user.cpp").write_text(f"#include <tutti/{header.name}>\n")
        if header.name == "version.hpp":
            continue
        # The preprocessor stops at that error. It would miss one in code before it.
        mode = "-fsyntax-only" if header.name in ("tutti.hpp", "mpi.hpp") else "-E"
        command = [CONFIG.cxx, f"-std={standard}", mode, f"-I{ROOT}/include", "user.cpp", "-o", "/dev/null"]
        assert_lines(run(*command, status=1), once=["error: ", r"error: .*C\+\+20.* tutti\.h"])
