"""Compares the moving average of the consensus model with its definition, applied to the workers' past weights."""

from __future__ import annotations

import least_squares
import numpy as np
import pytest
import torch
from steps import build, train
from torch import nn
from variants import Trial, with_hosts

from pushreduce.algorithms.allreduce.algorithm import AllReduceSGD
from pushreduce.research.training.moving_average import MovingAverage

DECAY, SAMPLES = 0.7, 12

Seen = list[tuple[int, np.ndarray]]
"""The rank's estimate of the global sample count after each step, and the weights that were averaged."""


def average_over_time(seen: Seen) -> np.ndarray:
    """Returns the average of the history over samples, weighted by DECAY^(age / SAMPLES)."""
    total, sum_of_weights, before, now = 0.0, 0.0, 0, max(samples for samples, _ in seen)
    for samples, x in seen:
        if samples > before:
            weight = DECAY ** ((now - samples) / SAMPLES) - DECAY ** ((now - before) / SAMPLES)
            total, sum_of_weights, before = total + weight * x, sum_of_weights + weight, samples
    return total / sum_of_weights


@pytest.mark.slow_except("*-allreduce-0-process", "*-sgp-0-process", "*-lasgd-0-host")
@pytest.mark.parametrize(("trial", "worker"), [each for each in with_hosts() if not each.marks])
def test_equals_the_mean_of_the_workers_averages_over_samples(ranks, trial: Trial, worker: str) -> None:
    """The ranks run at different speeds and take different numbers of steps, and the hosts differ in size."""

    def body(communicator):
        algorithm = build(communicator, trial, worker=worker)
        average = MovingAverage(algorithm, decay=DECAY, samples=SAMPLES)
        seen: Seen = []
        for step in range(6 + 3 * algorithm.worker_of_rank[communicator.rank]):
            train(algorithm, [step], seconds=1e-4)
            average.update()
            seen.append((algorithm.progress.samples, least_squares.vector(algorithm.model)))
        with algorithm.consensus():
            consensus = least_squares.vector(algorithm.model)
            with average.in_place():
                averaged = least_squares.vector(algorithm.model)
            assert np.array_equal(least_squares.vector(algorithm.model), consensus)
        algorithm.close()
        return seen, averaged, algorithm.worker_of_rank[communicator.rank]

    results = ranks.run(body, ranks_per_host=2 if worker == "host" else 1)
    of_workers = {worker: average_over_time(seen) for seen, _, worker in results}
    expected = np.mean(list(of_workers.values()), axis=0)
    for _, averaged, _ in results:
        np.testing.assert_allclose(averaged, expected, rtol=1e-10, atol=1e-12)


def test_running_statistics_are_averaged_with_the_weights(ranks) -> None:
    def body(communicator):
        model = nn.Sequential(nn.Linear(3, 2), nn.BatchNorm1d(2))
        algorithm = AllReduceSGD(model, torch.optim.SGD(model.parameters(), lr=0.1), communicator)
        average = MovingAverage(algorithm, decay=DECAY, samples=SAMPLES)
        random = torch.Generator().manual_seed(communicator.rank)
        seen: Seen = []
        for _ in range(5):
            model(torch.randn(4, 3, generator=random)).square().sum().backward()
            algorithm.step(4)
            average.update()
            seen.append((algorithm.progress.samples, model[1].running_mean.double().numpy().copy()))
        with algorithm.consensus(), average.in_place():
            averaged = model[1].running_mean.double().numpy().copy()
        np.testing.assert_array_equal(model[1].running_mean.double(), seen[-1][1])
        return seen, averaged

    results = ranks.run(body)
    expected = np.mean([average_over_time(seen) for seen, _ in results], axis=0)
    for _, averaged in results:
        np.testing.assert_allclose(averaged, expected, rtol=1e-5, atol=1e-7)


@pytest.mark.slow_except("n1")
def test_running_statistics_in_bfloat16_follow_small_changes(ranks) -> None:
    """Each update adds a thousandth of the new value, which would be lost if the average were stored in bfloat16."""

    def body(communicator):
        model = nn.Sequential(nn.Linear(3, 2), nn.BatchNorm1d(2)).bfloat16()
        algorithm = AllReduceSGD(model, torch.optim.SGD(model.parameters(), lr=0.1), communicator)
        average = MovingAverage(algorithm, decay=0.999, samples=1)
        for samples in range(1, 2001):
            algorithm.progress.agreed_samples = samples
            model[1].running_mean.fill_(samples > 1000)
            average.update()
        with algorithm.consensus(), average.in_place():
            return model[1].running_mean.tolist()

    expected = (1 - 0.999**1000) / (1 - 0.999**2000)
    for averaged in ranks.run(body):
        assert averaged == pytest.approx([expected] * 2, rel=1e-2)
