"""Gives a call of batches() the steps of one epoch of DDP, although slow ranks skip steps.

The engine skips steps without returning to Python, so it must know the end of an epoch in advance:

1. After the first step, the ranks pause. They share the lengths of their loaders, and how many
   batches the program accumulates in a step. In the first epoch, they correct that after 2, 4,
   8, … steps.
2. They pause again after the whole steps of the longest loader. There the epoch is over for ranks
   that have skipped steps. The others finish their loaders, so they get the batches of DDP. If
   steps differ in their batches, the pause comes early rather than late, and is repeated.
3. In the next call, a rank goes on at the position in its loader where it has stopped.

Steps makes the pauses, so a rank also takes part if it is out of data or has left its loop.
In an elastic run nothing is shared, and each member counts by its own loader.
"""

import collections
import copy
import dataclasses
import itertools
from collections.abc import Iterable, Iterator, Sized
from typing import NamedTuple

import torch
from torch.utils.data import DataLoader, IterableDataset
from torch.utils.weak import WeakIdKeyDictionary

from .._model.buffers import checksum_of
from .._torch_private import tree_leaves
from .run import FOREVER, Run

_NO_LENGTH = -1


def _length_of(loader: Iterable) -> int:
    # The length of an iterator includes the batches that it has already yielded.
    if isinstance(loader, Iterator) or not isinstance(loader, Sized):
        return _NO_LENGTH
    try:
        return len(loader)
    except (TypeError, NotImplementedError):
        return _NO_LENGTH


class _Progress(NamedTuple):
    """What a rank tells the others at a pause."""

    length: int
    batches_left: int
    steps: int  # of the run, from the start of the epoch to this rank's last step
    most_batches: int  # in a recent step; 0 before the first
    is_irregular: int  # whether its steps have differed in their batches
    has_skipped: int


