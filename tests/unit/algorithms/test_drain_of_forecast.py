"""A forecast's drain sends gradients only while some rank has any."""

import pytest
import torch
from torch import nn

from pushreduce import DistributedOptimizer
from pushreduce.communication.simulated.communicator import SimulatedCluster

NUM_WEIGHTS = 10_000


@pytest.mark.parametrize("steps_by_rank", [(3, 3), (1, 3)])
def test_a_drain_adds_no_message_of_full_size(steps_by_rank):
    def body(communicator):
        model = nn.ParameterList([torch.zeros(NUM_WEIGHTS)])
        plain = torch.optim.SGD(model.parameters(), 1.0)
        optimizer = DistributedOptimizer(
            plain, model, "pipesgd", communicator=communicator, forecast=True, compression="bfloat16"
        )
        for _ in range(steps_by_rank[communicator.rank]):
            model[0].grad = torch.ones(NUM_WEIGHTS)
            optimizer.step()
        optimizer.finish()
        assert model[0].eq(-3).all()
        return optimizer.algorithm.stats.bytes_sent / (2 * NUM_WEIGHTS)

    assert SimulatedCluster(2).run(body) == pytest.approx([3, 3], abs=0.1)
