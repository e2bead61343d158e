"""A binding of libtutti_c for ctypes that is read from tutti.h, so that tests reach every function,
also a future one."""

import ctypes as C
import os
import re
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import numpy as np
from programs import BUILD, ROOT

LIBRARY = BUILD / "libtutti_c.so.2"
HEADER = " ".join(re.sub(r"//.*", "", (ROOT / "include/tutti.h").read_text()).split())
HANDLES = re.findall(r"typedef struct \w+\* (\w+);", HEADER)
SCALARS = {
    "size_t": C.c_size_t,
    "uint64_t": C.c_uint64,
    "uint32_t": C.c_uint32,
    "float": C.c_float,
    "double": C.c_double,
    "const char*": C.c_char_p,
}
SCALARS |= dict.fromkeys(["int32_t", *re.findall(r"typedef int32_t (\w+);", HEADER)], C.c_int32)


def declarations(text, separator=","):
    """Maps the names of parameters or fields to their types."""
    found = {}
    for part in map(str.strip, text.split(separator)):
        if callback := re.fullmatch(r"tutti_result_t \(\*(\w+)\)\((.*)\)", part):
            found[callback[1]] = f"({', '.join(declarations(callback[2]).values())})"
        elif part not in ("", "void"):
            kind, name = part.rsplit(" ", 1)
            found[name] = kind
    return found


def ctype(kind):
    """Fails for types without a fixed size, such as long, bool and enums."""
    if kind.startswith("("):
        return C.CFUNCTYPE(C.c_int32, *map(ctype, kind[1:-1].split(", ")))
    return C.c_void_p if kind not in SCALARS and (kind.endswith("*") or kind in HANDLES) else SCALARS[kind]


CONSTANTS = {name: int(value) for name, value in re.findall(r"TUTTI_(\w+) = (-?\d+)", HEADER)}
FIELDS = {
    name: declarations(body, ";")
    for body, name in re.findall(r"typedef struct \{(.*?)\} tutti_(\w+)_t;", HEADER)
}
STRUCTS = {
    name: type(name, (C.Structure,), {"_fields_": [(field, ctype(kind)) for field, kind in fields.items()]})
    for name, fields in FIELDS.items()
}
FUNCTIONS = {
    name: (result, declarations(text))
    for result, name, text in re.findall(r"(tutti_result_t|const char\*) tutti_(\w+)\((.*?)\);", HEADER)
}
K = SimpleNamespace(**CONSTANTS)
library = C.CDLL(str(LIBRARY), os.RTLD_LOCAL)


class Failure(Exception):
    pass


def struct(kind, /, **fields):
    types = dict(STRUCTS[kind]._fields_)
    fields = {name: types[name](value) if callable(value) else value for name, value in fields.items()}
    return STRUCTS[kind](**{"struct_size": C.sizeof(STRUCTS[kind])} | fields)


def raw(name, *arguments):
    """Calls a function and returns its result. Arrays and objects of ctypes are passed by address."""
    result, parameters = FUNCTIONS[name]
    function = C.CFUNCTYPE(ctype(result), *map(ctype, parameters.values()))((f"tutti_{name}", library))
    is_plain = (int, float, bytes, type(None))
    return function(
        *[
            x if isinstance(x, is_plain) else x.ctypes.data if isinstance(x, np.ndarray) else C.byref(x)
            for x in arguments
        ]
    )


def call(name, *arguments):
    """Raises Failure unless the function succeeds.

    Parameters that are left out are outputs, and their values are returned.
    """
    outputs = [ctype(kind[:-1])() for kind in list(FUNCTIONS[name][1].values())[len(arguments) :]]
    if result := raw(name, *arguments, *outputs):
        raise Failure(f"{raw('result_string', result).decode()}: {raw('last_error').decode()}")
    values = [output.value for output in outputs]
    return values[0] if len(values) == 1 else values


def floats(address, count):
    return np.ctypeslib.as_array((C.c_float * count).from_address(address))


def hand_out(buffer, pointer, size):
    """Stores a buffer in the two outputs of a callback."""
    C.c_void_p.from_address(pointer).value = C.addressof(buffer)
    C.c_size_t.from_address(size).value = len(buffer)
    return K.SUCCESS


def rendezvous(store, rank, ranks):
    def put(_, key, value, size):
        store.setdefault(key, []).append(C.create_string_buffer(C.string_at(value, size), size))
        return K.SUCCESS

    def get(_, key, value, size):
        return hand_out(store[key][-1], value, size) if store.get(key) else K.SUCCESS

    return struct("rendezvous", rank=rank, ranks=ranks, put=put, get=get, timeout=60)


def on_ranks(ranks, body):
    """Calls body(comm, rank) in a thread for each rank, and returns the results."""
    store = {}

    def one(rank):
        comm = call("join", rendezvous(store, rank, ranks))
        try:
            return body(comm, rank)
        finally:
            call("comm_free", C.c_void_p(comm))

    with ThreadPoolExecutor(ranks) as pool:
        return list(pool.map(one, range(ranks)))
