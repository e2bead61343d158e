"""A process group for torchft, PyTorch's library for fault tolerance.

Importing this module requires the package torchft.
"""

from torch import distributed
from torchft.process_group import ProcessGroupWrapper

from . import _create_backend, _torch_private

__all__ = ["ProcessGroupTutti"]


class ProcessGroupTutti(ProcessGroupWrapper):
    """A reconfigurable process group for CPU tensors, which replaces torchft.ProcessGroupGloo::

        manager = torchft.Manager(pg=ProcessGroupTutti(timeout=timedelta(seconds=30)), ...)

    Whenever the quorum changes, torchft aborts the old group and forms a new one. You do not need to call
    `init_process_group`.

    Args:
        timeout: A timedelta that limits each operation, and the forming of a group. The default is 60
            seconds.
    """

    def _create_pg(self, store: distributed.Store, rank: int, world_size: int) -> distributed.ProcessGroup:
        """Forms the group of one quorum. The base class passes all operations on to it, and also abort()."""
        backend = _create_backend(store, rank, world_size, self._timeout, "tutti", is_elastic=True)
        group = distributed.ProcessGroup(store, rank, world_size)
        _torch_private.set_cpu_backend(group, backend)
        return group

    def getBackendName(self) -> str:
        return "torchft-tutti"
