"""Tests PowerSGD on matrix parameters."""

from __future__ import annotations

import io
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np
import pytest
import torch
from linear_map import NUM_INPUTS, NUM_OUTPUTS, SGD, gradient, linear, set_gradient, train, vector
from torch import nn

from pushreduce.algorithms.oracles import global_view
from pushreduce.algorithms.powersgd.algorithm import PowerSGD
from pushreduce.algorithms.powersgd.oracle import replay
from pushreduce.algorithms.powersgd.settings import PowerSGDSettings
from pushreduce.algorithms.worker.worker import build_algorithm
from pushreduce.communication.simulated.communicator import SimulatedCluster

LATE, FEEDBACK = (PowerSGDSettings(matrix_rank=4, gradient_rest=rest) for rest in ("late", "feedback"))
both = pytest.mark.parametrize("settings", [LATE, FEEDBACK], ids=["late", "feedback"])


def build(communicator: Any, settings: PowerSGDSettings, sgd: dict[str, Any] = SGD, **more: Any) -> PowerSGD:
    model = linear()
    return PowerSGD(model, torch.optim.SGD(model.parameters(), **sgd), communicator, settings, seed=5, **more)


@both
def test_equals_its_oracle(ranks, settings):
    """The ranks take different numbers of samples and steps, and call finish() in between.

    The last rank continues alone. On two ranks, it has fewer samples than the compression rank.
    """

    def body(communicator):
        events: list[dict[str, Any]] = []
        algorithm = build(communicator, settings, recorder=events.append, max_grad_norm=2.0)
        for steps in (range(7), range(7, 10 + 3 * communicator.rank)):
            train(algorithm, steps, 2 + communicator.rank)
            algorithm.finish()
        return vector(algorithm.model), events, algorithm.stats.gauges.get("low_rank_share")

    results = ranks.run(body)
    expected = replay(
        vector(linear()),
        [events for _, events, _ in results],
        lambda rank, step, x: gradient(rank, step, x, 2 + rank),
        global_view.SGD(momentum=0.9, nesterov=True, weight_decay=1e-3, max_grad_norm=2.0),
        settings,
        seed=5,
    )
    for rank, (x, events, share) in enumerate(results):
        np.testing.assert_allclose(x, expected[rank], rtol=1e-9, atol=1e-11)
        assert len(events[0]["matrices"]) == (ranks.size > 1)
        assert share is None if ranks.size == 1 else 0.0 < share <= 1.0


@both
def test_autocast_around_a_users_whole_loop_changes_nothing(ranks, settings):
    def body(communicator):
        models = []
        for is_enabled in (False, True):
            algorithm = build(communicator, settings)
            with torch.autocast("cpu", enabled=is_enabled):
                train(algorithm, range(2), 3)
                algorithm.finish()
            models.append(vector(algorithm.model))
        np.testing.assert_array_equal(*models)

    ranks.run(body)


@both
def test_every_mean_gradient_is_applied_or_stays_in_the_residual(ranks, settings):
    """Some steps have zero gradients, and some ranks skip steps or finish before the others."""

    def of(rank: int, step: int) -> np.ndarray:
        is_zero = step in (0, 4, 5)
        return np.random.default_rng([rank, step]).standard_normal(130) * (not is_zero)

    def num_samples(rank: int) -> int:
        return 1 + 2 * rank if settings is LATE else 3  # The residual is weighted like the next batch.

    def body(communicator):
        algorithm = build(communicator, settings, {"lr": 1.0})
        before = vector(algorithm.model)
        for step in range(9):
            set_gradient(algorithm.model, of(communicator.rank, step))
            if settings is LATE and (step + communicator.rank) % 4 == 3:
                algorithm.skip_step()
            else:
                algorithm.step(num_samples(communicator.rank))
        algorithm.finish()
        moved = before - vector(algorithm.model)
        for rest in algorithm.state_dict()["rests"].values():
            moved[:-NUM_OUTPUTS] += communicator.average(rest, "kept").flatten().numpy()
        return moved

    total = np.zeros(130)
    for step in range(9):
        there = [rank for rank in range(ranks.size) if settings is FEEDBACK or (step + rank) % 4 != 3]
        if there:
            weights = [num_samples(rank) for rank in there]
            total += np.average([of(rank, step) for rank in there], axis=0, weights=weights)
    for moved in ranks.run(body):
        np.testing.assert_allclose(moved, total, rtol=1e-11, atol=1e-12)


