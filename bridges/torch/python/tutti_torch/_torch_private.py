"""The only module of the package that uses private names of PyTorch, which any release may change.

Each name is looked up when a feature needs it, so `import tutti_torch` needs none. A missing name raises
MissingPrivateName. Do not give a lookup a default value: a renamed attribute would then change results
silently. The only exceptions are marks that most objects lack anyway.
"""

import contextlib
import dataclasses
import importlib
import sys
import warnings
from collections.abc import Callable, Iterable, Sequence
from datetime import timedelta
from types import FrameType
from typing import Any, TypeVar

import torch
from torch import distributed, nn
from torch.nn.parallel import DistributedDataParallel

OLDEST_TESTED = "2.10"
NEWEST_TESTED = "2.16"

_Value = TypeVar("_Value")

# The features that several lookups name in their errors.
_BACKEND = "the backend"
_BACKWARD = "averaging gradients in backward"
_DDP = "training with DistributedDataParallel"
_FSDP = "training with fully_shard()"
_SYNCHRONIZE = "synchronize()"


class MissingPrivateName(RuntimeError):
    """The installed PyTorch lacks a private name that a feature needs."""


def _missing(feature: str, name: str) -> MissingPrivateName:
    return MissingPrivateName(
        f"tutti: {feature} needs the private name {name}, which PyTorch {torch.__version__} does not have. "
        f"This tutti is tested with PyTorch {OLDEST_TESTED} and {NEWEST_TESTED}; install one of them, or "
        "upgrade tutti"
    )


def _attribute(feature: str, owner: object, name: str) -> Any:
    try:
        return getattr(owner, name)
    except AttributeError as error:
        owner_name = getattr(owner, "__name__", type(owner).__name__)
        raise _missing(feature, f"{owner_name}.{name}") from error


def _imported(feature: str, module: str, name: str) -> Any:
    try:
        return getattr(sys.modules.get(module) or importlib.import_module(module), name)
    except (AttributeError, ImportError) as error:
        raise _missing(feature, f"{module}.{name}") from error


# ---- Tensors


def tree_leaves(tree: object) -> list[Any]:
    """Returns the values in nested containers."""
    return _imported("reading nested tensors", "torch.utils._pytree", "tree_leaves")(tree)


def map_tensors(function: Callable[[torch.Tensor], object], tree: _Value) -> _Value:
    """Returns a copy of nested containers, in which each tensor is replaced by function(tensor)."""
    tree_map_only = _imported("copying nested tensors", "torch.utils._pytree", "tree_map_only")
    return tree_map_only(torch.Tensor, function, tree)


def version_counter(tensor: torch.Tensor) -> int:
    """Returns a number that each in-place operation on the tensor increases."""
    return _attribute(_SYNCHRONIZE, tensor, "_version")


def local_shard(dtensor: torch.Tensor) -> torch.Tensor:
    """Unlike DTensor.to_local(), this always returns the same object, and bypasses autograd."""
    return _attribute("training with DTensors", dtensor, "_local_tensor")


def shard_offsets(dtensor: torch.Tensor) -> list[int]:
    """Returns the index in the whole tensor at which this rank's shard begins."""
    chunks = _attribute("training with DTensors", dtensor, "__create_chunk_list__")()
    return list(chunks[0].offsets)


# ---- Autograd


def current_backward_pass() -> int:
    """Returns a number that identifies the running backward pass, or -1 outside of backward."""
    return _imported(_BACKWARD, "torch._C", "_current_graph_task_id")()


def call_after_backward(callback: Callable[[], object]) -> None:
    """Queues a callback for the end of the running backward pass."""
    engine = _attribute(_BACKWARD, torch.autograd.Variable, "_execution_engine")
    _attribute(_BACKWARD, engine, "queue_callback")(callback)


def call_after_outermost_backward(callback: Callable[[], object]) -> None:
    """Does the same, but waits for the enclosing pass if reentrant checkpointing has nested this one."""

    def after_pass() -> None:
        enclosing_node = _imported(_BACKWARD, "torch._C", "_current_autograd_node")()
        if enclosing_node is None:
            callback()
            return

        def after_node(*_: object) -> None:
            handle.remove()
            call_after_outermost_backward(callback)

        handle = enclosing_node.register_hook(after_node)

    call_after_backward(after_pass)


def outside_transforms() -> contextlib.AbstractContextManager[None]:
    """Hides tutti's own work on tensors from the running transforms of torch.func, such as jacrev()."""
    return _imported(_SYNCHRONIZE, "torch._C", "_DisableFuncTorch")()


def will_backward_execute(nodes: Iterable[object]) -> list[bool]:
    """Returns for each node of autograd whether the running backward pass executes it, or has done so."""
    return list(map(_imported(_BACKWARD, "torch._C", "_will_engine_execute_node"), nodes))


