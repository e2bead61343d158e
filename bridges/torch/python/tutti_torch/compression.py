"""Gradient compression for DistributedDataParallel and HSDP."""

import contextlib
import dataclasses
import math
import warnings
from typing import Any, TypeVar

import torch
from torch import distributed, nn
from torch.distributed.device_mesh import DeviceMesh

from . import advice, engine
from ._backend.groups import assign, is_dtensor, local, ranks_of, tutti_backend
from ._backend.values import all_gather_values, broadcast_value
from ._compression_format import from_state_dict, to_state_dict
from ._model.buffers import FLOATS
from ._model.bypass import NarrowedDdp, NarrowedHsdp
from ._model.parallelism import Parallelism
from ._model.replica import describe, gpu_for
from ._stored_format import NewerFormatError
from ._sync.run import FOREVER
from ._torch_private import FsdpParameterGroup
from .membership import Membership
from .settings import Codec, codec_string, skipped_parameters

_CODEC = "gathered_codec/"  # see tutti::Synchronizer::save()

_Value = TypeVar("_Value")


@dataclasses.dataclass(frozen=True)
class _Options:
    """The arguments of compress() that all averagers of a model share."""

    codec: str
    skipped: set[nn.Parameter]
    offload: bool | None
    _first_averagers: dict[tuple[int, ...], "_Averager"] = dataclasses.field(default_factory=dict)

    def first_with_ranks_of(self, averager: "_Averager") -> "_Averager":
        """Returns the first averager that has asked for these ranks.

        Later ones use its communicator, since they never run at the same time, and each communicator of NCCL
        costs seconds and GPU memory.
        """
        return self._first_averagers.setdefault(tuple(ranks_of(averager.group)), averager)


@dataclasses.dataclass(frozen=True)
class _Gradient:
    name: str
    like: torch.Tensor  # has the shape and type of this rank's part
    is_compressed: bool


@dataclasses.dataclass(frozen=True)
class _PendingBucket:
    """A bucket of DDP whose gradients the engine has got, but not yet averaged."""

    future: torch.futures.Future[torch.Tensor]
    buffer: torch.Tensor
    numbers: list[int]  # of the gradients in the engine
    gradients: list[torch.Tensor]


def _setting_with(codec: str) -> str:
    return f"bsp+{codec}" if codec else "bsp"


