"""What the C API adds to the C++ API: handles of operations, callbacks, and states as bytes.

tests/guarantees has the collectives.
"""

import ctypes as C
import math
import threading
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
from binding import STRUCTS, Failure, K, call, floats, hand_out, on_ranks, raw, struct
from waiting import wait_until

SIZE = 5000


def test_a_custom_op_combines_structs_in_rank_order_and_can_fail():
    def keep_first_and_last(_user, left, right, count):
        floats(left, 2 * count)[1::2] = floats(right, 2 * count)[1::2]
        return K.SUCCESS

    def body(comm, rank):
        pairs = np.full(6, rank + 1, np.float32)
        arguments = (pairs, pairs, pairs.nbytes, K.U8, K.CUSTOM, comm)
        assert raw("allreduce", *arguments, None) == K.INVALID_ARGUMENT
        call("allreduce", *arguments, struct("call", combine=keep_first_and_last, element_bytes=8))
        assert list(pairs) == [1, 3] * 3
        return raw("allreduce", *arguments, struct("call", combine=lambda *_: K.OTHER_ERROR))

    assert sorted(on_ranks(3, body)) == [K.PEER_LOST, K.PEER_LOST, K.OTHER_ERROR]


def test_waiting_ends_handles_and_reports_the_first_failure():
    def body(comm, _):
        data = np.zeros(3, np.int32)
        source, count = C.c_int32(-1), C.c_size_t()
        options = struct("message", timeout=math.inf, source=C.addressof(source), count=C.addressof(count))
        call("work_free", C.c_void_p(call("irecv", data, 3, K.I32, 0, 5, comm, None)))
        work = C.c_void_p(call("irecv", data, 3, K.I32, K.ANY_SOURCE, 5, comm, options))
        assert not call("test", work) and work.value
        call("send", np.int32([7, 8]), 2, K.I32, 0, 5, comm, None)
        wait_until(lambda: call("test", work), lambda: "no message")
        assert (work.value, source.value, count.value, list(data)) == (None, 0, 2, [7, 8, 0])
        works = (C.c_void_p * 3)(
            call("irecv", data, 3, K.I32, 0, 0, comm, struct("message", timeout=0.001)),
            None,
            call("ibarrier", comm),
        )
        assert raw("waitall", 3, works) == K.TIMEOUT and not any(works)

    on_ranks(1, body)


def test_a_reducer_with_packed_sparse_and_missing_gradients():
    def body(comm, rank):
        parameters = (STRUCTS["parameter"] * 3)(
            struct("parameter", count=2),
            struct("parameter", count=20, rows=10, sparse=1),
            struct("parameter", count=1),
        )
        reducer = call(
            "reducer_create",
            comm,
            parameters,
            3,
            struct("reducer_config", sum=1, missing_gradients=K.MISSING_SKIP),
        )
        own = np.float32([1, rank])
        call("reducer_pack", reducer, C.c_size_t(0), C.c_void_p(own.ctypes.data), 1, 2)
        call("reducer_add_rows", reducer, 1, np.uint32([7 - rank]), 1, own, 2)
        call("reducer_ready", reducer, 1)
        call("reducer_finish", reducer)
        call("reducer_unpack", reducer, C.c_size_t(0), C.c_void_p(own.ctypes.data), 1, 10)
        rows, count, values = call("reducer_rows", reducer, 1)
        return (
            list(own),
            list((C.c_uint32 * count).from_address(rows)),
            list(floats(values, 4)),
            call("reducer_has_gradient", reducer, 2),
        )

    assert on_ranks(2, body) == [([40, 20], [6, 7], [1, 1, 1, 0], 0)] * 2


