"""Two levels: a fast backend such as NCCL inside each site, and tutti on the slow links between sites.

All ranks of a site have the same model. Each tensor is cut into one shard for each of them, and a rank exchanges only its own shard,
along its rail: with the ranks that have the same place in the other sites. So every value leaves a site once, however many ranks it has.
"""
import math

import torch
from torch import distributed


def is_rail(group, site_group):
    """Returns whether `group` connects this rank only with ranks outside its site."""
    return set(distributed.get_process_group_ranks(group)) & set(distributed.get_process_group_ranks(site_group)) == {distributed.get_rank()}


class Site:
    """The collectives inside a site. They use the backend that its group has for the device of the tensors."""

    def __init__(self, group):
        self.group = group

    def _rows(self, tensor):
        return -(-len(torch.atleast_1d(tensor)) // self.group.size())

    def shard(self, tensor):
        """Returns a view of this rank's rows, as FSDP2 cuts them. The last ranks may get fewer, or none."""
        rows, rank = self._rows(tensor), self.group.rank()
        return torch.atleast_1d(tensor.detach())[rank * rows:(rank + 1) * rows]

    def _padded(self, tensor, values, shards):
        """Returns a flat copy of `values`, with the length of so many full shards of `tensor`."""
        result = values.new_zeros(shards * self._rows(tensor) * math.prod(tensor.shape[1:]))
        result[:values.numel()].view(values.shape).copy_(values)
        return result

    def reduce_scatter(self, tensor):
        """Replaces this rank's shard by its mean over the site."""
        # Dividing first keeps the sum within the range of float16, as in DDP.
        whole = self._padded(tensor, tensor.detach(), self.group.size()).div_(self.group.size())
        mean, shard = whole.new_empty(len(whole) // self.group.size()), self.shard(tensor)
        distributed.reduce_scatter_tensor(mean, whole, group=self.group)
        shard.copy_(mean[:shard.numel()].view(shard.shape))

    def all_gather(self, tensor):
        """Replaces each shard by that of the rank to which it belongs."""
        shard = self._padded(tensor, self.shard(tensor), 1)
        whole = shard.new_empty(self.group.size() * len(shard))
        distributed.all_gather_into_tensor(whole, shard, group=self.group)
        tensor.detach().copy_(whole[:tensor.numel()].view(tensor.shape))
