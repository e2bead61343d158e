"""Lightning on tutti. It starts the second rank itself: python with_lightning.py"""

import lightning
import task
import torch
from lightning.pytorch.strategies import DDPStrategy

import tutti_torch


class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.model = task.Classifier()

    def training_step(self, batch, _):
        return self.model(**batch)["loss"]

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), 0.01)


strategy = DDPStrategy(process_group_backend="tutti")
trainer = lightning.Trainer(
    accelerator="cpu", devices=2, strategy=strategy, max_epochs=1, logger=False, enable_checkpointing=False
)
module = Module()
with task.report(module.model):
    trainer.fit(module, torch.utils.data.DataLoader(task.SAMPLES, batch_size=8))
