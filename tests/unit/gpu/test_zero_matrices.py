"""A matrix that starts at zero, as LoRA's second one does, on a GPU, where no branch can wait for its values."""

import pytest
import torch
from fake_device import CUDA, run_on_fake_gpus
from torch import nn

from pushreduce import DistributedOptimizer
from pushreduce.communication.simulated.cluster.model import ClusterModel
from pushreduce.communication.simulated.cluster.transport import simulated_cluster


@pytest.mark.slow_except("*streaming")
@pytest.mark.parametrize(
    "settings",
    [
        pytest.param({"algorithm": "streaming"}, id="streaming"),
        pytest.param({"algorithm": "streaming", "outer": "whitened"}, id="whitened"),
        pytest.param({"algorithm": "forecast"}, id="forecast"),
        pytest.param({"algorithm": "localsgd", "local_steps": 2, "compression": "4bit"}, id="localsgd"),
        pytest.param({"algorithm": "lasgd", "compression": "4bit"}, id="lasgd"),
    ],
)
def test_a_matrix_of_zeros_stays_finite(settings):
    def body(communicator, _):
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(512, 64, bias=False), nn.Linear(64, 512, bias=False))
        nn.init.zeros_(model[1].weight)
        inner = torch.optim.AdamW(model.to(CUDA).parameters())
        optimizer = DistributedOptimizer(inner, model, communicator=communicator, **settings)
        generator = torch.Generator().manual_seed(communicator.rank)
        for _ in range(8):
            communicator.clock.sleep(0.3)
            inputs = torch.randn(16, 512, generator=generator).to(CUDA)
            optimizer.zero_grad()
            (model(inputs) - inputs).square().mean().backward()
            optimizer.step()
        optimizer.finish()
        return torch.cat([each.detach().cpu().flatten() for each in model.parameters()])

    cluster = simulated_cluster(ClusterModel(2, 50_000, latency_seconds=1e-4, step_seconds=0.3))
    for weights in run_on_fake_gpus(cluster, body):
        assert weights.isfinite().all()