@pytest.mark.parametrize("suffix", ["", "_local"])
def test_a_reducer_continues_from_its_bytes(suffix):
    def body(comm, rank):
        def step(reducer):
            floats(call("reducer_gradient", reducer, 0), SIZE)[:] = np.random.default_rng(rank).normal(
                size=SIZE
            )
            call("reducer_ready", reducer, 0)
            call("reducer_finish", reducer)
            return floats(call("reducer_gradient", reducer, 0), SIZE).tobytes()

        old, new = (
            call(
                "reducer_create",
                comm,
                struct("parameter", count=SIZE),
                1,
                struct("reducer_config", codec=b"topk"),
            )
            for _ in range(2)
        )
        first = step(old)
        state = C.string_at(*call(f"reducer_save{suffix}", old))
        for length in (0, 16, 19, len(state) - 1):
            assert (
                raw(f"reducer_restore{suffix}", new, state, length if suffix or rank else len(state))
                == K.INVALID_ARGUMENT
            )
        call(f"reducer_restore{suffix}", new, state, len(state))
        assert step(new) == step(old) != first

    on_ranks(2, body)


class Trainer:
    """Fits a vector to noisy samples around 1."""

    def __init__(self, group, seed, create="sync_create", dtype=np.float32, **settings):
        self.seed, self.weights = seed, np.zeros(SIZE, dtype)
        self.config = struct("sync_config", read=self.read, write=self.write, **settings)
        tensor = struct(
            "tensor", count=SIZE, values=self.weights.ctypes.data if dtype == np.float32 else None
        )
        self.sync = call(create, group, tensor, 1, self.config)

    def read(self, _user, _tensor, offset, to, count):
        floats(to, count)[:] = self.weights[offset : offset + count]
        return K.SUCCESS

    def write(self, _user, _tensor, offset, values, count):
        self.weights[offset : offset + count] = floats(values, count)
        return K.SUCCESS

    def train(self, until, function="sync_next"):
        request, own = struct("request"), np.zeros(SIZE, np.float32)
        while not call(function, self.sync, until, request) and request.kind != K.DONE:
            gradient = floats(request.gradients, SIZE) if request.gradients else own
            if request.kind == K.GRADIENT:
                gradient[:] = self.weights - np.random.default_rng([self.seed, request.batch]).normal(
                    1, 0.1, SIZE
                )
            else:
                self.weights -= 0.1 * request.rate_factor * gradient
        return self

    def finish(self):
        call("sync_finish", self.sync)
        assert abs(self.weights.mean() - 1) < 0.05
        return self.weights.tobytes()


def test_a_request_says_how_many_ranks_share_a_local_step():
    def body(comm, rank):
        weights = np.zeros(SIZE, np.float32)
        tensor = struct("tensor", count=SIZE, values=weights.ctypes.data)
        sync = call("sync_create", comm, tensor, 1, struct("sync_config", method=b"local:replica=node"))
        call("sync_next", sync, 1, request := struct("request"))
        floats(request.gradients, SIZE)[:] = rank
        call("sync_next", sync, 1, request)
        assert request.replica_ranks == 2 and (floats(request.gradients, SIZE) == 0.5).all()
        call("sync_next", sync, 1, request)
        call("sync_finish", sync)

    on_ranks(2, body)


@pytest.mark.parametrize(("option", "factor"), [(b"", 1), (b":scale-rate=on", 2**0.5)])
def test_a_short_run_of_adam_gets_a_higher_rate_only_on_request(option, factor):
    def body(comm, _rank):
        arrays = np.zeros((3, SIZE), np.float32)
        tensors = [
            struct("tensor", count=SIZE, values=values.ctypes.data, role=role)
            for values, role in zip(arrays, (K.PARAMETER, K.MOMENTUM, K.SECOND_MOMENT))
        ]
        method = b"local:period=2" + option
        config = struct("sync_config", method=method, steps=4, adam_beta1=0.9, adam_beta2=0.999)
        sync = call("sync_create", comm, (type(tensors[0]) * 3)(*tensors), 3, config)
        request = struct("request")
        factors = []
        while not call("sync_next", sync, 4, request) and request.kind != K.DONE:
            if request.kind == K.UPDATE:
                factors.append(request.rate_factor)
        call("sync_finish", sync)
        call("sync_statistics", sync, statistics := struct("sync_statistics"))
        assert factors == pytest.approx([factor] * 4, rel=0.02)
        assert statistics.shortfall == pytest.approx(
            np.mean(factors) if option else 2**0.5, rel=1e-6 if option else 0.02
        )

    on_ranks(2, body)


