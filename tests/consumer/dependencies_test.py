"""What tutti needs from a machine, and how CMake replaces a library that is missing.

None of these tests uses the internet.
"""

import hashlib
import re
import shutil
from pathlib import Path

import pytest
from programs import ANY_FAILURE, ROOT, TUTTI, run


def configure(source, *options, succeeds=True):
    offline = {"https_proxy": "http://127.0.0.1:1", "no_proxy": None, "NO_PROXY": None}
    output = run(
        "cmake",
        "-S",
        source,
        "-B",
        "build",
        "-G",
        "Ninja",
        *options,
        env=offline,
        status=0 if succeeds else ANY_FAILURE,
    )
    return " ".join(output.split())  # CMake breaks the lines of its messages


def test_the_program_links_only_what_debian_conda_forge_and_spack_have():
    of_the_compiler = {"c", "dl", "gcc_s", "m", "pthread", "rt", "stdc++"}
    linked = set(re.findall(r"NEEDED.*\[lib(.*?)\.so", run("readelf", "--dynamic", TUTTI)))
    assert "z" in linked and linked - of_the_compiler <= {
        "crypto",
        "fmt",
        "hwy",
        "iconv",
        "ssl",
        "utf8proc",
        "z",
    }


def test_what_glibc_2_28_lacks_is_used_only_behind_a_check():
    """The parts `wheel` and `conda` of the long tier compile against that version, and so find
    other names as well."""
    newer = (
        r"\b(gettid|close_range|closefrom|mallinfo2|sem_clockwait|pthread_\w+_clock\w+|"
        r"posix_spawn_file_actions_add\w+_np|(?:SYS_)?pidfd_\w+|SYS_close_range|MADV_POPULATE_\w+)\b"
    )
    for file in (
        file
        for folder in ("bridges", "cuda", "examples", "src", "tests", "tools")
        for file in (ROOT / folder).rglob("*.?pp")
    ):
        code = re.sub("//.*", "", file.read_text())
        for name in re.findall(newer, code):
            assert re.search(rf"^# *if.*({name}|GLIBC)", code, re.MULTILINE), f"{file} uses {name}"


def test_all_libraries_that_cannot_be_had_are_named_with_their_cures():
    Path("Eigen3Config.cmake").write_text("add_library(Eigen3::Eigen INTERFACE IMPORTED)\n")
    Path("Eigen3ConfigVersion.cmake").write_text(
        "set(PACKAGE_VERSION 3.3.9)\nset(PACKAGE_VERSION_COMPATIBLE TRUE)\n"
    )
    options = ["-DTUTTI_MPI=OFF", "-DCMAKE_DISABLE_FIND_PACKAGE_fmt=ON", f"-DEigen3_DIR={Path.cwd()}"]
    output = configure(ROOT, *options, succeeds=False)
    for cure in (
        "sudo apt-get install libfmt-dev libeigen3-dev Fedora",
        "environment.yml",
        "-DFETCHCONTENT_SOURCE_DIR_FMT=FOLDER",
        "(not tried): -DFETCHCONTENT_SOURCE_DIR_EIGEN3=FOLDER",
    ):
        assert cure in output
    output = configure(ROOT, "-DTUTTI_DOWNLOAD=OFF", succeeds=False)
    assert "libfmt-dev libeigen3-dev" in output and "https:" not in output


@pytest.fixture
def release():
    """Writes a release of a library, and a project that needs it.

    Returns the options with which the project downloads it.
    """
    Path("answer-2.0/include").mkdir(parents=True)
    Path("answer-2.0/include/answer.h").write_text("int answer(void);\n")
    Path("answer-2.0/answer.c").write_text("int answer(void) { return 42; }\n")
    Path("answer-2.0/CMakeLists.txt").write_text('message(FATAL_ERROR "this file must not be read")\n')
    Path("old").mkdir()
    Path("old/answer.h").write_text("#error the old version\n")
    Path("main.c").write_text("#include <answer.h>\nint main(void) { return answer(); }\n")
    Path("CMakeLists.txt").write_text(f"""
        cmake_minimum_required(VERSION 4.4)
        project(user C)
        set(TUTTI_DOWNLOAD ON)
        include_directories(SYSTEM old)
        include("{ROOT}/cmake/download.cmake")
        tutti_download(answer VERSION 2.0 TARGET answer::answer INCLUDE include SOURCES answer.c
                       URL ${{URL}} SHA256 ${{SHA256}})
        if(NOT answer_FOUND)
          message(FATAL_ERROR "${{tutti_download_failures}}")
        endif()
        add_executable(main main.c)
        target_link_libraries(main answer::answer)""")
    archive = Path(shutil.make_archive("release", "gztar", ".", "answer-2.0")).absolute()
    return [f"-DURL={archive.as_uri()}", f"-DSHA256={hashlib.sha256(archive.read_bytes()).hexdigest()}"]


def check_build():
    run("ninja", "-C", "build")
    run("build/main", status=42)


def test_a_release_is_downloaded_once_and_only_with_its_checksum(release):
    assert f"expected {64 * '0'}" in configure(".", *release, f"-DSHA256={64 * '0'}", succeeds=False)
    configure(".", *release)
    Path("release.tar.gz").unlink()
    configure(".")
    check_build()


def test_a_local_copy_replaces_the_download(release):
    Path("release.tar.gz").unlink()
    assert "-DFETCHCONTENT_SOURCE_DIR_ANSWER=FOLDER" in configure(".", *release, succeeds=False)
    configure(".", f"-DFETCHCONTENT_SOURCE_DIR_ANSWER={Path('answer-2.0').absolute()}")
    check_build()
