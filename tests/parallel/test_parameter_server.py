"""What a parameter server promises beyond what every algorithm does: bounded staleness."""

from __future__ import annotations

import pytest
from steps import build, step_along

from pushreduce import algorithms
from pushreduce.algorithms.parameter_server.settings import ParameterServerSettings
from pushreduce.communication.simulated.communicator import SimulatedCluster


@pytest.mark.parametrize("bound", [None, 0, 3])
def test_no_worker_is_further_ahead_of_the_slowest_than_the_bound(bound):
    """One rank of four takes ten times as long; it holds nobody up who is bound to nothing, and not after its end."""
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
        assert most <= bound + 1  # the step that is begun next is counted here before it waits
