"""Tests that are specific to partial all-reduce, which averages within groups of ranks that are ready."""

from __future__ import annotations

import numpy as np
import pytest
from steps import build, step_along

from pushreduce import algorithms
from pushreduce.algorithms.preduce.settings import PReduceSettings

PREDUCE = algorithms.spec("preduce")


@pytest.mark.slow
def test_every_pair_of_workers_forms_a_group(ranks):
    """Groups form in the order in which ranks become ready, so no fixed graph keeps two workers apart."""
    if ranks.real or ranks.size < 3:
        pytest.skip("needs at least three simulated ranks")
    assert {*groups_of(ranks, lambda random: random.exponential(1e-3))} == {
        (i, j) for j in range(ranks.size) for i in range(j)
    }


def test_workers_of_similar_speed_do_not_stay_with_their_last_group(ranks):
    """Two workers that have just averaged become ready again at about the same time."""
    if ranks.real or ranks.size < 4:
        pytest.skip("needs at least four simulated ranks")
    last, num_repeated, pairs = {}, 0, groups_of(ranks, lambda random: random.normal(1e-3, 1e-5))
    for i, j in pairs:
        num_repeated += last.get(i) == j
        last[i], last[j] = j, i
    # The share is 0 to 0.13 with ten seeds of the scheduler. Random partners would give a third.
    assert num_repeated < 0.2 * len(pairs)


def groups_of(ranks, seconds_of_step):
    """Returns the pairs that form while every rank takes 60 steps, in order."""

    def body(communicator):
        events = []
        algorithm = build(communicator, (PREDUCE, None), {"lr": 0.0}, recorder=events.append)
        random = np.random.default_rng(communicator.rank)
        for _ in range(60):
            communicator.clock.sleep(seconds_of_step(random))
            step_along(algorithm, 0.0)
        algorithm.finish()
        algorithm.close()
        return [event["group"] for event in events if event["event"] == "take"]

    members = {}
    for rank, groups in enumerate(ranks.run(body)):
        for group in groups:
            members.setdefault(group, []).append(rank)
    assert all(len(each) == 2 for each in members.values())
    return [tuple(members[group]) for group in sorted(members)]


def test_a_group_larger_than_the_run_is_refused_in_one_line(ranks):
    def body(communicator):
        if communicator.size == 1:
            return
        with pytest.raises(ValueError, match=r"--group-size is 9, and there are \d workers") as caught:
            build(communicator, (PREDUCE, PReduceSettings(group_size=9)))
        assert "\n" not in str(caught.value)

    ranks.run(body)


def test_a_second_algorithm_is_refused_in_one_line(ranks):
    """In a step of the other algorithm, a rank could wait for a rank that is waiting for it in a group."""

    def body(communicator):
        algorithm, other = build(communicator, (PREDUCE, None)), build(communicator, (PREDUCE, None))
        if communicator.size > 1:
            step_along(algorithm, 1.0)
            with pytest.raises(ValueError, match="beside another algorithm of the same process") as caught:
                step_along(other, 1.0)
            assert "\n" not in str(caught.value)
        algorithm.finish()
        other.finish()
        algorithm.close()
        other.close()

    ranks.run(body)
