"""Lightning with an exponential moving average of the weights, which it validates and returns."""

import os

import lightning.pytorch as lightning
import text
import torch
import tutti_torch  # new
from torch import nn


class NextCharacter(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(
            nn.Embedding(128, 32), nn.Flatten(), nn.Linear(7 * 32, 512), nn.GELU(), nn.Linear(512, 128)
        )

    def training_step(self, batch, _=None):
        windows = batch.unfold(1, 8, 1).flatten(0, 1)
        return nn.functional.cross_entropy(self.layers(windows[:, :-1]), windows[:, -1])

    def validation_step(self, batch, _):
        self.log("loss", self.training_step(batch), sync_dist=True)

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), 0.002)


lightning.seed_everything(0)
train, held_out = text.characters(64)
callbacks = [
    lightning.callbacks.WeightAveraging(avg_fn=torch.optim.swa_utils.get_ema_avg_fn(0.9)),
    lightning.callbacks.ModelCheckpoint("output", save_last=True),
]
callbacks.append(tutti_torch.lightning_callback("local:period=8:fragments=2:delay=2", "int4"))  # new
trainer = lightning.Trainer(
    accelerator="cpu",
    devices=1,
    num_nodes=4,
    strategy="ddp",
    max_epochs=6,
    callbacks=callbacks,
    logger=False,
    enable_progress_bar=False,
    enable_model_summary=False,
)
trainer.fit(
    module := NextCharacter(),
    torch.utils.data.DataLoader(train[: 17 * 16], 4),
    torch.utils.data.DataLoader(held_out, 4),
    ckpt_path="output/last.ckpt" if os.path.exists("output/last.ckpt") else None,
)
print(f"step {trainer.global_step}: loss {module.training_step(held_out).item()!r}")
torch.distributed.destroy_process_group()
