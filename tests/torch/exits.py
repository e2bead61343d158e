"""Prints the exit statuses of pairs of ranks that end through Python's normal shutdown, for promises_test.py.

The processes of run_ranks() cannot show this, because multiprocessing ends them with os._exit().
"""

import contextlib
import ctypes
import gc
import json
import os
import signal
import sys
import tempfile
import threading
import time

import torch
from ports import reserved_port
from ranks import PATIENCE, join, seconds
from torch import distributed

kept = []


def disagree(rank):
    return distributed.all_reduce(torch.ones(1 + rank), async_op=True)


def handle_dropped(rank):
    disagree(rank)


def handle_dropped_while_reading(rank):
    """A thread holds the lock of C's stdin forever, as it would in a blocking read."""
    libc, is_locked = ctypes.CDLL(None), threading.Event()

    def hold_lock():
        libc.flockfile(ctypes.c_void_p.in_dll(libc, "stdin"))
        is_locked.set()
        threading.Event().wait()

    threading.Thread(target=hold_lock, daemon=True).start()
    is_locked.wait()
    disagree(rank)


def handle_polled(rank):
    kept.append(disagree(rank))
    while not kept[0].is_completed():
        time.sleep(0.001)


def future_ignored(rank):
    kept.append(disagree(rank).get_future().then(lambda _: None))


def roots_differ_in_last_call(rank):
    distributed.broadcast(torch.ones(1), rank)


def one_call_more(rank):
    if rank == 0:
        distributed.all_reduce(torch.ones(1), async_op=True)


def message_polled(rank):
    kept.append(distributed.irecv(torch.ones(1), 1 - rank))
    distributed.send(torch.ones(2), 1 - rank)
    while not kept[0].is_completed():
        time.sleep(0.001)


def error_caught(rank):
    with contextlib.suppress(RuntimeError):
        disagree(rank).wait()


def error_caught_from_future(rank):
    with contextlib.suppress(RuntimeError):
        disagree(rank).get_future().wait()
    distributed.destroy_process_group()


def callback_pending(_):
    distributed.all_reduce(torch.ones(1), async_op=True).get_future().then(lambda _: distributed.barrier())


def message_pending(rank):
    if rank == 0:
        kept.append(distributed.isend(torch.ones(1 << 23), 1))
    distributed.barrier()
    if rank == 1:
        distributed.recv(received := torch.zeros(1 << 23), 0)
        assert received.all()


def child_exits(rank):
    """Rank 0 also runs the server of the store, which the child must leave alone."""
    with reserved_port() as own:
        port = torch.tensor(own)
        distributed.broadcast(port, 0)
        distributed.destroy_process_group()
        distributed.init_process_group("tutti", f"tcp://127.0.0.1:{port.item()}", seconds(PATIENCE), 2, rank)
    kept.append(distributed.irecv(received := torch.zeros(1), 1 - rank))
    distributed.all_reduce(torch.ones(1), async_op=True).wait()
    for destroys in (False, True):
        if (child := os.fork()) == 0:
            signal.alarm(PATIENCE)
            if destroys:
                distributed.destroy_process_group()
            sys.exit(0)
        assert os.waitpid(child, 0)[1] == 0
    distributed.monitored_barrier(timeout=seconds(PATIENCE))
    distributed.send(torch.full((1,), 5.0), 1 - rank)
    kept[0].wait()
    distributed.all_reduce(received)
    assert received.item() == 10


def main():
    statuses = {}
    gc.freeze()  # otherwise each rank searches all objects of PyTorch for garbage when it ends
    for name in sys.argv[1:]:
        folder = tempfile.mkdtemp()
        ranks = []
        for rank in range(2):
            ranks.append(os.fork())
            if ranks[-1] == 0:
                signal.alarm(2 * PATIENCE)
                join(folder, rank, 2)
                globals()[name](rank)
                return
        statuses[name] = [os.waitstatus_to_exitcode(os.waitpid(process, 0)[1]) for process in ranks]
    print(json.dumps(statuses))


if __name__ == "__main__":
    main()
