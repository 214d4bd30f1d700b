"""Runs several algorithms in one process, as a GAN does. Their messages must not collide, nor their ends deadlock."""

from __future__ import annotations

from itertools import accumulate, pairwise

import least_squares
import numpy as np
import pytest
import torch
from slow_cases import slow_except
from variants import MOVES_THE_MEAN, ONE_PER_FAMILY, TIMING_DEPENDENT, trials

from pushreduce.algorithms.worker.worker import build_algorithm

ALONE = ("preduce",)  # It cannot run beside another algorithm.
PAIRS = [pytest.param([trial.values[0]] * 2, id=trial.id, marks=trial.marks) for trial in trials(but=ALONE)]
DEFAULTS = [trial.values[0] for trial in trials(but=ALONE) if not trial.marks]
ONE_OF_EACH = pytest.param(DEFAULTS, id="one-of-each")
COMBINATIONS = pytest.mark.parametrize("combination", [*slow_except(PAIRS, *ONE_PER_FAMILY), ONE_OF_EACH])


def build(communicator, trial):
    model = least_squares.model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.02, momentum=0.9)
    spec, settings = trial
    return build_algorithm(spec.name, model, optimizer, communicator, settings)


def step(algorithm, seed, number):
    algorithm.optimizer.zero_grad()
    least_squares.backward(algorithm.model, 10 * algorithm.communicator.rank + seed, number)
    algorithm.step(5)


def steps_of_a_round(index):
    """Returns the steps per round of the algorithm at `index`. Neighbouring algorithms never take the same number."""
    return index % 3 + 1


def train(communicator, combination, num_rounds, num_left_out=0):
    """Trains in rounds, and finishes the algorithms in a different order than they were created in.

    In a round, the first algorithm takes one step, the second two, the third three, the fourth one, and so on.

    Args:
        num_rounds: The number of rounds before each `finish()`.
        num_left_out: The number of the first algorithm's steps that rank 0 skips.
    """
    members = [build(communicator, trial) for trial in combination]
    left_out = range(num_left_out if communicator.rank == 0 else 0)
    for first, end in pairwise([0, *accumulate(num_rounds)]):
        for number in range(first, end):
            for index, algorithm in enumerate(members):
                for part in range(steps_of_a_round(index)):
                    communicator.clock.sleep(1e-4 * communicator.rank)
                    if index == 0 and number in left_out:
                        algorithm.skip_step()
                    else:
                        step(algorithm, index, 10 * number + part)
        for algorithm in reversed(members):
            algorithm.finish()
    ends = [least_squares.vector(algorithm.model) for algorithm in members]
    consensus = []
    for algorithm in members:
        with algorithm.consensus():
            consensus.append(least_squares.vector(algorithm.model))
        assert algorithm.state_dict()
        algorithm.close()
    return ends, consensus, [algorithm.progress.samples for algorithm in members]


@pytest.mark.slow_except("*-sgp-1", "*-localsgd-3")
@COMBINATIONS
def test_each_trains_as_if_it_were_alone(ranks, combination):
    together = ranks.run(lambda c: train(c, combination, [6]))
    for index, trial in enumerate(combination):
        if trial[1] in TIMING_DEPENDENT and (ranks.size > 1 or trial[1] in MOVES_THE_MEAN):
            continue

        def alone(c, index=index, trial=trial):
            algorithm = build(c, trial)
            for number in range(6):
                for part in range(steps_of_a_round(index)):
                    step(algorithm, index, 10 * number + part)
            algorithm.finish()
            algorithm.close()
            return least_squares.vector(algorithm.model)

        for (ends, *_), end in zip(together, ranks.run(alone), strict=True):
            np.testing.assert_allclose(ends[index], end, rtol=1e-13, atol=1e-13)


@pytest.mark.slow
@COMBINATIONS
@pytest.mark.parametrize("seed", [0, pytest.param(1, marks=pytest.mark.slow)])
def test_ranks_that_take_different_numbers_of_steps_end_together(ranks, combination, seed):
    """Trains twice, continuing from the first result. One rank skips steps, as it would after an overflow."""
    num_rounds = np.random.default_rng(seed).integers(2, 6, (64, 2)).tolist()
    results = ranks.run(lambda c: train(c, combination, num_rounds[c.rank], num_left_out=2), seed=seed)
    num_steps = sum(map(sum, num_rounds[: ranks.size]))
    for ends, consensus, samples in results:
        for index, trial in enumerate(combination):
            assert samples[index] == 5 * (steps_of_a_round(index) * num_steps - (2 if index == 0 else 0))
            np.testing.assert_allclose(consensus[index], results[0][1][index], rtol=1e-12, atol=1e-12)
            # All ranks end with the same weights.
            if trial[0].name in ("lasgd", "allreduce") and trial[1] not in MOVES_THE_MEAN:
                np.testing.assert_allclose(ends[index], results[0][0][index], rtol=1e-12, atol=1e-12)
