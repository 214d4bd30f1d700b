"""The mailbox for PushSum messages: senders write directly into slots in the receiver's memory.

This module decides which slot a message uses, when the sender may write it, when the receiver may apply it, and how it
is validated. The subclasses in `mpi/rma/push_sum_window.py` and `simulated/mailbox.py` move the bytes and counters
between ranks. The module needs only NumPy and treats payloads as opaque bytes.

The rounds of sending are counted from 0 on all ranks. The topology gives the senders and receivers of each round.
The slots form a ring buffer: a message of round k uses slot (s, p), with the row s = k mod num_slot_rounds and the
sender's place p in the receiver's list of in-neighbours. Each slot goes through this cycle:

1. The receiver grants it to the sender of round k.
2. The sender writes the message, and then publishes it by setting a counter.
3. The receiver applies the message once its own round is at least k.
4. The receiver grants the slot to the rank that has the same place in round k + num_slot_rounds.

The grant goes to the next sender, which is usually a different rank, so an acknowledgement to the previous sender
would not work. A slot skips the rounds in which its place has no sender.

`receive` takes steps 3 and 4 together. `neighbour_links.py` uses `take` and `grant` instead, to leave out rounds.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from pushreduce.communication.interface.topology import Topology

Bytes = NDArray[np.uint8]

ALIGNMENT_BYTES = 64
HEADER_BYTES = 64
TRAILER_BYTES = 64
_MAGIC = 0x5055534852454455  # marks both ends of a message, together with its round
_HEADER = np.dtype(
    [("magic", "<i8"), ("round", "<i8"), ("source", "<i8"), ("weight", "<f8"), ("num_bytes", "<i8")]
)


def num_message_bytes(num_payload_bytes: int) -> int:
    """Returns the size of a whole message. It is a multiple of 64 bytes, so payloads are aligned like torch tensors."""
    return HEADER_BYTES + -(-num_payload_bytes // 64) * 64 + TRAILER_BYTES


def aligned(num_bytes: int) -> Bytes:
    """Allocates a zeroed message buffer with the same alignment as the slots."""
    memory = np.zeros(num_bytes + ALIGNMENT_BYTES, np.uint8)
    start = -memory.ctypes.data % ALIGNMENT_BYTES
    return memory[start : start + num_bytes]


class MailboxError(RuntimeError):
    """A message was lost, partly written or overwritten, so the underlying one-sided operations are unreliable."""


class Message(NamedTuple):
    """A received message."""

    round_number: int
    """The round in which it was sent."""
    source: int
    weight: float
    payload: Bytes
    """A view of the slot. It is valid only until the callback that receives it returns."""


Apply = Callable[[Message], None]
WaitUntil = Callable[[Callable[[], bool], float], bool]
"""Takes a predicate and a timeout in seconds, and behaves like `Communicator.wait_until`."""


class Mailbox(ABC):
    """One rank's mailbox. Only opening it and `free()` are collective, and only one thread at a time may use it.

    The receiver of a message takes no part in the transfer. A mailbox allocates max_in_degree x num_slot_rounds slots,
    num_slot_rounds 8-byte counters for each rank of the job, and send buffers for the messages in flight. It needs no
    send buffers if messages are written directly into the slots.

    Args:
        rank: this rank.
        topology: the communication graph, which is the same on all ranks.
        num_payload_bytes: the size of the longest payload.
        num_slot_rounds: the number of rounds after which a slot is reused. With fewer, a fast sender blocks sooner.
        wait_until: the communicator's `wait_until`.
    """

    def __init__(
        self,
        rank: int,
        topology: Topology,
        *,
        num_payload_bytes: int,
        num_slot_rounds: int,
        wait_until: WaitUntil,
    ) -> None:
        assert topology.size > 1, "a mailbox needs at least two ranks"
        assert num_slot_rounds >= 1
        assert num_payload_bytes > 0
        self.rank = rank
        self.topology = topology
        self.num_payload_bytes = num_payload_bytes
        self.num_slot_rounds = num_slot_rounds
        self.num_places = topology.max_in_degree
        self.num_message_bytes = num_message_bytes(num_payload_bytes)
        self._wait_until = wait_until
        self._first_round = 0
        self._expected = np.arange(num_slot_rounds)[:, None].repeat(self.num_places, axis=1)
        """The round of the next message that each slot expects, with shape [num_slot_rounds, num_places]."""
        self._own_round = -1
        self._outgoing: Bytes | None = None
        self._outgoing_to: tuple[int, tuple[int, ...]] = -1, ()
        self._num_outgoing_bytes = 0
        self._max_buffers = num_slot_rounds
        self._buffers: dict[int, Bytes] = {}
        """The send buffers by their addresses, which are also those of their messages."""
        self._free_buffers: deque[Bytes] = deque()  # A subclass appends each message that has been sent.
        self._open = True
        self.before_free: Callable[[], object] = lambda: None
        """Stops another thread that uses this mailbox. A backend also frees the mailbox when it shuts down."""
        self.count_bytes: Callable[[int], None] = lambda num_bytes: None
        """Is told the bytes of the messages that this rank sends."""

    # -- sending ---------------------------------------------------------------------------------------------------

    def reserve(self, round_number: int, to: int, *, patience_seconds: float = float("inf")) -> bool:
        """Waits until rank `to` has granted the slot for this round, and returns whether it has. It does not receive.

        If it returns False after `patience_seconds`, the caller keeps its PushSum mass and calls `skip`. The wait
        cannot deadlock: all ranks have applied the messages of all but the latest rounds, so the slowest ranks find
        free slots.
        """
        return self._wait_until(lambda: self.is_granted(round_number, to), patience_seconds)

    def allow_send_buffers(self, count: int) -> None:
        """Lets that many messages of one round be in flight at once, instead of one."""
        self._max_buffers = max(self._max_buffers, count * self.num_slot_rounds)

    def outgoing(self, round_number: int, to: Sequence[int], *, num_bytes: int | None = None) -> Bytes:
        """Returns the buffer for the payload of the next `send`, which must have the same round and ranks.

        Only `num_bytes` travel, which are `num_payload_bytes` by default.

        The receivers' slots must be reserved. The buffer may be one of those slots, so do not touch it after `send` or
        `free`. Otherwise it is a send buffer, and the call waits until one is free.
        """
        self._check_open()
        if self._outgoing is None:
            self._outgoing = self._take_buffer(self._slots_of(round_number, to))
            self._outgoing_to = round_number, tuple(to)
        assert self._outgoing_to == (round_number, tuple(to)), "send the previous outgoing() buffer first"
        self._num_outgoing_bytes = self.num_payload_bytes if num_bytes is None else num_bytes
        assert self._num_outgoing_bytes <= self.num_payload_bytes
        return self._outgoing[HEADER_BYTES:][: self._num_outgoing_bytes]

    def send(self, round_number: int, to: Sequence[int], weight: float) -> None:
        """Starts sending the `outgoing` buffer to ranks whose slots are reserved. It does not block."""
        self._check_open()
        assert self._outgoing is not None, "write to outgoing() first"
        assert self._outgoing_to == (round_number, tuple(to)), (
            "the outgoing() buffer is for another round or other ranks"
        )
        buffer = self._outgoing[: num_message_bytes(self._num_outgoing_bytes)]
        self._outgoing = None
        self._header_of(buffer)[0] = (_MAGIC, round_number, self.rank, weight, self._num_outgoing_bytes)
        self._trailer_of(buffer)[0] = _MAGIC ^ round_number
        self.count_bytes(len(to) * len(buffer))
        self._put(buffer, round_number, self._slots_of(round_number, to))

    def skip(self, round_number: int, to: int) -> None:
        """Tells `to`, as soon as the slot is free, that this rank sends nothing in this round. It does not block."""
        self._check_open()
        self._publish_empty(round_number, to, self._slot(round_number, self.rank, to))

    def is_granted(self, round_number: int, to: int) -> bool:
        """Returns whether this rank may write its message of this round into the slot on rank `to`."""
        self._check_open()
        return self._is_granted(round_number, to)

    def _is_granted(self, round_number: int, to: int) -> bool:
        """Works like `is_granted`, but also during `free()`, when pending empty messages may still have to be sent."""
        assert self.rank in self.topology.in_neighbours(to, round_number), (
            f"rank {to} expects nothing from this rank in this round"
        )
        if round_number < self._first_round + self.num_slot_rounds:
            return True  # The slot has never been used.
        return self._read_granted(to, round_number % self.num_slot_rounds) >= round_number + 1

    def _take_buffer(self, slots: list[tuple[int, tuple[int, int]]]) -> Bytes:
        """Waits for a buffer that no transfer is reading, and returns it as uint8 [num_message_bytes]."""
        if not self._free_buffers:
            if len(self._buffers) < self._max_buffers:
                buffer = aligned(self.num_message_bytes)
                self._buffers[buffer.ctypes.data] = buffer
                return buffer
            self._wait_for_transfers(lambda: bool(self._free_buffers))
        return self._buffers[self._free_buffers.popleft().ctypes.data]

    def _wait_for_transfers(self, predicate: Callable[[], bool]) -> None:
        self._wait_until(predicate, float("inf"))

    # -- receiving -------------------------------------------------------------------------------------------------

    def receive(self, own_round: int, apply: Apply) -> None:
        """Calls `apply` exactly once for each message that has arrived from a round up to `own_round`.

        Raises:
            MailboxError: if a slot does not hold the expected message.
        """
        self._check_open()
        assert own_round >= self._own_round, "a rank's own round must not decrease"
        self._own_round = own_round
        arrived = self._read_arrived()
        for s, p in np.ndindex(*self._expected.shape):
            while (round_number := int(self._expected[s, p])) <= own_round:
                senders = self.topology.in_neighbours(self.rank, round_number)
                if p < len(senders):
                    if abs(arrived[s, p]) != round_number + 1:
                        break
                    if arrived[s, p] > 0:
                        apply(self._checked_message(round_number, senders[p], self._slot_memory(s, p)))
                self._advance(round_number, s, p)

    def take(self, own_round: int) -> Iterator[Message]:
        """Yields the messages that have arrived from rounds up to `own_round`. Each is valid until its slot's `grant`.

        It raises the errors of `receive`, with which it cannot be mixed. Senders must not skip.
        """
        self._check_open()
        self._own_round = own_round
        has_arrived = (self._expected <= own_round) & (self._read_arrived() == self._expected + 1)
        for s, p in np.argwhere(has_arrived).tolist():
            round_number = int(self._expected[s, p])
            self._expected[s, p] += 1
            sender = self.topology.in_neighbours(self.rank, round_number)[p]
            yield self._checked_message(round_number, sender, self._slot_memory(s, p))

    def grant(self, round_number: int, sender: int) -> None:
        """Lets a rank send its message of a round. Its earlier messages, and the slot's, must have been taken."""
        s, p = self._slot(round_number, sender, self.rank)
        self._expected[s, p] = round_number
        self._grant(round_number, sender, s)

    def has_news(self) -> bool:
        """Returns whether `receive` would find a message in the current round. It reads only local memory."""
        arrived = self._read_arrived()
        due = self._expected <= self._own_round
        return bool(np.any(due & (np.abs(arrived) == self._expected + 1)))

    def wait(self, condition: Callable[[], bool], own_round: int, apply: Apply) -> None:
        """Receives messages until `condition()` is true."""
        self.receive(own_round, apply)
        while not condition():
            self._wait_until(lambda: condition() or self.has_news(), float("inf"))
            self.receive(own_round, apply)

    @property
    def num_rounds_received(self) -> int:
        """The number of rounds, from round 0, in which every message to this rank has been applied or skipped."""
        return int(self._expected.min())

    # -- set-up and teardown ---------------------------------------------------------------------------------------

    def begin_at(self, round_number: int) -> None:
        """Sets the first round of an unused mailbox. All ranks must pass the same round."""
        assert self._own_round < 0, "the mailbox is in use"
        self._first_round = round_number
        slots = np.arange(self.num_slot_rounds)[:, None]
        self._expected[:] = round_number + (slots - round_number) % self.num_slot_rounds

    def free(self) -> None:
        """Frees the memory. It is collective and idempotent, and no message may be in flight.

        Using the mailbox afterwards raises RuntimeError.
        """
        if self._open:
            self.before_free()
            self._open = False
            self._free()
            self._buffers.clear()
            self._free_buffers.clear()  # Release them even if this object stays referenced.

    def _check_open(self) -> None:
        if not self._open:
            raise RuntimeError("the mailbox has been freed: open another one")

    # -- slots -----------------------------------------------------------------------------------------------------

    def _slots_of(self, round_number: int, to: Sequence[int]) -> list[tuple[int, tuple[int, int]]]:
        return [(receiver, self._slot(round_number, self.rank, receiver)) for receiver in to]

    def _slot(self, round_number: int, sender: int, receiver: int) -> tuple[int, int]:
        """Returns the slot (row, place) on `receiver` for the message of `sender` in this round."""
        place = self.topology.in_neighbours(receiver, round_number).index(sender)
        return round_number % self.num_slot_rounds, place

    def _advance(self, round_number: int, s: int, p: int) -> None:
        """Grants a slot to its next sender, after the slot has been used for `round_number`."""
        # One counter per receiver and row of slots is enough, because its grants never overtake each other. The
        # algorithm's blocking rule keeps the places of one row less than a full cycle apart.
        assert self._expected[s].min() >= round_number - self.num_slot_rounds + 1, (
            "receive() must be called for every round's messages"
        )
        self._expected[s, p] = later = round_number + self.num_slot_rounds
        senders = self.topology.in_neighbours(self.rank, later)
        if p < len(senders):
            self._grant(later, senders[p], s)

    def _checked_message(self, round_number: int, source: int, memory: Bytes) -> Message:
        header = self._header_of(memory)[0]
        num_bytes = min(max(int(header["num_bytes"]), 0), self.num_payload_bytes)
        trailer = int(self._trailer_of(memory[: num_message_bytes(num_bytes)])[0])
        found = (int(header["magic"]), int(header["round"]), int(header["source"]), trailer)
        if found != (_MAGIC, round_number, source, _MAGIC ^ round_number):
            raise MailboxError(
                f"rank {self.rank} expected the message of round {round_number} from rank {source}, but its slot holds "
                f"(marker, round, source, end marker) {found}: a message was lost, torn or overwritten"
            )
        return Message(round_number, source, float(header["weight"]), memory[HEADER_BYTES:][:num_bytes])

    @staticmethod
    def _header_of(message: Bytes) -> NDArray:
        return message[: _HEADER.itemsize].view(_HEADER)

    @staticmethod
    def _trailer_of(message: Bytes) -> NDArray[np.int64]:
        return message[-8:].view(np.int64)

    # -- methods that a subclass implements ------------------------------------------------------------------------

    @abstractmethod
    def _slot_memory(self, s: int, p: int) -> Bytes:
        """Returns one of this rank's slots, as uint8 [num_message_bytes]."""

    @abstractmethod
    def _put(self, buffer: Bytes, round_number: int, slots: list[tuple[int, tuple[int, int]]]) -> None:
        """Starts writing `buffer` into the slots [(receiver, (s, p))], and then sets arrived[s, p] to round + 1.

        The buffer may be shorter than a slot, and is in use until it has been sent. A receiver must see the whole
        message before it sees the counter.
        """

    @abstractmethod
    def _publish_empty(self, round_number: int, to: int, slot: tuple[int, int]) -> None:
        """Sets arrived[slot] on rank `to` to -(round + 1) once the round is granted. It does not block."""

    @abstractmethod
    def _grant(self, round_number: int, to: int, s: int) -> None:
        """Sets granted[own rank, s] on rank `to` to round + 1. It does not block."""

    @abstractmethod
    def _read_arrived(self) -> NDArray[np.int64]:
        """Returns the current values of this rank's arrival counters [num_slot_rounds, num_places]."""

    @abstractmethod
    def _read_granted(self, receiver: int, s: int) -> int:
        """Returns the current value of this rank's counter granted[receiver, s]."""

    @abstractmethod
    def _free(self) -> None:
        """Implements `free`."""
