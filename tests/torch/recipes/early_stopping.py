"""The Hugging Face Trainer, which overfits a few samples, stops early, and loads its best model."""

import os

import text
import torch
import transformers
import tutti_torch  # new

torch.distributed.init_process_group("gloo")
transformers.set_seed(0)
train, held_out = ([{"input_ids": row, "labels": row} for row in rows[:48]] for rows in text.characters(32))
config = transformers.LlamaConfig(
    vocab_size=128, hidden_size=64, intermediate_size=256, num_hidden_layers=2, num_attention_heads=4
)
arguments = transformers.TrainingArguments(
    "output",
    max_steps=400,
    per_device_train_batch_size=4,
    learning_rate=0.003,
    eval_strategy="steps",
    eval_steps=17,
    save_steps=17,
    load_best_model_at_end=True,
    use_cpu=True,
    report_to=[],
    disable_tqdm=True,
)
trainer = transformers.Trainer(
    transformers.LlamaForCausalLM(config),
    arguments,
    train_dataset=train,
    eval_dataset=held_out,
    callbacks=[transformers.EarlyStoppingCallback(2)],
)
trainer.add_callback(tutti_torch.trainer_callback("local:period=8:fragments=2:delay=2", "int4"))  # new
trainer.train(os.path.exists("output/checkpoint-17"))
loss = trainer.evaluate()["eval_loss"]
assert loss == trainer.state.best_metric and trainer.state.global_step < 400
print(f"step {trainer.state.global_step}: loss {loss!r}")
torch.distributed.destroy_process_group()
