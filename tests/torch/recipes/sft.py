"""TRL's SFTTrainer with LoRA on a pretrained model."""

import os

import datasets
import peft
import text
import torch
import transformers
import trl
import tutti_torch  # new

torch.distributed.init_process_group("gloo")
transformers.set_seed(0)
train, held_out = (datasets.Dataset.from_dict({"text": strings[:400]}) for strings in text.pieces(120))
arguments = trl.SFTConfig(
    "output",
    max_steps=48,
    per_device_train_batch_size=1,
    learning_rate=0.002,
    max_length=32,
    eval_strategy="steps",
    eval_steps=16,
    save_steps=17,
    logging_steps=16,
    use_cpu=True,
    bf16=False,
    gradient_checkpointing=False,
    report_to=[],
    disable_tqdm=True,
    loss_type="nll",
)
trainer = trl.SFTTrainer(
    "distilbert/distilgpt2",
    arguments,
    train_dataset=train,
    eval_dataset=held_out,
    peft_config=peft.LoraConfig(r=8, task_type="CAUSAL_LM", fan_in_fan_out=True),
)
trainer.add_callback(tutti_torch.trainer_callback("local:period=8:fragments=2:delay=2", "int4"))  # new
trainer.train(os.path.exists("output/checkpoint-17"))
print(f"step {trainer.state.global_step}: loss {trainer.evaluate()['eval_loss']!r}")
torch.distributed.destroy_process_group()
