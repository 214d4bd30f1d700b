"""Trains a perceptron with one hidden layer by a rule of `batched_rules.py`, with the real shards and schedule."""

from __future__ import annotations

import math
from collections.abc import Iterator
from functools import cache

import numpy as np
import torch
from torch import Tensor, nn

from experiments.screening.batched_rules import AveragedGradients
from pushreduce.training.schedule import LearningRate
from pushreduce.training.settings.run import Settings
from pushreduce.workloads.batches import Batch, Request
from pushreduce.workloads.images.arrays import open_fashion_mnist
from pushreduce.workloads.images.settings import ImageSettings
from pushreduce.workloads.partition import compute_shard_sizes, partition_dirichlet, partition_iid
from pushreduce.workloads.settings import DataSettings


@cache
def fashion_mnist() -> tuple[Batch, ...]:
    """Returns all training images and all test images, [N, 784]. Raises ValueError if they were not downloaded."""
    dataset = open_fashion_mnist(DataSettings(), ImageSettings(), 0)
    whole = [
        split[Request(np.arange(len(split.labels)), None)].batch
        for split in (dataset.train, dataset.validation)
    ]
    return tuple(Batch(each.inputs.flatten(1), each.targets) for each in whole)


def perceptron(num_inputs: int, width: int, seed: int) -> nn.Module:
    """Returns a classifier for ten classes. With a width of 64, it equals `--model mlp`."""
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(num_inputs, width), nn.ReLU(), nn.Linear(width, 10))


def train(
    rule: AveragedGradients, model: nn.Module, num_workers: int, training: Batch, test: Batch
) -> list[float]:
    """Trains, and returns the top-1 % of the consensus model after every `evaluate_every_epochs`."""
    settings, num_samples = rule.settings, len(training.targets)
    batch_size = num_workers * settings.data.batch_size_per_rank
    epochs, every = settings.training.epochs, settings.training.evaluate_every_epochs
    rate = LearningRate(
        settings.optimizer, global_batch_size=batch_size, num_train_samples=num_samples, epochs=epochs
    )
    batches, curve, samples = _batches(settings, num_workers, training.targets), [], 0
    for evaluation in range(1, math.ceil(epochs / every) + 1):
        while samples < min(epochs, evaluation * every) * num_samples:
            rows = next(batches)
            take_gradients(rule, training.inputs.index_select(0, rows), training.targets[rows])
            rule.step(rate(samples))
            samples += batch_size
        nn.utils.vector_to_parameters(rule.consensus(), model.parameters())
        curve.append(100 * float((model(test.inputs).argmax(dim=1) == test.targets).float().mean()))
    return curve


def take_gradients(rule: AveragedGradients, inputs: Tensor, targets: Tensor) -> None:
    """Writes the gradients of the mean cross-entropy at the rule's points directly into the rule's buffer.

    Args:
        inputs: [samples, num_inputs], ordered by worker. `targets` [samples] has the same order.
    """
    inputs, targets = (each.unflatten(0, (len(rule.points), -1)) for each in (inputs, targets))
    first, first_bias, second, second_bias = rule.by_parameter(rule.points)
    hidden = torch.baddbmm(first_bias[:, None], inputs, first.mT).relu_()
    shares = torch.baddbmm(second_bias[:, None], hidden, second.mT).softmax(dim=-1)
    errors = (shares - nn.functional.one_hot(targets, shares.shape[-1])) / targets.shape[1]
    hidden_errors = (errors @ second) * (hidden > 0)
    first, first_bias, second, second_bias = rule.by_parameter(rule.gradients)
    torch.bmm(hidden_errors.mT, inputs, out=first)
    torch.bmm(errors.mT, hidden, out=second)
    torch.sum(hidden_errors, dim=1, out=first_bias)
    torch.sum(errors, dim=1, out=second_bias)


def _batches(settings: Settings, num_workers: int, labels: Tensor) -> Iterator[Tensor]:
    """Yields the sample indices of each step, ordered by worker. Each pass over a shard is reshuffled."""
    data, sizes = settings.data, compute_shard_sizes(len(labels), num_workers)
    if data.shards == "dirichlet":
        shards = partition_dirichlet(labels.numpy(), sizes, data.dirichlet_alpha, settings.seed)
    else:
        shards = partition_iid(sizes, settings.seed)
    random = np.random.default_rng(settings.seed)
    num_used = min(sizes) - min(sizes) % data.batch_size_per_rank
    while True:
        order = torch.from_numpy(np.stack([random.permutation(shard)[:num_used] for shard in shards]))
        yield from (each.flatten() for each in order.split(data.batch_size_per_rank, dim=1))