SETTINGS = [
    {"codec": b"int4"},
    {"method": b"local:period=4:fragments=2:delay=1", "codec": b"int8"},
    {"method": b"easgd:period=2"},
]


@pytest.mark.parametrize(
    "settings",
    [*SETTINGS, {"method": b"gossip"}, {"method": b"async"}, {"method": b"local", "dtype": np.float64}],
    ids=str,
)
def test_all_ranks_end_with_the_same_model(settings):
    def body(comm, rank):
        return (
            Trainer(comm, rank, **settings)
            .train(100)
            .train(110, "sync_next" if rank else "sync_next_without_data")
            .finish()
        )

    assert len(set(on_ranks(3, body))) == 1


@pytest.mark.parametrize("settings", SETTINGS, ids=str)
def test_a_synchronizer_continues_from_its_bytes(settings):
    def body(comm, rank):
        old = Trainer(comm, rank, **settings).train(51)
        state, portable = (C.string_at(*call("sync_save", old.sync, flag)) for flag in (0, 1))
        new = Trainer(comm, rank, **settings)
        weights = new.weights[:] = old.weights.copy()
        damaged = state[:30] + bytes([state[30] ^ rank]) + state[31:]
        with pytest.raises(Failure, match="INVALID_ARGUMENT.*" + ("damaged" if rank else "rank 1")):
            call("sync_restore", new.sync, damaged, len(state))
        call("sync_restore", new.sync, state, len(state))
        assert new.train(70).finish() == old.train(70).finish()
        return weights, portable

    def on_more_ranks(comm, rank):
        new = Trainer(comm, rank, **settings)
        new.weights[:] = weights
        call("sync_restore", new.sync, portable, len(portable))
        assert call("sync_step", new.sync) == 51
        smaller = call(
            "sync_create", comm, struct("tensor", count=8, values=new.weights.ctypes.data), 1, new.config
        )
        assert raw("sync_restore", smaller, portable, len(portable)) == K.INVALID_ARGUMENT
        return new.train(60).finish()

    weights, portable = on_ranks(2, body)[0]
    assert len(set(on_ranks(3, on_more_ranks))) == 1


def test_a_membership_goes_on_without_a_process():
    both_have_joined = threading.Barrier(2, timeout=60)

    def process(leaves):
        members = call("membership_create", struct("membership_config", store=b"store", expected_ranks=2))
        comm = call("membership_next", members, 0)
        reducer = call("reducer_create", comm, struct("parameter", count=1), 1, None)
        both_have_joined.wait()
        if not leaves:
            assert call("membership_size", members) == 2 and raw("reducer_finish", reducer) == K.PEER_LOST
            assert call("comm_size", call("membership_next", members, 1)) == 1
            assert raw("reducer_finish", reducer) == raw("barrier", comm) == K.INVALID_ARGUMENT
            assert call("membership_generation", members) == 2 and b"1 rank" in call(
                "membership_change", members
            )
            assert call("membership_end", members, 1) and call("membership_is_complete", members)
        call("membership_free", C.c_void_p(members))

    with ThreadPoolExecutor(2) as pool:
        list(pool.map(process, (False, True)))


