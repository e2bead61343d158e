"""Collectives, gradient compression and local SGD for PyTorch.

Importing this package registers the backend "tutti" with torch.distributed::

    import tutti_torch
    torch.distributed.init_process_group("tutti")

- `compress()` compresses the gradients of a DDP or HSDP model.
- `synchronize()` trains a model with local SGD, DiLoCo or another synchronization method.
- `Membership` makes such a run elastic, so that workers can fail and join.
- `trainer_callback()` and `lightning_callback()` add `synchronize()` to Hugging Face Trainer and Lightning.
- `network()` shows how the ranks are connected.
- The module `operators` describes `torch.ops.tutti.all_reduce_`, an allreduce with lower latency.

See docs/guides/pytorch.md for an introduction.
"""

import atexit
import functools
import multiprocessing.util
import os
import sys
import threading
from datetime import timedelta
from typing import Any

import torch
from torch import distributed

from .version import __version__  # first, because it checks that the engine fits this PyTorch

# isort: split
from . import catalog, engine
from ._backend.launch import Network, network, read_launcher, start_mpi_if_whole_job
from ._backend.views import pass_views_to_backend
from .callbacks.hugging_face import last_checkpoint, trainer_callback
from .callbacks.lightning import lightning_callback
from .catalog import *  # noqa: F403
from .compression import Compression, compress
from .membership import Membership, host_of
from .operators import symmetric_zeros
from .settings import Codec, Method
from .synchronizer import Synchronizer, synchronize

__all__ = [
    "Codec",
    "Compression",
    "Membership",
    "Method",
    "Network",
    "Synchronizer",
    "__version__",
    "compress",
    "last_checkpoint",
    "lightning_callback",
    "network",
    "register",
    "symmetric_zeros",
    "synchronize",
    "trainer_callback",
]
__all__ += catalog.__all__

_inherited_world: distributed.ProcessGroup | None = None  # in a forked child, the default group of its parent


def _remember_world() -> None:
    global _inherited_world
    _inherited_world = distributed.group.WORLD


def _finish_worker() -> None:
    """Does what exit(0) would do, for a forked process of multiprocessing, which ends without calling it."""
    error = sys.exc_info()[1]
    succeeds = error is None or (isinstance(error, SystemExit) and not error.code)
    if not succeeds:
        return
    others = [
        thread
        for thread in threading.enumerate()
        if not thread.daemon and thread is not threading.current_thread()
    ]

    def finish() -> None:
        for thread in others:  # they may still need their groups
            thread.join()
        sys.stdout.flush()
        engine.finish_process()

    if others:
        # Some threads end only when this one has returned. multiprocessing waits for them, and for this new
        # one.
        threading.Thread(target=finish).start()
    else:
        finish()


@functools.cache
def _prepare_exit(_process_id: int) -> None:
    """Makes the process complete its operations before it ends, even without destroy_process_group.

    Runs once in each process.
    """
    atexit.register(engine.drain_groups)
    is_spawned = isinstance(multiprocessing.current_process(), multiprocessing.context.SpawnProcess)
    if multiprocessing.parent_process() and not is_spawned:
        multiprocessing.util.Finalize(None, _finish_worker, exitpriority=-1000)


def _create_backend(
    store: distributed.Store,
    rank: int,
    size: int,
    timeout: timedelta,
    name: str,
    group_name: str = "",
    spans_world: bool = False,
    waits_for_reconfigure: bool = False,
    is_elastic: bool = False,
) -> engine.Backend:
    _prepare_exit(os.getpid())
    pass_views_to_backend()
    engine.watch_interrupts()
    return engine.Backend(
        store,
        rank,
        size,
        timeout,
        host_of(store),
        name,
        group_name,
        spans_world,
        waits_for_reconfigure,
        is_elastic,
    )


def _create(name: str, options: Any, _: object) -> engine.Backend:
    if distributed.is_initialized() and distributed.group.WORLD is _inherited_world:
        raise RuntimeError(
            f"tutti: new_group in process {os.getpid()}, a fork of the process that owns the default group, "
            "whose store it would change; call destroy_process_group and init_process_group here first"
        )
    spans_world = not distributed.is_initialized() or options.group_size == distributed.get_world_size()
    waits_for_reconfigure = getattr(options, "enable_reconfigure", False)  # older versions of PyTorch lack it
    if spans_world and not waits_for_reconfigure:
        start_mpi_if_whole_job(options.timeout)
    return _create_backend(
        options.store,
        options.group_rank,
        options.group_size,
        options.timeout,
        name,
        options.group_id,
        spans_world,
        waits_for_reconfigure,
    )


def register(name: str = "tutti") -> None:
    """Registers tutti as a backend of torch.distributed. Importing the package already does so for "tutti".

    The backend accepts CPU tensors, and also tensors on PyTorch's accelerator if one is visible. Call this
    function again if the accelerator becomes visible only after `import tutti_torch`.

    Args:
        name: The name to pass to `init_process_group`. With "gloo", tutti replaces Gloo.
    """
    # This is the accelerator that PyTorch is built for. The call does not initialize it.
    accelerator = torch.accelerator.current_accelerator()
    devices = ["cpu"]
    # Parts of PyTorch move CPU tensors to any other device that a backend claims, so it must exist. Unlike
    # is_available(), torch.cuda.device_count() asks NVML first, which leaves CUDA usable in a forked child.
    if accelerator is not None and torch.get_device_module(accelerator).device_count() > 0:
        devices.append(accelerator.type)
    distributed.Backend.register_backend(
        name, functools.partial(_create, name), extended_api=True, devices=devices
    )


os.register_at_fork(after_in_child=_remember_world)
register()
read_launcher()
