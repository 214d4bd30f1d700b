"""The mailbox's self-test passes on correct windows, and reports faulty ones on all ranks without hanging."""

from __future__ import annotations

import re
import threading
from collections import deque

import pytest

pytest.importorskip("mpi4py.MPI", exc_type=ImportError)

from pushreduce.communication.interface.mailbox import HEADER_BYTES, MailboxError
from pushreduce.communication.mpi.rma import push_sum_window
from pushreduce.communication.mpi.rma.checks import find_mailbox_problem, num_end_bytes
from pushreduce.communication.mpi.rma.publisher import Publisher
from pushreduce.communication.mpi.rma.push_sum_window import PushSumWindow

by_puts = pytest.mark.parametrize("ranks", ["by puts"], indirect=True)
GRAPHS = ["exponential", "bipartite-exponential", "ring", "complete", "random"]


def self_test(ranks, mailbox, limit_seconds):
    mailbox.limited.limit_seconds = limit_seconds
    mailbox.send_ends_only(num_end_bytes(mailbox))
    return find_mailbox_problem(mailbox, ranks.allgather)


@pytest.mark.slow_except("*-1", "*-1000", "*s-exponential-10000007", "in place-ring-10000007")
@pytest.mark.parametrize("num_bytes", [1, 1000, 10_000_007])
@pytest.mark.parametrize("graph", GRAPHS)
def test_correct_windows_pass_and_can_be_used(ranks, graph, num_bytes):
    mailbox = ranks.open(graph, num_payload_bytes=num_bytes, num_slot_rounds=3)
    assert self_test(ranks, mailbox, 30.0) == ""
    mailbox.restart()
    for round_number in range(5):
        receivers = mailbox.topology.out_neighbours(ranks.rank, round_number)
        for to in receivers:
            assert mailbox.reserve(round_number, to)
        mailbox.outgoing(round_number, receivers)[:] = ranks.rank
        mailbox.send(round_number, receivers, 1.0)
        found = []

        def apply(message, found=found):
            assert (message.payload == message.source).all()
            found.append(message.source)

        mailbox.wait(lambda number=round_number: mailbox.num_rounds_received > number, round_number, apply)
        assert sorted(found) == sorted(mailbox.topology.in_neighbours(ranks.rank, round_number))
    mailbox.free()


class Wrong(PushSumWindow):
    """The base class of mailboxes with a fault in the third round of rank 1. This class itself has no fault."""

    def __init__(self, *args, **kwargs):
        super().__init__(*args, **kwargs)
        self.begin_correctly, self._publisher._begin = self._publisher._begin, self.begin

    def is_wrong(self, round_number):
        return (self.rank, round_number) == (1, 2)

    def _put(self, buffer, round_number, slots):
        if self.is_wrong(round_number):
            self.put_faulty(buffer, round_number, slots)
        else:
            super()._put(buffer, round_number, slots)

    def put_faulty(self, buffer, round_number, slots):
        super()._put(buffer, round_number, slots)

    def begin(self, put):
        if self.is_wrong(put.round_number):
            self.begin_faulty(put)
        else:
            self.begin_correctly(put)

    def begin_faulty(self, put):
        self.begin_correctly(put)


class Lost(Wrong):
    """Neither the message nor its counter arrives."""

    def put_faulty(self, buffer, round_number, slots):
        self._free_buffers.append(buffer)


class OnlyCounted(Wrong):
    """The counter arrives, but the message does not."""

    def begin_faulty(self, put):
        put.parts = deque()


class OneByteWrong(Wrong):
    def put_faulty(self, buffer, round_number, slots):
        buffer[HEADER_BYTES + self.num_payload_bytes - 1] ^= 1
        super().put_faulty(buffer, round_number, slots)


