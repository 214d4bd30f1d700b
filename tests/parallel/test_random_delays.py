"""Invariants of every algorithm under random delays and unequal step counts, and the cost of a straggler."""

from __future__ import annotations

import math

import least_squares
import numpy as np
import pytest
from steps import build, step_along
from variants import EASGD_SYNCHRONOUS, GRADIENTS_ROUNDED, MOVES_THE_MEAN, VARIANTS, Trial, trials

from pushreduce import algorithms
from pushreduce.algorithms.sgp.settings import SGPSettings
from pushreduce.communication.simulated.communicator import SimulatedCluster

AT_RANDOM = [
    *(pytest.param(each.values[0], 0, id=each.id, marks=each.marks) for each in trials(but=tuple(VARIANTS))),
    *(
        pytest.param(
            (algorithms.spec(name), settings),
            seed,
            id=f"{name}-form{number}-{seed}",
            marks=[pytest.mark.further_settings] if seed else [],
        )
        for name, forms in VARIANTS.items()
        for number, settings in enumerate(forms)
        for seed in range(3)
    ),
    *(pytest.param((algorithms.spec("sgp"), SGPSettings(tau=tau)), 0, id=f"sgp-tau{tau}") for tau in (1, 3)),
]
RATE = 0.25

AVERAGE_GRADIENTS = {"allreduce", "pipesgd", "powersgd"}
"""Algorithms whose step moves all workers by the mean of the available gradients. In the others, each worker moves by
its own gradient, except during an all-reduce warm-up.
"""
SPLIT_WITH_CENTRE = {"easgd"}
"""Algorithms in which the gradients' total effect is split between the workers and the consensus model."""
END_EQUAL = {"allreduce", "pipesgd", "powersgd", "parameter-server"}
"""Algorithms whose workers have bitwise identical weights after `finish()`."""


def gradients_of(trial: Trial, num_steps: list[int], first_step: int) -> float:
    """Returns the sum of the gradients applied on all ranks, if rank r always has the gradient 1 + r."""
    spec, settings = trial
    num_averaged = getattr(settings, "average_rounds", 0) + getattr(settings, "averaged_steps", 0)
    if spec.name in AVERAGE_GRADIENTS:
        num_averaged = math.inf
    total = 0.0
    for step in range(max(num_steps)):
        own = [1.0 + rank for rank, number in enumerate(num_steps) if step < number]
        total += len(num_steps) * np.mean(own) if first_step + step < num_averaged else sum(own)
    return total


@pytest.mark.slow_except("n3-*-form0-0", "n3-allreduce-0", "n3-lasgd-0", "n3-sgp-1", "n3-localsgd-3")
@pytest.mark.parametrize(("trial", "seed"), AT_RANDOM)
def test_ranks_finish_together_and_only_gradients_move_the_mean(ranks, trial: Trial, seed: int) -> None:
    """It must hold for any delays and step counts, and again for an algorithm that resumes from the saved state."""
    spec, settings = trial
    if ranks.size == 1 and seed > 0:
        pytest.skip("a single rank exchanges nothing")
    if 1 < ranks.size < getattr(settings, "group_size", 1):
        pytest.skip("these settings need more ranks")

    def body(communicator):
        random = np.random.default_rng([seed, communicator.rank])
        ends, states = [], None
        for most_steps in (15, 8):
            algorithm = build(communicator, trial, {"lr": RATE})
            if states is not None:
                algorithm.model.load_state_dict(states[0])
                algorithm.load_state_dict(states[1])
            num_steps = int(random.integers(1, most_steps))
            for _ in range(num_steps):
                communicator.clock.sleep(random.exponential(2e-4))
                step_along(algorithm, 1.0 + communicator.rank)
            algorithm.finish()
            own, progress = least_squares.vector(algorithm.model), algorithm.progress
            states = algorithm.model.state_dict(), algorithm.state_dict()
            assert progress.samples == progress.agreed_samples
            assert progress.own_samples == 0
            with algorithm.consensus():
                consensus = least_squares.vector(algorithm.model)
            np.testing.assert_allclose(least_squares.vector(algorithm.model), own, rtol=1e-12, atol=1e-14)
            ends.append((own, consensus, num_steps, progress.samples))
            algorithm.close()
        return ends

    x0, gradients, total_steps, first_step = least_squares.vector(least_squares.model()), 0.0, 0, 0
    for ends in zip(*ranks.run(body, seed=seed), strict=True):
        own, consensus, num_steps, samples = zip(*ends, strict=True)
        gradients += gradients_of(trial, num_steps, first_step)
        first_step += max(num_steps)
        total_steps += sum(num_steps)
        assert set(samples) == {5 * total_steps}
        for each in consensus:
            np.testing.assert_allclose(each, consensus[0], rtol=1e-12, atol=1e-14)
        if spec.name in END_EQUAL:
            assert all(np.array_equal(each, own[0]) for each in own)
        if settings in MOVES_THE_MEAN:
            continue
        if spec.name in SPLIT_WITH_CENTRE:
            moved = sum(own) + consensus[0] - (ranks.size + 1) * x0
        else:
            moved = ranks.size * (consensus[0] - x0)
        rtol = 1e-3 if settings == GRADIENTS_ROUNDED else 1e-10
        if getattr(settings, "without_residual", False):  # Each mean keeps its error of rounding to bfloat16.
            rtol = 2**-8
        np.testing.assert_allclose(moved, -RATE * gradients, rtol=rtol)


STEPS_BESIDE_A_STRAGGLER = {"adpsgd": 49, "easgd": 49, "parameter-server": 49, "preduce": 46}
"""The fewest steps, out of about 50, that the fast ranks must take. The other algorithms wait for the straggler."""


@pytest.mark.slow_except("3-adpsgd-0", "3-lasgd-0", "3-allreduce-0")
@pytest.mark.parametrize(
    "trial", [each for each in trials() if not each.marks or EASGD_SYNCHRONOUS in each.values[0]]
)
@pytest.mark.parametrize("slow_rank", [2, 3])
def test_a_straggler_slows_the_others_only_under_synchronous_algorithms(trial: Trial, slow_rank: int) -> None:
    """One of four ranks takes ten times as long per step."""

    def body(communicator):
        algorithm = build(communicator, trial, {"lr": 0.0})
        random, num_steps = np.random.default_rng(communicator.rank), 0
        while communicator.clock.now() < 0.5:
            seconds = 0.1 if communicator.rank == slow_rank else 0.01
            communicator.clock.sleep(seconds * random.lognormal(0.0, 0.1))
            step_along(algorithm, 0.0)
            num_steps += 1
        algorithm.finish()
        algorithm.close()
        return num_steps

    others = SimulatedCluster(4).run(body)
    del others[slow_rank]
    if trial[1] != EASGD_SYNCHRONOUS and trial[0].name in STEPS_BESIDE_A_STRAGGLER:
        assert min(others) >= STEPS_BESIDE_A_STRAGGLER[trial[0].name]
    else:
        assert max(others) <= 15