@pytest.mark.slow_except("*-late-process", "*-feedback-host")
@pytest.mark.parametrize("worker", ["process", "host"])
@both
def test_equals_sgd_ar_if_the_mean_gradient_has_low_rank(ranks, settings, worker):
    """A sample's gradient has matrix rank 1, and each worker has one sample. One gradient is not finite and is skipped.

    The model has a frozen matrix, and a different learning rate for the biases.
    """
    last = ranks.size - 1

    def body(communicator, name, *settings_and_worker):
        torch.manual_seed(3)
        model = nn.Sequential(nn.Linear(12, 12), nn.Linear(12, 10), nn.Linear(10, 12)).double()
        model[0].weight.requires_grad_(False)
        groups = [
            {"params": [layer.weight for layer in model[1:]], **SGD},
            {"params": [layer.bias for layer in model], "lr": 0.05},
        ]
        optimizer, settings, worker = torch.optim.SGD(groups), *settings_and_worker
        algorithm = build_algorithm(
            name, model, optimizer, communicator, settings, worker=worker, skip_non_finite=True
        )
        path = []
        for step in range(6):
            optimizer.zero_grad()
            is_bad = step == 2 and communicator.rank == last
            if is_bad and name == "allreduce":  # All-reduce SGD would skip the step on all ranks.
                algorithm.skip_step()
            else:
                inputs, targets = np.random.default_rng([communicator.rank, step]).standard_normal((2, 12))
                loss = (model(torch.from_numpy(inputs)) - torch.from_numpy(targets)).square().sum()
                (loss * (float("nan") if is_bad else 1.0)).backward()
                algorithm.step(1)
            path.append(vector(model))
        algorithm.finish()
        algorithm.close()
        return path

    ours = ranks.run(lambda c: body(c, "powersgd", settings, worker), ranks_per_host=2)
    theirs = ranks.run(lambda c: body(c, "allreduce", None, "process"))
    np.testing.assert_allclose(ours, theirs, atol=1e-9)


@both
def test_the_rounding_error_of_a_dependent_column_is_not_applied(ranks, settings):
    """The workers' gradients have full rank but their mean has rank 2, and P is rounded as on a different CPU."""
    random = np.random.default_rng(0)
    own = random.standard_normal((5, ranks.size, NUM_OUTPUTS, NUM_INPUTS))
    mean = random.standard_normal((5, 1, NUM_OUTPUTS, 2)) @ random.standard_normal((5, 1, 2, NUM_INPUTS))
    gradients = own - own.mean(axis=1, keepdims=True) + mean

    def body(communicator):
        algorithm: Any = build(communicator, settings, {"lr": 1.0})
        average = algorithm._average

        def average_differently(what, *message):
            means = yield from average(what, *message)
            if what == "left" and communicator.rank == 0:
                means[1] *= 1 + 1e-7 * torch.randn(means[1].shape, generator=torch.Generator().manual_seed(1))
            return means

        algorithm._average = average_differently
        for step in range(5):
            weight = gradients[step, communicator.rank].ravel()
            set_gradient(algorithm.model, np.concatenate([weight, np.zeros(NUM_OUTPUTS)]))
            algorithm.step(1)
        algorithm.finish()
        return vector(algorithm.model)

    first, *others = ranks.run(body)
    for other in others:
        np.testing.assert_allclose(other, first, atol=1e-4)


@both
def test_without_gradients_only_the_late_residual_moves_a_parameter(ranks, settings):
    """It is applied once. Momentum moves no parameter that has neither a gradient nor a late residual."""

    def body(communicator):
        algorithm = build(communicator, settings)
        train(algorithm, range(1), 12)
        path = [vector(algorithm.model)]
        for _ in range(2):
            algorithm.optimizer.zero_grad()
            algorithm.step(1)
            path.append(vector(algorithm.model))
        algorithm.finish()
        return path

    for first, second, third in ranks.run(body):
        is_late = ranks.size > 1 and settings is LATE
        assert (first != second)[:-NUM_OUTPUTS].all() == is_late
        assert np.array_equal(first[-NUM_OUTPUTS:], second[-NUM_OUTPUTS:])
        assert np.array_equal(second, third)


