"""What EASGD promises beyond what every algorithm does: its centre."""

from __future__ import annotations

import least_squares
import numpy as np
import pytest
from catalogue import FORMS
from steps import build, step_along

from pushreduce import algorithms
from pushreduce.algorithms.easgd.settings import EASGDSettings

EASGD = algorithms.spec("easgd")


def centre_of(algorithm):
    with algorithm.consensus():
        return least_squares.vector(algorithm.model)


@pytest.mark.parametrize("settings", FORMS["easgd"], ids=str)
def test_all_hold_the_same_centre_and_take_it_along(ranks, settings):
    """Into another algorithm, by the state; there nobody's own weights have been replaced by it."""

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
        owns = [own, least_squares.vector(second.model)]
        step_along(second, 1.0)
        second.finish()
        total = least_squares.vector(second.model), centre_of(second)
        first.close()
        second.close()
        return centres, owns, total

    results = ranks.run(body)
    for centres, owns, _ in results:
        for centre in centres:
            np.testing.assert_array_equal(centre, results[0][0][0])
        np.testing.assert_array_equal(*owns)
    before = sum(owns[0] for _, owns, _ in results) + results[0][0][0]
    after = sum(own for *_, (own, _) in results) + results[0][2][1]
    np.testing.assert_allclose(after, before - 0.25 * ranks.size, rtol=1e-11)


def test_the_centre_lies_where_it_was_asked_for(ranks):
    def body(communicator):
        algorithm = build(communicator, (EASGD, EASGDSettings(centre_shards=2)))
        lengths = list(algorithm._centre._vectors.num_elements)
        algorithm.close()
        return lengths

    for lengths in ranks.run(body):
        assert sum(lengths) == least_squares.vector(least_squares.model()).size
        assert max(lengths[:2]) - min(lengths[:2]) <= 1
        assert not any(lengths[2:])
