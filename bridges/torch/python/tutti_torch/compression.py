"""Compression of the gradients of DistributedDataParallel and FSDP2 by the codecs of tutti."""
import warnings
from typing import Any

import torch
from torch import distributed, nn
from torch.nn.parallel import DistributedDataParallel

from . import advice, engine
from .gradients import FOREVER, copy_from, describe, from_state_dict, group_of_tutti, restore, to_state_dict, trained_parameters, tutti_backend
from .sites import Site, is_rail, own_shard, sites_of_shards
from .values import all_gather_values, broadcast_value

_CODEC = "gathered_codec/"  # see tutti::Synchronizer::save()
_HEADER = ("step", "ranks", "checksum")


class _Averager:
    """Averages a fixed list of gradients with a codec. It is the method bsp of synchronize() without the optimizer."""

    def __init__(self, group, named, codec):
        """`named` has the name of each gradient, and a tensor with its shape and type."""
        backend = tutti_backend(group)
        if backend is None:
            raise ValueError(f"compress: the process group of the model uses {distributed.get_backend(group)}; create it with the "
                             "backend tutti")
        for name, tensor in named:
            if tensor.dtype not in (torch.float32, torch.bfloat16, torch.float16):
                raise ValueError(f"compress: the parameter {name} is {tensor.dtype}; codecs compress at most torch.float32")
        self.group, self._codec, self._wants_gradient = group, codec, False
        # DDP and FSDP keep the parameters equal, so the engine is shown only zeros.
        self.engine = engine.Synchronizer(backend, [describe(name, tensor, engine.Role.parameter) for name, tensor in named], method="bsp",
                                          codec=codec, steps=0, seed=0, totals=0, uneven_data=False,
                                          access=lambda _tensor, _offset, view, _writes: view.zero_())
        self.begin_step()

    def __reduce__(self):
        """Makes copy.deepcopy() and pickle put None in the place of this object. DDP lists its hooks, but never calls those of a copy."""
        return type(None), ()

    def begin_step(self):
        """Makes the engine wait for gradients. If it has got those of a step, it averages them first."""
        if not self._wants_gradient:
            self._wants_gradient = self.engine.next(FOREVER).wants_gradient

    def exchange(self):
        """Averages the gradients that have been written."""
        self._wants_gradient = False
        self.begin_step()

    def state_dict(self):
        self.begin_step()
        entries = self.engine.save(True)  # bsp has no state but that of its codec, which is complete on rank 0 only
        codec = {name.removeprefix(_CODEC): value for name, value in entries.items() if name.startswith(_CODEC)}
        no_codec = {"step": entries["step"], "ranks": self.group.size(), "checksum": 0}
        return {"codec": self._codec, **to_state_dict(broadcast_value(codec or no_codec, 0, self.group), *_HEADER)}

    def load_state_dict(self, state, strict):
        def entries_of(state):
            if "step" not in state:  # see Compression.state_dict()
                raise ValueError("it is incomplete, or was saved with other sites or other units of FSDP2; not even strict=False can carry "
                                 "its unsent gradients over, so continue without loading it")
            if strict and (state["codec"], state["ranks"]) != (self._codec, self.group.size()):
                raise ValueError(f"it is that of the codec {state['codec']!r} on {state['ranks']} ranks, but this is {self._codec!r} on "
                                 f"{self.group.size()}; pass strict=False to continue with its unsent gradients, though not to the bit")
            codec = from_state_dict(state, *_HEADER) if state["codec"] or state["checksum"] else {}
            return {"step": state["step"], "ranks_differ": 0, **{_CODEC + name: value for name, value in codec.items()}}

        self.begin_step()
        restore(self.engine, entries_of, state)
        self._wants_gradient = False


def _require_rail(group, site_group):
    if not is_rail(group, site_group):
        raise ValueError(f"compress: group= has the ranks {distributed.get_process_group_ranks(group)}, but the model already has "
                         f"{distributed.get_process_group_ranks(site_group)}; give the model the ranks of its site, and pass one rank of each site")


