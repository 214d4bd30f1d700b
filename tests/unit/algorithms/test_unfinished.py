"""Tests that, for every algorithm, a simulated deadlock names the rank that exited without `finish()`."""

from __future__ import annotations

import pytest
import torch

from pushreduce import algorithms
from pushreduce.algorithms.worker.worker import build_algorithm
from pushreduce.communication.simulated.communicator import Deadlock, SimulatedCluster

NUM_RANKS = 4


@pytest.mark.slow_except("allreduce-process", "sgp-process", "easgd-process", "*-host")
@pytest.mark.parametrize(
    ("name", "worker"), [*((name, "process") for name in algorithms.specs()), ("lasgd", "host")]
)
def test_a_rank_that_ends_without_finish_is_named(name, worker):
    def body(communicator):
        model = torch.nn.Linear(3, 1)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        algorithm = build_algorithm(name, model, optimizer, communicator, worker=worker)

        def train(num_steps):
            for _ in range(num_steps):
                model(torch.ones(2, 3)).sum().backward()
                algorithm.step(num_samples=2)

        train(5 + communicator.rank)
        algorithm.finish()
        train(40 if communicator.rank < NUM_RANKS - 1 else 9)
        if communicator.rank < NUM_RANKS - 1:
            algorithm.finish()  # This blocks even if the algorithm's steps never do.

    with pytest.raises(Deadlock) as raised:
        SimulatedCluster(NUM_RANKS, ranks_per_host=2).run(body)
    message = str(raised.value)
    assert message.endswith(
        "; rank 3 ended without finish() after 17 steps: call finish() or consensus() on every rank"
    )
    assert message.count("without finish()") == 1
    assert "rank 0 waits" in message
