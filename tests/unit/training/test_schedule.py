"""Checks the learning-rate schedules against their formulas, including with many ranks."""

from __future__ import annotations

import math
from dataclasses import replace

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from pushreduce.research.training.schedule import LearningRate, build_optimizer
from pushreduce.research.training.settings.optimizer import OptimizerSettings
from pushreduce.workloads import build_workload
from pushreduce.workloads.settings import DataSettings

EPOCH = 1000  # samples


def rate(samples: float, epochs: float = 90.0, global_batch_size: int = 256, **settings) -> float:
    chosen = replace(OptimizerSettings(base_lr=0.1), **settings)
    schedule = LearningRate(
        chosen, global_batch_size=global_batch_size, num_train_samples=EPOCH, epochs=epochs
    )
    return schedule(round(samples))


@pytest.mark.parametrize(
    ("epoch", "factor"), [(0, 1), (29.9, 1), (30, 0.1), (59.9, 0.1), (60, 0.01), (80, 1e-3), (90, 1e-3)]
)
def test_steps_of_the_imagenet_recipe(epoch, factor):
    assert rate(epoch * EPOCH, schedule="step") == pytest.approx(0.1 * factor)


def test_linear_scaling_and_warm_up_from_the_unscaled_rate():
    settings = {
        "schedule": "step",
        "warmup_epochs": 5.0,
        "global_batch_size": 8192,
    }  # Goyal et al.: 0.1 -> 3.2
    assert rate(0, **settings) == pytest.approx(0.1)
    assert rate(2.5 * EPOCH, **settings) == pytest.approx((0.1 + 3.2) / 2)
    assert rate(5 * EPOCH, **settings) == pytest.approx(3.2)


@pytest.mark.parametrize(("batch", "reference"), [(64, 256), (96, 96)])
def test_warm_up_starts_at_zero_unless_scaling_raises_the_learning_rate(batch, reference):
    settings = {"warmup_epochs": 5.0, "global_batch_size": batch, "reference_batch_size": reference}
    assert rate(0, **settings) == 0.0
    assert rate(5 * EPOCH, **settings) == pytest.approx(0.1 * batch / reference)


def test_a_cosine_that_ends_at_a_tenth():
    settings = {"schedule": "cosine", "min_lr_factor": 0.1}
    assert rate(0, **settings) == pytest.approx(0.1)
    assert rate(45 * EPOCH, **settings) == pytest.approx((0.1 + 0.01) / 2)
    assert rate(90 * EPOCH, **settings) == pytest.approx(0.01)


def test_the_transformers_schedule():
    """Vaswani et al. 2017, equation 3: a linear warm-up for 4000 updates, then the inverse square root of the step."""
    settings = {
        "schedule": "inverse-sqrt",
        "warmup_steps": 4000,
        "base_lr": 5e-4,
        "reference_batch_size": 25_000,
        "global_batch_size": 25_000,
    }
    for update, expected in {0: 0.0, 1000: 1.25e-4, 4000: 5e-4, 16_000: 2.5e-4, 400_000: 5e-5}.items():
        assert rate(update * 25_000, **settings) == pytest.approx(expected)


@given(st.floats(0.0, 1.0), st.floats(0.0, 20.0))
def test_cosine_is_the_formula_between_warm_up_and_end(share, warmup_epochs):
    epochs = 40.0
    epoch = warmup_epochs + share * (epochs - warmup_epochs)
    samples = round(epoch * EPOCH)
    done = min(1.0, max(0.0, samples / EPOCH - warmup_epochs) / (epochs - warmup_epochs))
    if samples / EPOCH >= warmup_epochs:
        expected = 0.1 * (1 + math.cos(math.pi * done)) / 2
        actual = rate(samples, epochs=epochs, schedule="cosine", warmup_epochs=warmup_epochs)
        assert actual == pytest.approx(expected, rel=1e-9, abs=1e-12)


def test_the_cosine_ends_at_zero_and_stays_there():
    assert rate(40 * EPOCH, epochs=40.0, schedule="cosine") == pytest.approx(0.0, abs=1e-15)
    assert rate(41 * EPOCH, epochs=40.0, schedule="cosine") == pytest.approx(0.0, abs=1e-15)


@pytest.mark.parametrize("name", ["sgd", "adam", "adamw"])
def test_optimizers_take_their_settings(name):
    model = torch.nn.Linear(2, 1)
    optimizer = build_optimizer(OptimizerSettings(optimizer=name, weight_decay=0.25, momentum=0.5), model)
    assert type(optimizer).__name__.lower() == name
    assert optimizer.param_groups[0]["weight_decay"] == 0.25
    if name == "sgd":
        assert optimizer.param_groups[0]["momentum"] == 0.5
        assert optimizer.param_groups[0]["nesterov"]


@pytest.mark.parametrize("name", ["sgd", "adam", "adamw"])
def test_norms_and_biases_are_left_out_of_the_decay(name):
    """With zero gradients, only weight decay changes a parameter."""
    model = torch.nn.Sequential(torch.nn.Linear(3, 4), torch.nn.BatchNorm1d(4), torch.nn.Conv1d(4, 2, 1))
    settings = OptimizerSettings(optimizer=name, weight_decay=0.25, decay_norms_and_biases=False)
    optimizer = build_optimizer(settings, model)
    for parameter in model.parameters():
        parameter.data.fill_(1.0)
        parameter.grad = torch.zeros_like(parameter)
    optimizer.step()
    moved = {name for name, parameter in model.named_parameters() if not parameter.eq(1.0).all()}
    assert moved == {"0.weight", "2.weight"}


@pytest.mark.parametrize("size", [1, 4, 32, 128])
def test_default_batch_and_rate_up_to_128_ranks(size):
    """The default batch size fits the smallest shard, and the learning rate scales with the global batch size."""
    workload = build_workload(DataSettings(), seed=0, rank=size - 1, size=size)
    assert sum(workload.shard_sizes) == workload.num_train_samples
    assert workload.batch_size_per_rank == min(32, min(workload.shard_sizes))
    global_batch_size = workload.batch_size_per_rank * size
    assert rate(0, global_batch_size=global_batch_size) == pytest.approx(0.1 * global_batch_size / 256)
    too_large = DataSettings(batch_size_per_rank=min(workload.shard_sizes) + 1)
    with pytest.raises(ValueError, match="batch"):
        build_workload(too_large, seed=0, rank=0, size=size)
