"""Two levels: a fast backend such as NCCL inside each site, and tutti on the slow links between sites.

All ranks of a site have the same model. Each tensor is cut into one shard for each of them, and a rank exchanges only its own shard,
along its rail: with the ranks that have the same place in the other sites. So every value leaves a site once, however many ranks it has.
"""
import collections
import math

import torch
from torch import distributed

from .gradients import all_gather_numbers

# `site` is the first rank of the site, `index` the rank within it, and `size` the number of its ranks.
_Place = collections.namedtuple("_Place", ["rank", "site", "index", "size"])


def _flatten_and_pad(values, length):
    """Returns a flat copy with zeros at its end."""
    result = values.new_zeros(length)
    result[:values.numel()].view(values.shape).copy_(values)
    return result


def sites_of_shards(parameters):
    """Returns a Site for each group over which FSDP2 or tensor parallelism has sharded one of the parameters."""
    devices = {parameter.device_mesh.get_group(dimension): parameter.device for parameter in parameters
               for dimension, placement in enumerate(getattr(parameter, "placements", ())) if not placement.is_replicate()}
    return [Site(group, device) for group, device in devices.items()]


def is_rail(group, site_group):
    """Returns whether `group` connects this rank only with ranks outside its site."""
    return set(distributed.get_process_group_ranks(group)) & set(distributed.get_process_group_ranks(site_group)) == {distributed.get_rank()}


def own_shard(site, tensor):
    """Returns this rank's shard of a tensor, or the whole tensor if `site` is None."""
    return site.shard(tensor) if site else tensor


class Site:
    """The collectives inside a site. They use the backend that its group has for the device of the tensors."""

    def __init__(self, group, device):
        """`device` is that of the model."""
        self.group = group
        # Reading the result of a collective on a GPU makes the host wait for all earlier work there.
        self._device_for_agreement = "cpu" if any(each.type == "cpu" for each in group._device_types) else device

    def require_matching_rails(self, call, rail):
        """Raises ValueError in all sites unless each rail joins the ranks that have the same shard. All ranks call it together."""
        own = _Place(distributed.get_rank(), distributed.get_global_rank(self.group, 0), self.group.rank(), self.group.size())
        places = [_Place(*row) for row in all_gather_numbers(own, rail)]
        other = next((place for place in places if (place.index, place.size) != (own.index, own.size)), own)
        # Only some rails may be wrong, so the ranks of a site tell each other what they have found.
        sites = tuple(sorted(place.site for place in places))
        findings = all_gather_numbers([hash(sites), *own, *other], self.group, self._device_for_agreement)
        for _, *pair in findings:
            first, second = sorted([_Place(*pair[:len(own)]), _Place(*pair[len(own):])])
            if first.size != second.size:
                raise ValueError(f"{call}: the site of rank {first.rank} has {first.size} ranks, but that of rank {second.rank} has "
                                 f"{second.size}; all sites must have the same number of ranks")
            if first.index != second.index:
                raise ValueError(f"{call}: group= joins rank {first.rank}, which is rank {first.index} of its site, with rank {second.rank}, "
                                 f"which is rank {second.index} of its site; pass the ranks that have the same place in each site")
        if len({finding[0] for finding in findings}) > 1:
            raise ValueError(f"{call}: the ranks {distributed.get_process_group_ranks(self.group)} are a site, but their group= join "
                             "different sites; pass one rank of each site")

    def on_any_rank(self, flags):
        """Returns for each flag whether a rank of the site has set it."""
        found = torch.tensor(flags, dtype=torch.uint8, device=self._device_for_agreement)
        distributed.all_reduce(found, distributed.ReduceOp.MAX, self.group)
        return found.tolist()

    def _rows_per_shard(self, tensor):
        return math.ceil(len(torch.atleast_1d(tensor)) / self.group.size())

    def _padded_shard_size(self, tensor):
        """Collectives need equal parts, so a shard with fewer rows is padded to this many elements."""
        return self._rows_per_shard(tensor) * math.prod(tensor.shape[1:])

    def shard(self, tensor):
        """Returns a view of this rank's rows, as FSDP2 cuts them. The last ranks may get fewer, or none."""
        rows, rank = self._rows_per_shard(tensor), self.group.rank()
        return torch.atleast_1d(tensor.detach())[rank * rows:(rank + 1) * rows]

    def reduce_scatter(self, tensor):
        """Replaces this rank's shard by its mean over the site."""
        size = self._padded_shard_size(tensor)
        # Dividing first keeps the sum within the range of float16, as in DDP.
        whole = _flatten_and_pad(tensor.detach(), self.group.size() * size).div_(self.group.size())
        mean, shard = whole.new_empty(size), self.shard(tensor)
        distributed.reduce_scatter_tensor(mean, whole, group=self.group)
        shard.copy_(mean[:shard.numel()].view(shard.shape))

    def all_gather(self, tensor):
        """Replaces each shard by that of the rank to which it belongs."""
        shard = _flatten_and_pad(self.shard(tensor), self._padded_shard_size(tensor))
        whole = shard.new_empty(self.group.size() * len(shard))
        distributed.all_gather_into_tensor(whole, shard, group=self.group)
        tensor.detach().copy_(whole[:tensor.numel()].view(tensor.shape))