class _Averager:
    """Averages a fixed list of gradients with a codec.

    It is the method bsp of synchronize() without the optimizer.
    """

    # With replicas or tensor parallelism, several groups have such an averager. They lie along these groups.
    other_dimensions: list[distributed.ProcessGroup]

    def __init__(
        self,
        group: distributed.ProcessGroup,
        gradients: list[_Gradient],
        options: _Options,
        gpu: torch.device | None,
    ) -> None:
        """For `gpu`, see gpu_for()."""
        for each in gradients:
            if each.like.dtype not in FLOATS:
                raise ValueError(
                    f"compress: the parameter {each.name} is {each.like.dtype}; codecs compress at most "
                    "torch.float32"
                )
        self.group = group
        self._codec = options.codec
        self._wants_gradient = False
        backend = tutti_backend(group)
        assert backend
        # DDP and FSDP keep the parameters equal, so the engine is shown only zeros.
        tensors = [
            describe(each.name, each.like, engine.Role.parameter, each.is_compressed) for each in gradients
        ]
        first = options.first_with_ranks_of(self)
        self.engine: engine.Synchronizer = engine.Synchronizer(
            backend if first is self else first.engine,
            tensors,
            method="bsp",
            codec=options.codec,
            steps=0,
            seed=0,
            totals=0,
            uneven_data=False,
            access=lambda _tensor, _offset, view, _writes: view.zero_(),
            gpu=gpu,
        )
        self.begin_step()

    def __reduce__(self) -> tuple[type[None], tuple[()]]:
        """Makes copy.deepcopy() and pickle put None in the place of this object.

        DDP lists its hooks, but never calls those of a copy.
        """
        return type(None), ()

    def begin_step(self) -> None:
        """Makes the engine wait for gradients. If it has got those of a step, it averages them first."""
        if not self._wants_gradient:
            request = self.engine.next(FOREVER)
            assert request
            self._wants_gradient = request.wants_gradient

    def exchange(self) -> None:
        """Averages the gradients that have been written."""
        self._wants_gradient = False
        self.begin_step()

    def state_dict(self) -> dict[str, Any]:
        self.begin_step()
        # The only state of bsp is the codec's, which is complete on rank 0 only.
        entries = self.engine.save(True)
        codec = {
            name.removeprefix(_CODEC): value for name, value in entries.items() if name.startswith(_CODEC)
        }
        no_codec = {"step": entries["step"], "ranks": self.group.size(), "checksum": 0}
        _, spec = engine.split_setting(str(entries["setting"]))
        return to_state_dict(spec, broadcast_value(codec or no_codec, 0, self.group))

    def load_state_dict(self, state: dict[str, Any], strict: bool) -> None:
        def entries_of(state: dict[str, Any]) -> dict[str, Any]:
            if "step" not in state:  # see Compression.state_dict()
                raise ValueError(
                    "it is incomplete, or was saved with other replicas or other units of FSDP2; not even "
                    "strict=False can carry its unsent gradients over, so continue without loading it"
                )
            spec, saved = from_state_dict(state)
            ranks = self.group.size()
            continued = engine.continue_setting(_setting_with(spec), _setting_with(self._codec), ranks)
            if strict and not (continued.is_unchanged and saved["ranks"] == ranks):
                raise ValueError(
                    f"it was saved with the codec {spec!r} on {saved['ranks']} ranks, but this is "
                    f"{self._codec!r} on {ranks}; pass strict=False to continue with its unsent "
                    "gradients, although the result will not be bit-identical"
                )
            codec = saved if spec or saved["checksum"] else {}
            return {
                "setting": _setting_with(spec),
                "step": saved["step"],
                "ranks_differ": 0,
                **{_CODEC + name: value for name, value in codec.items()},
            }

        self.begin_step()
        try:
            converted = engine.State(entries_of(state))
        except (AttributeError, KeyError, RuntimeError, TypeError, ValueError) as error:
            with contextlib.suppress(ValueError):
                # The other ranks are waiting to compare their states with this one.
                self.engine.restore(engine.State({}))
            if isinstance(error, NewerFormatError):
                raise
            raise ValueError(
                f"load_state_dict: this is not a complete and fitting result of state_dict(): {error!r}"
            ) from error
        self.engine.restore(converted)
        self._wants_gradient = False


def _copy_first_replica(parallelism: Parallelism) -> None:
    """DDP and FSDP2 have made the model equal only inside each replica."""
    assert parallelism.across
    source = distributed.get_global_rank(parallelism.across, 0)
    for name, tensor in [*parallelism.module.named_parameters(), *parallelism.module.named_buffers()]:
        if name in parallelism.ignored:
            continue
        sharers = parallelism.sharers(tensor) if parallelism.ddp or isinstance(tensor, nn.Parameter) else None
        rows = sharers.rows(local(tensor)) if sharers else local(tensor).detach()
        # The group may have another backend for GPUs, which need not reach other sites.
        on_cpu = rows.cpu().contiguous()
        for chunk in on_cpu.view(-1).split(1 << 22):  # the timeout limits each broadcast
            distributed.broadcast(chunk, source, parallelism.across)
        assign(rows, on_cpu)
        if sharers:
            sharers.all_gather(local(tensor))


