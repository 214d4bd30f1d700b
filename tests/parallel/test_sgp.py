"""Tests that are specific to SGP and OSGP: their rounds, and the effect of the wire format on the weights."""

from __future__ import annotations

import least_squares
import numpy as np
import pytest
import torch
from steps import build, train

from pushreduce import algorithms
from pushreduce.algorithms.sgp.algorithm import SGP
from pushreduce.algorithms.sgp.settings import SGPSettings


def test_the_same_number_of_synchronous_steps_needs_no_round_without_a_gradient(ranks):
    """This keeps a synchronous run independent of timing."""

    def body(communicator):
        events = []
        algorithm = build(communicator, (algorithms.spec("sgp"), None), recorder=events.append)
        train(algorithm, range(12), seconds=1e-4)
        algorithm.finish()
        algorithm.close()
        return max(event["round"] for event in events)

    assert set(ranks.run(body)) == {11}


@pytest.mark.slow_except("*-bfloat16-True")
@pytest.mark.parametrize(
    ("compression", "send_ahead"),
    [("full", False), ("bfloat16", False), ("float16", False), ("bfloat16", True)],
)
def test_rounding_on_the_wire_loses_no_mass(ranks, compression, send_ahead):
    """The sender keeps the rounding error of a message, so the mean does not move if there are no gradients."""

    def body(communicator):
        model = least_squares.model(torch.float32)
        algorithm = SGP(
            model,
            torch.optim.SGD(model.parameters(), lr=1.0),
            communicator,
            SGPSettings(tau=1, compression=compression, send_ahead=send_ahead),
        )
        for step in range(40):
            # After the first step, they only gossip.
            own_step = float(communicator.rank + 1) if step == 0 else 0.0
            model.weight.grad = torch.full_like(model.weight, own_step)
            algorithm.step(1)
        algorithm.finish()
        own = least_squares.vector(model)
        with algorithm.consensus():
            consensus = least_squares.vector(model)
        algorithm.close()
        return own, consensus

    results = ranks.run(body)
    expected = least_squares.vector(least_squares.model(torch.float32)) - (ranks.size + 1) / 2
    scale = {"full": 2.0**-23, "bfloat16": 2.0**-8, "float16": 2.0**-11}[compression]
    for own, consensus in results:
        np.testing.assert_allclose(consensus, expected, rtol=0, atol=1e-5)
        # They agree to the precision of the wire format.
        assert np.abs(own - consensus).max() <= 8 * scale * np.abs(expected).max()


def test_weights_that_do_not_fit_float16_are_an_error(ranks):
    if ranks.size == 1 or ranks.real:
        pytest.skip("needs several simulated ranks, because real ones would leave averages in flight")

    def body(communicator):
        model = least_squares.model(torch.float32)
        algorithm = SGP(
            model,
            torch.optim.SGD(model.parameters(), lr=1.0),
            communicator,
            SGPSettings(compression="float16"),
        )
        model.weight.grad = torch.full_like(model.weight, 1e6)
        with pytest.raises(FloatingPointError, match="bfloat16"):
            algorithm.step(1)
        communicator.barrier()
        algorithm.close()

    ranks.run(body)


def test_weights_that_are_not_finite_are_refused_by_their_receiver(ranks):
    if ranks.size != 2 or ranks.real:
        pytest.skip("needs two simulated ranks, because real ones would leave averages in flight")

    def body(communicator):
        model = least_squares.model(torch.float32)
        algorithm = SGP(model, torch.optim.SGD(model.parameters(), lr=1.0), communicator)
        model.weight.grad = torch.zeros_like(model.weight)
        if communicator.rank == 0:
            # This bypasses the check of the gradients, which would otherwise raise the error on this rank.
            algorithm._push_sum.x[0] = np.inf
            algorithm.step(1)
        else:
            with pytest.raises(FloatingPointError, match="rank 0"):
                algorithm.step(1)
        communicator.barrier()  # close() is not called, because messages are in flight.

    ranks.run(body)


@pytest.mark.slow
def test_momentum_correction_reduces_the_consensus_distance_and_keeps_the_mean(ranks):
    """Each worker has its own constant gradient. The workers' mean must move as it does without the correction."""
    if ranks.size == 1:
        pytest.skip("one rank agrees with itself")

    def body(communicator):
        ends = []
        for correction in (0.0, 0.2):
            model = least_squares.model()
            optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
            algorithm = SGP(model, optimizer, communicator, SGPSettings(momentum_correction=correction))
            for _ in range(40):
                model.weight.grad = torch.full_like(model.weight, float(communicator.rank))
                algorithm.step(1)
            own = least_squares.vector(model)
            with algorithm.consensus():
                ends.append((own, least_squares.vector(model)))
            algorithm.close()
        return ends

    plain, corrected = (np.array(each) for each in zip(*ranks.run(body), strict=True))  # [ranks, 2, d]
    np.testing.assert_allclose(corrected[:, 1], plain[:, 1], rtol=1e-10)
    apart = [np.linalg.norm(each[:, 0] - each[:, 1]) for each in (plain, corrected)]
    assert apart[1] <= 0.5 * apart[0]  # Two ranks agree in every round, so their distance is 0.


def test_momentum_correction_requires_momentum(ranks):
    def body(communicator):
        model = least_squares.model()
        with pytest.raises(ValueError, match="optimizer with momentum"):
            SGP(
                model,
                torch.optim.Adam(model.parameters()),
                communicator,
                SGPSettings(momentum_correction=0.1),
            )

    ranks.run(body)
