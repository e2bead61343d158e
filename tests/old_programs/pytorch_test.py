"""The PyTorch examples of the last release, and the snippets on its pages, work with today's build."""

from pathlib import Path

import pytest
from programs import CONFIG

from old_programs.checkout import make_checkout, run_script
from old_programs.last_release import BLOCKS

pytestmark = [
    pytest.mark.long("old-programs"),
    pytest.mark.skipif(not CONFIG.torch_python, reason="needs a build with PyTorch"),
]

TORCHRUN = '"$PYTHON" -m torch.distributed.run --standalone --nproc-per-node'
HAS_LEARNED = r"grep -E 'weight is (1\.0|0\.9)'"
# How to run each example, whose path is in $example.
EXAMPLES = {
    "pytorch/ddp.py": f"{TORCHRUN} 2 $example",
    "pytorch/synchronize.py": f"{TORCHRUN} 2 $example | {HAS_LEARNED}",
    "pytorch/training_loop.py": rf"""{TORCHRUN} 2 $example saved 1
        {TORCHRUN} 2 $example saved 2 | grep -E 'epoch 1: .* (8[5-9]|9.)\..%'""",
    "pytorch/hsdp.py": f"{TORCHRUN} 4 $example saved 8",
    "pytorch/sites.py": f"{TORCHRUN} 2 $example",
    "pytorch/subnetworks.py": f"{TORCHRUN} 3 $example",
    "pytorch/elastic.py": f'for worker in 1 2; do "$PYTHON" $example store 2 & done | {HAS_LEARNED}',
    "pytorch/spot.py": 'for name in a b; do "$PYTHON" $example store $name.pt 400 & done | grep complete',
    "frameworks/with_accelerate.py": f"{TORCHRUN} 2 $example",
    "frameworks/with_lightning.py": '"$PYTHON" $example',
    "frameworks/with_trainer.py": f"{TORCHRUN} 2 $example",
}

# What the snippets take for granted.
PRELUDE = """
import torch, tutti_torch
from torch import distributed
distributed.init_process_group("tutti")
rank, group = distributed.get_rank(), distributed.group.WORLD
activations, loader = torch.ones(8), torch.randn(20, 4, 16)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(16, 2))
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 5)
loss_of = lambda batch: model(batch).square().mean()
evaluate = lambda model: model(loader[0]).mean()
def train():
    for batch in loader:
        optimizer.zero_grad()
        loss_of(batch).backward()
        optimizer.step()
"""
SNIPPETS = {"auto.py": "", "direct_call.py": "", "compress.py": "train()"}  # with the code that follows each


@pytest.mark.parametrize("example", EXAMPLES)
def test_example(example):
    make_checkout()
    run_script(f"example=examples/{example}\n{EXAMPLES[example]}")


@pytest.mark.parametrize("name", SNIPPETS)
def test_snippet(name):
    make_checkout()
    (snippet,) = (block.text for block in BLOCKS if (block.language, block.argument) == ("python", name))
    Path("snippet.py").write_text(
        f"{PRELUDE}{snippet}{SNIPPETS[name]}\ndistributed.destroy_process_group()\n"
    )
    run_script(f"{TORCHRUN} 2 snippet.py")