# ---- Modules


def uncompiled(module: nn.Module) -> nn.Module:
    """Returns the module that torch.compile has wrapped, and any other module as it is."""
    is_wrapper = hasattr(module, "_orig_mod") or type(module).__name__.endswith("OptimizedModule")
    return _attribute("training a compiled model", module, "_orig_mod") if is_wrapper else module


def is_persistent_buffer(module: nn.Module, key: str) -> bool:
    return key not in _attribute("training a model with buffers", module, "_non_persistent_buffers_set")


def is_batch_or_instance_norm(module: nn.Module) -> bool:
    base = _imported("training a model with buffers", "torch.nn.modules.batchnorm", "_NormBase")
    return isinstance(module, base)


def names_marked_as_ignored(module: nn.Module) -> set[str]:
    """Returns the parameters and buffers that the program has marked for DDP to ignore."""
    return set(getattr(module, "_ddp_params_and_buffers_to_ignore", ()))


# ---- Optimizers and schedulers


def running_optimizer_steps() -> int:
    """Counts the calls of Optimizer.step() with hooks on this thread's stack. Call it from such a hook."""
    count = 0
    frame: FrameType | None = sys._getframe()
    while frame:
        if frame.f_code.co_name == "wrapper":
            count += frame.f_globals.get("__name__") == torch.optim.Optimizer.__module__
        frame = frame.f_back
    if count == 0:
        raise _missing(_SYNCHRONIZE, "Optimizer.profile_hook_step.wrapper")
    return count


def hook_attributes(optimizer: torch.optim.Optimizer) -> list[str]:
    """Returns the names of the dicts in which an optimizer keeps its hooks."""
    for name in ("_optimizer_step_pre_hooks", "_optimizer_step_post_hooks"):
        _attribute(_SYNCHRONIZE, optimizer, name)
    return [name for name in vars(optimizer) if name.endswith("_hooks")]


def is_marked_for_optimizer_in_backward(parameter: torch.Tensor) -> bool:
    return hasattr(parameter, "_in_backward_optimizers")


def first_of_chain(scheduler: torch.optim.lr_scheduler.ChainedScheduler) -> object:
    return _attribute("scheduler= with a ChainedScheduler", scheduler, "_schedulers")[0]


# ---- Process groups


def backend_of(group: distributed.ProcessGroup, device: torch.device) -> object:
    """Returns the group's backend for a device, or None."""
    get_backend = _attribute(_BACKEND, group, "_get_backend")
    try:
        return get_backend(device)
    except RuntimeError:
        return None


def without_debug_wrapper(backend: object) -> object:
    """TORCH_DISTRIBUTED_DEBUG=DETAIL wraps each backend."""
    is_wrapper = type(backend).__name__ == "_ProcessGroupWrapper"
    return _attribute("TORCH_DISTRIBUTED_DEBUG=DETAIL", backend, "wrapped_pg") if is_wrapper else backend


def devices_of(group: distributed.ProcessGroup) -> list[torch.device]:
    return _attribute("synchronize() or compress()", group, "_device_types")


def timeout_of(group: distributed.ProcessGroup) -> timedelta | None:
    """Returns None if the group's backend has no options."""
    options = getattr(backend_of(group, devices_of(group)[0]), "options", None)
    return None if options is None else _attribute("creating the groups of replicas", options, "_timeout")


def set_cpu_backend(group: distributed.ProcessGroup, backend: object) -> None:
    custom = distributed.ProcessGroup.BackendType.CUSTOM
    _attribute("ProcessGroupTutti", group, "_set_default_backend")(custom)
    _attribute("ProcessGroupTutti", group, "_register_backend")(torch.device("cpu"), custom, backend)


def all_process_groups() -> list[distributed.ProcessGroup]:
    """Only advice depends on the result, so a missing name gives a warning and an empty list."""
    feature = "the warning about collectives between replicas"
    try:
        world = _imported(feature, "torch.distributed.distributed_c10d", "_world")
        return list(_attribute(feature, world, "pg_map"))
    except MissingPrivateName as error:
        warnings.warn(str(error), stacklevel=1)
        return []


def rendezvous_handlers() -> dict[str, Callable[..., Any]]:
    """Returns PyTorch's own table, since register_rendezvous_handler() refuses to replace a handler."""
    feature = "init_process_group() under mpirun or srun"
    return _imported(feature, "torch.distributed.rendezvous", "_rendezvous_handlers")


# ---- Operators


def operator_names() -> list[str]:
    return _imported(_BACKEND, "torch._C", "_dispatch_get_all_op_names")()


