"""Fits a linear model with NumPy on several ranks, through ctypes and the C API of tutti.

Usage: mpirun -n 4 python3 with_numpy.py [PATH_OF_LIBTUTTI_C]
"""

import sys
from ctypes import CDLL, byref, c_char_p, c_int32, c_size_t, c_void_p

import numpy as np

tutti = CDLL(sys.argv[1] if len(sys.argv) > 1 else "libtutti_c.so.2")
tutti.tutti_last_error.restype = c_char_p
Array = np.ctypeslib.ndpointer(flags=("C_CONTIGUOUS", "WRITEABLE"))
tutti.tutti_allreduce.argtypes = [Array, Array, c_size_t, c_int32, c_int32, c_void_p, c_void_p]
# The constants of tutti.h never change.
DTYPES = {np.dtype(np.float32): 0, np.dtype(np.float64): 1, np.dtype(np.float16): 2}
AVERAGE = 1


def check(result):
    if result != 0:
        raise RuntimeError(tutti.tutti_last_error().decode())


def average(array):
    check(tutti.tutti_allreduce(array, array, array.size, DTYPES[array.dtype], AVERAGE, world, None))
    return array


world, rank = c_void_p(), c_int32()
check(tutti.tutti_init(None, byref(world)))
check(tutti.tutti_comm_rank(world, byref(rank)))

x = np.random.default_rng(rank.value).normal(size=(2, 3))  # too few samples for one rank alone
y = x @ [1.0, 2.0, 3.0]
weights = np.zeros(3)
for _ in range(2000):
    weights -= 0.2 * average(x.T @ (x @ weights - y) / len(x))
if rank.value == 0:
    print("weights:", weights.round(2))
check(tutti.tutti_finalize())
