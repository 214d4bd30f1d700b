"""Tests SGP's rounds across an interruption, and all-reduce rounds in which a rank has no gradient."""

from __future__ import annotations

import least_squares
import numpy as np
import pytest
import torch

from pushreduce.algorithms.sgp.algorithm import SGP
from pushreduce.algorithms.sgp.settings import SGPSettings
from pushreduce.communication.interface.communicator import Communicator

LEARNING_RATE = 0.01


def build(communicator: Communicator, settings: SGPSettings) -> SGP:
    model = least_squares.model()
    return SGP(model, torch.optim.SGD(model.parameters(), lr=LEARNING_RATE), communicator, settings)


def train(algorithm: SGP, num_steps: int) -> None:
    """Trains with a different speed and a different constant gradient on every rank."""
    (parameter,) = algorithm.parameters.parameters
    random = np.random.default_rng(algorithm.communicator.rank)
    for _ in range(num_steps):
        parameter.grad = torch.full_like(parameter, float(algorithm.communicator.rank + 1))
        algorithm.communicator.clock.sleep(random.exponential(1e-4))
        algorithm.step(1)
    algorithm.finish()


@pytest.mark.slow_except("n3-from tau 3 to 1-5", "n3-the same, mass kept before-6")
@pytest.mark.parametrize("num_steps_before", [2, 5, 6, 7, 8])
@pytest.mark.parametrize(
    ("before", "after"),
    [
        (SGPSettings(tau=2, average_rounds=3), SGPSettings(tau=2, average_rounds=3)),
        (SGPSettings(tau=3, average_rounds=3), SGPSettings(tau=1, graph="random")),
        (SGPSettings(tau=1), SGPSettings(tau=2, average_rounds=12)),
        (SGPSettings(slot_patience_seconds=0.0), SGPSettings(average_rounds=12)),
    ],
    ids=["the same", "from tau 3 to 1", "averaged rounds after pushed ones", "the same, mass kept before"],
)
def test_a_resumed_run_conserves_the_mean(ranks, before, after, num_steps_before):
    """The run is interrupted at any point between two sends, and may resume with different settings."""
    num_steps_after = 11

    def body(communicator):
        first = build(communicator, before)
        train(first, num_steps_before)
        saved = first.model.state_dict(), first.state_dict()
        resumed = build(communicator, after)
        resumed.model.load_state_dict(saved[0])
        resumed.load_state_dict(saved[1])
        train(resumed, num_steps_after)
        with resumed.consensus():
            consensus = least_squares.vector(resumed.model)
        first.close()
        resumed.close()
        return consensus

    expected = (
        least_squares.vector(least_squares.model())
        - LEARNING_RATE * (num_steps_before + num_steps_after) * (ranks.size + 1) / 2
    )
    for consensus in ranks.run(body):
        np.testing.assert_allclose(consensus, expected, rtol=1e-12)


def test_warmup_rounds_without_a_gradient_leave_no_gradient_behind(ranks):
    """A loop may clear gradients only after its own steps, so the next backward() must not add to the others' mean."""

    def body(communicator):
        algorithm = build(communicator, SGPSettings(average_rounds=20))
        (parameter,) = algorithm.parameters.parameters
        for _ in range(3 + 4 * communicator.rank):
            parameter.grad = torch.ones_like(parameter)
            algorithm.step(1)
            algorithm.optimizer.zero_grad()
        algorithm.finish()
        algorithm.close()
        return parameter.grad

    assert all(gradient is None for gradient in ranks.run(body))


def test_a_state_is_loaded_before_the_first_step_only(ranks):
    """Round numbers only increase, so a run that rolls back needs a new algorithm object."""
    if ranks.size == 1:
        pytest.skip("one rank sends no messages")

    def body(communicator):
        algorithm = build(communicator, SGPSettings())
        train(algorithm, 3)
        with pytest.raises(RuntimeError, match="load the state into a new instance"):
            algorithm.load_state_dict(algorithm.state_dict())
        train(algorithm, 2)
        algorithm.close()

    ranks.run(body)


def test_rounds_are_reset_on_a_different_number_of_ranks(ranks):
    """The saved rounds belong to a different graph, so only the sample count is resumed."""
    if ranks.size == 1:
        pytest.skip("one rank sends no messages")

    def body(communicator):
        model, events = least_squares.model(), []
        optimizer = torch.optim.SGD(model.parameters(), lr=LEARNING_RATE)
        settings = SGPSettings(average_rounds=1)
        algorithm = SGP(model, optimizer, communicator, settings, recorder=events.append)
        algorithm.begin_at(1_000_000)
        train(algorithm, 4)
        algorithm.close()
        return events, algorithm.progress.samples

    hops = {2: [1, 1, 1], 3: [1, 2, 1], 4: [1, 2, 1]}[ranks.size]
    for rank, (events, samples) in enumerate(ranks.run(body)):
        assert samples == 1_000_000 + 4 * ranks.size
        assert [event["round"] for event in events if event["event"] == "average"] == [0]
        sends = [event["to"] for event in events if event["event"] == "send"]
        assert sends == [[(rank + hop) % ranks.size] for hop in hops]
