"""Trains a small transformer on the characters of a text, and prints the held-out loss and the bytes of each setting.

    torchrun --standalone --nproc-per-node 2 convergence.py shakespeare.txt --steps 4000 --seeds 1,2,3 bsp local:period=16+int4

A setting is a method of synchronize() with an optional +CODEC; bsp has the bits of DDP. With --sleep, steps sleep instead of computing,
which shows the share of time left for computing behind TUTTI_EMULATE_LINK, or beside a slow rank.
"""
import argparse
import gzip
import itertools
import math
import os
import time

import torch
from torch import distributed, nn
from torch.nn import functional

import tutti_torch

CONTEXT = 32


class Block(nn.Module):
    def __init__(self, width):
        super().__init__()
        self.norm, self.qkv, self.out = nn.LayerNorm(width), nn.Linear(width, 3 * width), nn.Linear(width, width)
        self.mlp = nn.Sequential(nn.LayerNorm(width), nn.Linear(width, 4 * width), nn.ReLU(), nn.Linear(4 * width, width))

    def forward(self, x):
        q, k, v = self.qkv(self.norm(x)).view(len(x), CONTEXT, 3, 4, -1).permute(2, 0, 3, 1, 4)
        x = x + self.out(functional.scaled_dot_product_attention(q, k, v, is_causal=True).transpose(1, 2).flatten(2))
        return x + self.mlp(x)


class Transformer(nn.Module):
    def __init__(self, letters, width, layers):
        super().__init__()
        self.letters, self.places = nn.Embedding(letters, width), nn.Parameter(0.02 * torch.randn(CONTEXT, width))
        nn.init.normal_(self.letters.weight, std=0.02)
        self.layers = nn.Sequential(*(Block(width) for _ in range(layers)), nn.LayerNorm(width), nn.Linear(width, letters))

    def forward(self, rows):
        return functional.cross_entropy(self.layers(self.letters(rows[:, :-1]) + self.places).flatten(0, 1), rows[:, 1:].flatten())


def train(options, setting, seed, text, held_out):
    torch.manual_seed(seed)
    model = plain = Transformer(int(text.max()) + 1, options.width, options.layers)
    if setting == "bsp" and not options.sleep:  # so that clipping sees the average
        model = nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.AdamW(model.parameters(), options.lr, betas=(0.9, 0.95), weight_decay=0.1, fused=True)
    schedule = torch.optim.lr_scheduler.LambdaLR(
        optimizer, lambda step: min((step + 1) / 32, 0.5 + 0.5 * math.cos(math.pi * step / options.steps)))
    sync = tutti_torch.synchronize(model, optimizer, *setting.split("+"), steps=options.steps, scheduler=schedule, seed=seed)
    random = torch.Generator().manual_seed(1000 * seed + distributed.get_rank())
    sleep = options.sleep and options.sleep[distributed.get_rank() % len(options.sleep)]
    distributed.barrier()
    begin, sent = time.perf_counter(), sync.statistics()["sent_bytes"]
    for _ in sync.batches(itertools.count(), until=options.steps):
        optimizer.zero_grad()
        if sleep:
            time.sleep(sleep)
            for parameter in model.parameters():
                parameter.grad = torch.ones_like(parameter)
        else:
            model(text[torch.randint(len(text) - CONTEXT, (options.batch, 1), generator=random) + torch.arange(CONTEXT + 1)]).backward()
            nn.utils.clip_grad_norm_(model.parameters(), 1.0, foreach=True)
        optimizer.step()
    sync.finish()
    seconds, statistics = time.perf_counter() - begin, sync.statistics()
    if distributed.get_rank() == 0:
        with torch.no_grad():
            loss = sum(plain(rows).item() for rows in held_out.split(128)) / len(held_out.split(128))
        print(f"| {setting} | {options.lr} | {seed} | {loss:.4f} | {(statistics['sent_bytes'] - sent) / 1e6:.3f} | {seconds:.1f} "
              f"| {1 - statistics['seconds'] / seconds:.1%} |", flush=True)


def main():
    def numbers(kind):
        return lambda text: [kind(word) for word in text.split(",")]

    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("text")
    parser.add_argument("settings", nargs="+")
    parser.add_argument("--steps", type=int, default=512)
    parser.add_argument("--seeds", type=numbers(int), default=[1])
    parser.add_argument("--lr", type=float, default=6e-3)
    parser.add_argument("--width", type=int, default=64)
    parser.add_argument("--layers", type=int, default=2)
    parser.add_argument("--batch", type=int, default=16, help="sequences for each rank and step")
    parser.add_argument("--sleep", type=numbers(float), help="seconds of a step on each rank, such as 0.02,0.02,0.02,0.1")
    options = parser.parse_intermixed_args()
    os.environ["TUTTI_SHM"] = "off"  # only messages are counted
    torch.set_num_threads(1)
    distributed.init_process_group("tutti")
    with (gzip.open if options.text.endswith(".gz") else open)(options.text, "rb") as file:
        text = torch.frombuffer(bytearray(file.read()), dtype=torch.uint8).unique(return_inverse=True)[1]
    cut = len(text) * 9 // 10
    if distributed.get_rank() == 0:
        print("| setting | rate | seed | held-out loss | MB sent | seconds | computing |\n" + "|---" * 7 + "|")
    for setting, seed in itertools.product(options.settings, options.seeds):
        train(options, setting, seed, text[:cut], text[cut:].unfold(0, CONTEXT + 1, 3 * CONTEXT)[:1024])
    distributed.destroy_process_group()


if __name__ == "__main__":
    main()
