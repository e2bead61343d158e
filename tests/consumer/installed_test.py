"""Tests the library as another project sees it."""

from programs import BUILD, ROOT, mpirun, run


def test_projects_build_and_run_with_the_installed_library(folder):
    run(ROOT / "tests/consumer/run.sh", BUILD, ROOT, folder / "work", *mpirun(2), timeout=280)


def test_each_public_header_compiles_alone():
    run("cmake", "--build", BUILD, "--target", "all_verify_interface_header_sets", timeout=280)
