"""Small trainable parameters cross the link at the start only if they differ."""

import pytest
import torch

from pushreduce.communication.interface.broadcast import broadcast_differing
from pushreduce.communication.simulated.communicator import SimulatedCluster


@pytest.mark.parametrize("difference", [0.0, 1.0])
def test_adapters_are_sent_only_if_they_differ(difference):
    def body(ranks):
        adapters = [torch.nn.Parameter(torch.full((4, 4), each)) for each in (0.0, difference * ranks.rank)]
        names = []
        broadcast = ranks.broadcast
        ranks.broadcast = lambda values, name: (names.append(name), broadcast(values, name))
        broadcast_differing(ranks, adapters, "initial")
        assert not any(each.any() for each in adapters)
        return bool(names)

    assert SimulatedCluster(2).run(body) == [bool(difference)] * 2
