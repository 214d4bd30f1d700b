"""A gradient that is not finite on one rank of a user's loop must be detected before it reaches the other ranks."""

from __future__ import annotations

import least_squares
import numpy as np
import pytest
import torch
from variants import MOVES_THE_MEAN, trials

from pushreduce import algorithms
from pushreduce.algorithms.base.finite import sum_of
from pushreduce.algorithms.worker.worker import build_algorithm
from pushreduce.communication.simulated.communicator import SimulatedCluster

SGD_AR = (algorithms.spec("allreduce"), None)


def build(communicator, trial, model, optimizer, **shared):
    spec, settings = trial
    return build_algorithm(spec.name, model, optimizer, communicator, settings, **shared)


def train(communicator, trial, bad_rank, bad_step, value=float("nan"), **shared):
    model = least_squares.model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.02, momentum=0.9)
    algorithm = build(communicator, trial, model, optimizer, **shared)
    try:
        for step in range(1, 9):
            optimizer.zero_grad()
            loss = least_squares.loss(model, communicator.rank, step)
            if communicator.rank == bad_rank and step == bad_step:
                loss = loss * value
            loss.backward()
            algorithm.step(5)
        algorithm.finish()
    except FloatingPointError as error:
        return str(error), step
    algorithm.close()
    return least_squares.vector(model), step


@pytest.mark.parametrize("value", [float("nan"), float("inf")])
def test_under_sgd_ar_all_ranks_fail_at_the_same_step_and_name_the_rank(ranks, value):
    bad_rank = ranks.size - 1
    results = ranks.run(lambda c: train(c, SGD_AR, bad_rank, 4, value))
    assert results == [results[0]] * ranks.size
    message, step = results[0]
    assert step == 4
    assert f"the gradient at step 4 is not finite on rank {bad_rank}" in message


@pytest.mark.slow_except("3-*")
@pytest.mark.parametrize("trial", trials(but=("allreduce",)))
@pytest.mark.parametrize("size", [1, 3])
def test_under_other_algorithms_the_rank_fails_before_it_sends(trial, size):
    models = {}

    def body(communicator):
        models[communicator.rank] = model = least_squares.model()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.02, momentum=0.9)
        algorithm = build(communicator, trial, model, optimizer)
        for step in range(1, 9):
            optimizer.zero_grad()
            least_squares.backward(model, communicator.rank, step)
            if communicator.rank == size - 1 and step == 4:
                model.weight.grad[0, 3] = float("nan")
            algorithm.step(5)
        algorithm.finish()

    with pytest.raises(FloatingPointError, match=f"the gradient at step 4 is not finite on rank {size - 1}"):
        SimulatedCluster(size, jitter=3.0).run(body)
    for rank, model in models.items():
        assert rank == size - 1 or np.isfinite(least_squares.vector(model)).all()


@pytest.mark.slow_except("*-allreduce-0", "*-lasgd-0", "*-sgp-1")
@pytest.mark.parametrize("trial", trials())
def test_a_non_finite_step_can_be_skipped(ranks, trial):
    """Algorithms that average gradients skip the update on all ranks. The others skip it only on the affected rank."""
    bad_rank = ranks.size - 1
    for vector, step in ranks.run(lambda c: train(c, trial, bad_rank, 4, skip_non_finite=True)):
        assert step == 8
        assert np.isfinite(vector).all()
    if ranks.size == 1 and trial[1] not in MOVES_THE_MEAN:
        linear = least_squares.model()
        optimizer = torch.optim.SGD(linear.parameters(), lr=0.02, momentum=0.9)
        for step in (1, 2, 3, 5, 6, 7, 8):
            optimizer.zero_grad()
            least_squares.backward(linear, 0, step)
            optimizer.step()
        assert np.array_equal(vector, least_squares.vector(linear))


@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16, torch.float32, torch.float64])
@pytest.mark.parametrize("bad", [float("nan"), float("inf"), -float("inf")])
@pytest.mark.parametrize("num_tensors", [1, 3])
def test_one_non_finite_value_is_detected_and_large_values_are_accepted(dtype, bad, num_tensors):
    tensors = [torch.full((1000,), 1000.0, dtype=dtype) for _ in range(num_tensors)]
    assert sum_of(tensors).isfinite()
    tensors[-1][617] = bad
    assert not sum_of(tensors).isfinite()
