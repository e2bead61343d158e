"""Trains LightGBM on several ranks, with tutti as its network, through ctypes and the C API.

The packaged LightGBM accepts two functions in place of its sockets: a reduce-scatter with its own reducer,
and an allgather. Both count in bytes, and their blocks have no gaps.

Usage: mpirun -n 4 python3 with_lightgbm.py [PATH_OF_LIBTUTTI_C]
"""

import ctypes
import sys
from ctypes import CFUNCTYPE, POINTER, byref, c_char_p, c_double, c_int32, c_size_t, c_void_p

import lightgbm
import numpy as np

# The types of LightGBM/meta.h.
Sizes = POINTER(c_int32)
Reducer = CFUNCTYPE(None, c_void_p, c_void_p, c_int32, c_int32)
ReduceScatter = CFUNCTYPE(
    None, c_void_p, c_int32, c_int32, Sizes, Sizes, c_int32, c_void_p, c_int32, POINTER(Reducer)
)
Allgather = CFUNCTYPE(None, c_void_p, c_int32, Sizes, Sizes, c_int32, c_void_p, c_int32)

# The constants and types of tutti.h, which never change.
U8 = 5
CUSTOM = 100
Combine = CFUNCTYPE(c_int32, c_void_p, c_void_p, c_void_p, c_size_t)


class CallOptions(ctypes.Structure):
    _fields_ = (
        ("struct_size", c_size_t),
        ("name", c_char_p),
        ("algorithm", c_char_p),
        ("prescale", c_double),
        ("stream", c_void_p),
        ("has_stream", c_int32),
        ("order", c_int32),
        ("combine", Combine),
        ("user", c_void_p),
        ("element_bytes", c_size_t),
        ("is_commutative", c_int32),
        ("reserved", c_int32),
    )


class Network:
    def __init__(self, library):
        self.tutti = ctypes.CDLL(library)
        self.tutti.tutti_last_error.restype = c_char_p
        self.world = c_void_p()
        self.rank = c_int32()
        self.ranks = c_int32()
        self.call("tutti_init", None, byref(self.world))
        self.call("tutti_comm_rank", self.world, byref(self.rank))
        self.call("tutti_comm_size", self.world, byref(self.ranks))

    def call(self, function, *arguments):
        if getattr(self.tutti, function)(*arguments) != 0:
            print(self.tutti.tutti_last_error().decode(), file=sys.stderr, flush=True)
            # ctypes ignores an exception in a callback, so LightGBM would go on with wrong sums.
            self.tutti.tutti_abort(1)
            sys.exit(1)

    def reduce_scatter(self, source, _size, element_bytes, _starts, sizes, ranks, target, _room, reducer):
        @Combine
        def combine(_user, left, right, count):
            reducer[0](right, left, element_bytes, count * element_bytes)
            return 0

        options = CallOptions(
            ctypes.sizeof(CallOptions), combine=combine, element_bytes=element_bytes, is_commutative=True
        )
        counts = (c_size_t * ranks)(*sizes[:ranks])
        # In both functions, LightGBM's target may overlap its source in ways that tutti refuses.
        block = ctypes.create_string_buffer(sizes[self.rank.value])
        self.call(
            "tutti_reduce_scatterv", c_void_p(source), block, counts, U8, CUSTOM, self.world, byref(options)
        )
        ctypes.memmove(target, block, len(block))

    def allgather(self, source, size, _starts, sizes, ranks, target, _room):
        counts = (c_size_t * ranks)(*sizes[:ranks])
        block = ctypes.string_at(source, size)
        self.call("tutti_allgatherv", block, c_void_p(target), counts, U8, self.world, None)


def samples(seed, count):
    x = np.random.default_rng(seed).normal(size=(count, 100))
    return x, x[:, 0] + np.abs(x[:, 33]) - x[:, 66] ** 2 + x[:, 99] > 0


def train(network):
    """Trains on this rank's samples, and returns the accuracy on unseen ones."""
    functions = ReduceScatter(network.reduce_scatter), Allgather(network.allgather)
    library = lightgbm.basic._LIB  # the Python package has no wrapper for this function
    if library.LGBM_NetworkInitWithFunctions(network.ranks, network.rank, *functions) != 0:
        raise RuntimeError(library.LGBM_GetLastError().decode())
    parameters = {
        "objective": "binary",
        "tree_learner": "data",
        "num_machines": network.ranks.value,
        "pre_partition": True,
        "num_leaves": 15,
        "learning_rate": 0.3,
        "num_threads": 1,
        "force_col_wise": True,
        "verbosity": -1,
    }
    model = lightgbm.train(parameters, lightgbm.Dataset(*samples(1 + network.rank.value, 800)), 20)
    library.LGBM_NetworkFree()
    x, y = samples(0, 10_000)
    return np.mean((model.predict(x) > 0.5) == y)


if __name__ == "__main__":
    network = Network(sys.argv[1] if len(sys.argv) > 1 else "libtutti_c.so.2")
    accuracy = train(network)
    if network.rank.value == 0:
        print(f"accuracy: {accuracy:.4f}")
    network.call("tutti_finalize")
