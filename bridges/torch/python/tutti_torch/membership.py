"""Elastic training, which continues when workers fail, hang or join.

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
    has_left: bool = False  # whether the member has left the run for good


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
                "tutti: there are fewer than min_ranks=%d workers; waiting for more", self._min_ranks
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
    """Makes this job a worker of an elastic run. Pass it to `synchronize()` as `across=`.

    A worker joins and leaves as a unit; the API calls it a member. A worker is either a single process, which
    needs no `init_process_group`, or all ranks of a job, which each create a Membership with the same
    arguments. Despite their names, `min_ranks`, `max_ranks`, `expected_ranks`, `rank` and `size` count
    workers.

    Each change of workers starts a new *generation*. The logger "tutti" reports the first generation at level
    INFO, and later ones as warnings.

    Args:
        store: Where the workers find each other: a directory shared by all nodes, `etcd://HOST:PORT/PREFIX`,
            `etcds://…` for TLS, or a torch.distributed.Store. A store serves one run, and must outlive all
            workers. An earlier Membership of this process on the same store is closed.
        min_ranks: With fewer workers, training pauses until more have joined. After 15 times `host_timeout`,
            the wait raises DistBackendError.
        max_ranks: Workers beyond this number wait as spares. 0 means no limit.
        expected_ranks: The number of workers that are launched together. The first step waits for all of
            them, for up to half of `host_timeout`.
        identity: Text that describes the run, such as the name of its data set. A worker is rejected with
            ValueError if its identity, method, codec, tensors, optimizers or `TUTTI_*` variables differ from
            those of the run.
        timeout: Seconds after which a hung worker is dropped. The timeout must exceed the longest step,
            evaluation and checkpoint, but does not limit transfers. 0 means TUTTI_TIMEOUT, or else 300.
        host_timeout: Seconds of silence after which a node is considered dead. 0 means TUTTI_HOST_TIMEOUT, or
            else 20.
        on_wait: A function that is called periodically on the worker's rank 0, while the worker waits to
            enter a generation. Its argument is True if there are fewer than `min_ranks` workers. After a
            preemption notice, call `sync.leave()` in this function to end the wait. `sync.is_stopped` then
            becomes true, and you can still save a checkpoint.

    Raises:
        TypeError: If `store` is neither a string, a path nor a torch.distributed.Store.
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
                f"Membership: the store is a {type(store).__name__}; expected a directory, an etcd location "
                "or a torch.distributed.Store"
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
        """The number of the current generation, which increases whenever the set of workers changes.

        The number is 0 until this worker joins the run, by reading `sync.step` or by taking a step.
        """
        return self._current().number

    @property
    def rank(self) -> int:
        """The index of this worker, from 0 to `size - 1`. It can change in any step."""
        return self._current().rank

    @property
    def size(self) -> int:
        """The current number of workers. It can change in any step."""
        return self._current().size

    def close(self) -> None:
        """Leaves the run, as exiting the process would. The other workers continue. Thread-safe."""
        self._finalizer()

    # ---- For the parts of synchronize()

    def _current(self) -> Generation:
        if self._of_leader:
            return self._of_leader
        return Generation(*self._engine.generation()[:-1])

    def _follow(self, generation: Generation) -> None:
        """Called on the ranks of a site other than its leader, which give up their own ports."""
        self.close()
        self._of_leader = generation

    def _report_change(self) -> None:
        if self._of_leader:
            return
        number, *_, description = self._engine.generation()
        if number != self._reported:
            _log.log(logging.INFO if number == 1 else logging.WARNING, "tutti: %s", description)
            self._reported = number
            self._waiting.note_new_generation()
