"""The Trainer of Hugging Face on tutti: torchrun --standalone --nproc-per-node 2 with_trainer.py"""

import task
import torch
import transformers

import tutti_torch

torch.distributed.init_process_group("tutti")
arguments = transformers.TrainingArguments(
    use_cpu=True, num_train_epochs=1, learning_rate=0.01, save_strategy="no"
)
model = task.Classifier()
trainer = transformers.Trainer(model, arguments, train_dataset=task.SAMPLES)
with task.report(model):
    trainer.train()
torch.distributed.destroy_process_group()
