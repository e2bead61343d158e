"""Trains on the digits in several processes, for speed.py and for the tests of the PyTorch backend.

judge() checks one of these ways to train:
  ddp, fsdp2   after 20 steps, the parameters must be those of one process
  ddp:CODEC    after 200 steps, the parameters must be equal on all ranks, and the loss at most 2 % above
               that without a codec. This holds for ddp:int8, ddp:powersgd and
               ddp:topk:density=0.1. With its default density of 0.01, topk sends a value about every 100
               steps, which is too seldom for so few steps
  dtensor      products of matrices that are divided over the ranks must be right, and other divisions must
               change nothing
"""

import torch
from torch import distributed, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor, Shard, distribute_tensor
from torch.nn.parallel import DistributedDataParallel

import tutti_torch

from torch_models import average_of_ones, make_model, read_samples


class Training:
    """Training of a model in one of the ways above, or `alone`: each rank then computes what all ranks
    compute together.

    The options are those of DistributedDataParallel.
    """

    def __init__(self, way, shapes=((64, 64), (10, 64)), samples=None, batch=0, **options):
        torch.manual_seed(1)
        self.images, self.labels = samples or read_samples()[0]
        self.part = (
            slice(None)
            if way == "alone"
            else slice(distributed.get_rank(), None, distributed.get_world_size())
        )
        self.batch = batch or 32 * distributed.get_world_size()
        self.model, self.compression, self.steps, self.divisor = make_model(shapes), None, 0, 1
        name, _, codec = way.partition(":")
        if name == "fsdp2":
            fully_shard(self.model)
            self.divisor = average_of_ones()
        elif name == "ddp":
            self.model = DistributedDataParallel(self.model, **options)
            if codec:
                self.compression = tutti_torch.compress(self.model, codec)
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.1)

    def step(self):
        """Takes a step with the part of this rank in the next batch."""
        batch = torch.randint(
            len(self.labels), (self.batch,), generator=torch.Generator().manual_seed(self.steps)
        )[self.part]
        self.steps += 1
        self.optimizer.zero_grad()
        loss = nn.functional.cross_entropy(self.model(self.images[batch]), self.labels[batch])
        (loss / self.divisor).backward()
        self.optimizer.step()

    def parameters(self):
        """Returns all parameters as one tensor."""
        whole = [
            value.full_tensor() if isinstance(value, DTensor) else value for value in self.model.parameters()
        ]
        return nn.utils.parameters_to_vector(whole).detach()

    def loss(self):
        """Returns the loss of all samples."""
        with torch.no_grad():
            return nn.functional.cross_entropy(self.model(self.images), self.labels).item()


def difference_from_one_process(way):
    """Returns the greatest difference of a parameter after 20 steps."""
    together, alone = Training(way), Training("alone")
    for _ in range(20):
        together.step()
        alone.step()
    return (together.parameters() - alone.parameters()).abs().max().item()


def equal_on_all_ranks(tensor):
    tensors = [torch.empty_like(tensor) for _ in range(distributed.get_world_size())]
    distributed.all_gather(tensors, tensor)
    return all(torch.equal(tensor, other) for other in tensors)


def compressed_losses(way):
    """Returns the losses after 200 steps with a codec and without, and whether all ranks have the
    same parameters."""
    coded, exact = Training(way), Training("ddp")
    for _ in range(200):
        coded.step()
        exact.step()
    return coded.loss(), exact.loss(), equal_on_all_ranks(coded.parameters())


def check_tensors():
    """Multiplies two matrices that are divided over the ranks, and divides one in another way."""
    mesh = init_device_mesh("cpu", (distributed.get_world_size(),))
    torch.manual_seed(1)
    a, b = torch.randn(12, 24), torch.randn(24, 18)
    product = distribute_tensor(a, mesh, [Shard(1)]) @ distribute_tensor(b, mesh, [Shard(0)])
    difference = (product.full_tensor() - a @ b).abs().max().item()
    exact = torch.equal(
        distribute_tensor(a, mesh, [Shard(0)]).redistribute(mesh, [Shard(1)]).full_tensor(), a
    )
    return difference, exact


def judge(way):
    """Returns whether the result is good enough, and a text about it."""
    if way == "dtensor":
        difference, exact = check_tensors()
        return (
            difference < 1e-4 and exact,
            f"products differ by {difference:.1e}, redistributions are {'exact' if exact else 'WRONG'}",
        )
    if ":" in way:
        coded, exact, equal = compressed_losses(way)
        return equal and coded < 1.02 * exact, (
            f"loss after 200 steps {coded:.4f}, without codec {exact:.4f} ({coded / exact - 1:+.1%}), "
            f"{'equal' if equal else 'DIFFERENT'} parameters on all ranks"
        )
    difference = difference_from_one_process(way)
    return (
        difference < 1e-5,
        f"after 20 steps, parameters differ by {difference:.1e} from those of one process",
    )
