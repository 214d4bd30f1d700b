"""Tests that are specific to D-PSGD and D2."""

from __future__ import annotations

from typing import Any

import least_squares
import numpy as np
import pytest
import torch
from steps import build, step_along
from variants import VARIANTS

from pushreduce import algorithms
from pushreduce.algorithms.dpsgd.oracle import mixing_matrix
from pushreduce.algorithms.dpsgd.settings import DPSGDSettings
from pushreduce.communication.interface.topology import build_topology

DPSGD = algorithms.spec("dpsgd")


@pytest.mark.parametrize("settings", VARIANTS["dpsgd"], ids=str)
def test_a_restored_run_has_nothing_left_to_drain(ranks, settings):
    """Like a second `finish()`, it takes no round and averages nothing."""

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


@pytest.mark.slow
def test_only_d2_reaches_the_optimum_on_non_iid_data(ranks):
    """With f_i(x) = (x - i)^2 / 2 and a constant learning rate, D-PSGD ends at a different point on each worker."""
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
    if ranks.size > 3:  # Smaller rings are complete graphs, on which all workers agree.
        assert ends(DPSGDSettings()) > 0.1


@pytest.mark.parametrize("graph", ["undirected-ring", "bipartite-exponential", "complete", "star", "torus"])
def test_every_mixing_matrix_is_symmetric_and_doubly_stochastic(graph):
    for size in [*range(1, 20), 64, 101]:
        for round_number in range(8):
            w = mixing_matrix(build_topology(graph, size), round_number)  # It asserts the sums.
            np.testing.assert_allclose(w, w.T)


def test_d2_forgets_its_history_after_a_reset(ranks):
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
