"""Scripts that compile their step keep the learning rate in a tensor, which they change in place."""

from __future__ import annotations

import pytest
import torch
from resumed_runs import PIPESGD, Run, every_candidate

from pushreduce.communication.simulated.communicator import SimulatedCluster


@every_candidate(PIPESGD)
def test_a_tensor_rate_acts_like_a_number(candidate):
    def body(communicator, rate):
        run = Run(
            communicator, candidate, lambda model: torch.optim.SGD(model.parameters(), rate, 0.9)
        ).wrap()
        for _ in range(4):
            run.train(2)
            if torch.is_tensor(rate):
                rate.div_(2)
            else:
                run.plain.param_groups[0]["lr"] /= 2
        return run.end()

    expected = SimulatedCluster(2).run(lambda each: body(each, 0.25))[0]
    assert SimulatedCluster(2).run(lambda each: body(each, torch.tensor(0.25)))[0] == pytest.approx(
        expected, abs=1e-6
    )
