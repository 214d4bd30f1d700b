"""Pipe-SGD against a plain loop whose gradients are late."""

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
def test_gradients_are_so_many_steps_old_and_updated_at_the_rate_they_were_taken_at(ranks, pipeline_steps):
    if ranks.size == 1:
        pytest.skip("one worker waits for nobody")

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
            assert model.weight.grad is own  # the loop's to clear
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


def test_replicas_stay_equal_bit_for_bit_whatever_their_batches_rates_and_ends(ranks):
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
