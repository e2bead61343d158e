"""Wrong arguments give results, not crashes."""

import ctypes as C
import math
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
from binding import FIELDS, FUNCTIONS, HANDLES, STRUCTS, Failure, K, call, raw, rendezvous, struct


class Objects:
    """One of each kind of handle in a session of one rank, and plausible arguments for every function."""

    def __enter__(self):
        self.weights = np.zeros(4, np.float32)
        self.world = call("init", None)
        self.comm = call("comm_split", self.world, 0, 0)
        call("comm_set_timeout", self.comm, 0.001)
        self.freed = call("comm_split", self.world, 0, 0)
        call("comm_free", C.c_void_p(self.freed))
        self.work = call("ibarrier", self.comm)
        self.reducer = call("reducer_create", self.comm, self.struct("parameter"), 1, None)
        self.sync = call("sync_create", self.comm, self.struct("tensor"), 1, None)
        call("sync_next", self.sync, 1, struct("request"))
        self.membership = call("membership_create", self.struct("membership_config"))
        return self

    def __exit__(self, *_):
        raw("work_free", C.c_void_p(self.work))
        raw("membership_free", C.c_void_p(self.membership))
        raw("finalize")

    def struct(self, kind):
        fields = {
            "parameter": {"count": 4},
            "tensor": {"count": 4, "values": self.weights.ctypes.data},
            "membership_config": {"store": b"store-%d" % self.world},
        }
        return rendezvous({}, 0, 1) if kind == "rendezvous" else struct(kind, **fields.get(kind, {}))

    def argument(self, name, kind):
        bare = kind.removeprefix("const ").removeprefix("tutti_").removesuffix("*").removesuffix("_t")
        if kind.removesuffix("*") in HANDLES:
            return getattr(self, bare) if kind in HANDLES else C.c_void_p(getattr(self, bare))
        if bare in STRUCTS:
            return self.struct(bare)
        if kind == "const char*":
            return b"text"
        if name in ("sources", "targets"):
            return C.c_void_p(self.weights.ctypes.data)
        if kind.endswith("*"):
            return np.full(8, name.endswith("counts"), np.uint64)
        return int(name.endswith(("count", "bytes", "until", "ranks", "shards")))

    def arguments(self, function):
        return {name: self.argument(name, kind) for name, kind in FUNCTIONS[function][1].items()}


def wrong_values(objects, function, name, kind):
    if kind in HANDLES:
        return [None, 1, objects.weights.ctypes.data, objects.work, objects.freed]
    if kind in ("tutti_dtype_t", "tutti_op_t"):
        return [-1, 10, 256]
    if kind == "size_t":
        return [2**64 - 1, 2**62 + 1]
    if name == "ranks" and kind == "int32_t":
        return [-1, 0]
    if name in ("root", "to", "from", "rank") and kind == "int32_t":
        return [-2, 1]
    values = (
        [None]
        if kind.endswith("*") and name not in ("options", "config", "reason") and function != "free"
        else []
    )
    if isinstance(objects.argument(name, kind), C.Structure):
        for size in (0, 8, 17, 2**40):
            values.append(objects.argument(name, kind))
            values[-1].struct_size = size
    return values


@pytest.mark.parametrize(
    "function",
    [name for name, (result, _) in FUNCTIONS.items() if result == "tutti_result_t" and name != "abort"],
)
def test_each_wrong_argument_is_refused(function):
    with Objects() as objects:
        if function == "init":
            call("finalize")
        for name, kind in FUNCTIONS[function][1].items():
            for value in wrong_values(objects, function, name, kind):
                result = raw(function, *(objects.arguments(function) | {name: value}).values())
                assert result == K.INVALID_ARGUMENT or (
                    function == "alloc" and result in (K.SYSTEM_ERROR, K.OUT_OF_MEMORY)
                ), (name, value, raw("last_error"))
                assert raw("last_error").startswith(b"tutti_%s: " % function.encode())
        # The control: without a wrong argument the call succeeds, unless it needs another state.
        needs_more = (
            "free recv reducer_add_rows reducer_rows reducer_start_all reducer_finish_without_data "
            "reducer_bucket_time reducer_restore reducer_restore_local membership_end sync_restore "
            "sync_use_averaged_model sync_set_batch_size sync_leave codec_advice method_advice "
            "sync_reduce sync_checkpoint sync_resume comm_from_mpi_handle"
        ).split()
        result = raw(function, *objects.arguments(function).values())
        assert result == K.SUCCESS or function in needs_more, raw("last_error")