def is_boxed_process_group(argument: object) -> bool:
    if not isinstance(argument, torch.ScriptObject):
        return False
    return _attribute("a collective on a conjugate view", argument, "_type")().name() == "ProcessGroup"


def trace_as(operator: object, decomposition: Callable[..., None]) -> None:
    """Makes torch.compile trace a function in place of an operator. Eager calls are not affected."""
    register = _attribute("torch.compile of all_reduce_", operator, "py_impl")
    register(torch.DispatchKey.CompositeImplicitAutograd)(decomposition)


def keep_order_when_compiled(operator: object) -> None:
    """Keeps torch.compile from dropping or reordering the calls of an operator."""
    feature = "torch.compile of all_reduce_"
    register = _imported(feature, "torch._higher_order_ops.effects", "_register_effectful_op")
    effects = _imported(feature, "torch._higher_order_ops.effects", "_EffectType")
    register(operator, _attribute(feature, effects, "ORDERED"))


# ---- Distributed checkpoints


def async_process_executor() -> type | None:
    """Returns the class whose execute_save() passes async_save() to another process.

    Without the class, tutti cannot see whether a program saves that way. So a missing name gives a warning
    and None, and the other ways to save still work.
    """
    feature = "a consistent checkpoint from async_save() with AsyncCheckpointerType.PROCESS"
    module = "torch.distributed.checkpoint._async_process_executor"
    try:
        executor = _imported(feature, module, "_ProcessBasedAsyncCheckpointExecutor")
        _attribute(feature, executor, "execute_save")
    except MissingPrivateName as error:
        warnings.warn(str(error), stacklevel=1)
        return None
    return executor


# ---- DistributedDataParallel


def sync_ddp_buffers(ddp: DistributedDataParallel) -> None:
    """Broadcasts the buffers, as DDP's forward pass does."""
    _attribute(_DDP, ddp, "_sync_buffers")()


def set_ddp_group(ddp: DistributedDataParallel, group: distributed.ProcessGroup) -> None:
    _attribute("DistributedDataParallel with across=", ddp, "_update_process_group")(group)


def delays_all_reduce(ddp: DistributedDataParallel) -> bool:
    return bool(_attribute(_DDP, ddp, "_delay_all_reduce_params"))


def uses_python_reducer(ddp: DistributedDataParallel) -> bool:
    return _attribute(_DDP, ddp, "_use_python_reducer")


def python_comm_hooks(ddp: DistributedDataParallel) -> list[Callable[..., object]]:
    return [hook for hook, _ in _attribute(_DDP, ddp, "_comm_hooks")]


def has_comm_hook(ddp: DistributedDataParallel) -> bool:
    built_in_hook = _attribute(_DDP, ddp, "_get_ddp_logging_data")().get("comm_hook")
    return bool(built_in_hook or python_comm_hooks(ddp))


def replace_ddp_reducer(
    ddp: DistributedDataParallel, parameters: Sequence[nn.Parameter], is_sparse: Sequence[bool]
) -> None:
    """Gives DDP a new reducer for these parameters, and frees the old one. It does not communicate."""
    _attribute(_DDP, ddp, "_ddp_init_helper")(list(parameters), list(is_sparse), {}, ddp.static_graph)
    if ddp.static_graph:
        vars(ddp)["static_graph"] = False  # otherwise the following call does nothing
        _attribute(_DDP, ddp, "_set_static_graph")()


class BypassableDdp:
    """A mixin for DDP that can skip all that DDP does around the forward pass of its module.

    The mixin leaves forward() itself alone, which subclasses override and torch.compile looks for.
    """

    device_ids: Any  # DDP sets these two
    device_type: Any

    is_bypassed: Callable[..., bool]  # a subclass defines these two methods
    after_bypassed_forward: Callable[..., None]

    @staticmethod
    def require_support() -> None:
        """If DDP did not call the two methods below, it would go on averaging the gradients."""
        for name in ("_pre_forward", "_post_forward"):
            _attribute(_DDP, DistributedDataParallel, name)

    def _pre_forward(self, *inputs: Any, **keywords: Any) -> Any:
        if not self.is_bypassed():
            return super()._pre_forward(*inputs, **keywords)  # type: ignore[misc]
        if self.device_ids:
            move = _imported(_DDP, "torch.distributed.utils", "_to_kwargs")
            device = torch.device(self.device_type, self.device_ids[0])
            (inputs,), (keywords,) = move(inputs, keywords, device, False)
        return inputs, keywords

    def _post_forward(self, output: object) -> object:
        if not self.is_bypassed():
            return super()._post_forward(output)  # type: ignore[misc]
        self.after_bypassed_forward()
        return output


