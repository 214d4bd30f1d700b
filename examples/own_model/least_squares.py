"""Heterogeneous least squares, for `pushreduce train --dataset least_squares.py`.

Each of 16 clients has its own linear function, and another number of samples.
"""

import torch
from torch import nn
from torch.utils.data import TensorDataset

DIMENSION = 10
SIZES = torch.arange(40, 120, 5)
CLIENT_OF_SAMPLE = torch.repeat_interleave(SIZES)
CLIENT_WEIGHTS = 1 + torch.randn(len(SIZES), DIMENSION)

loss = nn.MSELoss()


def draw_samples():
    inputs = torch.randn(len(CLIENT_OF_SAMPLE), DIMENSION)
    targets = (inputs * CLIENT_WEIGHTS[CLIENT_OF_SAMPLE]).sum(dim=1, keepdim=True)
    return TensorDataset(inputs, targets)


def build_datasets():
    return draw_samples(), draw_samples()


def build_model():
    return nn.Linear(DIMENSION, 1, bias=False)


def build_shards(num_workers):
    """Deals out whole clients, so there can be up to 16 workers."""
    worker_of_sample = CLIENT_OF_SAMPLE * num_workers // len(SIZES)
    return [torch.where(worker_of_sample == worker)[0] for worker in range(num_workers)]


def build_metrics(train_set, shards):
    # The workers minimise the mean of their own mean losses, so a sample of a small shard counts more.
    inputs, targets = train_set.tensors
    optimum = torch.linalg.lstsq(
        torch.cat([inputs[shard] / len(shard) ** 0.5 for shard in shards]),
        torch.cat([targets[shard] / len(shard) ** 0.5 for shard in shards]),
    ).solution.T

    def distance_to_optimum(model):
        return (model.weight.cpu() - optimum).norm()

    return {"distance to optimum": (distance_to_optimum, "min")}
