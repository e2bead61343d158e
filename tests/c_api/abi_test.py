"""The form of the C API: its symbols, its layout, the languages that compile it, and that it covers
the C++ API."""

import ctypes as C
import re
from pathlib import Path

import pytest
from binding import CONSTANTS, FIELDS, FUNCTIONS, LIBRARY, STRUCTS
from programs import CONFIG, ROOT, run
from public_api import codec_interface, public_functions

RECORD = Path(__file__).with_name("abi.txt").read_text().splitlines()
RENAMED = {
    "Session": "init",
    "world": "init",
    "from_mpi": "comm_from_mpi_handle",
    "allocate": "alloc",
    "receive": "recv",
    "receive_async": "irecv",
    "open_store": "membership_create",
    "Reducer::bucket_times": "reducer_bucket_time",
}
WITHOUT_C_FUNCTION = {
    "the error of a call with a stream has the reason too": "why_no_gpu_kernels",
    "they only construct handles": "Communicator Work",
    "they return containers; tutti_allgather and tutti_allgatherv do the work": (
        "allgather_value allgather_strings"
    ),
    "they convert names for command lines": "name_of dtype_from op_from order_from",
    "`tutti info` prints them": "info network find_launcher",
    "it is a loop around tutti_membership_next": "Membership::run",
    "the whole identity is in the config": "Membership::add_identity",
    "C has no sites": "Membership::set_site_size",
    "a codec is a C++ class": " ".join(codec_interface()),
    "they are for bridges that support any method; a C program knows its own": (
        "Synchronizer::traits list_methods list_codecs split_setting may_return_to_bsp stored_setting "
        "continue_setting"
    ),
    "they are for bridges that do not own the training loop; a C program does, and can write pace=on": (
        "Synchronizer::average_in_replica Synchronizer::enable_pace"
    ),
    "C has the two built-in stores": (
        "Store::Store Store::propose Store::find Store::find_all Store::host Store::name"
    ),
}


def abi_lines():
    yield from (f"constant TUTTI_{name} {value}" for name, value in CONSTANTS.items())
    for name, fields in FIELDS.items():
        yield from (
            f"field tutti_{name}_t.{field} at {getattr(STRUCTS[name], field).offset}: {kind}"
            for field, kind in fields.items()
        )
    yield from (
        f"function tutti_{name} ({', '.join(parameters.values())}): {result}"
        for name, (result, parameters) in FUNCTIONS.items()
    )


def test_the_header_has_the_recorded_abi():
    assert set(RECORD) - set(abi_lines()) == set(), "this change breaks compiled programs"
    assert set(abi_lines()) - set(RECORD) == set(), "add these lines to abi.txt"


def test_the_library_exports_exactly_the_recorded_functions():
    exported = {line.split()[-1] for line in run("nm", "-D", "--defined-only", LIBRARY).splitlines()}
    assert exported == {"TUTTI_1"} | {
        f"{line.split()[1]}@@TUTTI_1" for line in RECORD if line.startswith("function")
    }
    assert "soname: [libtutti_c.so.2]" in run("readelf", "-d", LIBRARY)


@pytest.mark.parametrize("name", STRUCTS)
def test_a_struct_has_no_padding(name):
    assert C.sizeof(STRUCTS[name]) == sum(C.sizeof(kind) for _, kind in STRUCTS[name]._fields_)


@pytest.mark.parametrize(
    ("compiler", "language", "standard"),
    [("cc", "c", "c99"), ("cxx", "c++", "c++11"), ("cxx", "c++", "c++23")],
)
def test_the_header_compiles_without_warnings(compiler, language, standard):
    Path("source").write_text(
        "#include <tutti.h>\n" * 2
        + "".join(f"tutti_{name}_t {name} = TUTTI_{name.upper()}_INIT;\n" for name in STRUCTS)
    )
    run(
        getattr(CONFIG, compiler),
        f"-std={standard}",
        *"-Wall -Wextra -pedantic -Werror".split(),
        *("-fsyntax-only", f"-I{ROOT}/include", "-x", language, "source"),
    )


@pytest.mark.parametrize(
    ("enum", "prefix"),
    [("DType", ""), ("Op", ""), ("MissingGradient", "MISSING_"), ("Role", ""), ("Replicas", "REPLICAS_")],
)
def test_constants_have_the_values_of_their_enumerators(enum, prefix):
    code = re.sub(
        r"//.*", "", "".join(header.read_text() for header in (ROOT / "include/tutti").glob("*.hpp"))
    )
    names = re.findall(r"\w+", re.search(rf"enum class {enum} .*?\{{(.*?)\}}", code, re.S)[1].upper())
    assert [CONSTANTS.get(prefix + name, CONSTANTS.get(name)) for name in names] == list(range(len(names)))


def test_every_cpp_function_has_a_c_function_or_a_reason():
    def has_c_function(name):
        name = re.sub(r"^(\w+)::\1$", r"\1::create", RENAMED.get(name, name))
        name = re.sub(r"(\w+)_async", r"i\1", name).replace("Synchronizer", "sync").replace("::", "_").lower()
        return name in FUNCTIONS or f"comm_{name}" in FUNCTIONS

    assert {name for name in public_functions() if not has_c_function(name)} == set(
        " ".join(WITHOUT_C_FUNCTION.values()).split()
    )
