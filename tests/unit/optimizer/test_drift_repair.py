"""Hosts that round their updates differently."""

import pytest
import torch

from pushreduce import DistributedOptimizer
from pushreduce.communication.simulated.communicator import SimulatedCluster


@pytest.mark.parametrize("settings", [{"algorithm": "allreduce"}, {"algorithm": "pipesgd", "forecast": True}])
def test_weights_of_mixed_hosts_come_together_again(settings, caplog):
    def body(communicator):
        communicator.can_mix_devices = True
        model = torch.nn.Linear(1, 1, bias=False, dtype=torch.float64)
        model.weight.data.fill_(1.0)
        plain = torch.optim.SGD(model.parameters(), 1e-3)
        optimizer = DistributedOptimizer(plain, model, communicator=communicator, **settings)
        plain.register_step_post_hook(lambda *_: model.weight.data.add_(1e-5 * communicator.rank))
        for _ in range(130):
            model.weight.grad = torch.ones_like(model.weight)
            optimizer.step()
        weight = model.weight.item()
        optimizer.finish()
        return weight

    assert SimulatedCluster(2).run(body) == pytest.approx([1 - 130 * (1e-3 - 0.5e-5)] * 2, abs=3e-5)
    assert not caplog.records
