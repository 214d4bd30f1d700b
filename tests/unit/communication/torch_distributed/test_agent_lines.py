"""The line to the agent that a message takes."""

from unittest.mock import Mock

import pytest
import torch

from pushreduce.communication.interface.agent_messages import Line, RendezvousInfo
from pushreduce.communication.torch_distributed.agent_groups import AgentGroups
from pushreduce.communication.torch_distributed.links import LINKS_GROUP


@pytest.mark.parametrize(
    ("group", "num_bytes", "line"),
    [(LINKS_GROUP, 40_000, Line.SHORT), ("gradients", 40_000, Line.LONG), (LINKS_GROUP, 100_000, Line.LONG)],
)
def test_logged_values_do_not_queue_behind_gradients_or_files(group, num_bytes, line):
    connections = {each: Mock(**{"receive.side_effect": ConnectionError}) for each in (Line.SHORT, Line.LONG)}
    groups = AgentGroups(RendezvousInfo("", 0, ["a", "b"]), connections)
    groups.gloo(group, [0, 1]).send([torch.zeros(num_bytes, dtype=torch.uint8)], 1, 0).wait()
    assert [name for name, each in connections.items() if each.send.called] == [line]
