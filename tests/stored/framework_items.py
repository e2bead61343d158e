"""The checkpoints of the Trainer of Hugging Face and of Lightning, with tutti's callbacks.

The data of a step follow from its number, so that the outcomes do not depend on the frameworks' samplers.
"""

import shutil
from pathlib import Path

import torch
from frameworks_test import lightning, set_variables, transformers
from ranks import run_ranks

import tutti_torch
from stored.pytorch_items import loss_at, new_model, weights_of

UNUSED_SAMPLES = [{"unused": 0}] * 8  # four steps are an epoch of two ranks


class Recorder:
    """Computes the losses of one rank, and notes where the run has started."""

    def __init__(self, rank):
        set_variables(rank)
        self.rank, self.start = rank, None

    def loss(self, step, model):
        self.start = self.start or {"step": [step], "saved": weights_of(model)}
        return loss_at(step, self.rank, model)

    def outcome(self, model):
        return self.start | {"final": weights_of(model)}


def fit_trainer(item, saves):
    def body(rank):
        recorder = Recorder(rank)

        class Trainer(transformers.Trainer):
            def compute_loss(self, model, *_, **__):
                return recorder.loss(self.state.global_step, model)

        arguments = transformers.TrainingArguments(
            "run",
            use_cpu=True,
            disable_tqdm=True,
            report_to=[],
            remove_unused_columns=False,
            per_device_train_batch_size=1,
            learning_rate=0.002,
            max_steps=item.until,
            save_strategy="steps" if saves else "no",
            save_steps=item.at,
        )
        callbacks = [tutti_torch.trainer_callback(item.setting)]
        trainer = Trainer(new_model(), arguments, train_dataset=UNUSED_SAMPLES, callbacks=callbacks)
        trainer.train(None if saves else f"run/checkpoint-{item.at}")
        return recorder.outcome(trainer.model)

    return run_ranks(2, body)[0]


def write_huggingface(item):
    fit_trainer(item, saves=True)
    shutil.rmtree(f"run/checkpoint-{item.until}")
    Path(f"run/checkpoint-{item.at}/training_args.bin").unlink()  # the Trainer does not read it


def read_huggingface(item):
    return fit_trainer(item, saves=False)


def fit_lightning(item, saves):
    def body(rank):
        recorder = Recorder(rank)

        class Module(lightning.LightningModule):
            def __init__(self):
                super().__init__()
                self.model = new_model()

            def training_step(self, *_):
                return recorder.loss(self.global_step, self.model)

            def configure_optimizers(self):
                return torch.optim.AdamW(self.parameters(), 0.002)

            def on_train_epoch_end(self):  # ModelCheckpoint would store an absolute path
                if saves and self.global_step == item.at:
                    self.trainer.save_checkpoint("run.ckpt")

        module = Module()
        lightning.Trainer(
            accelerator="cpu",
            devices=2,
            strategy=lightning.strategies.DDPStrategy(process_group_backend="tutti"),
            max_steps=item.until,
            logger=False,
            enable_progress_bar=False,
            enable_model_summary=False,
            enable_checkpointing=False,
            callbacks=[tutti_torch.lightning_callback(item.setting)],
        ).fit(module, torch.utils.data.DataLoader(UNUSED_SAMPLES), ckpt_path=None if saves else "run.ckpt")
        return recorder.outcome(module)

    return run_ranks(2, body)[0]


def write_lightning(item):
    fit_lightning(item, saves=True)


def read_lightning(item):
    return fit_lightning(item, saves=False)
