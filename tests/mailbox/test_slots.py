"""What slots deliver, when they are free again, and which uses are rejected. Each rank sends to the next in a ring."""

from __future__ import annotations

import numpy as np
import pytest

pytest.importorskip("mpi4py.MPI", exc_type=ImportError)

from mpi4py import MPI

from pushreduce.communication.interface.mailbox import MailboxError
from pushreduce.communication.interface.topology import build_topology
from pushreduce.communication.mpi import helper_thread
from pushreduce.communication.mpi.rma import publisher, push_sum_window, windows

by_puts = pytest.mark.parametrize("ranks", ["by puts"], indirect=True)
"""Marks tests of the send buffers and the helper thread, which only messages between hosts use."""


def send(mailbox, round_number, payload):
    to = (mailbox.rank + 1) % mailbox.topology.size
    assert mailbox.reserve(round_number, to)
    mailbox.outgoing(round_number, [to])[:] = payload
    mailbox.send(round_number, [to], 0.25 + round_number)


def take(mailbox, round_number):
    """Waits for a round to complete, and returns the received messages as (round, source, weight, payload)."""
    found = []

    def apply(message):
        found.append((message.round_number, message.source, message.weight, message.payload.copy()))

    mailbox.wait(lambda: mailbox.num_rounds_received > round_number, round_number, apply)
    return found


@pytest.mark.parametrize("num_bytes", [1, 63, 64, 65, 100_003])
def test_every_byte_arrives(ranks, num_bytes):
    mailbox = ranks.open(num_payload_bytes=num_bytes)
    for round_number in range(7):
        payloads = np.random.default_rng(round_number).integers(0, 256, (ranks.size, num_bytes), np.uint8)
        send(mailbox, round_number, payloads[ranks.rank])
        ((number, source, weight, payload),) = take(mailbox, round_number)
        assert (number, source, weight) == (round_number, (ranks.rank - 1) % ranks.size, 0.25 + round_number)
        assert np.array_equal(payload, payloads[source])
    mailbox.free()


def test_too_little_shared_memory_is_an_error_on_all_ranks(ranks, monkeypatch):
    """Without the check there would be a bus error. The free space may differ between hosts."""
    if ranks.num_ranks_here == 1:
        pytest.skip("needs ranks that share a host")
    left = 0 if ranks.rank == ranks.size - 1 else 1 << 40
    monkeypatch.setattr(windows, "free_bytes", lambda directory: left)
    with pytest.raises(windows.OutOfWindowMemoryError, match=r"0 MiB are free\): enlarge it"):
        ranks.open()


def test_overcommitted_shared_memory_is_an_error_on_all_ranks(ranks, monkeypatch):
    if ranks.num_ranks_here == 1:
        pytest.skip("needs ranks that share a host")
    monkeypatch.setattr(windows, "_commit_pages", lambda window: ranks.rank != ranks.size - 1)
    with pytest.raises(windows.OutOfWindowMemoryError, match="already promised to other processes"):
        ranks.open()


def test_payloads_are_aligned(ranks):
    mailbox = ranks.open(num_payload_bytes=65, num_slot_rounds=3)
    for to in ([], [(ranks.rank + 1) % ranks.size]):
        assert mailbox.outgoing(0, to).ctypes.data % 64 == 0
        mailbox._outgoing = None
    for s in range(3):
        assert mailbox._slot_memory(s, 0).ctypes.data % 64 == 0
    mailbox.free()


def test_a_message_waits_for_its_round(ranks):
    mailbox = ranks.open(num_slot_rounds=3)
    for round_number in range(3):
        send(mailbox, round_number, round_number)
    mailbox.wait(lambda: mailbox._read_arrived().all(), 0, lambda message: None)
    mailbox.receive(0, lambda message: None)
    assert mailbox.num_rounds_received == 1
    assert not mailbox.has_news()
    assert [number for number, *_ in take(mailbox, 2)] == [1, 2]
    mailbox.free()


def test_a_sender_without_patience_keeps_its_mass(ranks):
    mailbox = ranks.open(num_slot_rounds=2)
    to = (ranks.rank + 1) % ranks.size
    for round_number in range(2):
        send(mailbox, round_number, round_number)
    ranks.allgather(None)  # No rank has received anything yet.
    for round_number in range(2, 5):
        assert not mailbox.reserve(round_number, to, patience_seconds=0.0)
        mailbox.skip(round_number, to)
    ranks.allgather(None)
    assert [number for number, *_ in take(mailbox, 4)] == [0, 1]
    send(mailbox, 5, 5)
    assert [number for number, *_ in take(mailbox, 5)] == [5]
    mailbox.free()


