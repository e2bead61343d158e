"""Elastic training: processes die, hang or join, and the others go on.

See docs/guides/fault-tolerance.md.
"""

import dataclasses
import logging
import os
import threading
import weakref
from collections.abc import Callable

from torch import distributed

from . import engine
from ._loader_workers import protect_loader_workers

_log = logging.getLogger("tutti")
# The newest Membership of this process for each store.
_by_store: "weakref.WeakValueDictionary[int | str, Membership]" = weakref.WeakValueDictionary()


def host_of(store: object) -> str:
    """Returns the host of a store, which all processes can reach. Empty if it has none, such as a file."""
    while hasattr(store, "underlying_store"):
        store = store.underlying_store
    return getattr(store, "host", "")


@dataclasses.dataclass(frozen=True)
class Generation:
    """A member's place in the current generation."""

    number: int = 0
    rank: int = 0
    size: int = 1


class _Waiting:
    """Called while the engine waits for a generation. The call also raises a pending KeyboardInterrupt."""

    def __init__(self, min_ranks: int, on_wait: Callable[[bool], object] | None) -> None:
        self._min_ranks = min_ranks
        self._on_wait = on_wait
        self._after_wait: Callable[[], Callable[[], None] | None] = lambda: None  # a weak reference
        self.is_in_on_wait = False
        self._has_warned = False  # in this generation
        self._is_closed = False
        self.lock = threading.RLock()  # held during each call of the engine that may wait for other processes

    def __call__(self, has_too_few: bool) -> None:
        if self._is_closed:
            raise distributed.DistBackendError("tutti: the Membership has been closed")
        if has_too_few and not self._has_warned:
            self._has_warned = True
            _log.warning(
                "tutti: there are fewer than min_ranks=%d processes; waiting for more", self._min_ranks
            )
        if self._on_wait:
            self.is_in_on_wait = True
            try:
                self._on_wait(has_too_few)
            finally:
                self.is_in_on_wait = False
        if after_wait := self._after_wait():
            after_wait()

    def attach(self, after_wait: Callable[[], None]) -> None:
        """Calls a bound method at the end of each call, without keeping its object alive."""
        self._after_wait = weakref.WeakMethod(after_wait)

    def note_new_generation(self) -> None:
        self._has_warned = False

    def close(self) -> None:
        self._is_closed = True


def _close(run: engine.Membership, waiting: _Waiting, store: object, process: int) -> None:
    """`store` is passed only to keep it alive, since the engine does not own the Python part of a store."""
    if os.getpid() != process:
        return
    waiting.close()
    # Another thread must first leave the engine. If the interpreter ended it there, the process would abort.
    while not waiting.lock.acquire(timeout=0.05):
        run.abort()
    run.close()
    waiting.lock.release()


class Membership:
    """A job's membership in an elastic run. Pass it to `synchronize()` as `across=`.

    A member is a single process, which needs no `init_process_group`, or else all ranks of a job: a *site*.
    Each rank then creates a Membership with the same arguments. Below, `min_ranks`, `rank`, `size` and the
    like count members.

    Membership changes go to the "tutti" logger: the first generation at level INFO, later ones as warnings.

    Args:
        store: Where the processes find each other: a folder shared by all hosts, `etcd://HOST:PORT/PREFIX`,
            `etcds://…` for TLS, or a torch.distributed.Store. It serves one run and must outlive every
            process. If this process already has a Membership on the same store, that one is closed.
        min_ranks: With fewer processes, the run waits for more, and raises DistBackendError after 15 times
            `host_timeout`.
        max_ranks: Additional processes wait as spares. 0 means no limit.
        expected_ranks: The number of processes launched together. The first step waits for them, for up to
            half of `host_timeout`.
        identity: Lines that describe the run, such as its data. A process is rejected with ValueError if its
            identity, method, codec, tensors, optimizers or `TUTTI_*` variables differ from the run's.
        timeout: Seconds after which a hung rank is dropped. 0 means TUTTI_TIMEOUT, or 300. It must exceed the
            longest step, evaluation and checkpoint. Transfers may take any time.
        host_timeout: Seconds of silence after which a host is considered dead. 0 means TUTTI_HOST_TIMEOUT, or
            20.
        on_wait: Called periodically while this member waits to enter a generation; in a site, only on rank 0.
            The argument says whether there are fewer than `min_ranks` members. After a preemption notice,
            call `sync.leave()` there: the wait ends, `sync.is_stopped` becomes true, and you can still save.
    """

    def __init__(
        self,
        store: str | os.PathLike | distributed.Store,
        min_ranks: int = 1,
        max_ranks: int = 0,
        expected_ranks: int = 1,
        *,
        identity: str = "",
        timeout: float = 0,
        host_timeout: float = 0,
        on_wait: Callable[[bool], object] | None = None,
    ) -> None:
        if not isinstance(store, (str, os.PathLike, distributed.Store)):
            raise TypeError(
                f"Membership: the store is a {type(store).__name__}; expected a folder, an etcd location or "
                "a torch.distributed.Store"
            )
        engine.watch_interrupts()
        protect_loader_workers()
        self._waiting = _Waiting(min_ranks, on_wait)
        self._reported = 0  # the last generation that was logged
        self._of_leader: Generation | None = None  # set on the other ranks of a site
        self._engine = engine.Membership(
            store if isinstance(store, distributed.Store) else os.fspath(store),
            host_of(store),
            min_ranks,
            max_ranks,
            expected_ranks,
            identity,
            timeout,
            host_timeout,
            self._waiting,
        )
        # The finalizer also runs at exit.
        self._finalizer = weakref.finalize(self, _close, self._engine, self._waiting, store, os.getpid())
        # If a cell of a notebook is run again, its earlier Membership would look like a rank that hangs.
        key = id(store) if isinstance(store, distributed.Store) else os.path.abspath(store)
        if earlier := _by_store.get(key):
            earlier.close()
        _by_store[key] = self

    @property
    def generation(self) -> int:
        """Counts membership changes. 0 until this process joins, by reading `sync.step` or taking a step."""
        return self._current().number

    @property
    def rank(self) -> int:
        """The rank of this process in the current generation. It can change in any step."""
        return self._current().rank

    @property
    def size(self) -> int:
        """The number of ranks in the current generation."""
        return self._current().size

    def close(self) -> None:
        """Leaves the run, as exiting the process would; the others continue immediately. Thread-safe."""
        self._finalizer()

    # ---- For the parts of synchronize()

    def _current(self) -> Generation:
        if self._of_leader:
            return self._of_leader
        number, rank, size, _ = self._engine.generation()
        return Generation(number, rank, size)

    def _follow(self, generation: Generation) -> None:
        """Called on the ranks of a site other than its leader, which give up their own ports."""
        self.close()
        self._of_leader = generation

    def _report_change(self) -> None:
        if self._of_leader:
            return
        number, _, _, description = self._engine.generation()
        if number != self._reported:
            _log.log(logging.INFO if number == 1 else logging.WARNING, "tutti: %s", description)
            self._reported = number
            self._waiting.note_new_generation()
