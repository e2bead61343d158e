"""What synchronize() and compress() have in common: the engine for a model, and the hook of DistributedDataParallel."""
import operator

import torch
from torch import distributed

FOREVER = 2**64 - 1
# A state that no rank accepts, since a real checksum is odd.
INVALID_STATE = (0, 0, 0, False, [], (0, 0, [], 0), False, 2)


def local(tensor):
    """Returns this rank's shard of a DTensor, as FSDP2 has them, and any other tensor as it is."""
    return getattr(tensor, "_local_tensor", tensor)


def tutti_backend(group):
    """Returns the backend of a process group for the CPU, or None if it is not tutti."""
    from .engine import Backend
    try:
        backend = group._get_backend(torch.device("cpu"))
    except RuntimeError:  # the group has only a backend for GPUs
        return None
    return backend if isinstance(backend, Backend) else None


def describe(name, tensor, role, is_fixed=False):
    """Describes a tensor to the engine. If `is_fixed`, its memory stays the same, so the engine may keep a pointer."""
    values = local(tensor)
    is_direct = is_fixed and values is tensor and values.is_cpu and values.dtype == torch.float32 and values.is_contiguous()
    return name, values.numel(), values.shape[0] if values.dim() > 1 else 0, role, values if is_direct else None


def checked_arrays(arrays):
    """Returns the named arrays of a saved state in the form that the engine takes. Raises TypeError or ValueError."""
    arrays = [(name, values) for name, values in arrays]
    if not all(isinstance(name, str) and torch.is_tensor(values) and values.dtype == torch.float32 for name, values in arrays):
        raise ValueError("its arrays must be float32 tensors with names")
    return arrays


def checked_number(number, least=0, end=2**64):
    if operator.index(number) not in range(least, end):
        raise ValueError(f"{number} is out of range")
    return number


def restore(engine, fields_of, state):
    """Restores the engine from fields_of(state). If that raises an error on any rank, all ranks raise ValueError."""
    try:
        fields = fields_of(state)
    except (AttributeError, KeyError, TypeError, ValueError) as error:
        try:
            engine.restore(INVALID_STATE)  # the other ranks are waiting to compare their states with this one
        except ValueError:
            raise ValueError(f"load_state_dict: this is not a complete and fitting result of state_dict(): {error!r}") from error
    engine.restore(fields)


class BucketHook:
    """Passes the buckets of DistributedDataParallel to the engine while backward runs.

    The buckets of DDP may change, and those of the engine are others, so all of a step are complete together: the hook of the last
    one waits for the engine, as the end of backward would anyway.

    begin() is called before the first bucket, and returns whether the engine takes this gradient. end() is called after the last
    one. It completes the gradient, and returns whether the engine has replaced it.
    """

    def __init__(self, model, engine, numbers, begin, end):
        if getattr(model, "skip_all_reduce_unused_params", False):
            raise ValueError("tutti needs every bucket in every step; create the model without skip_all_reduce_unused_params")
        self._engine, self._numbers, self._begin, self._end = engine, numbers, begin, end
        self._group, self._buckets, self._is_taken = model.process_group, [], False
        self.is_active = True
        model.register_comm_hook(self, _hook)

    def average(self, bucket):
        if not self.is_active:  # a hook cannot be removed, so this does what DDP does without one
            work = distributed.all_reduce(bucket.buffer().div_(self._group.size()), group=self._group, async_op=True)
            return work.get_future().then(lambda done: done.value()[0])
        if bucket.index() == 0:
            self._buckets, self._is_taken = [], self._begin()
        numbers, gradients = [self._numbers[parameter] for parameter in bucket.parameters()], bucket.gradients()
        future = torch.futures.Future()
        self._buckets.append((future, bucket.buffer(), numbers, gradients))
        if self._is_taken:
            self._engine.write_gradients(numbers, gradients)
        if bucket.is_last():
            is_replaced = self._is_taken and self._end()
            for done, buffer, numbers, gradients in self._buckets:
                if is_replaced:
                    self._engine.read_gradients(numbers, gradients)
                done.set_result(buffer)
            self._buckets = []
        return future


def _hook(state: BucketHook, bucket: distributed.GradBucket) -> torch.futures.Future[torch.Tensor]:
    return state.average(bucket)


def trained_parameters(module, ddp=None):
    """Returns the names and the parameters that ranks train together."""
    ignored = getattr(ddp, "parameters_to_ignore", ())
    return [(name, parameter) for name, parameter in module.named_parameters() if parameter.requires_grad and name not in ignored]
