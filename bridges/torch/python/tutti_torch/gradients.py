"""What synchronize() and compress() have in common: describing a model to the engine, and restoring its state."""
import torch
from torch import distributed

from .engine import Backend, State

FOREVER = 2**64 - 1


def local(tensor):
    """Returns this rank's shard of a DTensor, as FSDP2 has them, and any other tensor as it is."""
    return getattr(tensor, "_local_tensor", tensor)


def tutti_backend(group, device="cpu"):
    """Returns the backend of a process group for a device, or None if it is not tutti."""
    try:
        backend = group._get_backend(torch.device(device))
    except RuntimeError:  # the group has no backend for this device
        return None
    backend = getattr(backend, "wrapped_pg", backend)  # TORCH_DISTRIBUTED_DEBUG=DETAIL wraps it
    return backend if isinstance(backend, Backend) else None


def group_of_tutti(group):
    """Returns a process group with the same ranks and timeout, whose backend for the CPU is tutti."""
    if tutti_backend(group) is not None:
        return group
    options = getattr(group._get_backend(group._device_types[0]), "options", None)  # not every backend has them
    return distributed.new_group(distributed.get_process_group_ranks(group), timeout=getattr(options, "_timeout", None), backend="tutti",
                                 use_local_synchronization=True)


def all_gather_numbers(numbers, group, device="cpu"):
    """Returns the list of integers of each rank. All lists must have the same length."""
    found = torch.empty(group.size() * len(numbers), dtype=torch.int64, device=device)
    distributed.all_gather_into_tensor(found, torch.tensor(numbers, dtype=torch.int64, device=device), group=group)
    return found.view(group.size(), -1).tolist()


def copy_from(rank, tensors, group):
    """Broadcasts tensors in place from one rank of a group_of_tutti()."""
    for tensor in tensors:
        values = local(tensor).detach()
        on_cpu = values.cpu()  # the group may have another backend for GPUs, which need not reach other sites
        distributed.broadcast(on_cpu, distributed.get_global_rank(group, rank), group)
        values.copy_(on_cpu)


def describe(name, tensor, role, is_fixed=False):
    """Describes a tensor to the engine. If `is_fixed`, its memory stays the same, so the engine may keep a pointer."""
    values = local(tensor)
    is_direct = is_fixed and values is tensor and values.is_cpu and values.dtype == torch.float32 and values.is_contiguous()
    return name, values.numel(), values.shape[0] if values.dim() > 1 else 0, role, values if is_direct else None


def to_state_dict(entries, *names):
    """Returns a state_dict for the entries of the engine, with keys that never change: `names`, and "entries" for all others.

    torch.distributed.checkpoint loads only the keys that the state of a new object has, and that has no arrays yet. It looks into dicts
    and lists, but takes a tuple as one value.
    """
    return {**{name: entries[name] for name in names}, "entries": tuple(item for item in entries.items() if item[0] not in names)}


def from_state_dict(state, *names):
    """The inverse of to_state_dict(). The engine would accept entries without a checksum unchecked, so they raise ValueError here."""
    entries = {**dict(state["entries"]), **{name: state[name] for name in names}}
    if not any(name.rpartition("/")[2] == "checksum" for name in entries):
        raise ValueError("it has no checksum")
    return entries


def restore(synchronizer, entries_of, state):
    """Restores an engine from the dict entries_of(state). If that raises an error on any rank, all ranks raise ValueError."""
    try:
        converted = State(entries_of(state))
    except (AttributeError, KeyError, RuntimeError, TypeError, ValueError) as error:
        try:
            synchronizer.restore(State({}))  # the other ranks are waiting to compare their states with this one
        except ValueError:
            raise ValueError(f"load_state_dict: this is not a complete and fitting result of state_dict(): {error!r}") from error
    synchronizer.restore(converted)


def trained_parameters(module, ddp=None):
    """Returns the names and the parameters that ranks train together."""
    ignored = getattr(ddp, "parameters_to_ignore", ())
    return [(name, parameter) for name, parameter in module.named_parameters() if parameter.requires_grad and name not in ignored]
