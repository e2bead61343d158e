"""Compression of the gradients of DistributedDataParallel by the codecs of tutti."""
import contextlib
import operator

import torch
from torch import distributed


class Compression:
    """Compresses the gradients of a model. Create it with compress().

    What a codec has not sent yet is added to the next gradient. It is a part of checkpoints: see state_dict().
    """

    def __init__(self, model, codec):
        from .engine import Backend, CompressedGradients
        group = model.process_group or distributed.group.WORLD
        backend = group._get_backend(torch.device("cpu"))  # pylint: disable=protected-access
        if not isinstance(backend, Backend):
            raise ValueError(f"compress: the process group of the model uses {backend.name()}; create it with the backend tutti")
        if getattr(model, "skip_all_reduce_unused_params", False):
            raise ValueError("compress: codecs need every bucket in every step; create the model without skip_all_reduce_unused_params")
        named = [(name, parameter) for name, parameter in model.module.named_parameters() if parameter.requires_grad]
        for name, parameter in named:
            if parameter.dtype != torch.float32:
                raise ValueError(f"compress: the parameter {name} is {parameter.dtype}; codecs compress torch.float32")
        self._numbers = {parameter: number for number, (_, parameter) in enumerate(named)}
        self._gradients = CompressedGradients(
            backend, [(name, parameter.numel(), parameter.shape[0] if parameter.dim() > 1 else 0) for name, parameter in named], codec)
        self._group, self._codec = group, codec
        self._works, self._step_done = [], torch.futures.Future()

    def state_dict(self):
        """Returns the state of all ranks, on every rank. All ranks call it together, between two steps.

        So any rank may save it, or torch.distributed.checkpoint may. It is about as large as the model times the number of ranks.
        """
        saved = [self._gradients.save()]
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
        try:
            fields = self._fields_of(state, strict)
        except ValueError:
            # The other ranks are waiting to compare their states with this one. An invalid one makes them fail, too.
            with contextlib.suppress(ValueError):
                self._gradients.restore((0, 0, [], 0))
            raise
        self._gradients.restore(fields)

    def _fields_of(self, state, strict):
        """Checks what the engine cannot, and returns the state in the form that it takes."""
        try:
            codec, step, ranks, checksum = (state[key] for key in ("codec", "step", "ranks", "checksum"))
            arrays = [(name, values) for name, values in state["arrays"]]
            valid = (operator.index(step) in range(2**64) and operator.index(ranks) in range(2**31)
                     and operator.index(checksum) in range(1, 2**64)
                     and all(isinstance(name, str) and values.dtype == torch.float32 and values.is_cpu for name, values in arrays))
        except (AttributeError, KeyError, TypeError, ValueError) as error:
            raise ValueError(f"load_state_dict: this is not a complete result of Compression.state_dict(): {error!r}") from error
        if not valid:
            raise ValueError("load_state_dict: the state was changed after state_dict(); its arrays must be float32 tensors on the CPU")
        if strict and (codec, ranks) != (self._codec, self._group.size()):
            raise ValueError(f"load_state_dict: the state is that of the codec {codec!r} on {ranks} ranks, but this is {self._codec!r} on "
                             f"{self._group.size()}; pass strict=False to continue with its unsent gradients, though not to the bit")
        return step, ranks, arrays, checksum

    def _average(self, bucket):
        """Starts to average a bucket. All buckets of a step are complete together."""
        numbers = [self._numbers[parameter] for parameter in bucket.parameters()]
        works, step_done, buffer = self._works, self._step_done, bucket.buffer()
        works.append(self._gradients.add(numbers, bucket.gradients(), bucket.is_last()))
        work = works[-1]

        def result(_):
            # An exception that is raised here reaches backward() with its text, unlike one of Future.set_exception().
            work.wait()
            works[-1].wait()
            return buffer

        future = step_done.then(result)
        if bucket.is_last():
            self._works, self._step_done = [], torch.futures.Future()
            work.get_future().add_done_callback(lambda _: step_done.set_result(None))
        return future


def compress(model, codec):
    """Compresses the gradients of a DistributedDataParallel model, with a codec such as "int8" or "topk:density=0.01".

    All ranks call it together, before the first step.
    """
    compression = Compression(model, codec)
    model.register_comm_hook(compression, _hook)
    return compression


def _hook(state: Compression, bucket: distributed.GradBucket) -> torch.futures.Future[torch.Tensor]:
    return state._average(bucket)  # pylint: disable=protected-access
