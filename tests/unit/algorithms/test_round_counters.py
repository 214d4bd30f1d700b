"""Tests that waiting ranks do not flood the network with all-reduces of control counters."""

from __future__ import annotations

import pytest
import torch

from pushreduce import algorithms
from pushreduce.algorithms.components.round_counters import RoundCounters
from pushreduce.algorithms.worker.worker import build_algorithm
from pushreduce.communication.simulated.communicator import SimulatedCluster

NUM_STEPS = 5


@pytest.mark.parametrize(
    ("name", "settings", "most"),
    [
        ("sgp", {}, NUM_STEPS + 2),
        ("dpsgd", {"mixing": "after"}, NUM_STEPS + 2),
        # These ranks wait for another rank's next report, so they poll with a back-off.
        ("parameter-server", {"staleness_bound": 0}, 60 * NUM_STEPS),
        ("preduce", {"group_size": 3, "group_steps": 0}, 60 * NUM_STEPS),
    ],
)
def test_fast_ranks_send_few_counters_while_they_wait(name, settings, most, monkeypatch):
    """One rank's steps take 10 s, whereas an all-reduce of the counters takes microseconds."""
    posted = []
    post = RoundCounters._post
    monkeypatch.setattr(RoundCounters, "_post", lambda counters: (posted.append(1), post(counters)))
    spec = algorithms.spec(name)

    def body(communicator):
        model = torch.nn.Linear(3, 1)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
        chosen = spec.settings(**settings)
        algorithm = build_algorithm(name, model, optimizer, communicator, chosen)
        for _ in range(NUM_STEPS):
            communicator.clock.sleep(10.0 if communicator.rank == 0 else 1.0)
            model(torch.ones(2, 3)).sum().backward()
            algorithm.step(2)
        return len(posted)

    num_posted = max(SimulatedCluster(3).run(body))
    assert NUM_STEPS <= num_posted / 3 <= most
