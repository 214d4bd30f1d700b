"""The thread that sends a GPU's messages works with a real mailbox. The tensors here are on the CPU."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch

from pushreduce.communication.interface.host_copy import LateReads
from pushreduce.communication.interface.topology import build_topology
from pushreduce.compression import wire
from pushreduce.compression.wire import StagedMailbox, Wire

NUM_ROUNDS = 30


def test_every_message_arrives_once(ranks, monkeypatch) -> None:
    if ranks.size == 1:
        pytest.skip("a mailbox needs two ranks")
    monkeypatch.setattr(torch.cuda, "Stream", lambda device: None)
    monkeypatch.setattr(torch.cuda, "set_device", lambda device: None)
    topology = build_topology("ring", ranks.size)

    def body(communicator):
        values, received = torch.zeros(50_000), []
        wire = Wire("full", values)
        plain = communicator.open_mailbox(topology, num_payload_bytes=values.nbytes, num_slot_rounds=2)
        mailbox = StagedMailbox(plain, wire, communicator, values.device, LateReads())

        def receive(own_round: int, num_rounds: int) -> None:
            while True:
                mailbox.receive(
                    own_round, lambda message: received.append(wire.view(message.payload).unique().tolist())
                )
                if mailbox.num_rounds_received >= num_rounds:
                    return
                communicator.wait_until(mailbox.has_news)

        for number in range(NUM_ROUNDS):
            (to,) = topology.out_neighbours(communicator.rank, number)
            communicator.wait_until(lambda number=number, to=to: mailbox.is_granted(number, to))
            mailbox.send_later(number, [to], 0.5, values + number, mailbox.outgoing(number, [to]))
            receive(number, number)
        receive(NUM_ROUNDS - 1, NUM_ROUNDS)
        mailbox.free()
        return sorted(received)

    assert ranks.run(body) == [[[float(number)] for number in range(NUM_ROUNDS)]] * ranks.size


@pytest.mark.real
def test_a_shutdown_waits_for_the_message_that_is_being_copied(ranks, monkeypatch) -> None:
    """A script that never calls `finish()` leaves it to the backend to free the mailbox that the thread writes to."""
    if ranks.size == 1:
        pytest.skip("a mailbox needs two ranks")
    is_awaited = threading.Event()

    class SlowThread(ThreadPoolExecutor):
        def shutdown(self) -> None:
            is_awaited.set()
            super().shutdown()

    monkeypatch.setattr(torch.cuda, "Stream", lambda device: None)
    monkeypatch.setattr(
        wire, "thread_for", lambda *_: SlowThread(1, initializer=is_awaited.wait, initargs=(60,))
    )
    topology = build_topology("ring", ranks.size)

    def body(communicator):
        values = torch.zeros(1000)
        plain = communicator.open_mailbox(topology, num_payload_bytes=values.nbytes, num_slot_rounds=2)
        mailbox = StagedMailbox(plain, Wire("full", values), communicator, values.device, LateReads())
        to = topology.out_neighbours(communicator.rank, 0)
        mailbox.send_later(0, to, 0.5, values, mailbox.outgoing(0, to))
        plain.free()
        assert is_awaited.is_set()
        mailbox.flush()

    ranks.run(body)
