import sys

import torch
import tutti_torch

model = torch.nn.Linear(16, 1)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
members = tutti_torch.Membership(sys.argv[1], min_ranks=2)  # new
sync = tutti_torch.synchronize(model, optimizer, "local:period=16:fragments=2:delay=3", codec="int4", across=members)  # new
while sync.step < 2000:  # the step of the run, so a newcomer starts where the others are
    x = torch.randn(32, 16)
    optimizer.zero_grad()
    (model(x) - x[:, :1]).square().mean().backward()
    optimizer.step()
sync.finish()  # new
print(f"rank {members.rank} of {members.size}: the first weight is {model.weight[0, 0]:.2f}")
