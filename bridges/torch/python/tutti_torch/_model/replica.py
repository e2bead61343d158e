"""The tensors of this rank, as the engine sees them."""

import contextlib
import dataclasses
import functools
import itertools
import warnings
from collections.abc import Callable, Container, Iterable, Iterator, Mapping

import torch
from torch import nn

from .. import _torch_private, engine
from .._backend.groups import all_gather_numbers, assign, is_dtensor, local
from ..settings import Codec, Method, fragments_of, skipped_parameters
from . import optimizers
from .buffers import FLOATS, Buffer, Buffers, checksum_of, dense_buffers
from .parallelism import Parallelism, Sharers


def flat(tensor: torch.Tensor) -> torch.Tensor:
    """Returns the elements of this rank in the order of their memory."""
    values = local(tensor).detach()
    if values.is_contiguous():
        return values.view(-1)
    return values.permute(sorted(range(values.dim()), key=values.stride, reverse=True)).view(-1)


def _flat_if_dense(tensor: torch.Tensor) -> torch.Tensor | None:
    """Returns None if the tensor's memory has gaps, as in a slice of another tensor."""
    try:
        return flat(tensor)
    except RuntimeError:
        return None


def sample_of(tensor: torch.Tensor, count: int) -> torch.Tensor:
    """Returns about `count` elements that are spread over this rank's part of a tensor.

    They are a view unless it has gaps.
    """
    values = _flat_if_dense(tensor)
    if values is None:
        values = local(tensor).detach().reshape(-1)
    return values[:: len(values) // count | 1]  # an odd stride does not stay in one column


def copy_to_host(tensor: torch.Tensor) -> torch.Tensor:
    return local(tensor).detach().to("cpu", copy=True)


@functools.cache
def _why_no_kernels(device: torch.device) -> str:
    if device.type != "cuda" or torch.version.hip:
        return "tutti has kernels only for CUDA"
    with torch.cuda.device(device):
        reason = engine.why_no_gpu_kernels()
    if not reason:
        return ""
    remedy = f"reinstall it with an nvcc of CUDA {torch.version.cuda} in PATH"
    return f"tutti cannot use its kernels: {reason}; {remedy}"


def gpu_for(parameters: Iterable[torch.Tensor], offload: bool | None) -> torch.device | None:
    """Returns the GPU on which the engine computes for these parameters, or None for the host."""
    devices = {local(each).device for each in parameters}
    if offload or all(each.type == "cpu" for each in devices):
        return None
    reason = "they are on several devices" if len(devices) > 1 else _why_no_kernels(*devices)
    if not reason:
        return devices.pop()
    warnings.warn(
        "tutti: each exchange copies the parameters or gradients to the CPU and encodes them there, which "
        f"stalls the device for 2 to 7 s per billion of them, because {reason}",
        stacklevel=1,
    )
    return None


def dense_gradient(parameter: torch.Tensor) -> torch.Tensor | None:
    """Returns a parameter's gradient, or a dense copy if it is sparse."""
    gradient = parameter.grad
    return gradient if gradient is None or gradient.layout is torch.strided else gradient.to_dense()


def gradient_dtype(parameter: torch.Tensor) -> torch.dtype:
    """Returns the type of a parameter's gradient, or float32 if the program allows any type."""
    return getattr(parameter, "grad_dtype", parameter.dtype) or torch.float32


def _address_of(values: torch.Tensor) -> int:
    """Returns where a dense tensor begins, or 0 if that is unknown.

    The engine only compares these addresses, to find parameters that share memory.
    """
    # A subclass may have no memory of its own, and a pointer of MPS is a handle.
    is_plain = type(values) in (torch.Tensor, nn.Parameter) and not values.is_mps
    return values.data_ptr() if is_plain else 0


def describe(
    name: str,
    values: torch.Tensor,
    role: engine.Role,
    compress: bool = True,
    fragment: int = 0,
    is_direct: bool = False,
    dtype: torch.dtype | None = None,
    has_bf16_gradient: bool = False,
) -> engine.Tensor:
    """Describes a tensor to the engine.

    With `is_direct`, its memory stays the same, so the engine may keep a pointer. The engine copies and
    broadcasts the tensor as `dtype`, which it must keep, or else as float32.
    """
    is_direct = is_direct and values.is_cpu and values.dtype == torch.float32 and values.is_contiguous()
    return engine.Tensor(
        name=name,
        count=values.numel(),
        rows=len(values) if values.dim() > 1 else 0,
        role=role,
        compress=compress,
        fragment=fragment,
        dtype=dtype,
        values=values if is_direct else None,
        has_bf16_gradient=has_bf16_gradient,
        address=_address_of(values) if role == engine.Role.parameter and dtype else 0,
    )


@dataclasses.dataclass(frozen=True)
class _Source:
    """Where a tensor of the engine is in PyTorch."""

    get: Callable[[], torch.Tensor | None]  # returns None for an optimizer state that does not exist yet
    sharers: Sharers | None = None
    name: str = ""
    dtype: torch.dtype | None = None  # see describe()


class Replica:
    """This rank's part of a model and of its optimizers.

    Attributes:
        trained: The trained parameters by name, in the order in which the engine has them.
        frozen: The other floating-point parameters. To the engine they are statistics, since a program may
            change them, as an EMA teacher.
        treatment: For each trained parameter, its fragment, and whether it skips the codec.
        buffer_kinds: Which buffers are copied from one rank, averaged, or left alone.
        buffer_at: The copied buffers, by their numbers in the engine.
        tensors: The descriptions for the engine.
        gpu: See gpu_for().
    """

    def __init__(
        self,
        parallelism: Parallelism,
        optimizer: object,
        method: Method | str,
        codec: Codec | str | None,
        offload: bool | None,
    ) -> None:
        self.parallelism = parallelism
        self.optimizers = optimizers.unwrapped(optimizer)
        self.optimizer_of = {
            parameter: each for each in self.optimizers for parameter in optimizers.parameters_of(each)
        }
        trained = parallelism.trained()
        self._require_supported(trained)
        fragment_of = fragments_of(method, trained)
        skipped = skipped_parameters("synchronize", codec, trained)
        self.trained = dict(sorted(trained.items(), key=lambda item: fragment_of[item[1]]))
        self.parameters = list(self.trained.values())
        self.gpu = gpu_for(self.parameters, offload)
        self.treatment = [(fragment_of[each], each in skipped) for each in self.parameters]
        self.frozen = {
            name: each
            for name, each in parallelism.module.named_parameters()
            if not each.requires_grad and name not in parallelism.ignored and each.dtype in FLOATS
        }
        self.tensors: list[engine.Tensor] = []
        self._sources: list[_Source] = []
        # By the number of each tensor that has sharers, since the last all_gather().
        self._is_written: dict[int, bool] = {}
        # The parameter's name, by the number of each second moment. Cleared after the first warning.
        self._second_moments: dict[int, str] = {}
        # The parameter, by the number of each tensor of an optimizer.
        self._parameter_of_state: dict[int, nn.Parameter] = {}
        self._step_counts: set[int] = set()  # the numbers of those tensors
        self._has_new_step_counts = False
        self._first_fingerprints: dict[str, int] = {}
        self._sampled_addresses: list[int] = []
        self._sampled_views: list[torch.Tensor] = []
        for name, parameter in self.trained.items():
            is_spread = is_dtensor(parameter) or parallelism.sharers(parameter) or parallelism.is_site
            self._add(
                name,
                engine.Role.parameter,
                parameter,
                compress=parameter not in skipped,
                fragment=fragment_of[parameter],
                is_direct=not is_spread,
            )
        for name, parameter in self.frozen.items():
            self._add(name, engine.Role.statistic, parameter)
        self.buffer_kinds = Buffers(parallelism)
        self.buffer_at: dict[int, Buffer] = {}
        self._keeps_buffers = False
        self._add_buffers()
        for name, parameter in self.trained.items():
            self._add_moments(name, parameter)
        self._merges_optimizers = False

    def _require_supported(self, trained: Mapping[str, nn.Parameter]) -> None:
        for name, parameter in trained.items():
            if parameter.dtype not in FLOATS:
                raise ValueError(
                    f"synchronize: the parameter {name} is {parameter.dtype}; expected float32, bfloat16 or "
                    "float16"
                )
            if parameter not in self.optimizer_of:
                raise ValueError(
                    f"synchronize: no optimizer has the parameter {name}; pass a list of all optimizers, "
                    "which must be created after fully_shard(), or freeze it with requires_grad_(False)"
                )
        if not set(self.optimizer_of) <= set(self.parallelism.module.parameters()):
            raise ValueError(
                "synchronize: the optimizer has a parameter that the model does not have; pass a module "
                "that contains all"
            )
        for optimizer in self.optimizers:
            if optimizers.holder_of_state(optimizer) is optimizer:  # its state is not sharded
                continue
            if self.parallelism.is_site:
                raise ValueError(
                    f"synchronize: the state of {type(optimizer).__name__} cannot be sent to a joining "
                    "worker; with a membership, use a plain optimizer, and fully_shard() to save memory"
                )
            group = optimizer.process_group  # type: ignore[attr-defined]
            if not self.parallelism.across or self.parallelism.crosses(group):
                raise ValueError(
                    f"synchronize: {type(optimizer).__name__} broadcasts the weights between the replicas "
                    "in every step; use a plain optimizer, or give it only the ranks of one replica as "
                    "process_group="
                )

    def _moment_of(self, parameter: nn.Parameter, key: str) -> Callable[[], torch.Tensor | None]:
        optimizer = self.optimizer_of[parameter]

        def get() -> torch.Tensor | None:
            values = optimizer.state.get(parameter, {}).get(key)
            # Some optimizers factor their moments.
            return values if torch.is_tensor(values) and values.shape == parameter.shape else None

        return get

    def _add_moments(self, name: str, parameter: nn.Parameter) -> None:
        keys = optimizers.state_keys(self.optimizer_of[parameter])
        if key := keys.momentum:
            self._add(f"{key} of {name}", engine.Role.momentum, parameter, self._moment_of(parameter, key))
        if key := keys.second_moment:
            self._second_moments[len(self._sources)] = name
            self._add(
                f"{key} of {name}", engine.Role.second_moment, parameter, self._moment_of(parameter, key)
            )

    def _add(
        self,
        name: str,
        role: engine.Role,
        parameter: nn.Parameter,
        get: Callable[[], torch.Tensor | None] | None = None,
        *,
        compress: bool = True,
        fragment: int = 0,
        is_direct: bool = False,
    ) -> None:
        """Shows the engine a parameter, or the tensor of the same layout that get() returns."""
        rows = self.parallelism.own_rows(parameter)
        sharers = self.parallelism.sharers(parameter)
        if get:
            self._parameter_of_state[len(self._sources)] = parameter
        if sharers:
            self._is_written[len(self._sources)] = False
        if role == engine.Role.parameter and _flat_if_dense(rows) is None:
            raise ValueError(
                f"synchronize: the rows of {name} are not contiguous; make the parameter contiguous"
            )
        values = parameter if self.parallelism.is_site else rows
        dtype = None if get else parameter.dtype  # an optimizer chooses the type of its state later
        is_bf16 = gradient_dtype(parameter) == torch.bfloat16
        self.tensors.append(describe(name, values, role, compress, fragment, is_direct, dtype, is_bf16))
        self._sources.append(_Source(get or (lambda: parameter), sharers, name, dtype))

    def _step_count_of(self, parameter: nn.Parameter) -> Callable[[], torch.Tensor | None]:
        optimizer = self.optimizer_of[parameter]
        return lambda: optimizer.state.get(parameter, {}).get("step")

    def let_engine_merge_optimizers(self) -> None:
        """Also shows the engine Adam's step counts, which differ between ranks that have skipped steps."""
        self._merges_optimizers = True
        count = torch.empty(1, device="meta")
        for name, parameter in self.trained.items():
            if optimizers.state_keys(self.optimizer_of[parameter]).second_moment:
                self._step_counts.add(len(self._sources))
                self._parameter_of_state[len(self._sources)] = parameter
                self.tensors.append(describe(f"step of {name}", count, engine.Role.momentum))
                self._sources.append(_Source(self._step_count_of(parameter)))

    def clear_optimizers(self) -> None:
        """Clears the state that the engine has not reset after this replica has diverged.

        An engine that merges optimizers resets all their state. It may since have returned to bsp and given
        all ranks the same state, which must stay.
        """
        for optimizer in self.optimizers:
            optimizers.clear(
                optimizer, keeps=lambda each: self._merges_optimizers or self.parallelism.sharers(each)
            )

    def _add_buffers(self) -> None:
        kinds = self.buffer_kinds
        for name, buffer in kinds.copied.items():
            self.buffer_at[len(self._sources)] = buffer
            words = torch.empty(buffer.count, device="meta")
            self.tensors.append(describe(name, words, engine.Role.buffer))
            self._sources.append(_Source(buffer.get))
        for name, get in self.buffers().items():
            if get().dtype in FLOATS and name not in kinds.copied and name not in kinds.private:
                role = engine.Role.statistic if name in kinds.statistics else engine.Role.buffer
                values = get() if self.parallelism.is_site else local(get())
                self.tensors.append(describe(name, values, role))
                self._sources.append(_Source(get))

    def has_gradient(self) -> bool:
        return any(parameter.grad is not None for parameter in self.parameters)

    def clear_gradients(self) -> None:
        for parameter in self.parameters:
            parameter.grad = None

    @contextlib.contextmanager
    def keeping_gradients(self) -> Iterator[list[torch.Tensor | None]]:
        """A context for steps with the gradients of other ranks, which must not touch this rank's own.

        It yields the gradients that the parameters get back at its end.
        """
        gradients = [parameter.grad for parameter in self.parameters]
        self.clear_gradients()
        yield gradients
        for parameter, gradient in zip(self.parameters, gradients):
            parameter.grad = gradient

    # ---- Access by the engine

    def tensor(self, number: int) -> torch.Tensor | None:
        """Returns a tensor by its number in the engine, or None for optimizer state not yet created."""
        source = self._sources[number]
        values = source.get()
        if values is not None and source.dtype not in (None, values.dtype):
            raise ValueError(
                f"synchronize: the parameter {source.name} has changed from {source.dtype} to "
                f"{values.dtype}; call model.to() and the like before synchronize()"
            )
        return values

    def create_missing_state(self, number: int, values: torch.Tensor | None = None) -> None:
        """Prepares a write of `values`. A merge brings state for what only other ranks have trained."""
        is_missing = self._merges_optimizers and self._sources[number].get() is None
        if is_missing and number in self._parameter_of_state and (values is None or values.any()):
            parameter = self._parameter_of_state[number]
            optimizers.create_state(self.optimizer_of[parameter], parameter)

    @contextlib.contextmanager
    def keeping_buffers(self) -> Iterator[None]:
        """A context for backward, which needs the buffers of its forward pass.

        The buffers that the engine writes meanwhile are ignored; the next exchange copies them.
        """
        self._keeps_buffers = True
        try:
            yield
        finally:
            self._keeps_buffers = False

    def is_constant(self, number: int) -> bool:
        return number in self.buffer_at and self.buffer_kinds.is_constant(self.buffer_at[number])

    def access(self, tensor: int, offset: int, view: torch.Tensor, writes: bool) -> None:
        """Copies between the engine and a tensor that it cannot access directly.

        It waits only if they are on different devices.
        """
        if buffer := self.buffer_at.get(tensor):
            if not writes:
                buffer.read(offset, view)
            elif not self._keeps_buffers:
                buffer.write(offset, view)
            return
        if writes:
            self.create_missing_state(tensor, view)
        source = self._sources[tensor]
        values = self.tensor(tensor)
        if values is None:
            if not writes:
                view.zero_()
            elif (
                tensor in self._second_moments and any(each.state for each in self.optimizers) and view.any()
            ):
                warnings.warn(
                    f"synchronize: other ranks train {self._second_moments[tensor]}, but it has had no "
                    "gradient here. Averaging second moments then shrinks theirs, and enlarges their "
                    "steps; give it a gradient of zeros, or leave second-moment= out",
                    stacklevel=1,
                )
                self._second_moments.clear()
            return
        if source.sharers:
            self._is_written[tensor] |= writes
            values = source.sharers.rows(local(values))
        elements = _flat_if_dense(values)
        is_copy = elements is None
        if elements is None:
            elements = flat(local(values).contiguous())
        part = elements[offset : offset + len(view)]
        if not writes:
            view.copy_(part)
            return
        self._has_new_step_counts |= tensor in self._step_counts
        part.copy_(view.ceil() if tensor in self._step_counts else view)
        if is_copy:
            assign(values, elements.view(local(values).shape))

    def all_gather(self) -> None:
        """Passes what the engine has written to the sharers.

        All ranks of the replica call it after the same calls of the engine.
        """
        if not self._is_written:
            return
        # Shards differ in size, so a fragment has other tensors on each rank.
        *is_written_anywhere, has_new_counts = self.parallelism.on_any_rank_inside(
            [*self._is_written.values(), self._has_new_step_counts]
        )
        for number in itertools.compress(self._is_written, is_written_anywhere):
            self.create_missing_state(number)  # this rank's rows may have been empty, or zeros
            source = self._sources[number]
            values = source.get()
            assert source.sharers and values is not None
            source.sharers.all_gather(local(values))
        self._is_written = dict.fromkeys(self._is_written, False)
        if has_new_counts:
            self._equalize_step_counts()

    def _equalize_step_counts(self) -> None:
        """The engine of one rail may have cleared them alone, but copies of a parameter need equal steps."""
        self._has_new_step_counts = False
        shared = [
            each
            for each in sorted(self._step_counts)
            if self.parallelism.sharers(self._parameter_of_state[each])
        ]
        counts = [self._sources[number].get() for number in shared]
        own = [0 if count is None else int(count) for count in counts]
        for count, *of_ranks in zip(counts, *all_gather_numbers(own, self.parallelism.inside)):
            if count is not None:
                count.fill_(max(of_ranks))

    # ---- Buffers

    def buffers(self) -> dict[str, Callable[[], torch.Tensor]]:
        """Returns a function for each dense buffer that a checkpoint has, by name.

        Modules may replace their buffers.
        """
        return {
            name: functools.partial(getattr, module, key)
            for name, module, key in dense_buffers(self.parallelism)
            if _torch_private.is_persistent_buffer(module, key)
        }

    def integer_buffers(self) -> list[torch.Tensor]:
        """Returns the counters that the engine lacks, such as that of BatchNorm."""
        kinds = self.buffer_kinds
        return [
            get()
            for name, get in self.buffers().items()
            if get().dtype not in FLOATS and name not in kinds.copied and name not in kinds.private
        ]

    def buffers_outside_engine(self) -> list[torch.Tensor]:
        private = self.buffer_kinds.private
        own = [get() for name, get in self.buffers().items() if name in private]
        return self.integer_buffers() + own

    # ---- Copies of the weights

    def weights(self) -> dict[str, torch.Tensor]:
        """Returns all parameters and buffers by name."""
        return {**self.trained, **self.frozen, **{name: get() for name, get in self.buffers().items()}}

    def sample(self) -> torch.Tensor:
        """Returns a few values of each trained parameter, as a new fp32 vector on the device of the first.

        The host does not wait.
        """
        shards = map(local, self.parameters) if self.parallelism.meshes else self.parameters
        addresses = [each.data_ptr() for each in shards]
        if addresses != self._sampled_addresses:
            self._sampled_addresses = addresses
            self._sampled_views = [sample_of(each, 16) for each in self.parameters]
        return engine.concatenate_as_float(self._sampled_views)

    def rounding(self) -> float:
        """Returns the relative error of weights that a program has moved and put back by arithmetic."""
        return 8 * max(torch.finfo(dtype).eps for dtype in {each.dtype for each in self.parameters})

    def has_weights(self, sample: torch.Tensor) -> bool:
        """Whether the model has the weights of a sample.

        A schedule-free optimizer returns from evaluation with a rounding error.
        """
        now = self.sample().cpu().nan_to_num()
        sample = sample.cpu().nan_to_num()
        if optimizers.modes_of(self.optimizers):
            return bool((now - sample).norm() <= self.rounding() * sample.norm())
        return torch.equal(now, sample)

    def fingerprints(self) -> dict[str, int]:
        """Returns a number for each buffer and frozen parameter.

        The latter may be most of a model, so they are only sampled.
        """
        return {
            name: checksum_of(sample_of(each, 1024) if name in self.frozen else local(each))
            for name, each in self.weights().items()
            if name not in self.trained
        }

    def note_constants(self, changed: Container[str] = ()) -> None:
        """Makes changed_names() omit untrained tensors that keep their present values, except `changed`."""
        self._first_fingerprints = {
            name: number for name, number in self.fingerprints().items() if name not in changed
        }
        self.buffer_kinds.assume_constant()

    def changed_names(self) -> list[str]:
        return [
            *self.trained,
            *(name for name, now in self.fingerprints().items() if now != self._first_fingerprints.get(name)),
        ]

    def snapshot(self, names: Iterable[str] | None = None) -> dict[str, torch.Tensor]:
        """Returns copies in host memory of this rank's tensors, by default of those that training changes."""
        weights = self.weights()
        return {
            name: copy_to_host(weights[name]) for name in (self.changed_names() if names is None else names)
        }

    def snapshot_after_load(self) -> dict[str, torch.Tensor]:
        """A load may have given a buffer its first values again, so that it seems constant."""
        return self.snapshot({*self.changed_names(), *self.buffers()})

    def write(self, snapshot: Mapping[str, torch.Tensor]) -> None:
        weights = self.weights()
        for name, values in snapshot.items():
            assign(weights[name], values)

    @contextlib.contextmanager
    def keeping_weights(self) -> Iterator[None]:
        """A context after which the model has the weights from before."""
        self.parallelism.reshard()
        before = self.snapshot_after_load()
        yield
        self.write(before)

    @contextlib.contextmanager
    def holding(self, snapshot: Mapping[str, torch.Tensor]) -> Iterator[None]:
        """A context with a snapshot of the averaged model, and schedule-free optimizers in eval mode."""
        self.parallelism.reshard()
        own = self.snapshot(snapshot)
        modes = optimizers.modes_of(self.optimizers)
        optimizers.set_modes(dict.fromkeys(modes, False))
        self.write(snapshot)
        try:
            yield
        finally:
            optimizers.set_modes(modes)
            self.write(own)
