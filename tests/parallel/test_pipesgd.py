"""Compares Pipe-SGD with a plain loop that applies stale gradients."""

from __future__ import annotations

import least_squares
import numpy as np
import pytest
import torch

from pushreduce.algorithms.pipesgd.algorithm import PipeSGD
from pushreduce.algorithms.pipesgd.settings import PipeSGDSettings

SGD = {"lr": 0.01, "momentum": 0.9, "weight_decay": 1e-3}
NUM_STEPS = 11


def rate(step: int) -> float:
    return 0.01 * 0.8**step


@pytest.mark.parametrize("pipeline_steps", [1, 3])
def test_gradients_have_the_given_staleness_and_keep_their_learning_rate(ranks, pipeline_steps):
    if ranks.size == 1:
        pytest.skip("a single worker has no stale gradients")

    def body(communicator):
        model = least_squares.model()
        optimizer = torch.optim.SGD(model.parameters(), **SGD)
        settings = PipeSGDSettings(pipeline_steps=pipeline_steps)
        algorithm = PipeSGD(model, optimizer, communicator, settings)
        where = []
        for step in range(NUM_STEPS):
            where.append(least_squares.vector(model))
            optimizer.param_groups[0]["lr"] = rate(step)
            optimizer.zero_grad()
            least_squares.backward(model, communicator.rank, step)
            own = model.weight.grad
            communicator.clock.sleep(1e-4 * ((step * 7 + communicator.rank * 3) % 5))
            algorithm.step(5)
            assert model.weight.grad is own  # The loop is responsible for clearing it.
            assert optimizer.param_groups[0]["lr"] == rate(step)
        algorithm.finish()
        return where, least_squares.vector(model)

    model = least_squares.model()
    optimizer = torch.optim.SGD(model.parameters(), **SGD)
    points = [least_squares.vector(model)] * (pipeline_steps + 1)
    for step in range(NUM_STEPS):  # step s has seen the updates of the first s - K gradients
        gradients = [least_squares.gradient(rank, step, points[step]) for rank in range(ranks.size)]
        model.weight.grad = torch.from_numpy(np.mean(gradients, axis=0))[None]
        optimizer.param_groups[0]["lr"] = rate(step)
        optimizer.step()
        points.append(least_squares.vector(model))
    for where, end in ranks.run(body):
        np.testing.assert_allclose(where, points[:NUM_STEPS], rtol=1e-10, atol=1e-13)
        np.testing.assert_allclose(end, points[-1], rtol=1e-10, atol=1e-13)


def test_replicas_stay_identical_with_different_batches_learning_rates_and_step_counts(ranks):
    def body(communicator):
        model = least_squares.model(torch.float32)
        optimizer = torch.optim.SGD(model.parameters(), **SGD)
        algorithm = PipeSGD(model, optimizer, communicator, PipeSGDSettings(pipeline_steps=2))
        for step in range(5 + 4 * communicator.rank):
            optimizer.zero_grad()
            optimizer.param_groups[0]["lr"] = rate(step + communicator.rank)
            least_squares.backward(model, communicator.rank, step)
            if step == 3 and communicator.rank == 0:
                algorithm.skip_step()
            else:
                algorithm.step(5 + communicator.rank)
        algorithm.finish()
        return model.weight.detach().numpy().copy(), algorithm.progress.agreed_samples

    results = ranks.run(body)
    samples = sum((5 + 4 * rank - (rank == 0)) * (5 + rank) for rank in range(ranks.size))
    for weights, agreed in results:
        assert np.array_equal(weights, results[0][0])
        assert agreed == samples
