"""Two and three algorithms in one process, as a GAN has them: no name meets another's, no end waits for another's."""

from __future__ import annotations

from itertools import accumulate, pairwise

import least_squares
import numpy as np
import pytest
import torch
from catalogue import DEPENDS_ON_TIME, MOVES_THE_MEAN, trials

from pushreduce import algorithms

ALONE = ("preduce",)  # refuses company
PAIRS = [pytest.param([trial.values[0]] * 2, id=trial.id, marks=trial.marks) for trial in trials(but=ALONE)]
DEFAULTS = [trial.values[0] for trial in trials(but=ALONE) if not trial.marks]
ONE_OF_EACH = pytest.param(DEFAULTS, id="one-of-each")
COMPANIES = pytest.mark.parametrize("company", [*PAIRS, ONE_OF_EACH])


def build(communicator, trial):
    model = least_squares.model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.02, momentum=0.9)
    spec, settings = trial
    return algorithms.build(spec.name, model, optimizer, communicator, settings)


def step(algorithm, seed, number):
    algorithm.optimizer.zero_grad()
    least_squares.backward(algorithm.model, 10 * algorithm.communicator.rank + seed, number)
    algorithm.step(5)


def steps_of_a_round(index):
    """What the member `index` of a company takes: neighbours never as many."""
    return index % 3 + 1


def train(communicator, company, num_rounds, num_left_out=0):
    """Rounds of one step of the first algorithm, two of the second, three of the third, one of the fourth and so on,
    their ends out of order.

    Args:
        num_rounds: before each `finish()`.
        num_left_out: of the first algorithm's steps on rank 0.
    """
    members = [build(communicator, trial) for trial in company]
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


@COMPANIES
def test_each_trains_as_if_it_were_alone(ranks, company):
    together = ranks.run(lambda c: train(c, company, [6]))
    for index, trial in enumerate(company):
        if trial[1] in DEPENDS_ON_TIME and (ranks.size > 1 or trial[1] in MOVES_THE_MEAN):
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


@COMPANIES
@pytest.mark.parametrize("seed", [0, pytest.param(1, marks=pytest.mark.slow)])
def test_ranks_that_take_different_numbers_of_steps_end_together(ranks, company, seed):
    """Twice, the second time where the first has ended; and one leaves out steps, as an overflow makes it."""
    num_rounds = np.random.default_rng(seed).integers(2, 6, (64, 2)).tolist()
    results = ranks.run(lambda c: train(c, company, num_rounds[c.rank], num_left_out=2), seed=seed)
    num_steps = sum(map(sum, num_rounds[: ranks.size]))
    for ends, consensus, samples in results:
        for index, trial in enumerate(company):
            assert samples[index] == 5 * (steps_of_a_round(index) * num_steps - (2 if index == 0 else 0))
            np.testing.assert_allclose(consensus[index], results[0][1][index], rtol=1e-12, atol=1e-12)
            if (
                trial[0].name in ("lasgd", "allreduce") and trial[1] not in MOVES_THE_MEAN
            ):  # all end at one point
                np.testing.assert_allclose(ends[index], results[0][0][index], rtol=1e-12, atol=1e-12)