class _Buckets(_Averager):
    """The communication hook of DDP. Each backward pass is a step.

    If a replica has several ranks, they reduce-scatter each gradient, average their rows along the rails, and
    allgather them.
    """

    def __init__(self, parallelism: Parallelism, options: _Options) -> None:
        model = parallelism.ddp
        assert model and parallelism.across
        if getattr(model, "skip_all_reduce_unused_params", False):
            raise ValueError(
                "compress: codecs need every bucket in every step; create the model without "
                "skip_all_reduce_unused_params"
            )
        if parallelism.meshes:
            raise ValueError(
                "compress: DDP cannot hold DTensors; use fully_shard() for data parallelism, or synchronize()"
            )
        sparse = parallelism.sparse_parameters()
        dense = {name: each for name, each in parallelism.trained().items() if each not in sparse}
        if not dense:
            raise ValueError("compress: the model has no dense gradients, and sparse ones are not compressed")
        self._sharers = parallelism.sharers(next(iter(dense.values())))
        self.other_dimensions = [parallelism.inside] if parallelism.inside else []
        has_own_rail = ranks_of(parallelism.across) != ranks_of(model.process_group)
        if has_own_rail and (sparse or model.find_unused_parameters or model.static_graph):
            raise ValueError(
                "compress: with across=, a model can have neither sparse gradients, nor "
                "find_unused_parameters, nor static_graph, since DDP would find the used rows and "
                "parameters only inside the replica; use synchronize()"
            )
        gradients = [
            _Gradient(name, parallelism.own_rows(each), each not in options.skipped)
            for name, each in dense.items()
        ]
        gpu = gpu_for(dense.values(), options.offload)
        super().__init__(parallelism.across, gradients, options, gpu)
        if has_own_rail:
            _copy_first_replica(parallelism)
        if self._sharers and parallelism.crosses(model.process_group):
            NarrowedDdp(parallelism)
        self._numbers: dict[torch.Tensor, int] = {each: number for number, each in enumerate(dense.values())}
        self._pending: list[_PendingBucket] = []
        model.register_comm_hook(self, _Buckets.average)

    def _own_rows(self, gradients: list[torch.Tensor]) -> list[torch.Tensor]:
        return [self._sharers.rows(each) for each in gradients] if self._sharers else gradients

    def average(self, bucket: distributed.GradBucket) -> torch.futures.Future[torch.Tensor]:
        """Passes a bucket to the engine while backward runs.

        DDP's buckets may change and differ from the engine's, so all buckets of a step complete together: the
        hook of the last one waits for the engine, as the end of backward would anyway.
        """
        self.begin_step()
        if bucket.buffer().is_sparse:  # only the rows in use are sent anyway
            work = distributed.all_reduce(
                bucket.buffer().div_(self.group.size()), group=self.group, async_op=True
            )
            future = work.get_future().then(lambda done: done.value()[0])
        else:
            future = self._write(bucket)
        if bucket.is_last():
            pending = self._pending
            self._pending = []
            self.exchange()
            for each in pending:
                self._complete(each)
        return future

    def _write(self, bucket: distributed.GradBucket) -> torch.futures.Future[torch.Tensor]:
        numbers = [self._numbers[parameter] for parameter in bucket.parameters()]
        gradients = bucket.gradients()
        device = bucket.buffer().device
        future: torch.futures.Future[torch.Tensor] = torch.futures.Future(
            devices=[] if device.type == "cpu" else [device]
        )
        if self._sharers:
            for gradient in gradients:
                self._sharers.reduce_scatter(gradient)
        self._pending.append(_PendingBucket(future, bucket.buffer(), numbers, gradients))
        self.engine.write_gradients(numbers, self._own_rows(gradients))
        return future

    def _complete(self, bucket: _PendingBucket) -> None:
        self.engine.read_gradients(bucket.numbers, self._own_rows(bucket.gradients))
        if self._sharers:
            for gradient in bucket.gradients:
                self._sharers.all_gather(gradient)
        bucket.future.set_result(bucket.buffer)