class _Buckets(_Averager):
    """The communication hook of DDP. Each backward pass is a step.

    With a `rail`, the group of DDP is a site: reduce-scatter inside it, the codec along the rail, and allgather inside it.
    """

    def __init__(self, model, codec, rail):
        if getattr(model, "skip_all_reduce_unused_params", False):
            raise ValueError("compress: codecs need every bucket in every step; create the model without skip_all_reduce_unused_params")
        sparse = {module.weight for module in model.modules() if isinstance(module, (nn.Embedding, nn.EmbeddingBag)) and module.sparse}
        named = [(name, parameter) for name, parameter in trained_parameters(model.module, model) if parameter not in sparse]
        if not named:
            raise ValueError("compress: the model has no dense gradients, and sparse ones are not compressed")
        group = model.process_group or distributed.group.WORLD
        self._site, self.other_dimensions = (Site(group, model.device), [group]) if rail else (None, [])
        if rail:
            _require_rail(rail, group)
            self._site.require_matching_rails("compress", rail)
            if sparse or model.find_unused_parameters or model.static_graph:
                raise ValueError("compress: with group=, a model can have neither sparse gradients, nor find_unused_parameters, nor "
                                 "static_graph, since DDP would find the used rows and parameters only inside the site; use synchronize()")
        super().__init__(rail or group, [(name, own_shard(self._site, parameter)) for name, parameter in named], codec)
        if rail:  # DDP has made the model equal only inside each site
            for name, tensor in [*model.module.named_parameters(), *model.module.named_buffers()]:
                if name not in model.parameters_to_ignore:
                    copy_from(0, [self._site.shard(tensor)], rail)
                    self._site.all_gather(tensor)
        self._numbers = {parameter: number for number, (_, parameter) in enumerate(named)}
        self._buckets = []
        model.register_comm_hook(self, _Buckets.average)

    def average(self, bucket: distributed.GradBucket) -> torch.futures.Future[torch.Tensor]:
        """Passes a bucket to the engine while backward runs.

        DDP's buckets may change and differ from the engine's, so all buckets of a step complete together: the hook of the last
        one waits for the engine, as the end of backward would anyway.
        """
        self.begin_step()
        if bucket.buffer().is_sparse:  # only the rows in use are sent anyway
            work = distributed.all_reduce(bucket.buffer().div_(self.group.size()), group=self.group, async_op=True)
            future = work.get_future().then(lambda done: done.value()[0])
        else:
            numbers, gradients = [self._numbers[parameter] for parameter in bucket.parameters()], bucket.gradients()
            device = bucket.buffer().device
            future = torch.futures.Future(devices=[] if device.type == "cpu" else [device])
            for gradient in gradients if self._site else ():
                self._site.reduce_scatter(gradient)
            self._buckets.append((future, bucket.buffer(), numbers, gradients))
            self.engine.write_gradients(numbers, [own_shard(self._site, gradient) for gradient in gradients])
        if bucket.is_last():
            buckets, self._buckets = self._buckets, []
            self.exchange()
            for done, buffer, numbers, gradients in buckets:
                self.engine.read_gradients(numbers, [own_shard(self._site, gradient) for gradient in gradients])
                for gradient in gradients if self._site else ():
                    self._site.all_gather(gradient)
                done.set_result(buffer)
        return future


