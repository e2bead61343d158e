"""Runs the example for LightGBM over tutti or over Open MPI, and counts the bytes of its reduce-scatter.

Usage: lightgbm_program.py mpi|LIBTUTTI_C COUNTER COUNTER, on two hosts that each have half of the ranks
"""

import ctypes
import sys
from ctypes import POINTER, byref, c_int32, c_void_p
from pathlib import Path

import numpy as np

sys.path.append(str(Path(__file__).parents[2] / "examples/python"))
import with_lightgbm


class Tutti(with_lightgbm.Network):
    def barrier(self):
        self.call("tutti_barrier", self.world)

    def close(self):
        self.call("tutti_finalize")


class OpenMpi:
    """The reference, which does not load tutti. An error of MPI ends the job."""

    def __init__(self):
        self.mpi = ctypes.CDLL("libmpi.so.40", ctypes.RTLD_GLOBAL)
        self.world = self.mpi.ompi_mpi_comm_world
        self.byte = self.mpi.ompi_mpi_byte
        self.rank = c_int32()
        self.ranks = c_int32()
        self.mpi.MPI_Init(None, None)
        self.mpi.MPI_Comm_rank(self.world, byref(self.rank))
        self.mpi.MPI_Comm_size(self.world, byref(self.ranks))

    def reduce_scatter(self, source, size, element_bytes, _starts, sizes, ranks, target, _room, reducer):
        @ctypes.CFUNCTYPE(None, c_void_p, c_void_p, POINTER(c_int32), c_void_p)
        def combine(operand, result, count, _type):
            reducer[0](operand, result, element_bytes, count[0] * element_bytes)

        element = c_void_p()
        op = c_void_p()
        self.mpi.MPI_Type_contiguous(element_bytes, self.byte, byref(element))
        self.mpi.MPI_Type_commit(byref(element))
        self.mpi.MPI_Op_create(combine, 1, byref(op))
        counts = (c_int32 * ranks)(*(each // element_bytes for each in sizes[:ranks]))
        self.mpi.MPI_Reduce_scatter(
            ctypes.string_at(source, size), c_void_p(target), counts, element, op, self.world
        )
        self.mpi.MPI_Op_free(byref(op))
        self.mpi.MPI_Type_free(byref(element))

    def allgather(self, source, size, starts, sizes, _ranks, target, _room):
        block = ctypes.string_at(source, size)
        self.mpi.MPI_Allgatherv(
            block, size, self.byte, c_void_p(target), sizes, starts, self.byte, self.world
        )

    def barrier(self):
        self.mpi.MPI_Barrier(self.world)

    def close(self):
        self.mpi.MPI_Finalize()


def main(library, *counters):
    network = OpenMpi() if library == "mpi" else Tutti(library)
    reduce_scatter = network.reduce_scatter
    sent = []
    needed = []

    def read_counters():
        network.barrier()
        values = np.array([int(Path(counter).read_text()) for counter in counters])
        network.barrier()
        return values

    def counted(source, size, element_bytes, starts, sizes, ranks, *rest):
        before = read_counters()
        reduce_scatter(source, size, element_bytes, starts, sizes, ranks, *rest)
        sent.append(read_counters() - before)
        # Each host must send its sums for the blocks of the other.
        needed.append([sum(sizes[ranks // 2 : ranks]), sum(sizes[: ranks // 2])])

    network.reduce_scatter = counted
    accuracy = with_lightgbm.train(network)
    if network.rank.value == 0:
        print(f"accuracy: {accuracy:.4f}, bytes / minimum: {max(np.sum(sent, 0) / np.sum(needed, 0)):.3f}")
    network.close()


if __name__ == "__main__":
    main(*sys.argv[1:])
