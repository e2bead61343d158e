"""The tensors of this rank, as the engine sees them."""
import contextlib
import functools
import itertools

import torch

from . import engine, optimizers
from .groups import copy_from, local
from .settings import fragments_of, skipped_parameters

FLOATS = (torch.float32, torch.bfloat16, torch.float16)


def flat(tensor):
    """Returns the elements of this rank in the order of their memory."""
    values = local(tensor).detach()
    if values.is_contiguous():
        return values.view(-1)
    return values.permute(sorted(range(values.dim()), key=values.stride, reverse=True)).view(-1)


def sample_of(tensor, count):
    """Returns a view of about `count` elements that are spread over this rank's part of a tensor."""
    values = local(tensor).detach()
    try:
        values = flat(values)
    except RuntimeError:  # it has gaps
        values = values.reshape(-1)
    return values[::len(values) // count | 1]  # an odd stride does not stay in one column


def copy_to_host(tensor):
    return local(tensor).detach().to("cpu", copy=True)


def describe(name, values, role, compress=True, fragment=0, is_direct=False):
    """Describes a local tensor to the engine. With `is_direct`, its memory stays the same, so the engine may keep a pointer."""
    is_direct = is_direct and values.is_cpu and values.dtype == torch.float32 and values.is_contiguous()
    return engine.Tensor(name, values.numel(), len(values) if values.dim() > 1 else 0, role, compress, fragment, values if is_direct else None)


class Replica:
    """This rank's part of a model and of its optimizers.

    Attributes:
        trained: The trained parameters by name, in the order in which the engine has them.
        frozen: The other floating-point parameters. To the engine they are buffers, since a program may change them, as an EMA teacher.
        treatment: For each trained parameter, its fragment, and whether it skips the codec.
        tensors: The descriptions for the engine.
    """

    def __init__(self, parallelism, optimizer, method, codec):
        self.parallelism, self.optimizers = parallelism, optimizers.unwrapped(optimizer)
        self.optimizer_of = {parameter: each for each in self.optimizers for parameter in optimizers.parameters_of(each)}
        trained = parallelism.trained()
        self._require_supported(trained)
        fragment_of, skipped = fragments_of(method, trained), skipped_parameters("synchronize", codec, trained)
        self.trained = dict(sorted(trained.items(), key=lambda item: fragment_of[item[1]]))
        self.parameters = list(self.trained.values())
        self.treatment = [(fragment_of[each], each in skipped) for each in self.parameters]
        self.frozen = {name: each for name, each in parallelism.module.named_parameters()
                       if not each.requires_grad and name not in parallelism.ignored and each.dtype in FLOATS}
        self.tensors, self._sources = [], []
        self._is_written = {}  # by the number of each tensor that has sharers, since the last all_gather()
        self._first_fingerprints = {}
        for name, parameter in self.trained.items():
            self._add(name, engine.Role.parameter, parameter, compress=parameter not in skipped, fragment=fragment_of[parameter],
                      is_direct=local(parameter) is parameter and not parallelism.sharers(parameter))
        for name, parameter in self.frozen.items():
            self._add(name, engine.Role.buffer, parameter)
        for name, get in self.buffers().items():
            if get().dtype in FLOATS:
                self.tensors.append(describe(name, local(get()), engine.Role.buffer))
                self._sources.append((get, None))
        for name, parameter in self.trained.items():
            optimizer = self.optimizer_of[parameter]
            for key, role in zip(optimizers.state_keys(optimizer), (engine.Role.momentum, engine.Role.second_moment)):
                if key:
                    self._add(f"{key} of {name}", role, parameter, functools.partial(self._state_of, optimizer, parameter, key))

    def _require_supported(self, trained):
        for name, parameter in trained.items():
            if parameter.dtype not in FLOATS:
                raise ValueError(f"synchronize: the parameter {name} is {parameter.dtype}; expected float32, bfloat16 or float16")
            if parameter not in self.optimizer_of:
                raise ValueError(f"synchronize: no optimizer has the parameter {name}; pass a list of all optimizers, which must be created "
                                 "after fully_shard(), or freeze it with requires_grad_(False)")
        if not set(self.optimizer_of) <= set(self.parallelism.module.parameters()):
            raise ValueError("synchronize: the optimizer has a parameter that the model does not have; pass a module that contains all")
        for optimizer in self.optimizers:
            is_sharded = optimizers.holder_of_state(optimizer) is not optimizer
            if is_sharded and (not self.parallelism.across or self.parallelism.crosses(optimizer.process_group)):
                raise ValueError(f"synchronize: {type(optimizer).__name__} broadcasts the weights between the replicas in every step; use a "
                                 "plain optimizer, or give it only the ranks of one replica as process_group=")

    @staticmethod
    def _state_of(optimizer, parameter, key):
        values = optimizer.state.get(parameter, {}).get(key)
        return values if torch.is_tensor(values) and values.shape == parameter.shape else None  # some optimizers factor their moments

    def _add(self, name, role, parameter, get=None, **options):
        """get() returns a tensor with the layout of the parameter, or None for an optimizer state that does not exist yet."""
        rows, sharers = self.parallelism.own_rows(parameter), self.parallelism.sharers(parameter)
        if sharers:
            self._is_written[len(self._sources)] = False
        try:
            flat(rows)
        except RuntimeError:
            raise ValueError(f"synchronize: the rows of {name} are not contiguous; make the parameter contiguous") from None
        self.tensors.append(describe(name, rows, role, **options))
        self._sources.append((get or (lambda: parameter), sharers))

    # ---- Access by the engine

    def access(self, tensor, offset, view, writes):
        """Copies between the engine and a tensor that it cannot access directly. On a GPU, it waits for the current stream."""
        get, sharers = self._sources[tensor]
        values = get()
        if values is None:
            if not writes:
                view.zero_()
            return
        if sharers:
            self._is_written[tensor] |= writes
            values = sharers.rows(local(values))
        part = flat(values)[offset:offset + len(view)]
        if writes:
            part.copy_(view)
        else:
            view.copy_(part)

    def all_gather(self):
        """Passes what the engine has written to the sharers. All ranks of the replica call it after the same calls of the engine."""
        if not self._is_written:
            return
        # Shards differ in size, so a fragment has other tensors on each rank.
        for tensor in itertools.compress(self._is_written, self.parallelism.on_any_rank_inside(list(self._is_written.values()))):
            get, sharers = self._sources[tensor]
            sharers.all_gather(local(get()))
        self._is_written = dict.fromkeys(self._is_written, False)

    # ---- Buffers

    def buffers(self):
        """Returns a function for each buffer that a checkpoint has, by name. Modules may replace their buffers."""
        found = {}
        for prefix, module in self.parallelism.module.named_modules():
            for key, _ in module.named_buffers(recurse=False):
                name = f"{prefix}.{key}".lstrip(".")
                if key not in module._non_persistent_buffers_set and name not in self.parallelism.ignored:
                    found[name] = functools.partial(getattr, module, key)
        return found

    def integer_buffers(self):
        """Returns the buffers that are not averaged, such as counters. The common model has those of rank 0."""
        return [get() for get in self.buffers().values() if get().dtype not in FLOATS]

    def share_integer_buffers(self):
        if self.parallelism.across:  # with a membership, they travel with the state of a newcomer
            copy_from(0, self.integer_buffers(), self.parallelism.across)

    # ---- Copies of the weights

    def weights(self):
        """Returns all parameters and buffers by name."""
        return {**self.trained, **self.frozen, **{name: get() for name, get in self.buffers().items()}}

    def _fingerprints(self):
        """Frozen parameters may be most of a model, and whatever updates them changes all their values. A buffer may change in one place."""
        def fingerprint(values):
            return int(values.cpu().contiguous().view(-1).view(torch.uint8).sum()), *values.shape

        return {name: fingerprint(sample_of(each, 1024) if name in self.frozen else local(each).detach())
                for name, each in self.weights().items() if name not in self.trained}

    def note_constants(self):
        """From now on, changed_names() leaves out the buffers and frozen parameters that keep their values."""
        self._first_fingerprints = self._fingerprints()

    def changed_names(self):
        return [*self.trained, *(name for name, now in self._fingerprints().items() if now != self._first_fingerprints.get(name))]

    def snapshot(self, names=None):
        """Returns copies in host memory of this rank's tensors, by default of those that training changes."""
        weights = self.weights()
        return {name: copy_to_host(weights[name]) for name in names or self.changed_names()}

    def write(self, snapshot):
        weights = self.weights()
        for name, values in snapshot.items():
            local(weights[name]).detach().copy_(values)

    @contextlib.contextmanager
    def holding(self, snapshot):
        """A context in which the model has the tensors of a snapshot."""
        self.parallelism.reshard()
        own = self.snapshot(snapshot) if snapshot else {}
        self.write(snapshot)
        try:
            yield
        finally:
            self.write(own)
