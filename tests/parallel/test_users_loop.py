"""Tests features of users' own loops: a GradScaler, sparse gradients, and optimizers that need a closure."""

from __future__ import annotations

import warnings

import least_squares
import numpy as np
import pytest
import torch
from torch import nn

from pushreduce.algorithms.allreduce.algorithm import AllReduceSGD
from pushreduce.algorithms.lasgd.algorithm import LASGD
from pushreduce.algorithms.lasgd.settings import LASGDSettings
from pushreduce.algorithms.sgp.algorithm import SGP
from pushreduce.algorithms.sgp.settings import SGPSettings
from pushreduce.communication.simulated.communicator import SimulatedCluster

BUILD = {
    "allreduce": AllReduceSGD,
    "lasgd": lambda *args, **shared: LASGD(*args, LASGDSettings(tau_max=1), **shared),
    "sgp": SGP,
    "hybrid": lambda *args, **shared: SGP(*args, SGPSettings(average_rounds=9), **shared),
}
AVERAGING = ("allreduce", "hybrid")


def make(communicator, kind, **shared):
    model = least_squares.model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.02, momentum=0.9)
    return BUILD[kind](model, optimizer, communicator, **shared)


def overflows(communicator, step):
    return step == 4 and communicator.rank == communicator.size - 1


def scaled_backward(algorithm, scaler, step):
    """Runs a scaled backward pass. The loss overflows in step 4 on the last rank."""
    algorithm.optimizer.zero_grad()
    loss = least_squares.loss(algorithm.model, algorithm.communicator.rank, step)
    factor = float("inf") if overflows(algorithm.communicator, step) else 1.0
    scaler.scale(loss * factor).backward()


@pytest.mark.slow_except("*-allreduce", "*-lasgd")
@pytest.mark.parametrize("kind", BUILD)
def test_a_scaler_passed_to_the_algorithm_behaves_as_in_a_plain_loop(ranks, kind):
    """If the algorithm averages gradients, all ranks skip the same steps, and their scales stay equal."""

    def body(communicator):
        scaler = torch.amp.GradScaler("cpu", init_scale=8.0, growth_interval=3)
        algorithm = make(communicator, kind, scaler=scaler)
        scales = []
        for step in range(1, 9):
            scaled_backward(algorithm, scaler, step)
            algorithm.step(5)
            scales.append(scaler.get_scale())
        algorithm.finish()
        algorithm.close()
        return least_squares.vector(algorithm.model), scales

    def without_step_4(communicator):
        algorithm = make(communicator, kind)
        for step in (1, 2, 3, 5, 6, 7, 8):
            algorithm.optimizer.zero_grad()
            least_squares.backward(algorithm.model, communicator.rank, step)
            algorithm.step(5)
        algorithm.finish()
        algorithm.close()
        return least_squares.vector(algorithm.model)

    results = ranks.run(body)
    for rank, (vector, scales) in enumerate(results):
        assert np.isfinite(vector).all()
        if kind in AVERAGING or rank == ranks.size - 1:
            assert scales == [8.0, 8.0, 16.0, 8.0, 8.0, 8.0, 16.0, 16.0]
    if kind in AVERAGING or ranks.size == 1:
        for (vector, _), plain in zip(results, ranks.run(without_step_4), strict=True):
            np.testing.assert_allclose(vector, plain, rtol=1e-13)


@pytest.mark.slow_except("*-allreduce", "*-lasgd")
@pytest.mark.parametrize("kind", BUILD)
def test_a_step_that_one_rank_skips_does_not_block_the_others(ranks, kind):
    """The loop unscales the gradients itself, as trainers do. SGD-AR is told that they change after backward()."""

    def body(communicator):
        scaler = torch.amp.GradScaler("cpu", init_scale=8.0)
        algorithm = make(communicator, kind)
        num_left_out = 0
        for step in range(1, 9):
            with algorithm.accumulating():
                scaled_backward(algorithm, scaler, step)
            scaler.unscale_(algorithm.optimizer)
            if algorithm.model.weight.grad.isfinite().all():
                algorithm.step(5)
            else:
                num_left_out += 1
            scaler.update()
        algorithm.finish()
        samples = algorithm.progress.samples
        with algorithm.consensus():
            consensus = least_squares.vector(algorithm.model)
        algorithm.close()
        return num_left_out, samples, consensus

    results = ranks.run(body)
    assert [num_left_out for num_left_out, *_ in results] == [0] * (ranks.size - 1) + [1]
    for _, samples, consensus in results:
        assert samples == 5 * (8 * ranks.size - 1)
        np.testing.assert_allclose(consensus, results[0][2], rtol=1e-13)
        assert np.isfinite(consensus).all()


def clip(algorithm, scaler):
    nn.utils.clip_grad_norm_(algorithm.model.parameters(), 1e-3)


def clear(algorithm, scaler):
    algorithm.optimizer.zero_grad()


def unscale(algorithm, scaler):
    scaler.unscale_(algorithm.optimizer)


@pytest.mark.parametrize("change", [clip, clear, unscale])
def test_a_gradient_that_is_changed_in_flight_is_refused(change):
    def body(communicator):
        scaler = torch.amp.GradScaler("cpu", init_scale=8.0)
        algorithm = make(communicator, "allreduce")
        scaled_backward(algorithm, scaler, 1)
        change(algorithm, scaler)
        algorithm.step(5)

    with pytest.raises(RuntimeError, match=r"'weight' was changed between backward\(\).*accumulating"):
        SimulatedCluster(2).run(body)


@pytest.mark.parametrize("divisors", [(10, 20), (10, None)])
def test_losses_divided_by_different_numbers_are_refused(divisors):
    def body(communicator):
        algorithm = make(communicator, "allreduce")
        least_squares.backward(algorithm.model, communicator.rank, 0)
        algorithm.step(5, loss_divisor=divisors[communicator.rank])

    with pytest.raises(ValueError, match="different numbers"):
        SimulatedCluster(2).run(body)


class Bag(nn.Module):
    def __init__(self, *, sparse):
        super().__init__()
        self.words = nn.EmbeddingBag(6, 2, sparse=sparse, dtype=torch.float64)
        with torch.no_grad():
            self.words.weight.copy_(torch.linspace(-1, 1, 12).view(6, 2))

    def backward(self, rank, step):
        words = torch.from_numpy(np.random.default_rng([rank, step]).integers(0, 6, (3, 2)))
        self.words(words).square().sum().backward()


@pytest.mark.parametrize("kind", BUILD)
def test_sparse_gradients_are_trained_like_dense_ones(ranks, kind):
    def body(communicator, *, sparse):
        bag = Bag(sparse=sparse)
        algorithm = BUILD[kind](bag, torch.optim.SGD(bag.parameters(), lr=0.1), communicator)
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            for step in range(4):
                algorithm.optimizer.zero_grad()
                bag.backward(communicator.rank, step)
                algorithm.step(3)
        algorithm.finish()
        algorithm.close()
        return bag.words.weight.detach().numpy().copy()

    dense = ranks.run(lambda c: body(c, sparse=False))
    for sparse, expected in zip(ranks.run(lambda c: body(c, sparse=True)), dense, strict=True):
        np.testing.assert_allclose(sparse, expected, rtol=1e-12)


@pytest.mark.parametrize("kind", BUILD)
def test_an_optimizer_that_wants_a_closure_is_refused(kind):
    model = least_squares.model()
    with pytest.raises(ValueError, match="LBFGS evaluates the loss several times"):
        SimulatedCluster(2).run(lambda c: BUILD[kind](model, torch.optim.LBFGS(model.parameters()), c))