@by_puts
def test_a_buffer_is_not_reused_until_its_message_is_sent(ranks):
    mailbox = ranks.open(num_payload_bytes=4_000_000, num_slot_rounds=4)
    for round_number in range(16):
        send(mailbox, round_number, round_number)  # This writes to a buffer immediately.
        if round_number % 4 == 3:
            found = take(mailbox, round_number)
            numbers = sorted(number for number, *_ in found)  # Messages may arrive in any order.
            assert numbers == list(range(round_number - 3, round_number + 1))
            assert all((payload == number).all() for number, _, _, payload in found)
    assert len(mailbox._buffers) <= 4
    mailbox.free()


class Held(publisher.Publisher):
    """A publisher whose puts in `held_rounds` complete only when the test releases them."""

    def __init__(self, *args, **kwargs):
        self.held: dict[int, MPI.Grequest] = {}
        self.held_rounds: set[int] = set()
        self.begun: list[int] = []
        self.num_polls = 0
        super().__init__(*args, **kwargs)

    def _begin(self, put):
        super()._begin(put)
        self.begun.append(put.round_number)
        if put.round_number in self.held_rounds:
            self.held[put.round_number] = MPI.Grequest.Start()
            put.requests.append(self.held[put.round_number])
            put.start_times.append(0.0)

    def _progress_puts(self):
        self.num_polls += 1
        return super()._progress_puts()


def open_held(ranks, monkeypatch, *args, **kwargs):
    """Opens a mailbox, and returns it with its `Held` publisher."""
    monkeypatch.setattr(push_sum_window, "Publisher", Held)
    mailbox = ranks.open(*args, **kwargs)
    return mailbox, mailbox._publisher


def wait_for_polls(mailbox):
    held = mailbox._publisher
    begin = held.num_polls
    assert mailbox._wait_until(lambda: held.num_polls >= begin + 3, 60.0), "the helper thread sleeps"


@by_puts
def test_a_message_waits_for_an_earlier_one_to_the_same_receiver_and_for_nothing_else(ranks, monkeypatch):
    topology = build_topology("exponential", ranks.size)
    num_rounds = topology.period + 1
    mailbox, helper = open_held(
        ranks, monkeypatch, topology, num_payload_bytes=1000, num_slot_rounds=num_rounds
    )
    helper.held_rounds = {0}
    rounds_by_receiver: dict[int, list[int]] = {}
    for round_number in range(num_rounds):
        (to,) = topology.out_neighbours(ranks.rank, round_number)
        rounds_by_receiver.setdefault(to, []).append(round_number)
        assert mailbox.reserve(round_number, to)
        mailbox.outgoing(round_number, [to])[:] = round_number
        mailbox.send(round_number, [to], 1.0)
    behind = rounds_by_receiver[topology.out_neighbours(ranks.rank, 0)[0]][1:]
    others = [number for number in range(1, num_rounds) if number not in behind]

    def has_arrived(number: int) -> bool:
        return mailbox._read_arrived()[number, 0] == number + 1

    assert mailbox._wait_until(lambda: all(map(has_arrived, others)), 60.0)
    assert behind  # At least the last round has the same receiver as round 0.
    assert sorted(helper.begun) == [0, *others]
    assert not any(map(has_arrived, [0, *behind]))
    ranks.allgather(None)
    helper.held[0].Complete()
    assert sorted(number for number, *_ in take(mailbox, num_rounds - 1)) == list(range(num_rounds))
    mailbox.free()


@by_puts
def test_a_grant_waits_for_a_put_to_the_same_rank_and_for_nothing_else(ranks, monkeypatch):
    """Rank 0's two puts to rank 1 are held, and the second one waits for the first."""
    mailbox, helper = open_held(ranks, monkeypatch, num_payload_bytes=1000, num_slot_rounds=3)
    to, is_last = (ranks.rank + 1) % ranks.size, ranks.rank == ranks.size - 1
    if ranks.rank == 0:
        helper.held_rounds = {0, 1}
    send(mailbox, 0, 0)
    send(mailbox, 1, 1)
    if ranks.rank == 0:
        take(mailbox, 0)  # This is the last rank's message. That rank may send again once it gets the grant.
        wait_for_polls(mailbox)
    ranks.allgather(None)
    if is_last and ranks.size == 2:
        assert not mailbox.is_granted(3, to)
    elif is_last:
        assert mailbox.reserve(3, to)
    ranks.allgather(None)
    if ranks.rank == 0:
        helper.held[0].Complete()
    if is_last:
        assert mailbox.reserve(3, to)  # The grant arrives between the two puts.
    ranks.allgather(None)
    if ranks.rank == 0:
        assert mailbox._wait_until(lambda: 1 in helper.held, 60.0)
        helper.held[1].Complete()
    take(mailbox, 1)
    mailbox.free()