@both
def test_after_a_gradient_of_zeros_the_next_is_applied(ranks, settings):
    """The next gradient has rank 1 and zeros in its first rows. A Q of zeros would never capture any of it."""
    weight = np.outer(np.arange(NUM_OUTPUTS) >= 5, np.arange(1.0, 1.0 + NUM_INPUTS))
    values = np.concatenate([weight.ravel(), np.ones(NUM_OUTPUTS)])

    def body(communicator):
        algorithm = build(communicator, settings, {"lr": 1.0})
        before = vector(algorithm.model)
        for scale in (0.0, 0.0, 1.0):
            set_gradient(algorithm.model, scale * values)
            algorithm.step(1)
        moved = before - vector(algorithm.model)
        algorithm.finish()
        return moved

    for moved in ranks.run(body):
        np.testing.assert_allclose(moved, values, rtol=1e-10, atol=1e-12)


@pytest.mark.slow_except("*-late-sgd")
@pytest.mark.parametrize(
    "optimizer", [partial(torch.optim.SGD, **SGD), torch.optim.Adam], ids=["sgd", "adam"]
)
@both
def test_neither_finishing_nor_resuming_changes_a_run(ranks, settings, optimizer):
    """The runs are bitwise equal, except where Horovod sums over several ranks in an order that may vary."""

    def new(communicator):
        model = linear()
        return PowerSGD(model, optimizer(model.parameters()), communicator, settings, seed=5)

    def body(communicator):
        undisturbed, finished, resumed = (new(communicator) for _ in range(3))
        train(undisturbed, range(11), 3)
        undisturbed.finish()
        train(finished, range(5), 3)
        with pytest.raises(RuntimeError, match="finish"):
            finished.state_dict()
        finished.finish()
        file = io.BytesIO()
        torch.save([part.state_dict() for part in (finished.model, finished.optimizer, finished)], file)
        file.seek(0)
        parts = (resumed.model, resumed.optimizer, resumed)
        for part, state in zip(parts, torch.load(file, weights_only=True), strict=True):
            part.load_state_dict(state)
        for algorithm in (finished, resumed):
            train(algorithm, range(5, 11), 3)
            algorithm.finish()
        return [
            np.concatenate(
                [vector(each.model), *(rest.ravel() for rest in each.state_dict()["rests"].values())]
            )
            for each in (undisturbed, finished, resumed)
        ]

    for undisturbed, *others in ranks.run(body):
        for other in others:
            np.testing.assert_allclose(other, undisturbed, rtol=0, atol=1e-13 if ranks.real else 0)


def test_resuming_with_other_settings_does_not_drop_the_residual():
    """A late residual can become error feedback. The reverse is refused, as is a matrix that is not compressed any
    more.
    """

    def body(communicator):
        states = {}
        for settings in (LATE, FEEDBACK):
            algorithm = build(communicator, settings)
            train(algorithm, range(3), 12)
            algorithm.finish()
            states[settings] = algorithm.state_dict()
        algorithm.load_state_dict(states[LATE])
        assert algorithm.state_dict()["rests"][0].equal(states[LATE]["rests"][0])
        with pytest.raises(ValueError, match="resume with --residual feedback"):
            build(communicator, LATE).load_state_dict(states[FEEDBACK])
        for settings, state in states.items():
            with pytest.raises(ValueError, match="sent uncompressed at --compression-rank 6"):
                build(communicator, replace(settings, matrix_rank=6)).load_state_dict(state)

    SimulatedCluster(2).run(body)


@both
def test_workers_stay_equal_bit_for_bit(ranks, settings):
    """Uses float32, with different batches, step counts and learning rates on the ranks."""

    def body(communicator):
        model = linear(torch.float32)
        optimizer = torch.optim.SGD(model.parameters(), **SGD)
        algorithm = PowerSGD(model, optimizer, communicator, settings)
        for step in range(5 + 2 * communicator.rank):
            optimizer.param_groups[0]["lr"] = rate = 0.01 * 0.9 ** (step + communicator.rank)
            train(algorithm, range(step, step + 1), 2 + communicator.rank, left_out=(3,))
            assert optimizer.param_groups[0]["lr"] == rate
        algorithm.finish()
        return vector(model)

    first, *others = ranks.run(body)
    assert all(np.array_equal(first, other) for other in others)
