"""torchtitan's debug model with HSDP on 2 × 2 ranks, with its own trainer, validator and checkpointer."""

import collections
import json
import os
import types

import text
import tokenizers
import torch
import torchtitan.tools.utils as utils
import tutti_torch


def run_on_cpus():
    def nothing(*_, **__):
        return 0

    utils.device_type, utils.get_local_device = "cpu", lambda: torch.device("cpu")
    utils.device_module = types.SimpleNamespace(
        set_device=nothing,
        current_device=nothing,
        reset_peak_memory_stats=nothing,
        empty_cache=nothing,
        synchronize=nothing,
        get_device_name=lambda _: "cpu",
        get_device_properties=lambda *_: types.SimpleNamespace(total_memory=1),
        memory_stats=lambda _: collections.defaultdict(int),
    )
    from torchtitan.distributed import utils as distributed_utils
    from torchtitan.models.common import attention, decoder

    distributed_utils.set_pg_timeouts = nothing
    decoder.Decoder.get_attention_masks = lambda *_, **__: None  # FlexAttention has no backward pass on CPUs
    attention.FlexAttention.forward = lambda self, q_BLNH, k_BLNH, v_BLNH, **_: (
        torch.nn.functional.scaled_dot_product_attention(
            *(each.transpose(1, 2) for each in (q_BLNH, k_BLNH, v_BLNH)), is_causal=True
        ).transpose(1, 2)
    )


def write_data(folder):
    for name, strings in zip(("train", "validation"), text.pieces(200)):
        os.makedirs(f"{folder}/{name}", exist_ok=True)
        with open(f"{folder}/{name}/train.json", "w") as file:
            file.writelines(json.dumps({"text": each}) + "\n" for each in strings)
    tokens = ["<s>", "</s>", *map(chr, range(32, 127))]
    tokenizers.Tokenizer(
        tokenizers.models.BPE({each: number for number, each in enumerate(tokens)}, [])
    ).save(f"{folder}/tokenizer.json")
    with open(f"{folder}/tokenizer_config.json", "w") as file:
        json.dump({"bos_token": "<s>", "eos_token": "</s>"}, file)


run_on_cpus()
import torchtitan.trainer  # noqa: E402
from torchtitan.models.llama3.config_registry import llama3_debugmodel  # noqa: E402

torch.distributed.init_process_group("tutti")  # Gloo lacks a reduction that torchtitan uses
write_data(data := f"data of rank {torch.distributed.get_rank()}")
config = llama3_debugmodel()
config.hf_assets_path, config.dataloader.dataset_path, config.dump_folder = data, f"{data}/train", "output"
config.training.steps, config.training.seq_len, config.training.local_batch_size = 48, 32, 4
config.training.disable_cuda_graphs, config.training.mixed_precision_param, config.activation_checkpoint = (
    True,
    "float32",
    None,
)
config.parallelism.data_parallel_replicate_degree, config.debug.seed, config.metrics.log_freq = 2, 1, 16
config.checkpoint.enable, config.checkpoint.interval = True, 17
config.validator.enable, config.validator.freq, config.validator.steps = True, 16, 4
config.validator.dataloader.dataset, config.validator.dataloader.dataset_path = (
    "c4_test",
    f"{data}/validation",
)

trainer = torchtitan.trainer.Trainer(config)
trainer.metrics_processor.log_validation = lambda loss, step: print(f"step {step}: loss {loss!r}")
method = "local:period=8:fragments=2:delay=2"  # new
sync = tutti_torch.synchronize(trainer.model_parts[0], trainer.optimizers, method, "int4")  # new
trainer.checkpointer.states["sync"] = sync  # new
trainer.validator.validate = sync.averaged_model()(trainer.validator.validate)  # new
trainer.train()
sync.finish()  # new
trainer.close()
torch.distributed.destroy_process_group()