@pytest.mark.parametrize(
    "function", ["allreduce", "send", "join", "reducer_create", "sync_create", "membership_create"]
)
def test_no_number_in_a_struct_causes_a_crash(function):
    extremes = {
        "size_t": [2**64 - 1, 2**62],
        "int32_t": [-1],
        "tutti_order_t": [-1, 256],
        "double": [-1, math.nan],
    }
    with Objects() as objects:
        for name, given in objects.arguments(function).items():
            for field, kind in FIELDS.get(type(given).__name__, {}).items():
                for value in extremes.get(kind, []):
                    arguments = objects.arguments(function)
                    setattr(arguments[name], field, value)
                    result = raw(function, *arguments.values())
                    assert result != K.INTERNAL_ERROR, (field, raw("last_error"))
                    if field in (
                        "count",
                        "totals",
                        "order",
                        "role",
                        "timeout",
                        "reserved",
                        "missing_gradients",
                    ):
                        assert result != K.SUCCESS, (field, value)


def test_structs_of_older_and_newer_programs():
    with Objects() as objects:

        def scaled(options):
            value = np.ones(1, np.float32)
            call("allreduce", value, value, 1, K.F32, K.SUM, objects.comm, options)
            return value[0]

        assert scaled(struct("call", prescale=3, struct_size=STRUCTS["call"].prescale.offset)) == 1
        size = C.sizeof(STRUCTS["call"]) + 8
        newer = bytes(struct("call", prescale=3, struct_size=size))
        assert scaled(newer + bytes(8)) == 3
        with pytest.raises(Failure, match="install a newer library"):
            scaled(newer + bytes(7) + b"\1")

        older_parameters = np.array([24, 0, 5, 24, 0, 7], np.uint64)  # they end after `count`
        assert (
            call("reducer_buffer", call("reducer_create", objects.comm, older_parameters, 2, None))[1] == 12
        )
        request = struct("request", struct_size=16, update=77)
        call("sync_next", objects.sync, 1, request)
        assert (request.struct_size, request.kind, request.update) == (16, K.UPDATE, 77)


def test_handles_end_with_their_owner():
    with Objects() as objects:
        part = call("comm_split", objects.comm, 0, 0)
        memory = call("alloc", objects.comm, 8)
        world = C.c_void_p(objects.world)
        assert (
            raw("comm_free", world) == raw("init", None, world) == K.INVALID_ARGUMENT
            and world.value == objects.world
        )
        handle = C.c_void_p(objects.comm)
        call("comm_free", handle)
        assert handle.value is None and raw("comm_free", handle) == K.SUCCESS
        assert (
            raw("reducer_finish", objects.reducer) == raw("sync_finish", objects.sync) == K.INVALID_ARGUMENT
        )
        call("barrier", part)
        call("finalize")
        assert raw("barrier", part) == raw("finalize") == raw("abort", 1) == K.INVALID_ARGUMENT
        call("wait", C.c_void_p(objects.work))
        assert C.string_at(memory, 8) == bytes(8)
        assert [raw("free", memory), raw("free", memory)] == [K.SUCCESS, K.INVALID_ARGUMENT]


@pytest.mark.parametrize("result", [*range(1, 9), -5])
def test_the_failure_of_a_callback_is_passed_on(result):
    failing = struct("rendezvous", rank=1, ranks=2, put=lambda *_: result, get=lambda *_: result, timeout=5)
    assert raw("join", failing, C.c_void_p()) == (result if result > 0 else K.OTHER_ERROR)


def test_each_thread_has_its_last_error():
    raw("barrier", None)
    with ThreadPoolExecutor(1) as pool:
        assert pool.submit(raw, "last_error").result() == b""
    assert raw("last_error") == b"tutti_barrier: the communicator is null"
    assert raw("result_string", -1) == b"unknown result"