class _Unit(_Averager):
    """The allreduce hook of one unit of FSDP2, which has the parameters of one call of fully_shard().

    It averages this rank's shards with the other replicas, after FSDP2 has reduced them inside its own. Each
    call is a step.
    """

    def __init__(self, unit: FsdpParameterGroup, parallelism: Parallelism, options: _Options) -> None:
        rail = parallelism.across
        assert rail
        self._unit = unit
        self._trained = unit.trained()
        parameters = [each.sharded for each in self._trained]
        mesh = max((each.device_mesh for each in parameters if is_dtensor(each)), key=lambda each: each.ndim)
        self.other_dimensions = [each for each in mesh.get_all_groups() if ranks_of(each) != ranks_of(rail)]
        self._shapes = [each.padded_shard_shape for each in self._trained]
        self._sizes = [shape.numel() for shape in self._shapes]
        self._sharers = [parallelism.sharers(each) for each in parameters]
        names = {parameter: name for name, parameter in parallelism.trained().items()}
        gradients = []
        own_rows = self._own_rows(self._split(torch.empty(sum(self._sizes), device="meta")))
        for parameter, rows, shape in zip(parameters, own_rows, self._shapes):
            row_count = rows.numel() // max(math.prod(shape[1:]), 1)
            like = torch.empty(row_count, *shape[1:], dtype=parameter.dtype, device="meta")
            gradients.append(_Gradient(names[parameter], like, parameter not in options.skipped))
        offload = options.offload
        if offload is None:  # the state would undo what CPU offloading saves
            offload = any(each.is_offloaded for each in self._trained)
            if offload and unit.device.type == "cuda":
                warnings.warn(
                    "compress: the gradients pass through host memory instead of NCCL, because the state of "
                    "the codec would undo what FSDP2 saves on the GPU. Pass offload=False if the GPU has "
                    "room for that state, or offload=True to silence this warning",
                    stacklevel=1,
                )
        # With CPU offloading, the gradients are reduced on another device than that of the shards.
        gpu = gpu_for([torch.empty(0, device=unit.device)], offload)
        super().__init__(rail, gradients, options, gpu)

    def _split(self, shards: torch.Tensor) -> list[torch.Tensor]:
        return [each.view(shape) for each, shape in zip(shards.view(-1).split(self._sizes), self._shapes)]

    def _own_rows(self, gradients: list[torch.Tensor]) -> list[torch.Tensor]:
        return [
            sharers.rows(gradient) if sharers else gradient
            for gradient, sharers in zip(gradients, self._sharers)
        ]

    def __call__(self, shards: torch.Tensor) -> None:
        """`shards` has this rank's shard of each gradient, one after the other."""
        # FSDP leaves out parameters without a gradient, and does not tell which. Residuals must not go to
        # other ones.
        if self._unit.trained() != self._trained or shards.numel() != sum(self._sizes):
            warnings.warn(
                "compress: a unit of FSDP2 is sent uncompressed, because a parameter has no gradient, or "
                "has been frozen or unfrozen since compress()",
                stacklevel=1,
            )
            on_cpu = shards.cpu()
            distributed.all_reduce(on_cpu, distributed.ReduceOp.AVG, self.group)
            shards.copy_(on_cpu)
            return
        gradients = self._split(shards)
        numbers = range(len(gradients))
        own_rows = self._own_rows(gradients)
        self.begin_step()
        # The engine fills its buckets in reverse order.
        self.engine.write_gradients(numbers[::-1], own_rows[::-1])
        self.exchange()
        self.engine.read_gradients(numbers, own_rows)
        for gradient, sharers in zip(gradients, self._sharers):
            if sharers:
                sharers.all_gather(gradient)


def _compress_units(parallelism: Parallelism, options: _Options) -> dict[str, _Averager]:
    """Returns an averager for each trained unit of FSDP2, by its module's name and its group's place."""
    if not parallelism.units:
        raise ValueError(
            "compress: expected a model in DistributedDataParallel or sharded by fully_shard(), but got a "
            f"{type(parallelism.model).__name__}; synchronize() takes other models"
        )
    if not parallelism.across:
        raise ValueError(
            "compress: plain FSDP2 has a single replica, and tutti compresses only the gradients that travel "
            "between replicas; use HSDP, with a mesh such as init_device_mesh(device, (replicas, "
            'ranks_per_replica), mesh_dim_names=("replicate", "shard")), or pass across= if other ranks hold '
            "further replicas"
        )
    averagers: dict[str, _Averager] = {}
    for unit, name in parallelism.fsdp_groups().items():
        if not unit.trained():
            continue
        averager = _Unit(unit, parallelism, options)
        parallelism.units[name].set_all_reduce_hook(averager)
        averagers[f"model.{name}".rstrip(".") + _place_of(averager)] = averager
    NarrowedHsdp(parallelism)
    _copy_first_replica(parallelism)
    return averagers


def _place_of(averager: _Averager) -> str:
    return "".join(f"@{each.rank()}" for each in averager.other_dimensions)


def _gather_from_groups(unit: _Averager, name: str, value: _Value) -> dict[str, _Value]:
    """Returns a dict with the names and values of all groups that have this unit."""
    found = {name: value}
    for group in unit.other_dimensions:
        found = {key: each for part in all_gather_values(found, group) for key, each in part.items()}
    return found


