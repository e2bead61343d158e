"""Gives a call of batches() the steps of one epoch of DDP, although slow ranks skip steps.

The engine skips steps without returning to Python, so it must know the end of an epoch in advance:

1. After the first step, the ranks pause. They share the lengths of their loaders, and how many
   batches the program accumulates in a step. While a rank has never taken a step, they pause after
   the next one too.
2. They pause again after the whole steps of the longest loader. There the epoch is over for ranks
   that have skipped steps. The others finish their loaders, so they get the batches of DDP.
3. In the next call, a rank goes on at the position in its loader where it has stopped.

Steps makes the pauses, so a rank also takes part if it is out of data or has left its loop.
In an elastic run nothing is shared, and each member counts by its own loader.
"""
import copy
import dataclasses
import itertools
import warnings
from collections.abc import Iterable, Iterator

from torch.utils.data import DataLoader, IterableDataset
from torch.utils.weak import WeakIdKeyDictionary

from .run import FOREVER

_NO_LENGTH = -1


def _length_of(loader: Iterable) -> int:
    try:  # the length of an iterator includes the batches that it has already yielded
        return _NO_LENGTH if isinstance(loader, Iterator) else len(loader)
    except (TypeError, NotImplementedError):
        return _NO_LENGTH


class Epoch:
    """The end of the current call of batches(). The engine must pause at the step `pause`."""

    def __init__(self, run):
        self._run = run
        self._length = _NO_LENGTH
        self._first_step = 0
        self._batches = 0  # that the program has got since its last step
        self._batches_of_last_step = 0
        self._has_skipped = False
        self._must_warn = False
        self.close()

    def begin(self, loader: Iterable, first_step: int, until: int) -> None:
        self.close()
        self._length = _length_of(loader)
        self._first_step = first_step
        self._batches = 0
        self._has_skipped = False
        self._must_warn = self._length == _NO_LENGTH and until == FOREVER
        if self._run.traits.skips_steps:
            self.pause = self._run.step() + 1

    def close(self) -> None:
        self.pause = FOREVER
        self._end = FOREVER
        self.is_over = False

    def count_batch(self) -> None:
        self._batches += 1

    def count_step(self) -> None:
        self._batches_of_last_step = self._batches
        self._batches = 0

    def note_pace(self, pace: float) -> None:
        self._has_skipped |= pace < 1

    def wants_batch(self) -> bool:
        if self._has_skipped and self._must_warn:
            self._must_warn = False
            warnings.warn(
                "synchronize: this rank skips steps to keep its pace, and the loader of batches() "
                "has no length, so the rank will finish its data alone while the schedule runs "
                "on; pass until=, or the loader itself, as in enumerate(sync.batches(loader))",
                stacklevel=4)
        return not (self.is_over and self._has_skipped)

    def pass_pause(self) -> None:
        """Call it when the run has reached `pause`. Collective."""
        step = self._run.step()
        if step < self._end:
            steps, is_certain = self._agree_on_steps()
            self._end = min(self._first_step + steps, FOREVER)
            self.pause = self._end if is_certain else step + 1
        if step >= self._end:
            self.pause = FOREVER
            self.is_over = True

    def _agree_on_steps(self) -> tuple[int, bool]:
        """Returns the whole steps of the longest loader, and whether all ranks know their own."""
        # The first or the last step of an epoch may have fewer batches than the others.
        own = max(self._batches, self._batches_of_last_step)
        # A replica of several ranks ends with its shortest loader.
        replicas = [min(ranks) for ranks in self._run.gather_from_job([self._length, own])]
        if any(length == _NO_LENGTH for length, _ in replicas):
            return FOREVER, True
        steps = max(length // max(batches, 1) for length, batches in replicas)
        return steps, all(batches > 0 for length, batches in replicas if length > 0)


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


class Positions:
    """Where this rank has stopped in its loaders.

    A program may create its loader anew for each epoch, or in the next job. So a loader that is
    not known takes the position of the last one with the same length.
    """

    def __init__(self):
        self.load({})

    def save(self) -> dict[int, int]:
        return dict(self._by_length)

    def load(self, saved: dict[int, int]) -> None:
        self._by_length = dict(saved)
        self._by_loader = WeakIdKeyDictionary()
        self._stream = None  # kept if its loader would have to read the skipped batches again

    def one_pass(self, loader: Iterable) -> Iterator:
        """Yields the batches from the loader's position to its end, and then those before."""
        length = _length_of(loader)
        if isinstance(loader, Iterator) or length == 0:
            return iter(loader)
        if self._stream and self._stream.loader is loader:
            return self._wrap_around(self._stream, length)
        position = self._by_length.get(length, 0)
        if loader in self._by_loader:
            position = self._by_loader[loader]
        return self._wrap_around(_Stream(loader, _iterate_from(loader, position), position), length)

    def _wrap_around(self, stream: _Stream, length: int) -> Iterator:
        first = stream.position
        if not _has_random_access(stream.loader):
            self._stream = stream
        yield from self._take(stream, length, None)
        stream.position = 0
        stream.iterator = itertools.chain(stream.loader)  # calls iter() only for the first batch
        self._remember(stream, length)
        yield from self._take(stream, length, first)

    def _take(self, stream: _Stream, length: int, count: int | None) -> Iterator:
        for batch in itertools.islice(stream.iterator, count):
            stream.position += 1
            self._remember(stream, length)
            yield batch

    def _remember(self, stream: _Stream, length: int) -> None:
        # A loader with a state, such as torchdata's, restores its own position.
        has_state = hasattr(stream.loader, "load_state_dict")
        has_state = getattr(stream.loader, "use_stateful_dataloader", has_state)  # of Accelerate
        if length == _NO_LENGTH or has_state:
            return
        self._by_length[length] = stream.position % length
        if hasattr(stream.loader, "__weakref__"):
            self._by_loader[stream.loader] = stream.position % length
