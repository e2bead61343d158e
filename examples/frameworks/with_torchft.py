"""torchft's DiLoCo on tutti.

Start a lighthouse, and then each replica with its number:

    torchft_lighthouse --min_replicas 2 &
    export TORCHFT_LIGHTHOUSE=http://localhost:29510
    torchrun --master-port 29600 with_torchft.py 0 &
    torchrun --master-port 29601 with_torchft.py 1
"""

import sys

import task
import torch
import torchft
from torchft.local_sgd import DiLoCo

from tutti_torch.torchft import ProcessGroupTutti

replica = int(sys.argv[1])
model = task.Classifier()
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
outer_optimizer = torch.optim.SGD(model.parameters(), 0.7, momentum=0.9, nesterov=True)


def state_dict():
    return {"model": model.state_dict(), "optimizer": optimizer.state_dict()}


def load_state_dict(state):
    model.load_state_dict(state["model"])
    optimizer.load_state_dict(state["optimizer"])


group = ProcessGroupTutti()
manager = torchft.Manager(
    group, load_state_dict, state_dict, min_replica_size=2, use_async_quorum=False, replica_id=str(replica)
)
with task.report(model), DiLoCo(manager, [model], optimizer, outer_optimizer, sync_every=2, pin_memory=False):
    for batch in task.own_batches(replica, 2):
        optimizer.zero_grad()
        model(**batch)["loss"].backward()
        optimizer.step()
manager.shutdown()