class Epoch:
    """The end of the current call of batches(). The engine must pause at the step `pause`."""

    def __init__(self, run: Run) -> None:
        self._run = run
        self.pause = FOREVER
        self.is_over = False
        self._length = _NO_LENGTH
        self._first_step = 0
        self._last_step = 0
        self._epochs = 0
        self._batches = 0  # that the program has got since its last step
        self._batches_left = 0
        self._step_sizes: collections.deque[int] = collections.deque(maxlen=64)  # numbers of batches
        self._has_skipped = False
        self._has_jumped = False
        self._has_limit = False
        self._first_batch: list[int] = []  # checksums, from the last loader without a length
        self._is_first_batch = False
        self._is_step_known = False  # whether the program has ever asked for the step of the run
        self._last_read: int | None = None  # the step that it got then
        self._steps_since_read = 0

    def begin(self, loader: Iterable, first_step: int, until: int) -> None:
        self._stop_pausing()
        self._length = self._batches_left = _length_of(loader)
        self._first_step = self._last_step = first_step
        self._epochs += 1
        self._batches = 0
        self._is_first_batch = True
        self._has_skipped = False
        self._has_jumped = False
        self._has_limit = until != FOREVER
        if self._run.traits.skips_steps:
            self.pause = self._run.step() + 1

    def end(self) -> None:
        """Call it when the loop has ended by itself."""
        self._stop_pausing()
        steps = self._run.step() - self._first_step
        has_no_end = not self._run.traits.is_lockstep and not self._has_limit
        if has_no_end and self._run.schedule.scheduler and 0 < self._length < 0.8 * steps:
            self._run.warn_once(
                f"under {self._run.method!r}, an epoch has advanced the scheduler by more "
                "steps than this rank has batches, as happens with a slow rank; pass the "
                "last step of each epoch to batches() as until="
            )

    def _stop_pausing(self) -> None:
        self.pause = FOREVER
        self.is_over = False

    def count_batch(self, batch: object) -> None:
        self._batches += 1
        self._batches_left -= 1
        if self._is_first_batch and self._length == _NO_LENGTH and self._has_skipped:
            tensors = [each for each in tree_leaves(batch) if type(each) is torch.Tensor]
            checksums = [checksum_of(each) for each in tensors if each.layout == torch.strided]
            if checksums and checksums == self._first_batch and self._has_limit:
                self._run.warn_once(
                    "this rank skips steps, and each call of batches() begins with the "
                    "same batch, so the rank never reaches the end of its data; pass the "
                    "loader itself, as in enumerate(sync.batches(loader)), or shuffle it"
                )
            self._first_batch = checksums
        self._is_first_batch = False

    def note_jump(self, steps: int) -> None:
        """A new generation has jumped over these steps, and the epoch must not make up for them."""
        if steps > 0 and self._batches > 0 and not self._has_skipped:
            self._batches_left -= steps * self._batches
            self._has_jumped = True

    def count_step(self) -> None:
        if self._batches > 0:
            self._step_sizes.append(self._batches)
            self._last_step = self._run.step()
        self._batches = 0

    def note_pace(self, pace: float) -> None:
        self._has_skipped |= pace < 1

    def note_limit_by_framework(self) -> None:
        self._is_step_known = True
        self._has_limit = True

    def note_own_step(self) -> None:
        self._steps_since_read += 1

    def note_read_of_step(self, step: int) -> None:
        self._is_step_known = True
        has_gap = self._steps_since_read == 1 and self._last_read is not None and step > self._last_read + 1
        if has_gap and self._has_skipped and not self._has_limit:
            self._run.warn_once(
                "this rank skips steps to keep its pace, so sync.step skips values, and a condition such as "
                "`sync.step % 100 == 0` may never hold; save and evaluate after each "
                "`for batch in sync.batches(loader, until=…)`"
            )
        self._last_read = step
        self._steps_since_read = 0

    def note_step_outside(self) -> None:
        """Call it for each step that is not in a loop over batches()."""
        if self._has_skipped and not self._is_step_known:
            self._run.warn_once(
                "this rank skips steps to keep its pace, so in a loop over all of its "
                "batches it will go on alone while the schedule runs out; write "
                "`for batch in sync.batches(loader)`"
            )

    def wants_batch(self) -> bool:
        if self._has_skipped and self._length == _NO_LENGTH and not self._has_limit:
            self._run.warn_once(
                "this rank skips steps to keep its pace, and the loader of batches() has "
                "no length, so the rank will finish its data alone while the schedule "
                "runs on; pass until=, or the loader itself, as in "
                "enumerate(sync.batches(loader))"
            )
        if self._has_jumped and self._length != _NO_LENGTH and self._batches_left <= 0:
            return False
        return not (self.is_over and self._has_skipped)

    def pass_pause(self) -> None:
        """Call it when the run has reached `pause`. Collective."""
        self.count_step()
        done = self._run.step() - self._first_step
        own = _Progress(
            length=self._length,
            batches_left=self._batches_left,
            steps=self._last_step - self._first_step,
            most_batches=max(self._step_sizes, default=0),
            is_irregular=len(set(self._step_sizes)) > 1,
            has_skipped=self._has_skipped,
        )
        # A replica of several ranks ends with its shortest loader.
        replicas = [_Progress(*min(ranks)) for ranks in self._run.gather_from_job(own)]
        if any(each.length == _NO_LENGTH for each in replicas):
            self.pause = FOREVER
            return
        steps = _steps_of_epoch(replicas)
        if any(each.most_batches == 0 and each.length > 0 for each in replicas):
            steps = min(steps, done + 1)
        elif self._epochs == 1:
            steps = min(steps, 2 * done)
        self.is_over = steps <= done
        self.pause = FOREVER if self.is_over else self._first_step + steps


def _steps_of_epoch(replicas: list[_Progress]) -> int:
    """Returns the whole steps of the longest loader, as far as they are certain."""
    longest_step = max(1, *(each.most_batches for each in replicas))
    is_irregular = any(each.is_irregular for each in replicas)

    def steps_of(replica: _Progress) -> int:
        batches = replica.most_batches or longest_step
        if not replica.has_skipped:
            return replica.steps + replica.batches_left // batches
        # A slow rank may not have come to a long step yet.
        return replica.length // (longest_step if is_irregular else batches)

    return max(map(steps_of, replicas))


