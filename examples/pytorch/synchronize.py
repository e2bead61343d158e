import torch
import tutti_torch

torch.distributed.init_process_group("tutti")
model = torch.nn.Linear(16, 2)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
sync = tutti_torch.synchronize(model, optimizer, "local:period=4", codec="int4")  # new
for x in torch.randn(400, 32, 16):  # ranks may have different numbers of batches
    optimizer.zero_grad()
    (model(x) - x[:, :2]).square().mean().backward()
    optimizer.step()
sync.finish()  # new
print(f"the first weight is {model.weight[0, 0]:.2f}")
torch.distributed.destroy_process_group()