class _Unit(_Averager):
    """Averages the gradients of one unit of FSDP2, the parameters of one call of fully_shard(). Each call is a step."""

    def __init__(self, unit, names, codec, group, shards):
        """`shards` is the number of FSDP2 shards of each gradient that this rank averages."""
        self._unit = unit
        self._trained = trained = self._trained_now()
        # With HSDP, sites or tensor parallelism, several groups have this unit. They differ in the other dimensions of its mesh.
        mesh = max((each.sharded_param.device_mesh for each in trained), key=lambda each: each.ndim)
        ranks = distributed.get_process_group_ranks(group)
        self.other_dimensions = [each for each in mesh.get_all_groups() if distributed.get_process_group_ranks(each) != ranks]
        shapes = [each.padded_sharded_param_size for each in trained]
        self._shard_sizes = [shape.numel() for shape in shapes]
        gradients = [torch.empty(shards * shape[0], *shape[1:], dtype=each.sharded_param.dtype, device="meta")
                     for each, shape in zip(trained, shapes)]
        super().__init__(group, [(names[each.sharded_param], tensor) for each, tensor in zip(trained, gradients)], codec)

    def _trained_now(self):
        return [each for each in self._unit.fsdp_params if each.sharded_param.requires_grad]

    def _average(self, rows):
        """Each row has one shard of all gradients. Returns false, and does nothing, if these are not the expected gradients."""
        # FSDP leaves out parameters without a gradient, and does not tell which. Residuals must not go to other ones.
        if self._trained_now() != self._trained or rows.shape[1] != sum(self._shard_sizes):
            warnings.warn("compress: a unit of FSDP2 is sent uncompressed, because a parameter has no gradient, or has been frozen or "
                          "unfrozen since compress()", stacklevel=1)
            return False
        gradients = rows.split(self._shard_sizes, dim=1)
        numbers = range(len(gradients))
        self.begin_step()
        self.engine.write_gradients(numbers[::-1], gradients[::-1])  # the order in which the engine fills its buckets
        self.exchange()
        self.engine.read_gradients(numbers, gradients)
        return True


class _AlongRail(_Unit):
    """Averages this rank's shards with the other sites, after FSDP2 has reduced them inside the site."""

    def __init__(self, unit, names, codec, rail):
        super().__init__(unit, names, codec, rail, shards=1)

    def __call__(self, shards):
        if not self._average(shards.view(1, -1)):
            on_cpu = shards.cpu()
            distributed.all_reduce(on_cpu, distributed.ReduceOp.AVG, self.group)
            shards.copy_(on_cpu)


class _ReduceScatter(_Unit):
    """Replaces the reduce-scatter of a unit. It averages the whole gradients, and keeps this rank's shard."""

    def __init__(self, unit, names, codec):
        group = unit.mesh_info.shard_process_group
        super().__init__(unit, names, codec, group, shards=group.size())

    def allocate(self, size, *, dtype, device):
        return torch.empty(*size, dtype=dtype, device=device)

    def __call__(self, output_tensor, input_tensor, group, op, async_op=False):
        rows = input_tensor.view(group.size(), -1)
        if not self._average(rows):
            return distributed.reduce_scatter_tensor(output_tensor, input_tensor, op, group, async_op)
        factor = 1 if op == distributed.ReduceOp.AVG else group.size() * (1 if op == distributed.ReduceOp.SUM else op.factor)
        torch.mul(rows[group.rank()], factor, out=output_tensor)
        return None


def _compress_units(model, codec, rail):
    """Returns an averager for each unit of FSDP2 that has a reduce-scatter, by the name of its module and the place of its group."""
    from torch.distributed.fsdp import FSDPModule
    modules = {name: module for name, module in model.named_modules() if isinstance(module, FSDPModule)}
    if not modules:
        raise ValueError(f"compress: expected a model in DistributedDataParallel or sharded by fully_shard(), but got a {type(model).__name__}; "
                         "synchronize() takes other models")
    if not hasattr(FSDPModule, "set_custom_reduce_scatter"):
        raise ValueError(f"compress: FSDP2 needs PyTorch 2.9 or later, but this is {torch.__version__}")
    for module in modules.values():
        module.reshard()
    names = {parameter: name for name, parameter in model.named_parameters()}
    if rail:
        for mesh in dict.fromkeys(parameter.device_mesh for parameter in names if hasattr(parameter, "device_mesh")):
            for group in mesh.get_all_groups():
                _require_rail(rail, group)
        for site in sites_of_shards(names):
            site.require_matching_rails("compress", rail)
    averagers, seen = {}, set()
    for name, module in modules.items():
        state = module._get_fsdp_state()  # several modules may share one
        units = state._fsdp_param_groups if hasattr(state, "_fsdp_param_groups") else filter(None, [state._fsdp_param_group])
        for unit in units:
            if unit not in seen and any(each.sharded_param.requires_grad for each in unit.fsdp_params):
                seen.add(unit)
                averager = _AlongRail(unit, names, codec, rail) if rail else _ReduceScatter(unit, names, codec)
                averagers[f"model.{name}".rstrip(".") + _place_of(averager)] = averager
                (module.set_all_reduce_hook if rail else module.set_custom_reduce_scatter)(averager)
    if rail:
        copy_from(0, [*model.parameters(), *model.buffers()], rail)
    return averagers


