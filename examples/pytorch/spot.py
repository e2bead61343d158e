import os
import signal
import sys
import threading

import torch
import tutti_torch

store, checkpoint, steps = sys.argv[1], sys.argv[2], int(sys.argv[3])
notice = threading.Event()
signal.signal(signal.SIGTERM, lambda *_: notice.set())


def endless_batches():
    generator = torch.Generator()
    generator.seed()  # different data on each worker, and after each restart
    while True:
        yield torch.randn(32, 16, generator=generator)


def leave_after_notice(has_too_few):
    if notice.is_set():
        sync.leave()  # ends the wait for other workers, and sets sync.is_stopped


model = torch.nn.Linear(16, 1)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
members = tutti_torch.Membership(store, expected_ranks=2, on_wait=leave_after_notice)
# pace=on suits workers with similar data. Without it, a slow worker takes every step.
with tutti_torch.synchronize(model, optimizer, "auto:pace=on", across=members, steps=steps) as sync:
    parts = [model, optimizer, sync]
    if os.path.exists(checkpoint):  # needed only if no worker is left
        for part, state in zip(parts, torch.load(checkpoint)):
            part.load_state_dict(state)
    print(f"joined at step {sync.step}", flush=True)
    batches = endless_batches()
    while sync.step < steps and not sync.is_stopped:
        for x in sync.batches(batches, until=min(sync.step + 200, steps)):  # a slow worker skips steps
            optimizer.zero_grad()
            (model(x) - x[:, :1]).square().mean().backward()
            optimizer.step()
            if notice.is_set():
                break
        with open(f"{checkpoint}.new", "wb") as file:
            torch.save([part.state_dict() for part in parts], file)
            os.fsync(file)  # the instance may lose power
        os.replace(f"{checkpoint}.new", checkpoint)  # a kill never leaves half a file
        if notice.is_set():
            sync.leave()  # finish() would wait for the end of the run
            sys.exit(75)
if sync.step < steps:
    sys.exit(75)
print(f"complete: the first weight is {model.weight[0, 0]:.2f}")
