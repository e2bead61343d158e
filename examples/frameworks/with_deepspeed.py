"""DeepSpeed's ZeRO on tutti: torchrun --standalone --nproc-per-node 2 with_deepspeed.py --stage 3"""

import argparse

import deepspeed
import task
import torch

import tutti_torch

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--stage", type=int, choices=(1, 2, 3), default=1, help="the stage of ZeRO")
stage = parser.parse_args().stage

# DeepSpeed would otherwise compile an allreduce of its own at the first start, which only inference uses.
deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False
deepspeed.init_distributed(dist_backend="tutti")
model = task.Classifier()
# The default buckets take gigabytes.
# Without the threshold of 0, stage 3 would not partition parameters as small as these.
zero = {
    "stage": stage,
    "reduce_bucket_size": 1000,
    "allgather_bucket_size": 1000,
    "stage3_param_persistence_threshold": 0,
}
engine, *_ = deepspeed.initialize(
    model=model,
    optimizer=torch.optim.AdamW(model.parameters(), 0.01),
    config={"train_micro_batch_size_per_gpu": 8, "zero_optimization": zero},
)
with task.report(engine):
    for batch in task.own_batches(engine.global_rank, engine.world_size):
        engine.backward(engine(**batch)["loss"])
        engine.step()
torch.distributed.destroy_process_group()
