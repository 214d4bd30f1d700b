"""How the lanes of a compressed average start and fail."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import torch

from pushreduce.algorithms.worker.membership.members import Members
from pushreduce.communication.interface import compressed_average
from pushreduce.communication.interface.averaging import Averaging
from pushreduce.communication.interface.host_network import Transfer
from pushreduce.communication.simulated.communicator import SimulatedCluster
from pushreduce.communication.simulated.scheduler import Deadlock
from pushreduce.compression.formats import format_named


def test_the_error_of_one_lane_is_raised_although_the_others_never_end():
    class Stuck(Averaging):
        rank, size, hosts, average_async = 0, 2, None, None

        def run_stages_async(self, values, name, stages):
            has_failed = "lane 1" in name
            return Mock(done=lambda: has_failed, wait=Mock(side_effect=MemoryError))

    values = torch.zeros(2 << 20)
    handle = Stuck().average_compressed_async(values, "x", format_named("bfloat16"), out=values.clone())
    with pytest.raises(MemoryError):
        handle.done()


def test_messages_of_different_formats_never_meet():
    def body(communicator):
        wire_format = format_named(["bfloat16", "float16"][communicator.rank])
        communicator.average_compressed_async(torch.ones(8), "x", wire_format, out=torch.empty(8)).wait()

    with pytest.raises(Deadlock, match="bfloat16 average of 8"):
        SimulatedCluster(2).run(body)


def test_a_joined_hosts_delay_is_that_of_all_its_parts(monkeypatch):
    """Hosts whose delay is a small share of the round form a group, which must not span a slow link."""
    monkeypatch.setattr(compressed_average, "_MAX_CHUNK_ELEMENTS", 100)
    monkeypatch.setattr(compressed_average, "BYTES_IN_FLIGHT", 1)
    link, pending = SimpleNamespace(now=0.0, free_at=0.0), []

    def exchange(messages):
        """The other host sends the same, and a byte takes a second."""
        link.free_at = max(link.free_at, link.now) + len(messages[1])
        pending.append((link.free_at, Transfer(None, [0.0, link.free_at - link.now]), [messages[1]] * 2))
        return pending[-1][1]

    def wait(has_arrived):
        while not has_arrived():
            link.now, transfer, received = pending.pop(0)
            transfer.received = received

    members = Members(Mock(hosts="ab"), Mock(exchange=exchange), "a", Mock(), wait, Mock())
    members.average_compressed_async(torch.zeros(1200), "x", format_named("bfloat16"), out=torch.empty(1200))
    assert (link.now, members.delays) == (2400, [0, 1200])
