"""Tests the bounded staleness of the parameter server, and the parameters with which its workers end."""

from __future__ import annotations

import least_squares
import pytest
from steps import build, step_along, train

from pushreduce import algorithms
from pushreduce.algorithms.parameter_server.settings import ParameterServerSettings
from pushreduce.communication.simulated.communicator import SimulatedCluster


@pytest.mark.slow_except("3")
@pytest.mark.parametrize("bound", [None, 0, 3])
def test_no_worker_is_further_ahead_of_the_slowest_than_the_bound(bound):
    """One of four ranks takes ten times as long. It delays no rank if there is no bound, or after it has finished."""
    begun = [0] * 4

    def body(communicator):
        trial = algorithms.spec("parameter-server"), ParameterServerSettings(staleness_bound=bound)
        algorithm = build(communicator, trial, {"lr": 0.0})
        rank, ahead = communicator.rank, 0
        for _ in range(10 if rank == 3 else 60):
            begun[rank] += 1
            if begun[3] < 10:
                ahead = max(ahead, begun[rank] - min(begun))
            communicator.clock.sleep(0.1 if rank == 3 else 0.01)
            step_along(algorithm, 0.0)
        algorithm.finish()
        algorithm.close()
        return ahead

    most = max(SimulatedCluster(4, jitter=1.0).run(body))
    if bound is None:
        assert most > 20
    else:
        assert most <= bound + 1  # The next step is counted before it waits.


def test_workers_without_a_change_only_read_at_the_end_and_get_the_same_bits():
    """A last push of nothing would hold a rounding error, and change what other workers have already read."""

    def body(communicator):
        algorithm = build(communicator, (algorithms.spec("parameter-server"), ParameterServerSettings()))
        train(algorithm, range(communicator.rank), seconds=1e-4)
        algorithm.finish()
        assert (algorithm.stats.messages > 0) == (communicator.rank > 0)
        algorithm.close()
        return least_squares.vector(algorithm.model).tobytes()

    assert len(set(SimulatedCluster(4, jitter=3.0).run(body))) == 1