def test_a_newcomer_gets_the_state_of_an_elastic_synchronizer():
    packed, unpacked = C.create_string_buffer(b"a\0b", 3), []

    def process():
        members = call("membership_create", struct("membership_config", store=b"store"))
        return members, Trainer(
            members,
            0,
            "sync_create_elastic",
            pack_state=lambda _user, _for_training, *outputs: hand_out(packed, *outputs),
            unpack_state=lambda _user, *state: unpacked.append(C.string_at(*state)) or K.SUCCESS,
        )

    (members, first), (other_members, second) = process(), process()
    first.train(50)
    assert raw("membership_next", members, 0, C.c_void_p()) == K.INVALID_ARGUMENT
    with ThreadPoolExecutor(1) as pool:
        newcomer = pool.submit(lambda: second.train(60).finish())
        wait_until(lambda: call("membership_someone_waits", members), lambda: "nobody wants to join")
        assert first.train(60).finish() == newcomer.result()
    assert set(unpacked) == {b"a\0b"}
    for each in (members, other_members):
        call("membership_free", C.c_void_p(each))


@pytest.mark.parametrize("ending", ["sync_leave", "sync_request_stop"])
def test_a_notice_ends_the_wait_for_min_ranks_and_the_run_resumes(ending):
    both_have_trained = threading.Barrier(2, timeout=60)

    def worker(leaves_first):
        def on_wait(_user, has_too_few):
            return raw(ending, trainer.sync) if has_too_few and has_notice else K.SUCCESS

        has_notice = False
        config = struct("membership_config", store=b"store", min_ranks=2, on_wait=on_wait)
        members = call("membership_create", config)
        trainer = Trainer(members, 0, "sync_create_elastic")
        call("sync_resume", trainer.sync, b"checkpoints", None, 0)
        trainer.train(9)
        both_have_trained.wait()
        assert not call("membership_has_left", members)
        if leaves_first:
            call("sync_leave", trainer.sync)
        else:
            has_notice = True
            trainer.train(60)
            assert call("sync_is_stopped", trainer.sync) and call("sync_step", trainer.sync) == 9
            call("sync_checkpoint", trainer.sync, b"checkpoints", None, 0)
        assert call("membership_has_left", members)
        call("sync_free", C.c_void_p(trainer.sync))
        call("membership_free", C.c_void_p(members))

    with ThreadPoolExecutor(2) as pool:
        list(pool.map(worker, (False, True)))
    members = call("membership_create", struct("membership_config", store=b"store"))
    resumed = Trainer(members, 0, "sync_create_elastic")
    call("sync_resume", resumed.sync, b"checkpoints", None, 0)
    assert call("sync_step", resumed.sync) == 9
    # The workers drew the same samples, so a single uninterrupted rank is the reference.
    assert [resumed.train(60).finish()] == on_ranks(1, lambda comm, _: Trainer(comm, 0).train(60).finish())
    call("membership_free", C.c_void_p(members))


def test_a_member_that_has_left_does_not_end_the_run():
    memberships = [call("membership_create", struct("membership_config", store=b"store")) for _ in range(2)]
    first, second = [Trainer(each, 0, "sync_create_elastic") for each in memberships]
    call("sync_leave", first.train(5).sync)
    with pytest.raises(Failure, match="after leave"):
        first.train(10)
    second.train(60).finish()
    assert [call("membership_is_complete", each) for each in memberships] == [0, 1]
    call("sync_free", C.c_void_p(first.sync))
    for each in memberships:
        call("membership_free", C.c_void_p(each))


@pytest.mark.parametrize(
    ("function", "spec", "expected"),
    [
        ("codec_advice", b"topk:density=0.1", (4, 1, True)),
        ("codec_advice", b"dgc", (1, 1, True)),
        ("codec_advice", b"int8", (1, 0, False)),
        ("method_advice", b"async:quorum=2", (0.5, 0, True)),
    ],
)
def test_advice_needs_no_session(function, spec, expected):
    advice = struct("advice")
    call(function, spec, advice)
    assert (advice.rate_factor, advice.without_momentum, bool(advice.reason)) == expected
    with pytest.raises(Failure, match="unknown"):
        call(function, b"nothing", advice)
