"""What D-PSGD and D2 promise beyond what every algorithm does."""

from __future__ import annotations

from typing import Any

import least_squares
import numpy as np
import pytest
import torch
from catalogue import FORMS
from steps import build, step_along

from pushreduce import algorithms
from pushreduce.algorithms.dpsgd.oracle import mixing_matrix
from pushreduce.algorithms.dpsgd.settings import DPSGDSettings

DPSGD = algorithms.spec("dpsgd")


@pytest.mark.parametrize("settings", FORMS["dpsgd"], ids=str)
def test_a_restored_run_has_nothing_left_to_drain(ranks, settings):
    """As one that is finished twice: no round, and no averaging."""

    def body(communicator):
        algorithm = build(communicator, (DPSGD, settings), {"lr": 0.05})
        for _ in range(5):
            step_along(algorithm, 1.0 + communicator.rank)
        algorithm.finish()
        finished = least_squares.vector(algorithm.model)

        events: list[dict[str, Any]] = []
        resumed = build(communicator, (DPSGD, settings), {"lr": 0.05}, recorder=events.append)
        resumed.model.load_state_dict(algorithm.model.state_dict())
        resumed.load_state_dict(algorithm.state_dict())
        resumed.finish()
        restored = least_squares.vector(resumed.model)
        algorithm.close()
        resumed.close()
        return finished, restored, events

    for finished, restored, events in ranks.run(body):
        assert events == []
        assert np.array_equal(finished, restored)


def test_workers_of_unlike_data_agree_on_the_optimum_by_d2_only(ranks):
    """f_i(x) = (x - i)^2 / 2 at a constant rate: D-PSGD ends at a point of each worker's own."""
    if ranks.real:
        pytest.skip("real ranks take the same rounds, as the oracle says")

    def ends(settings):
        def body(communicator):
            algorithm = build(communicator, (DPSGD, settings), {"lr": 0.3})
            for _ in range(80):
                for parameter in algorithm.parameters.parameters:
                    parameter.grad = parameter.detach() - communicator.rank
                algorithm.step(5)
            algorithm.finish()
            end = least_squares.vector(algorithm.model)
            algorithm.close()
            return float(np.abs(end - (communicator.size - 1) / 2).max())

        return max(ranks.run(body))

    assert ends(DPSGDSettings(mixing="after", correction="d2")) < 1e-5
    if ranks.size > 3:  # smaller rings are complete: all average to one point
        assert ends(DPSGDSettings()) > 0.1


@pytest.mark.parametrize("graph", ["undirected-ring", "bipartite-exponential", "complete"])
def test_every_w_is_symmetric_and_doubly_stochastic(graph):
    for size in [*range(1, 20), 64, 101]:
        for round_number in range(8):
            mixing_matrix(graph, size, round_number)  # asserts it


def test_d2_forgets_what_was_before_a_new_beginning(ranks):
    """Equal workers without gradients stay equal."""

    def body(communicator):
        algorithm = build(communicator, (DPSGD, DPSGDSettings(mixing="after", correction="d2")), {"lr": 0.05})
        for _ in range(5):
            step_along(algorithm, 1.0 + communicator.rank)
        algorithm.finish()
        with torch.no_grad():
            for parameter in algorithm.model.parameters():
                parameter.fill_(1.0)
        algorithm.begin_at(0)
        step_along(algorithm, 0.0)
        algorithm.finish()
        algorithm.close()
        return least_squares.vector(algorithm.model)

    for vector in ranks.run(body):
        np.testing.assert_allclose(vector, 1.0, rtol=1e-13)