class Compression:
    """The state of gradient compression. Create it with `compress()`, and save it in your checkpoints.

    The state consists mainly of the codec's residual: the compression error that is added to the next
    gradient.
    """

    def __init__(
        self,
        model: nn.Module,
        codec: Codec | str,
        across: DeviceMesh | distributed.ProcessGroup | None,
        offload: bool | None,
    ) -> None:
        if isinstance(across, Membership):
            raise ValueError(
                "compress: across= cannot be a Membership, since DDP and FSDP2 end when a rank fails; use "
                'synchronize() with "bsp"'
            )
        parallelism = Parallelism("compress", model, across, may_be_alone=True)
        options = _Options(
            codec=codec_string("compress", codec),
            skipped=skipped_parameters("compress", codec, parallelism.trained()),
            offload=offload,
        )
        self._buckets: _Buckets | None = None
        self._units: dict[str, _Averager] = {}
        if not parallelism.ddp:
            self._units = _compress_units(parallelism, options)
        elif parallelism.inside:  # each rail has a state of its own, as for a unit of FSDP2
            buckets = _Buckets(parallelism, options)
            self._units = {"model" + _place_of(buckets): buckets}
        else:
            self._buckets = _Buckets(parallelism, options)
        advice.watch("compress", options.codec, parallelism.module)

    def state_dict(self) -> dict[str, Any]:
        """Gathers the state of all ranks, and returns a copy on every rank.

        All ranks must call this method between two steps. Any one rank can then save the result, and so can
        torch.distributed.checkpoint. The result can be about as large as one model per rank.
        """
        if self._buckets:
            return self._buckets.state_dict()
        return {
            key: state
            for name, unit in self._units.items()
            for key, state in _gather_from_groups(unit, name, unit.state_dict()).items()
        }

    def load_state_dict(self, state: dict[str, Any], strict: bool = True) -> None:
        """Restores a result of `state_dict()`. All ranks must call this method with the same state.

        Args:
            state: The saved state. With the same codec and ranks, training continues bit-identically.
                Options that you have omitted from the codec take the values that the state was saved with.
            strict: If False, the state may come from another codec, and only its residual is carried over.
                With DDP and one rank per replica, it may also come from another number of ranks.

        Raises:
            ValueError: On all ranks, if the state is incomplete, differs between ranks, belongs to another
                model, or has the format of a newer release. The current state is then kept.
        """
        if self._buckets:
            self._buckets.load_state_dict(state, strict)
            return
        before = self.state_dict()
        fits = isinstance(state, dict) and state.keys() == before.keys()
        for name, unit in self._units.items():
            try:
                unit.load_state_dict(state[name] if fits else {}, strict)
                problem = None
            except ValueError as error:
                problem = str(error)
            if problem := next(filter(None, _gather_from_groups(unit, name, problem).values()), None):
                for each_name, each in self._units.items():
                    each.load_state_dict(before[each_name], strict=True)
                raise ValueError(problem)


def compress(
    model: nn.Module,
    codec: Codec | str,
    *,
    across: DeviceMesh | distributed.ProcessGroup | None = None,
    offload: bool | None = None,
) -> Compression:
    """Compresses the gradients that a DDP or HSDP model averages in each backward pass.

    All ranks must call this function. It installs a communication hook on the model. The averaged gradients
    keep their shapes and types.

    Args:
        model: A model wrapped in DistributedDataParallel, or sharded with HSDP. Plain FSDP2 also needs
            `across`. The parameters must be float32, bfloat16 or float16. Sparse gradients are sent
            uncompressed.
        codec: The quantization or sparsification, such as "int8", "topk:density=0.01" or
            `Int4(skip=[model.norm])`. If the codec does not work well with your optimizer's momentum, the
            first step prints a warning.
        across: The DeviceMesh dimension that crosses the slow network, or a ProcessGroup with one rank from
            each replica (copy of the model). Gradients are compressed only between replicas, and all replicas
            start from the model of replica 0. The default is DDP's group, or HSDP's replicate dimension.
        offload: For a model on a GPU, keeps the codec's state in host memory, and encodes on the CPU. By
            default, this happens only if FSDP2 offloads to the CPU.

    Returns:
        A `Compression`, whose `state_dict()` belongs in your checkpoints.

    Raises:
        ValueError: If an argument is invalid, or if the model uses plain FSDP2 without `across`.
        DistBackendError: If the ranks pass different models or codecs, or if a rank fails.
    """
    return Compression(model, codec, across, offload)