def _place_of(averager):
    return "".join(f"@{each.rank()}" for each in averager.other_dimensions)


def _gather_from_groups(unit, name, value):
    """Returns a dict with the names and values of all groups that have this unit."""
    found = {name: value}
    for group in unit.other_dimensions:
        found = {key: each for part in all_gather_values(found, group) for key, each in part.items()}
    return found


class Compression:
    """The codec's state: what it has not sent yet and will add to the next gradient. Created by `compress()`; checkpoint it."""

    def __init__(self, model: nn.Module, codec: str, group: distributed.ProcessGroup | None = None):
        ddp = next((module for module in model.modules() if isinstance(module, DistributedDataParallel)), None)
        rail = group and group_of_tutti(group)
        self._buckets = None if ddp is None else _Buckets(ddp, codec, rail)
        self._units = _compress_units(model, codec, rail) if ddp is None else {}
        if self._buckets and rail:  # each rail has a state of its own, as for a unit of FSDP2
            self._buckets, self._units = None, {"model" + _place_of(self._buckets): self._buckets}
        advice.watch("compress", codec, model if ddp is None else ddp)

    def state_dict(self) -> dict[str, Any]:
        """Returns the state of all ranks, on every rank. Collective; call it between steps.

        Any rank can save the result, as can torch.distributed.checkpoint. Its size is roughly the model's times the number of ranks.
        """
        if self._buckets:
            return self._buckets.state_dict()
        return {key: state for name, unit in self._units.items() for key, state in _gather_from_groups(unit, name, unit.state_dict()).items()}

    def load_state_dict(self, state: dict[str, Any], strict: bool = True) -> None:
        """Resumes bit for bit from a result of `state_dict()`. Collective; all ranks pass the same state.

        With `strict=False`, the state may come from a different codec or, with DDP and no sites, from a different number of ranks. Its
        unsent gradients are then carried over.

        Raises:
            ValueError: On all ranks, if the state is incomplete, differs between ranks, or belongs to another model. Nothing is
                changed.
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


def compress(model: nn.Module, codec: str, *, group: distributed.ProcessGroup | None = None) -> Compression:
    """Compresses a model's gradients. Collective.

    Args:
        model: Wrapped in DistributedDataParallel or sharded by FSDP2, with float32, bfloat16 or float16 parameters. Sparse gradients
            are sent uncompressed. With FSDP2, only the reduce-scatter is compressed, and each rank keeps full gradients and residuals
            in float32.
        codec: A codec and its options, such as "int8" or "topk:density=0.01". If it must not be combined with the momentum of your
            optimizer, the first step warns.
        group: For sites connected by a slow link: the rail, which has one rank from each site. The model's own group then spans only
            its site, and may use any backend. Gradients are reduced uncompressed within the site, and each rank compresses only its own
            part of them. All sites start from the first site's model.

    Raises:
        ValueError: If an argument is invalid.
        DistBackendError: If ranks disagree or fail.
    """
    return Compression(model, codec, group)
