"""Fine-tunes a pretrained language model on a text file, on several nodes connected by a slow network.

Start the program on each node, with that node's number as --node-rank:

    torchrun --nnodes 2 --node-rank 0 --master-addr HOST0 examples/pytorch/finetune.py book.txt

For elastic training, in which nodes may fail or join, start it without torchrun. Give all nodes the same
store, which is a shared directory or an etcd address:

    python examples/pytorch/finetune.py book.txt --store etcd://HOST:2379/run1 --hosts 3

With etcd, nodes that do not share a home directory need a copy of the first node's ~/.config/tutti/secret.
Each node needs the text file, and the packages tutti_torch, transformers and accelerate. --model takes a name
or a directory, and the result is written to --output. To resume an interrupted run, repeat the command.
"""

import argparse
import os
import sys

import torch
import transformers

import tutti_torch

parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
parser.add_argument("text", help="a text file in UTF-8")
parser.add_argument("--model", default="distilbert/distilgpt2")
parser.add_argument(
    "--method",
    # scale-rate=on raises Adam's learning rate in a short run, which suits a cautious learning rate.
    default="local:period=16:fragments=4:delay=4:scale-rate=on",
    help="see docs/reference/methods.md",
)
parser.add_argument("--codec", default="int4")
parser.add_argument("--steps", type=int, default=64)
parser.add_argument("--length", type=int, default=128, help="tokens of a sequence")
parser.add_argument("--batch", type=int, default=1, help="sequences for each rank and step")
parser.add_argument("--lr", type=float, default=1e-4)
parser.add_argument("--save-steps", type=int, default=500)
parser.add_argument("--output", default="finetuned")
parser.add_argument("--store", help="makes the run elastic; see docs/guides/fault-tolerance.md")
parser.add_argument("--hosts", type=int, default=1, help="with --store: the processes that start together")
parser.add_argument(
    "--seed", type=int, default=42, help="of the order of the data, unless there is a --store"
)
options = parser.parse_args()

try:
    with open(options.text, encoding="utf-8") as file:
        text = file.read()
except (OSError, UnicodeDecodeError) as error:
    parser.error(f"cannot read {options.text}: {error}")
tokenizer = transformers.AutoTokenizer.from_pretrained(options.model)
sequences = torch.tensor(tokenizer(text, verbose=False).input_ids).split(options.length)[:-1]
if len(sequences) < 10:
    parser.error(f"{options.text} has {len(sequences)} sequences of {options.length} tokens; it needs 10")
samples = [{"input_ids": tokens, "labels": tokens} for tokens in sequences]
held_out = min(len(samples) // 10, 16)

members = tutti_torch.Membership(options.store, expected_ranks=options.hosts) if options.store else None
if "RANK" in os.environ and not members:
    torch.distributed.init_process_group("cpu:tutti,cuda:nccl" if torch.cuda.is_available() else "tutti")
callback = tutti_torch.trainer_callback(options.method, options.codec, across=members)
checkpoint = tutti_torch.last_checkpoint(options.output)
step = int(checkpoint.rpartition("-")[2]) if checkpoint else 0
if torch.distributed.is_initialized():  # after a kill, some nodes may not have completed the last checkpoint
    steps = torch.zeros(torch.distributed.get_world_size(), dtype=torch.int64)
    torch.distributed.all_gather_into_tensor(steps, torch.tensor([step]))
    if steps.max() - steps.min() > options.save_steps:
        sys.exit(f"the ranks have checkpoints of the steps {steps.tolist()}; copy the newest to all nodes")
    if step > steps.min():
        step = int(steps.min())
        checkpoint = os.path.join(options.output, f"checkpoint-{step}") if step else None
is_complete = step >= options.steps  # the Trainer would take one more step if it resumed a complete run
model = transformers.AutoModelForCausalLM.from_pretrained(checkpoint if is_complete else options.model)
# Despite save_on_each_node, only rank 0 would write the result. The callback fixes that only during train().
model.should_save_on_this_rank = bool
trainer = transformers.Trainer(
    model,
    transformers.TrainingArguments(
        options.output,
        max_steps=options.steps,
        per_device_train_batch_size=options.batch,
        per_device_eval_batch_size=options.batch,
        learning_rate=options.lr,
        logging_steps=16,
        save_steps=options.save_steps,
        save_total_limit=2,
        save_on_each_node=True,
        enable_jit_checkpoint=bool(members),  # after SIGTERM, save and leave the run
        seed=options.seed,
        use_cpu=not torch.cuda.is_available(),
        report_to=[],
    ),
    train_dataset=samples[:-held_out],
    eval_dataset=samples[-held_out:],
    processing_class=tokenizer,
    data_collator=transformers.default_data_collator,
    callbacks=[callback],
)

before = trainer.evaluate()["eval_loss"]
if not is_complete:
    trainer.train(checkpoint)
    if trainer.state.global_step < options.steps:
        print(f"stopped after step {trainer.state.global_step}; to continue, repeat the command")
        sys.exit(75)
after = trainer.evaluate()["eval_loss"]
trainer.save_model()
if trainer.is_world_process_zero():
    print(f"held-out loss: {before:.3f} before, {after:.3f} after; the model is in {options.output}")
    if callback.sync:
        print(f"this rank has sent {callback.sync.statistics()['sent_bytes'] / 1e6:.0f} MB")
if torch.distributed.is_initialized():
    torch.distributed.destroy_process_group()
