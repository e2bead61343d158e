"""Compression of the gradients of DistributedDataParallel by the codecs of tutti."""
import torch
from torch import distributed

from .gradients import FOREVER, checked_arrays, checked_number, describe, restore, trained_parameters, tutti_backend


class Compression:
    """Compresses the gradients of a model. Create it with compress().

    It is the method bsp of synchronize() without the optimizer: each backward pass is a step.
    What a codec has not sent yet is added to the next gradient. It is a part of checkpoints: see state_dict().
    """

    def __init__(self, model, codec):
        from .engine import Role, Synchronizer
        self._group, self._codec = model.process_group or distributed.group.WORLD, codec
        backend = tutti_backend(self._group)
        if backend is None:
            raise ValueError(f"compress: the process group of the model uses {distributed.get_backend(self._group)}; create it with the "
                             "backend tutti")
        if getattr(model, "skip_all_reduce_unused_params", False):
            raise ValueError("compress: codecs need every bucket in every step; create the model without skip_all_reduce_unused_params")
        named = trained_parameters(model.module, model)
        for name, parameter in named:
            if parameter.dtype not in (torch.float32, torch.bfloat16, torch.float16):
                raise ValueError(f"compress: the parameter {name} is {parameter.dtype}; codecs compress at most torch.float32")
        # DDP keeps the parameters equal, so the engine is shown only zeros.
        engine = Synchronizer(backend, [describe(name, parameter, Role.parameter) for name, parameter in named], method="bsp", codec=codec,
                              steps=0, seed=0, totals=0, uneven_data=False, access=lambda _tensor, _offset, view, _writes: view.zero_())

        self._engine, self._wants_gradient, self._buckets = engine, False, []
        self._numbers = {parameter: number for number, (_, parameter) in enumerate(named)}
        self._begin()

    def _begin(self):
        if not self._wants_gradient:
            self._wants_gradient = self._engine.next(FOREVER).wants_gradient

    def _average(self, bucket):
        """Passes a bucket to the engine while backward runs.

        The buckets of DDP may change, and those of the engine are others, so all of a step are complete together: the hook of the last
        one waits for the engine, as the end of backward would anyway.
        """
        self._begin()
        numbers, gradients = [self._numbers[parameter] for parameter in bucket.parameters()], bucket.gradients()
        future = torch.futures.Future()
        self._buckets.append((future, bucket.buffer(), numbers, gradients))
        self._engine.write_gradients(numbers, gradients)
        if bucket.is_last():
            buckets, self._buckets = self._buckets, []
            self._wants_gradient = self._engine.next(FOREVER).wants_gradient
            for done, buffer, numbers, gradients in buckets:
                self._engine.read_gradients(numbers, gradients)
                done.set_result(buffer)
        return future

    def state_dict(self):
        """Returns the state of all ranks, on every rank. All ranks call it together, between two steps.

        So any rank may save it, or torch.distributed.checkpoint may. It is about as large as the model times the number of ranks.
        """
        self._begin()
        saved = [self._engine.save(True)[5]]
        distributed.broadcast_object_list(saved, distributed.get_global_rank(self._group, 0), self._group, torch.device("cpu"))
        step, ranks, arrays, checksum = saved[0]
        # torch.distributed.checkpoint loads only the keys that the state of a new object has, and that has no arrays yet.
        # It looks into dicts and lists, but takes a tuple as one value.
        return {"codec": self._codec, "step": step, "ranks": ranks, "arrays": tuple(arrays), "checksum": checksum}

    def load_state_dict(self, state, strict=True):
        """Continues from a result of state_dict(), to the bit. All ranks call it together, with the same state.

        Raises ValueError on all ranks, and changes nothing, if the state is incomplete, differs between ranks, or belongs to another
        model. With strict=False, it may come from another codec or number of ranks; its unsent gradients are then carried over.
        """
        def fields_of(state):
            step, ranks = checked_number(state["step"]), checked_number(state["ranks"], 1, 2**31)
            if strict and (state["codec"], ranks) != (self._codec, self._group.size()):
                raise ValueError(f"it is that of the codec {state['codec']!r} on {ranks} ranks, but this is {self._codec!r} on "
                                 f"{self._group.size()}; pass strict=False to continue with its unsent gradients, though not to the bit")
            return step, step, step, False, [], (step, ranks, checked_arrays(state["arrays"]), checked_number(state["checksum"], 1)), True, 0

        self._begin()
        restore(self._engine, fields_of, state)
        self._wants_gradient = False


def compress(model, codec):
    """Compresses the gradients of a DistributedDataParallel model, with a codec such as "int8" or "topk:density=0.01".

    All ranks call it together, before the first step.
    """
    compression = Compression(model, codec)
    model.register_comm_hook(compression, _hook)
    return compression


def _hook(state: Compression, bucket: distributed.GradBucket) -> torch.futures.Future[torch.Tensor]:
    return state._average(bucket)
