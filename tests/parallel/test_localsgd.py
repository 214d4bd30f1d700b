"""Compares local SGD and its variants with plain loops around torch's optimizers."""

from __future__ import annotations

import least_squares
import numpy as np
import pytest
import torch
from torch import nn

from pushreduce.algorithms.allreduce.algorithm import AllReduceSGD
from pushreduce.algorithms.localsgd.algorithm import LocalSGD
from pushreduce.algorithms.localsgd.settings import LocalSGDSettings

SGD = {"lr": 0.02, "momentum": 0.9, "nesterov": True}


def two_layers() -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(7, 5), nn.Tanh(), nn.Linear(5, 1)).double()


def backward(model: nn.Module, rank: int, step: int) -> None:
    model.zero_grad()
    features, targets = (torch.from_numpy(array) for array in least_squares.batch(rank, step))
    (model(features)[:, 0] - targets).square().mean().backward()


def vector(model: nn.Module) -> np.ndarray:
    return nn.utils.parameters_to_vector(model.parameters()).detach().numpy().copy()


def train(communicator, settings, num_steps, *, rates=None, optimizer=torch.optim.SGD, arguments=SGD):
    model = two_layers()
    inner = optimizer(model.parameters(), **arguments)
    algorithm = LocalSGD(model, inner, communicator, settings)
    for step in range(num_steps):
        if rates is not None:
            inner.param_groups[0]["lr"] = rates[step]
        backward(model, communicator.rank, step)
        communicator.clock.sleep(1e-4 * ((step * 7 + communicator.rank * 3) % 5))
        algorithm.step(5)
    return algorithm


@pytest.mark.parametrize("outer", ["slowmo", "nesterov"])
def test_the_outer_step_matches_the_paper(ranks, outer):
    """Takes 12 steps in blocks of 4 at a falling learning rate. SlowMo scales its momentum by it, unlike DiLoCo."""
    rates = [0.02 * 0.9**step for step in range(12)]
    settings = LocalSGDSettings(local_steps=4, outer=outer, outer_lr=0.7, outer_momentum=0.8)

    def body(communicator):
        algorithm = train(communicator, settings, 12, rates=rates)
        algorithm.finish()
        return vector(algorithm.model)

    def plainly(communicator):
        model = two_layers()
        inner = torch.optim.SGD(model.parameters(), **SGD)
        outer_weights = torch.nn.Parameter(torch.from_numpy(vector(model)))
        diloco = torch.optim.SGD([outer_weights], lr=0.7, momentum=0.8, nesterov=True)
        slow_momentum = torch.zeros_like(outer_weights)
        for step in range(12):
            inner.param_groups[0]["lr"] = rates[step]
            backward(model, communicator.rank, step)
            inner.step()
            if step % 4 == 3:
                mean = communicator.average(torch.from_numpy(vector(model)), "plain")
                outer_weights.grad = outer_weights.detach() - mean
                if outer == "nesterov":
                    diloco.step()
                else:  # SlowMo's algorithm 1, lines 7 and 8
                    slow_momentum = 0.8 * slow_momentum + outer_weights.grad / rates[step]
                    outer_weights.data -= 0.7 * rates[step] * slow_momentum
                nn.utils.vector_to_parameters(outer_weights.detach().clone(), model.parameters())
        return vector(model)

    for ours, theirs in zip(ranks.run(body), ranks.run(plainly), strict=True):
        np.testing.assert_allclose(ours, theirs, rtol=1e-9, atol=1e-12)


def test_blocks_of_one_step_without_momentum_are_sgd_ar(ranks):
    def body(communicator):
        ours = train(communicator, LocalSGDSettings(local_steps=1), 9, arguments={"lr": 0.05})
        ours.finish()
        model = two_layers()
        theirs = AllReduceSGD(model, torch.optim.SGD(model.parameters(), lr=0.05), communicator)
        for step in range(9):
            backward(model, communicator.rank, step)
            theirs.step(5)
        theirs.finish()
        return vector(ours.model), vector(model)

    for ours, theirs in ranks.run(body):
        np.testing.assert_allclose(ours, theirs, rtol=1e-10, atol=1e-13)


def test_warmup_steps_equal_sgd_ar_for_any_optimizer(ranks):
    """Uses Adam, for which averaging weights would differ. The step counts are unequal, and one rank ends in the
    warm-up.
    """

    def num_steps(communicator):
        return 4 + 3 * communicator.rank

    def body(communicator):
        adam = {"optimizer": torch.optim.Adam, "arguments": {"lr": 0.01}}
        ours = train(communicator, LocalSGDSettings(averaged_steps=100), num_steps(communicator), **adam)
        ours.finish()
        model = two_layers()
        theirs = AllReduceSGD(model, torch.optim.Adam(model.parameters(), lr=0.01), communicator)
        for step in range(num_steps(communicator)):
            backward(model, communicator.rank, step)
            theirs.step(5)
        theirs.finish()
        return vector(ours.model), vector(model), ours.progress, theirs.progress

    for ours, theirs, our_progress, their_progress in ranks.run(body):
        np.testing.assert_allclose(ours, theirs, rtol=1e-10, atol=1e-13)
        assert our_progress.agreed_samples == their_progress.agreed_samples


@pytest.mark.parametrize("delay_steps", [0, 2])
def test_momentum_alone_moves_nothing(ranks, delay_steps):
    settings = LocalSGDSettings(
        local_steps=3, outer="nesterov", outer_momentum=0.9, num_fragments=2, delay_steps=delay_steps
    )

    def body(communicator):
        algorithm = train(communicator, settings, 7 + communicator.rank)
        algorithm.finish()
        before = vector(algorithm.model)
        for _ in range(3):
            algorithm.finish()
        return before, vector(algorithm.model), algorithm._outer_momentum.abs().min().item()

    results = ranks.run(body)
    for before, after, momentum in results:
        np.testing.assert_allclose(after, before, rtol=1e-13)
        np.testing.assert_allclose(after, results[0][1], rtol=1e-13)  # All workers have the same weights.
        assert momentum > 0


def test_fragments_take_turns_and_cover_the_model(ranks):
    settings = LocalSGDSettings(local_steps=4, num_fragments=4, delay_steps=4)

    def body(communicator):
        events: list[dict] = []
        model = two_layers()
        optimizer = torch.optim.SGD(model.parameters(), **SGD)
        algorithm = LocalSGD(model, optimizer, communicator, settings, recorder=events.append)
        for step in range(8):
            backward(model, communicator.rank, step)
            algorithm.step(5)
        sent_by_step = [event["event"] for event in events if event["event"] != "apply"]
        algorithm.finish()
        return [(e["first"], e["end"]) for e in events if e["event"] == "post"], sent_by_step

    for posted, sent_by_step in ranks.run(body):
        assert sent_by_step == ["step", "post"] * 8
        assert posted[:4] == posted[4:8]
        assert [first for first, _ in posted[:4]] == [0, *(end for _, end in posted[:3])]
        assert posted[3][1] == 46


def test_more_fragments_than_weights_are_refused(ranks):
    def body(communicator):
        model = nn.Linear(2, 1, bias=False)
        settings = LocalSGDSettings(local_steps=4, num_fragments=3)
        with pytest.raises(ValueError, match="2 weights cannot be split into 3 fragments"):
            LocalSGD(model, torch.optim.SGD(model.parameters(), lr=0.1), communicator, settings)

    ranks.run(body)
