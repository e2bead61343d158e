"""Tests that clones share their objects in ccache, and that the cache hides neither an edit nor a warning."""

import json
import os
import re
import shutil
from pathlib import Path

import pytest
from programs import BUILD, CONFIG, ROOT, run

FILES = {
    "CMakeLists.txt": """cmake_minimum_required(VERSION 4.4)
        project(small C CXX)
        include(cmake/defaults.cmake)
        set(TUTTI_NCCL OFF)
        include(cmake/cuda.cmake)
        add_subdirectory(src)""",
    "src/CMakeLists.txt": """add_executable(small main.cpp value.cpp)
        target_precompile_headers(small PRIVATE <cstdio>)
        if(TUTTI_HAVE_CUDA)
          tutti_cuda_sources(small kernel.cu)
          target_link_libraries(small PRIVATE CUDA::cudart_static)
        endif()""",
    "src/main.cpp": 'int value();\nint main() { std::printf("%s %d", __FILE__, value()); }\n',
    "src/value.cpp": '#include "constant.hpp"\nint value() { return constant; }\n',
    "src/kernel.cu": '#include "constant.hpp"\n__global__ void fill(int* to) { *to = constant; }\n',
    "src/constant.hpp": "constexpr int constant = 11111;\n",
}
pytestmark = pytest.mark.skipif(not shutil.which("ccache"), reason="ccache is not installed")


@pytest.fixture(autouse=True)
def empty_cache(folder, monkeypatch):
    for name in [name for name in os.environ if name.startswith("CCACHE_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("CCACHE_DIR", str(folder / "cache"))


def clone(name):
    shutil.copytree(ROOT / "cmake", f"{name}/cmake")
    Path(name, "src").mkdir()
    for path, text in FILES.items():
        Path(name, path).write_text(text)
        os.utime(Path(name, path), (1e9, 1e9))  # ccache distrusts new files


def build(folder, *options, cuda="OFF", status=0):
    """Returns the output of Ninja, and the numbers of hits and misses."""
    run(
        "cmake",
        *("-G", "Ninja", "-S", Path(folder).parent, "-B", folder),
        f"-DCMAKE_CXX_COMPILER={CONFIG.cxx}",
        *("-DCMAKE_UNITY_BUILD=ON", f"-DTUTTI_CUDA={cuda}", "-DTUTTI_CUDA_ARCHITECTURES=80"),
        *options,
    )
    run("ccache", "--zero-stats")
    output = run("ninja", "-C", folder, status=status)
    counts = dict(line.split() for line in run("ccache", "--print-stats").splitlines())
    return output, int(counts["direct_cache_hit"]), int(counts["cache_miss"])


def test_a_second_clone_compiles_nothing_but_its_edits():
    cuda = "ON" if CONFIG.ptx else "OFF"
    objects = 3 if CONFIG.ptx else 2

    def assert_second_build_has(constant):
        assert run("second clone/build-ci/src/small") == f"src/main.cpp {constant}"
        assert not CONFIG.ptx or constant in Path("second clone/build-ci/ptx/80/kernel.ptx").read_text()
        assert (
            not CONFIG.ptx or "registers" in Path("second clone/build-ci/src/kernel.cu.o.ptxas").read_text()
        )

    clone("first")
    clone("second clone")
    assert build("first/build", cuda=cuda)[1:] == (0, objects)
    assert build("second clone/build-ci", "-DTUTTI_WERROR=ON", cuda=cuda)[1:] == (objects, 0)
    assert_second_build_has("11111")
    assert "no work to do" in build("second clone/build-ci", cuda=cuda)[0]

    Path("second clone/src/constant.hpp").write_text("constexpr int constant = 22222;\n")
    run("ninja", "-C", "second clone/build-ci")
    assert_second_build_has("22222")


def test_a_cached_warning_is_an_error_each_time():
    clone("first")
    Path("first/src/value.cpp").write_text("[[deprecated]] int old = 1;\nint value() { return old; }\n")
    os.utime("first/src/value.cpp", (1e9, 1e9))
    assert "deprecated" in build("first/build")[0]
    for _ in range(2):
        output, _, misses = build("first/build", "-DTUTTI_WERROR=ON", status=1)
        assert "deprecated" in output and misses == 0


def test_a_note_is_no_error():
    clone("first")
    Path("first/cxx").write_text('echo "value.cpp:1:1: note: the ABI has changed" >&2')
    assert "the ABI has changed" in run(
        "first/cmake/compile.sh", "--werror", "sh", "first/cxx", "-o", "value.o", "-c", "value.cpp"
    )


def test_only_two_small_sources_get_a_path_of_this_clone_in_a_macro():
    entries = json.loads((BUILD / "compile_commands.json").read_text())
    with_path = re.compile(rf"-D\w+=\S*({re.escape(str(ROOT))}|{re.escape(str(BUILD))})")
    assert {Path(entry["file"]).name for entry in entries if with_path.search(entry["command"])} - {
        "digits.cpp"
    } == {"paths.cpp"}
