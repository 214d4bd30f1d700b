"""`auto` begins a trainer's job with gradients if the first passes leave a GPU room for them."""

import pytest
import torch
from fake_device import CUDA, run_on_fake_gpus
from torch import nn

from pushreduce import DistributedOptimizer
from pushreduce.communication.simulated.communicator import SimulatedCluster

NUM_WEIGHTS = 1 << 14
MODEL_BYTES = 4 * NUM_WEIGHTS


def train(activation_copies, float32_seconds=12):
    """Returns each step's algorithm, and the error of the first update. A GPU holds 60 copies of the weights."""
    gradients = torch.randn(4, NUM_WEIGHTS, generator=torch.Generator().manual_seed(0))

    def body(communicator, gpu):
        gpu.capacity = 60 * MODEL_BYTES
        model = nn.ParameterList([torch.zeros(NUM_WEIGHTS)]).to(CUDA)
        plain = torch.optim.SGD(model.parameters(), 1.0, momentum=0.5)
        optimizer = DistributedOptimizer(plain, model, "auto", communicator=communicator, divide_batches=True)
        source = optimizer.batches.divide_micro_batches(4)

        def run(number):
            torch.empty(activation_copies * NUM_WEIGHTS, device=CUDA)
            gpu.compute(1.0)
            gradient = gradients[number].to(CUDA)
            model[0].grad = gradient if model[0].grad is None else model[0].grad + gradient

        names, weights = [], []
        for _ in range(5):
            source.accumulate(4, run, factor=2)
            gpu.synchronize()
            names.append(optimizer.name)
            optimizer.step()
            optimizer.zero_grad()
            weights.append(model[0].detach().cpu())
        optimizer.finish()
        return names, float(weights[0].dist(-gradients.sum(0)) / gradients.sum(0).norm())

    cluster = SimulatedCluster(
        2, average_seconds=lambda num_bytes, _: 0.01 + float32_seconds * num_bytes / MODEL_BYTES
    )
    return run_on_fake_gpus(cluster, body, copy_seconds=0.0)[0]


def test_a_job_that_ends_with_gradients_takes_no_local_step():
    names, error = train(activation_copies=30)
    assert names == ["allreduce"] * 3 + ["pipesgd"] * 2
    assert error == pytest.approx(0, abs=0.2)  # It is rounded to 4 bits, and a local step would be off by 1.


def test_a_full_gpu_waits_for_rounded_gradients_until_its_steps_are_timed():
    names, error = train(activation_copies=55)
    assert names == ["allreduce"] * 5
    assert error == pytest.approx(0, abs=0.01)


def test_a_full_gpu_begins_with_local_steps_if_that_wait_would_be_very_long():
    names, _ = train(activation_copies=55, float32_seconds=30)
    assert set(names) == {"localsgd"}
