"""Tensors between two ranks in this process, through their hosts' switchboards and a real link."""

import tempfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import torch
from ports import reserve_port
from test_encrypted_network import start, until  # noqa: F401

from pushreduce.communication.encrypted import reliable, streams
from pushreduce.communication.encrypted.switchboard import RankAddress, Switchboard
from pushreduce.communication.interface.agent_messages import HEADER, Line, RendezvousInfo
from pushreduce.communication.runtime.agent import Connection
from pushreduce.communication.torch_distributed.agent_groups import AgentGroups


@pytest.fixture
def ranks(start):  # noqa: F811
    hosts = [start([port]) for port in [reserve_port()] * 2]
    found = []
    with ExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory())  # A socket's path must be short.
        for rank, host in enumerate(hosts):
            until(host.statuses, host)
            place = SimpleNamespace(socket=f"{folder}/{rank}", local_rank=0)
            switchboard = Switchboard(host, place.socket)
            stack.callback(switchboard.close)
            lines = {line: Connection(place, line) for line in (Line.SHORT, Line.LONG)}
            group = AgentGroups(RendezvousInfo("", rank, ["a", "b"]), lines).gloo("gradients", [0, 1])
            found.append(SimpleNamespace(host=host, switchboard=switchboard, lines=lines, group=group))
        for rank in found:
            rank.switchboard.workers = [
                RankAddress(other.host.name, other.switchboard.attempt_id, 0) for other in found
            ]
        yield found


def test_messages_arrive_whether_they_are_asked_for_before_or_after(ranks):
    sender, receiver = (rank.group for rank in ranks)
    messages = [torch.rand(length) for length in (0, 1, 20_000, 300_001)]
    early = [torch.zeros(len(message) + 1) for message in messages]
    late = [torch.zeros(len(message) + 1) for message in messages]
    waiting = [receiver.recv([target], 0, 1) for target in early]
    for tag in (0, 1):
        for message in messages:
            sender.send([message], 1, tag).wait()
    for work in waiting:
        work.wait()
    for target in late:
        receiver.recv([target], 0, 0).wait()
    for target, message in zip(early + late, messages * 2, strict=True):
        assert torch.equal(target, torch.cat([message, torch.zeros(1)]))


def test_a_message_that_is_too_long_fails_in_the_receivers_thread_and_spares_the_next(ranks):
    sender, receiver = (rank.group for rank in ranks)
    targets = torch.zeros(2, 100_000)
    too_short, fitting = (receiver.recv([target], 0, 0) for target in targets)
    sender.send([torch.ones(100_001)], 1, 0)
    sender.send([torch.full((100_000,), 2.0)], 1, 0)
    with pytest.raises(ValueError, match="memoryview"):
        too_short.wait()
    fitting.wait()
    assert targets[1].unique().tolist() == [2.0]


def test_a_full_window_holds_the_rank_back_and_a_new_link_loses_nothing(ranks, monkeypatch):
    monkeypatch.setattr(reliable, "WINDOW_BYTES", 1 << 20)
    sender, receiver = ranks
    channel = sender.host.channel_to(receiver.host.name, "model")
    message = torch.rand(2_000_000)
    target = torch.zeros_like(message)
    with ThreadPoolExecutor(1) as pool:
        with monkeypatch.context() as patch:
            patch.setattr(channel, "_transmit", lambda _: None)
            sending = pool.submit(sender.group.send([message], 1, 0).wait)
            until(lambda: channel.is_full, sender.host)
            sender.group.send([torch.ones(1)], 1, 1)
            receiver.group.recv([short := torch.zeros(1)], 0, 1).wait()
            assert (short.item(), channel._num_sent, sending.done()) == (1.0, 2, False)
        link = sender.host._neighbours.link_to(receiver.host.name)
        streams.event_loop().call_soon_threadsafe(link.has_ended.set)
        receiver.group.recv([target], 0, 0).wait()
    assert torch.equal(target, message)


def test_an_error_in_the_switchboard_stops_the_host(ranks):
    ranks[0].lines[Line.SHORT].send(2, b"for a rank that does not exist")
    until(lambda: "IndexError" in ranks[0].host.refusal, ranks[0].host)


@pytest.mark.parametrize("num_taken", [3, 8, 10, 12, 14])
def test_a_send_that_a_signal_cuts_short_is_completed(num_taken):
    written = bytearray()

    def take_some(parts):
        written.extend(b"".join(parts)[:num_taken])
        return num_taken

    connection = Connection.__new__(Connection)
    connection._lock = ExitStack()
    connection._socket = Mock(sendmsg=take_some, sendall=written.extend)
    connection.send(1, b"abcd", memoryview(b"ef"))
    assert written == HEADER.pack(1, 6) + b"abcdef"
