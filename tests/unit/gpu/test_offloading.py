"""Counts the peak memory of `auto` on a fake GPU, in copies of the weights beyond those of one machine alone."""

import gc
from pkgutil import resolve_name

import pytest
import torch
from fake_device import CUDA, run_on_fake_gpus
from slow_cases import slow
from torch import nn

from pushreduce import DistributedOptimizer
from pushreduce.algorithms.auto.candidates import streaming
from pushreduce.communication.simulated.cluster.model import ClusterModel
from pushreduce.communication.simulated.cluster.transport import simulated_cluster

WIDTH, NUM_LAYERS = 256, 8
MODEL_BYTES = 4 * 2 * NUM_LAYERS * WIDTH**2
PIECES = (
    "algorithms.auto.measurement._MAX_ELEMENTS",
    "algorithms.auto.measurement._MAX_ELEMENTS_ON_CPU",
    "algorithms.localsgd.algorithm._PIECE_ELEMENTS",
    "algorithms.localsgd.whitening._BATCH_ELEMENTS",
    "communication.interface.flat._PIECE_ELEMENTS",
    "communication.interface.flat._STAGED_ELEMENTS",
)


@pytest.fixture(autouse=True)
def pieces_in_proportion(monkeypatch):
    """With these pieces, the model of one million parameters stands for one of 128 million."""
    for path in PIECES:
        monkeypatch.setattr(f"pushreduce.{path}", resolve_name(f"pushreduce.{path}") // 128)
    monkeypatch.setattr("pushreduce.algorithms.localsgd.whitening._MAX_BLOCK_ROWS", 16)


def run(algorithm, settings, capacities=(1e3, 1e3)):
    """Returns each rank's extra copies, weights and settings. Half of the model is one embedding."""

    def body(communicator, gpu):
        torch.manual_seed(0)
        layers = (nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(NUM_LAYERS))
        model = nn.Sequential(nn.Embedding(NUM_LAYERS * WIDTH, WIDTH), *layers).to(CUDA)
        gpu.capacity = capacities[communicator.rank] * MODEL_BYTES
        inner = torch.optim.SGD(model.parameters(), 0.1)
        optimizer = DistributedOptimizer(inner, model, algorithm, communicator=communicator, **settings)
        generator = torch.Generator().manual_seed(communicator.rank)
        for step in range(7):
            communicator.clock.sleep(0.3)  # `auto` starts with the choice for 1 s, and has to switch.
            for each in model.parameters():
                each.grad = (each.grad if step else torch.zeros_like(each)).normal_(generator=generator)
            optimizer.step()
        with optimizer.consensus():
            optimizer.state_dict()
            weights = torch.cat([each.detach().cpu().flatten() for each in model.parameters()])
        return gpu.peak_bytes / MODEL_BYTES - 2, weights, optimizer.algorithm.settings

    cluster = simulated_cluster(
        ClusterModel(2, 2.5 * MODEL_BYTES / 4, latency_seconds=1e-4, step_seconds=0.3)
    )
    gc.disable()  # Memory that only a collection frees could stay for any time.
    try:
        return run_on_fake_gpus(cluster, body)
    finally:
        gc.enable()


@pytest.mark.parametrize(
    ("capacities", "offloads", "max_copies"),
    [((3, 1e3), True, 0.25), slow((12, 12), False, 4), slow((1e3, 1e3), False, 4)],
)
def test_auto_offloads_if_one_gpu_has_no_room(capacities, offloads, max_copies):
    for copies, _, settings in run("auto", {}, capacities):
        print(f"{copies:.2f} extra copies with {settings}")
        assert settings.offload == offloads
        assert copies <= max_copies


@pytest.mark.slow
def test_offloading_does_not_change_the_result():
    on_gpu, offloaded = (run("localsgd", streaming(6, 2, 4, each).settings)[0][1] for each in (False, True))
    torch.testing.assert_close(offloaded, on_gpu, rtol=0, atol=0)
