import os
import sys

import torch
import tutti_torch

model = torch.nn.Linear(16, 1)
if "RANK" in os.environ:  # under torchrun, the whole job is one worker; FSDP2 works too
    torch.distributed.init_process_group("tutti")
    model = torch.nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
members = tutti_torch.Membership(sys.argv[1], min_ranks=int(sys.argv[2]))  # new
method = "local:period=16:fragments=2:delay=3+int4"  # new
with tutti_torch.synchronize(model, optimizer, method, across=members) as sync:  # new
    while sync.step < 2000:  # the step of the run, so a joining worker starts where the others are
        x = torch.randn(32, 16)
        optimizer.zero_grad()
        (model(x) - x[:, :1]).square().mean().backward()
        optimizer.step()
print(f"worker {members.rank} of {members.size}: the first weight is {next(model.parameters())[0, 0]:.2f}")
