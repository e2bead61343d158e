"""Accelerate on tutti: torchrun --standalone --nproc-per-node 2 with_accelerate.py"""

import accelerate
import task
import torch

import tutti_torch

torch.distributed.init_process_group("tutti")
accelerator = accelerate.Accelerator(cpu=True)
model = task.Classifier()
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
loader = torch.utils.data.DataLoader(task.SAMPLES, batch_size=8)
model, optimizer, loader = accelerator.prepare(model, optimizer, loader)
with task.report(model):
    for batch in loader:
        optimizer.zero_grad()
        accelerator.backward(model(**batch)["loss"])
        optimizer.step()
accelerator.end_training()