@by_puts
def test_the_helper_thread_keeps_polling_when_it_wakes_late(ranks, monkeypatch):
    """On an overloaded machine, the thread may be scheduled only after its timeout has passed."""
    monkeypatch.setattr(helper_thread, "_SHORTEST_PAUSE_SECONDS", 1e-9)
    monkeypatch.setattr(helper_thread, "_LONGEST_PAUSE_SECONDS", 1e-9)
    mailbox, helper = open_held(ranks, monkeypatch, num_payload_bytes=1000, num_slot_rounds=3)
    for round_number in range(300):
        helper.held_rounds = {round_number}
        send(mailbox, round_number, 1)
        wait_for_polls(mailbox)
        helper.held[round_number].Complete()
        ((number, *_),) = take(mailbox, round_number)
        assert number == round_number
        # Otherwise the next put would not start immediately.
        assert mailbox._wait_until(lambda: not helper.has_puts(), 60.0)
    mailbox.free()


def test_a_message_without_receivers_releases_its_buffer(ranks):
    mailbox = ranks.open(num_slot_rounds=2)
    for round_number in range(4):
        mailbox.outgoing(round_number, [])
        mailbox.send(round_number, [], 0.0)
    mailbox.free()


def test_a_mailbox_can_start_at_any_round(ranks):
    mailbox = ranks.open(num_slot_rounds=3)
    mailbox.begin_at(1_000_007)
    for round_number in range(1_000_007, 1_000_017):
        send(mailbox, round_number, round_number % 256)
        ((number, *_),) = take(mailbox, round_number)
        assert number == round_number
    mailbox.free()


def test_restart_resets_the_mailbox(ranks):
    mailbox = ranks.open(num_slot_rounds=2)
    for _ in range(3):
        for round_number in range(5):
            send(mailbox, round_number, 7 * round_number)
            ((number, *_),) = take(mailbox, round_number)
            assert number == round_number
        mailbox.restart()
    mailbox.free()


@pytest.mark.parametrize("place", [0, 8, 16, -8])
def test_a_damaged_message_is_refused(ranks, place):
    """The cases corrupt one byte of the marker, the round, the source and the end marker."""
    mailbox = ranks.open()
    send(mailbox, 0, 1)
    mailbox.wait(lambda: mailbox._read_arrived().any(), -1, lambda message: None)
    mailbox._slot_memory(0, 0)[place] ^= 0x55
    with pytest.raises(MailboxError, match="lost, torn or overwritten"):
        mailbox.receive(0, lambda message: None)
    mailbox.free()


def test_free_is_idempotent_and_later_use_raises(ranks):
    mailbox = ranks.open()
    to = (ranks.rank + 1) % ranks.size
    mailbox.free()
    mailbox.free()
    for use in (
        lambda: mailbox.reserve(0, to),
        lambda: mailbox.outgoing(0, [to]),
        lambda: mailbox.send(0, [to], 1.0),
        lambda: mailbox.skip(0, to),
        lambda: mailbox.receive(0, lambda message: None),
        mailbox.restart,
    ):
        with pytest.raises(RuntimeError, match="has been freed"):
            use()


def test_free_works_with_unread_and_pending_messages(ranks):
    """This happens when a program ends early."""
    mailbox = ranks.open(num_payload_bytes=1_000_000, num_slot_rounds=2)
    for round_number in range(2):
        send(mailbox, round_number, 1)
    mailbox.skip(2, (ranks.rank + 1) % ranks.size)
    mailbox.free()


@by_puts
@pytest.mark.filterwarnings("ignore::pytest.PytestUnhandledThreadExceptionWarning")
def test_a_helper_thread_error_is_raised_in_the_main_thread(ranks, monkeypatch):
    class Broken(publisher.Publisher):
        def _publish(self, put):
            raise ZeroDivisionError

    monkeypatch.setattr(push_sum_window, "Publisher", Broken)
    mailbox = ranks.open()
    send(mailbox, 0, 1)
    with pytest.raises(MailboxError, match="has failed") as raised:
        take(mailbox, 0)
    assert isinstance(raised.value.__cause__, ZeroDivisionError)
    mailbox._publisher._helper.failure = None
    mailbox._publisher._puts.clear()  # The put is complete, because only publishing it failed.
    mailbox.free()
