#!/usr/bin/env python3
"""Measures what spot instances cost in held-out loss.

Three workers fine-tune a pretrained encoder with LoRA under the Hugging Face Trainer, to tell the files of
Debian's package `fortunes` apart. The workers receive preemption notices or are killed, and are replaced by
nodes with empty disks. Once, all workers are preempted together. The baselines are an undisturbed run with as
many samples, and one worker alone. It needs `scripts/setup --frameworks` and a model hub.
"""

import argparse
import json
import os
import random
import signal
import subprocess
import sys
import time
from pathlib import Path

from measuring.datasets import installed
from tutti_report.command_line import BUILD

PERIOD = 8
METHOD = f"local:period={PERIOD}+int4"
BATCH = 4
HELD_OUT = 1000
# At which fraction of the run which members get which signal. Only after a notice to all do disks survive.
EVENTS = [
    (0.1, [0], signal.SIGTERM),
    (0.2, [1], signal.SIGKILL),
    (0.3, [2], signal.SIGTERM),
    (0.4, [0, 1], signal.SIGKILL),
    (0.55, [0, 1, 2], signal.SIGTERM),
    (0.7, [2], signal.SIGKILL),
    (0.8, [0], signal.SIGTERM),
]


def read_samples(tokenizer):
    files = sorted(each for each in installed("fortunes").iterdir() if not each.suffix)
    samples = [
        {**tokenizer(text, truncation=True, max_length=24), "labels": label}
        for label, file in enumerate(files)
        for text in file.read_text(errors="replace").split("\n%\n")
        if text.strip()
    ]
    random.Random(0).shuffle(samples)
    return samples, len(files)


def train_member(options):
    """Appends a line for each step to the file `steps` of the run, and writes `loss` at the end."""
    import peft
    import transformers
    import tutti_torch

    class Recorder(transformers.TrainerCallback):
        due = 0.0

        def on_step_end(self, args, state, control, **_):
            with open(options.output / "steps", "a") as file:
                print(os.getpid(), state.global_step, callback.sync.statistics()["exchanges"], file=file)
            time.sleep(max(0, self.due - time.monotonic()))
            self.due = time.monotonic() + 60 * options.minutes / options.steps

    transformers.set_seed(0)
    tokenizer = transformers.AutoTokenizer.from_pretrained(options.model)
    samples, classes = read_samples(tokenizer)
    model = transformers.AutoModelForSequenceClassification.from_pretrained(options.model, num_labels=classes)
    members = tutti_torch.Membership(options.output / "store", expected_ranks=3)
    callback = tutti_torch.trainer_callback(METHOD, across=members)
    settings = transformers.TrainingArguments(
        options.disk,
        max_steps=options.steps,
        per_device_train_batch_size=BATCH,
        learning_rate=2e-3,
        save_steps=100,
        enable_jit_checkpoint=True,
        disable_tqdm=True,
        report_to=[],
    )
    trainer = transformers.Trainer(
        peft.get_peft_model(model, peft.LoraConfig(task_type="SEQ_CLS", r=16)),
        settings,
        data_collator=transformers.DataCollatorWithPadding(tokenizer),
        train_dataset=samples[HELD_OUT:],
        callbacks=[callback, Recorder()],
    )
    trainer.train(tutti_torch.last_checkpoint(options.disk))
    if trainer.state.global_step >= options.steps and members.rank == 0:
        (options.output / "loss").write_text(str(trainer.evaluate(samples[:HELD_OUT])["eval_loss"]))


def read_steps(folder):
    """Returns the process, the step of the run, and its count of exchanges, for each step of each member."""
    return [tuple(map(int, line.split())) for line in (folder / "steps").read_text().split("\n")[:-1]]


def count_exchanges(records):
    """Counts the periods after which some member has seen the number of exchanges rise."""
    counts = {}
    periods = set()
    for process, step, exchanges in records:
        if exchanges > counts.get(process, exchanges):
            periods.add(step // PERIOD)
        counts[process] = exchanges
    return len(periods)


def run(options, name, count, steps, events=()):
    """Prints a line about the run, and returns the number of its samples."""
    folder = options.output / name
    folder.mkdir(parents=True)
    (folder / "steps").touch()
    disks = [folder / f"disk-{number}" for number in range(count)]

    def start(disk):
        command = [sys.executable, __file__, folder, "--disk", disk, "--model", options.model]
        command += ["--steps", str(steps), "--minutes", str(options.minutes if events else 0)]
        with open(f"{disk}.log", "a") as log:
            return subprocess.Popen(
                command, stdout=log, stderr=log, env=os.environ | {"OMP_NUM_THREADS": "1"}
            )

    began = time.monotonic()
    members = [start(disk) for disk in disks]
    try:
        for fraction, numbers, sent in events:
            while max((step for _, step, _ in read_steps(folder)), default=0) < fraction * steps:
                if any(each.poll() is not None for each in members):
                    sys.exit(f"a worker has ended early; see the logs in {folder}")
                time.sleep(0.5)
            sent_at = time.monotonic()
            for number in numbers:
                members[number].send_signal(sent)
            statuses = [members[number].wait() for number in numbers]
            seconds = time.monotonic() - sent_at
            print(f"{sent.name} to {numbers}: statuses {statuses} after {seconds:.1f} s", flush=True)
            for number in numbers:
                if len(numbers) < count:
                    disks[number] = folder / f"disk-{number}-{fraction}"
                members[number] = start(disks[number])
        if any(each.wait() != 0 for each in members):
            sys.exit(f"a worker has failed; see the logs in {folder}")
    finally:
        for each in members:
            each.kill()
    records = read_steps(folder)
    status = json.loads(subprocess.check_output([BUILD / "tutti", "status", folder / "store", "--json"]))
    print(
        f"{name}: {status['state']} after {status['step']} steps and {time.monotonic() - began:.0f} s; "
        f"{BATCH * len(records)} samples, {count_exchanges(records)} of {steps // PERIOD} exchanges, "
        f"held-out loss {float((folder / 'loss').read_text()):.3f}",
        flush=True,
    )
    return BATCH * len(records)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("output", type=Path, help="a new directory for stores, disks and logs")
    parser.add_argument("--model", default="sentence-transformers/all-MiniLM-L6-v2")
    parser.add_argument("--steps", type=int, default=800)
    parser.add_argument("--minutes", type=float, default=20, help="the disturbed run is slowed to this")
    parser.add_argument("--disk", help=argparse.SUPPRESS)  # makes this process a member
    options = parser.parse_args()
    if options.disk:
        train_member(options)
        return
    samples = run(options, "spot", 3, options.steps, EVENTS)
    run(options, "undisturbed", 3, PERIOD * round(samples / (3 * BATCH * PERIOD)))
    run(options, "alone", 1, options.steps)


if __name__ == "__main__":
    main()
