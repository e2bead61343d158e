"""Ray Train on tutti. It starts its workers itself: python with_ray.py"""

import ray
import task
import torch
from ray.train import ScalingConfig
from ray.train.torch import TorchConfig, TorchTrainer, prepare_model


def train():
    context = ray.train.get_context()
    model = prepare_model(task.Classifier())
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    with task.report(model):
        for batch in task.own_batches(context.get_world_rank(), context.get_world_size()):
            optimizer.zero_grad()
            model(**batch)["loss"].backward()
            optimizer.step()


ray.init(runtime_env={"worker_process_setup_hook": "tutti_torch.register"})
config = TorchConfig(backend="tutti")
TorchTrainer(train, torch_config=config, scaling_config=ScalingConfig(num_workers=2)).fit()