class Halved(Wrong):
    """The second half of the message does not arrive."""

    def begin_faulty(self, put):
        parts = self._memory._parts
        self._memory._parts = [slice(0, self.num_message_bytes // 128 * 64)]
        self.begin_correctly(put)
        self._memory._parts = parts


class Displaced(Wrong):
    """The message arrives in the next slot, but its counter is correct."""

    def begin_faulty(self, put):
        slot = s, p = put.slot
        put.slot = ((s + 1) % self.num_slot_rounds, p)
        self.begin_correctly(put)
        put.slot = slot


class WeightChanged(Wrong):
    def put_faulty(self, buffer, round_number, slots):
        self._header_of(buffer)["weight"] *= 1 + 1e-6
        super().put_faulty(buffer, round_number, slots)


class NoGrants(Wrong):
    def _grant(self, round_number, to, s):
        pass


ANYWHERE = [
    (Lost, "timed out after 1 s"),
    (OneByteWrong, "1 of .* bytes of the message of round 2 from rank 1 are wrong"),
    (WeightChanged, "the weights of .* ranks sum to"),
    (NoGrants, "timed out after 1 s"),
]
IN_TRANSFER = [
    (OnlyCounted, "lost, torn or overwritten"),
    (Halved, "lost, torn or overwritten"),
    (Displaced, "lost, torn or overwritten"),
]
"""Faults during a transfer. They do not apply to messages that are written in place."""


@pytest.mark.slow_except(
    "by puts-*-1000", "in place-Lost-*-1000", "in place-OneByteWrong-*-10000007", "by puts-Halved-*-10000007"
)
@pytest.mark.parametrize("num_bytes", [1000, 10_000_007])
@pytest.mark.parametrize(
    ("ranks", "kind", "message"),
    [("in place", *wrong) for wrong in ANYWHERE] + [("by puts", *wrong) for wrong in ANYWHERE + IN_TRANSFER],
    indirect=["ranks"],
)
def test_faulty_windows_are_reported_on_all_ranks(ranks, kind, message, num_bytes):
    # Displace the message into an unused slot. If it overwrote a message that is being read, the self-test could
    # instead report wrong bytes in that message.
    slots = 4 if kind is Displaced else 2
    mailbox = ranks.open("exponential", num_payload_bytes=num_bytes, num_slot_rounds=slots, kind=kind)
    problems = ranks.allgather(self_test(ranks, mailbox, 1.0))
    assert len(set(problems)) == 1
    mailbox.free()
    assert re.search(message, problems[0])


@pytest.mark.slow_except("1000-*")
@by_puts
@pytest.mark.parametrize("num_bytes", [1000, 10_000_007])
def test_stale_slot_contents_do_not_hide_a_lost_message(ranks, num_bytes):
    mailbox = ranks.open("exponential", num_payload_bytes=num_bytes, num_slot_rounds=4, kind=OnlyCounted)
    mailbox.is_wrong = lambda round_number: False
    assert self_test(ranks, mailbox, 30.0) == ""
    mailbox.restart()
    del mailbox.is_wrong
    problems = ranks.allgather(self_test(ranks, mailbox, 1.0))
    assert len(set(problems)) == 1
    mailbox.free()
    assert re.search(r"\(0, 0, 0, -?\d+\): a message was lost", problems[0])


@by_puts
def test_an_mpi_call_that_never_returns_times_out(ranks, monkeypatch):
    released = threading.Event()

    class Stuck(Publisher):
        def _publish(self, put):
            if (ranks.rank, put.round_number) == (1, 2):
                released.wait()
            super()._publish(put)

    monkeypatch.setattr(push_sum_window, "Publisher", Stuck)
    mailbox = ranks.open("exponential", num_payload_bytes=1000, num_slot_rounds=2)
    problems = ranks.allgather(self_test(ranks, mailbox, 1.0))
    assert len(set(problems)) == 1
    assert "timed out after 1 s" in problems[0]
    if ranks.rank != 1:
        mailbox.limited.limit_seconds = 60.0
        mailbox.free()
        return
    with pytest.raises(MailboxError, match="timed out"):
        mailbox.free()
    released.set()
    mailbox.limited.limit_seconds = 60.0
    assert mailbox._wait_until(lambda: not mailbox._publisher.has_puts(), 60.0)
    mailbox._close()
