"""Tests that are specific to EASGD and its centre variable."""

from __future__ import annotations

import least_squares
import numpy as np
import pytest
from steps import build, step_along
from variants import VARIANTS

from pushreduce import algorithms
from pushreduce.algorithms.easgd.settings import EASGDSettings

EASGD = algorithms.spec("easgd")


def centre_of(algorithm):
    with algorithm.consensus():
        return least_squares.vector(algorithm.model)


@pytest.mark.parametrize("settings", VARIANTS["easgd"], ids=str)
def test_all_ranks_hold_the_same_centre_and_restore_it_from_the_state(ranks, settings):
    """The state carries the centre into a new algorithm, without replacing any worker's own weights with it."""

    def body(communicator):
        first = build(communicator, (EASGD, settings), {"lr": 0.25})
        for number in range(7):
            step_along(first, float(number))
        centre = centre_of(first)
        own = least_squares.vector(first.model)
        state, model_state = first.state_dict(), first.model.state_dict()
        second = build(communicator, (EASGD, settings), {"lr": 0.25})
        second.model.load_state_dict(model_state)
        second.load_state_dict(state)
        centres = [centre, centre_of(second)]
        own_weights = [own, least_squares.vector(second.model)]
        step_along(second, 1.0)
        second.finish()
        total = least_squares.vector(second.model), centre_of(second)
        first.close()
        second.close()
        return centres, own_weights, total

    results = ranks.run(body)
    for centres, own_weights, _ in results:
        for centre in centres:
            np.testing.assert_array_equal(centre, results[0][0][0])
        np.testing.assert_array_equal(*own_weights)
    before = sum(own_weights[0] for _, own_weights, _ in results) + results[0][0][0]
    after = sum(own for *_, (own, _) in results) + results[0][2][1]
    np.testing.assert_allclose(after, before - 0.25 * ranks.size, rtol=1e-11)


@pytest.mark.parametrize("settings", VARIANTS["easgd"], ids=str)
def test_the_ranks_parts_add_up_to_the_centre(ranks, settings):
    def body(communicator):
        algorithm = build(communicator, (EASGD, settings), {"lr": 0.25})
        for number in range(7):
            step_along(algorithm, float(number))
            assert algorithm.part_of_centre().isfinite().all()
        centre, part = centre_of(algorithm), algorithm.part_of_centre().numpy()
        algorithm.close()
        return centre, part

    centres, parts = zip(*ranks.run(body), strict=True)
    np.testing.assert_allclose(sum(parts), centres[0], rtol=1e-12)


def test_the_centre_is_stored_on_the_requested_ranks(ranks):
    def body(communicator):
        algorithm = build(communicator, (EASGD, EASGDSettings(centre_shards=2)))
        lengths = list(algorithm._centre._vectors.num_elements)
        algorithm.close()
        return lengths

    for lengths in ranks.run(body):
        assert sum(lengths) == least_squares.vector(least_squares.model()).size
        assert max(lengths[:2]) - min(lengths[:2]) <= 1
        assert not any(lengths[2:])