class IdleReducer:
    """Stands in for the reducer of a bypassed DDP.

    With manual optimization, Lightning wakes the reducer before each backward pass, without forward().
    """

    def __init__(self, original: object, prepare_for_backward: Callable[[list[torch.Tensor]], None]) -> None:
        _attribute(_DDP, original, "_rebuild_buckets")
        self._original = original
        self.prepare_for_backward = prepare_for_backward

    def _rebuild_buckets(self) -> bool:
        return False

    def __getattr__(self, name: str) -> Any:
        return getattr(self._original, name)


# ---- FSDP2


@dataclasses.dataclass(frozen=True)
class FsdpParameter:
    """A view of FSDP2's record of one parameter."""

    record: object

    @property
    def sharded(self) -> nn.Parameter:
        return _attribute(_FSDP, self.record, "sharded_param")

    @property
    def padded_shard_shape(self) -> torch.Size:
        return _attribute(_FSDP, self.record, "padded_sharded_param_size")

    @property
    def is_offloaded(self) -> bool:
        return _attribute(_FSDP, self.record, "offload_to_cpu")


@dataclasses.dataclass(frozen=True)
class FsdpParameterGroup:
    """A view of the parameters whose gradients FSDP2 reduces in one collective."""

    record: object

    @property
    def device(self) -> torch.device:
        return _attribute(_FSDP, self.record, "device")

    def trained(self) -> list[FsdpParameter]:
        parameters = map(FsdpParameter, _attribute(_FSDP, self.record, "fsdp_params"))
        return [each for each in parameters if each.sharded.requires_grad]

    def shard_group(self) -> distributed.ProcessGroup | None:
        return self._process_group("shard_mesh_dim", "shard_process_group")

    def replicate_group(self) -> distributed.ProcessGroup | None:
        """Returns the process group of HSDP's allreduce, or None for plain FSDP2."""
        return self._process_group("replicate_mesh_dim", "replicate_process_group")

    def set_replicate_group(self, group: distributed.ProcessGroup) -> None:
        used = "_all_reduce_process_group"
        _attribute("HSDP", self.record, used)  # fails before anything is changed
        _attribute("HSDP", self.record, "mesh_info").replicate_process_group = group
        if getattr(self.record, used) is not group:
            raise _missing("HSDP", "HSDPMeshInfo.replicate_process_group")

    def has_custom_allreduce(self) -> bool:
        """Whether the program has called set_custom_all_reduce(), which PyTorch has from 2.16 on."""
        from torch.distributed.fsdp import FSDPModule

        if not hasattr(FSDPModule, "set_custom_all_reduce"):
            return False
        default = _imported(
            "HSDP", "torch.distributed.fsdp._fully_shard._fsdp_collectives", "DefaultAllReduce"
        )
        return type(_attribute("HSDP", self.record, "_all_reduce_comm")) is not default

    def _process_group(self, dimension: str, name: str) -> distributed.ProcessGroup | None:
        mesh_info = _attribute(_FSDP, self.record, "mesh_info")
        return None if _attribute(_FSDP, mesh_info, dimension) is None else _attribute(_FSDP, mesh_info, name)


def fsdp_parameter_groups(unit: object) -> list[FsdpParameterGroup]:
    """Returns the parameter groups of a module of FSDP2. Several modules may share them."""
    state = _attribute(_FSDP, unit, "_get_fsdp_state")()
    if hasattr(state, "_fsdp_param_groups"):
        records = state._fsdp_param_groups
    else:  # PyTorch 2.10 has at most one
        records = [_attribute(_FSDP, state, "_fsdp_param_group")]
    return [FsdpParameterGroup(each) for each in records if each is not None]


def flatten_subclass(tensor: Any) -> tuple[dict[str, torch.Tensor], object] | None:
    """Returns the inner tensors and the context of a tensor that wraps others, and None for any other."""
    if not hasattr(tensor, "__tensor_flatten__"):
        return None
    names, context = tensor.__tensor_flatten__()
    return {name: getattr(tensor, name) for name in names}, context


def unflatten_subclass(kind: Any, *parts: object) -> torch.Tensor:
    """`parts` are the results of flatten_subclass(), the shape and the strides."""
    return kind.__tensor_unflatten__(*parts)


# ---- Data loaders


def call_after_signal_setup_of_loader_worker(function: Callable[[], None]) -> None:
    """Forked workers inherit this. A `worker_init_fn` would keep Lightning from seeding workers."""
    handling = _imported("a Membership", "torch.utils.data._utils", "signal_handling")
    set_handlers = _attribute("a Membership", handling, "_set_worker_signal_handlers")

    def set_handlers_and_call() -> None:
        set_handlers()
        function()

    handling._set_worker_signal_handlers = set_handlers_and_call