def _has_random_access(loader: Iterable) -> bool:
    if type(loader) is DataLoader:
        return not isinstance(loader.dataset, IterableDataset)
    return hasattr(loader, "__getitem__") and not isinstance(loader, IterableDataset)


def _iterate_from(loader: Iterable, position: int) -> Iterator:
    if position == 0 or type(loader) is not DataLoader or not _has_random_access(loader):
        return itertools.islice(loader, position, None)
    # Skips indices instead of loading their samples. DataLoader forbids assigning a sampler.
    name = "sampler" if loader.batch_sampler is None else "batch_sampler"
    rest = copy.copy(loader)
    vars(rest)[name] = itertools.islice(getattr(loader, name), position, None)
    vars(rest)["persistent_workers"] = False
    return iter(rest)


@dataclasses.dataclass
class _Stream:
    """An iterator of a loader, which has passed `position` batches."""

    loader: Iterable
    iterator: Iterator
    position: int

    def fetch_next_now(self) -> None:
        fetched = list(itertools.islice(self.iterator, 1))
        self.iterator = itertools.chain(fetched, self.iterator)

    def count_batch(self) -> None:
        self.position += 1

    def rewind(self) -> None:
        self.position = 0
        self.iterator = itertools.chain(self.loader)  # calls iter() only for the first batch


class Positions:
    """Where this rank has stopped in its loaders.

    A program may create its loader anew for each epoch, or in the next job. So a loader whose data
    are not known takes the position of the last one with the same length.
    """

    def __init__(self) -> None:
        self.load({})

    def save(self) -> dict[int, int]:
        return dict(self._by_length)

    def load(self, saved: dict[int, int]) -> None:
        self._by_length = dict(saved)
        self._by_data = WeakIdKeyDictionary()
        self._by_first_value: dict[float | str, dict[int, int]] = {}
        self._stream: _Stream | None = None  # kept if its loader would have to read skipped batches again

    def _positions_in(self, loader: Iterable) -> dict[int, int]:
        """Returns the positions by length in a loader's data, without keeping the data alive."""
        data: object = getattr(loader, "dataset", loader)
        if isinstance(data, (list, tuple, range)):  # weakref refuses these
            data = next(iter(tree_leaves(list(data[:1]))), None)
        if isinstance(data, (int, float, str)):
            return self._by_first_value.setdefault(data, {})
        return self._by_data.setdefault(data, {}) if hasattr(data, "__weakref__") else {}

    def one_pass(self, loader: Iterable) -> Iterator:
        """Yields the batches from the loader's position to its end, and then those before."""
        length = _length_of(loader)
        if isinstance(loader, Iterator) or length == 0:
            return iter(loader)
        if self._stream and self._stream.loader is loader:
            return self._wrap_around(self._stream, length)
        position = self._by_length.get(length, 0)
        position = self._positions_in(loader).get(length, position)
        stream = _Stream(loader, _iterate_from(loader, position), position)
        if getattr(loader, "rng_types", None):
            # A loader of Accelerate broadcasts its seed before the first batch. So all ranks must
            # fetch that batch now, and none may begin a second pass alone.
            stream.fetch_next_now()
            return self._take(stream, length, None)
        return self._wrap_around(stream, length)

    def _wrap_around(self, stream: _Stream, length: int) -> Iterator:
        first = stream.position
        if not _has_random_access(stream.loader):
            self._stream = stream
        yield from self._take(stream, length, None)
        stream.rewind()
        self._remember(stream, length)
        yield from self._take(stream, length, first)

    def _take(self, stream: _Stream, length: int, count: int | None) -> Iterator:
        for batch in itertools.islice(stream.iterator, count):
            stream.count_batch()
            self._remember(stream, length)
            yield batch

    def _remember(self, stream: _Stream, length: int) -> None:
        # A loader with a state, such as torchdata's, restores its own position.
        has_state = hasattr(stream.loader, "load_state_dict")
        has_state = getattr(stream.loader, "use_stateful_dataloader", has_state)  # of Accelerate
        if length == _NO_LENGTH or has_state:
            return
        self._by_length[length] = stream.position % length
        self._positions_in(stream.loader)[length] = stream.position % length
