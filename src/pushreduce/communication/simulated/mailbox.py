"""The mailbox of a simulated cluster, whose puts run in virtual time and are as adversarial as MPI allows.

This module decides when a message's bytes and counter appear at the receiver, and it detects misuse that real windows
cannot. `interface/mailbox.py` has the protocol, and `transport.py` decides how long a put takes.

Messages may overtake each other and the counters of other messages. From the start of a put until just before its
counter changes, a slot holds part of the message and garbage. Only grants to the same counter arrive in order, as MPI
guarantees for accumulates from one rank to one location.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Iterator, Mapping
from functools import partial

import numpy as np
from numpy.typing import NDArray

from pushreduce.communication.interface.mailbox import Apply, Bytes, Mailbox, Message
from pushreduce.communication.interface.topology import Topology
from pushreduce.communication.simulated.exchange import Exchange

_GARBAGE = 0xFF  # This byte gives NaN in every floating-point type.


class SimulatedMailbox(Mailbox):
    """One rank's `Mailbox` in a simulated run.

    In addition to the errors of the interface, it raises an AssertionError with the rank and round in four cases: a
    message is written to a slot that the receiver has not advanced to that round, a buffer changes before it has been
    sent, a message is applied twice, or something is still in flight at `free`.

    Args:
        exchange: carries the messages between the communicator's ranks.
        barrier: the communicator's barrier.
    """

    def __init__(
        self,
        rank: int,
        topology: Topology,
        *,
        num_payload_bytes: int,
        num_slot_rounds: int,
        exchange: Exchange,
        barrier: Callable[[], None],
    ) -> None:
        super().__init__(
            rank,
            topology,
            num_payload_bytes=num_payload_bytes,
            num_slot_rounds=num_slot_rounds,
            wait_until=exchange.scheduler.wait_until,
        )
        self._exchange = exchange
        self._barrier = barrier
        self._mailboxes: Mapping[int, SimulatedMailbox] = {}
        shape = (num_slot_rounds, self.num_places)
        self._slots = np.full((*shape, self.num_message_bytes), _GARBAGE, np.uint8)
        self._arrived = np.zeros(shape, np.int64)
        self._granted = np.zeros((topology.size, num_slot_rounds), np.int64)
        self._counters_changed = False  # since `receive` or `has_news` last found nothing
        # The last round whose sender wrote to each slot or announced that it skips it.
        self._claimed = np.full(shape, -1)
        self._applied = np.full(shape, -1)  # the last round whose payload was delivered
        self._grants_in_flight: defaultdict[tuple[int, int], deque[int]] = defaultdict(deque)
        self._skips: list[tuple[int, int, tuple[int, int]]] = []  # (round, to, slot), awaiting a grant

    def connect(self, mailboxes: Mapping[int, SimulatedMailbox]) -> None:
        """Connects this mailbox to those of all ranks, which are given by rank."""
        self._mailboxes = mailboxes

    # -- sending ---------------------------------------------------------------------------------------------------

    def _put(self, buffer: Bytes, round_number: int, slots: list[tuple[int, tuple[int, int]]]) -> None:
        snapshot = buffer.copy()
        in_flight = {to for to, _ in slots}
        for to, slot in slots:
            self._claim(round_number, to, slot)
            memory = self._mailboxes[to]._slot_memory(*slot)[: len(buffer)]
            seen_early = self._exchange.scheduler.random.randrange(len(buffer) + 1)
            memory[:seen_early] = buffer[:seen_early]
            memory[seen_early:] = _GARBAGE
            land = partial(self._land, buffer, snapshot, in_flight, round_number, to, slot)
            self._exchange.put(self.rank, to, len(buffer), land)
        if not slots:
            self._free_buffers.append(buffer)

    def _land(
        self,
        buffer: Bytes,
        snapshot: Bytes,
        in_flight: set[int],
        round_number: int,
        to: int,
        slot: tuple[int, int],
    ) -> None:
        if not np.array_equal(buffer, snapshot):
            raise AssertionError(
                f"rank {self.rank} changed its message of round {round_number} to rank {to} while it was in flight"
            )
        self._mailboxes[to]._slot_memory(*slot)[: len(buffer)] = buffer
        self._publish(round_number + 1, to, slot)
        in_flight.remove(to)
        if not in_flight:
            self._free_buffers.append(buffer)

    def _publish_empty(self, round_number: int, to: int, slot: tuple[int, int]) -> None:
        self._skips.append((round_number, to, slot))
        self._publish_granted_skips()

    def _publish_granted_skips(self) -> None:
        skips = self._skips
        self._skips = []
        for round_number, to, slot in skips:
            if self._is_granted(round_number, to):
                self._claim(round_number, to, slot)
                self._publish(-(round_number + 1), to, slot)
            else:
                self._skips.append((round_number, to, slot))

    def _claim(self, round_number: int, to: int, slot: tuple[int, int]) -> None:
        receiver = self._mailboxes[to]
        unread = receiver._unread(slot)
        expected = int(receiver._expected[slot])
        # A receiver that has not started yet may still call `begin_at`.
        if unread is not None or (receiver._own_round >= receiver._first_round and expected != round_number):
            holds = f"holds round {unread}, unread" if unread is not None else f"awaits round {expected}"
            raise AssertionError(
                f"rank {self.rank} writes its message of round {round_number} into a slot of rank {to} that {holds}"
            )
        receiver._claimed[slot] = round_number

    def _publish(self, value: int, to: int, slot: tuple[int, int]) -> None:
        def arrive() -> None:
            self._mailboxes[to]._arrived[slot] = value
            self._mailboxes[to]._counters_changed = True

        self._exchange.put_counter(self.rank, to, arrive)

    # -- receiving -------------------------------------------------------------------------------------------------

    def receive(self, own_round: int, apply: Apply) -> None:
        self._counters_changed = False
        super().receive(own_round, apply)

    def take(self, own_round: int) -> Iterator[Message]:
        self._counters_changed = False
        return super().take(own_round)

    def has_news(self) -> bool:
        # This is called for every waiting rank after every event. With 256 ranks, the flag saves 4/5 of the run time.
        self._counters_changed = self._counters_changed and super().has_news()
        return self._counters_changed

    def _slot_memory(self, s: int, p: int) -> Bytes:
        return self._slots[s, p]

    def _checked_message(self, round_number: int, source: int, memory: Bytes) -> Message:
        message = super()._checked_message(round_number, source, memory)
        slot = self._slot(round_number, source, self.rank)
        if self._applied[slot] >= round_number:
            raise AssertionError(f"rank {self.rank} applies round {round_number} of rank {source} twice")
        self._applied[slot] = round_number
        return message

    def _grant(self, round_number: int, to: int, s: int) -> None:
        self._grants_in_flight[to, s].append(round_number + 1)

        def arrive() -> None:
            sender = self._mailboxes[to]
            sender._granted[self.rank, s] = self._grants_in_flight[to, s].popleft()
            sender._publish_granted_skips()

        self._exchange.put_counter(self.rank, to, arrive)

    def _read_arrived(self) -> NDArray[np.int64]:
        return self._arrived

    def _read_granted(self, receiver: int, s: int) -> int:
        return int(self._granted[receiver, s])

    def _unread(self, slot: tuple[int, int]) -> int | None:
        """Returns the round of the message that a sender has started in `slot` and this rank has not read, or None."""
        claimed = int(self._claimed[slot])
        return claimed if claimed >= self._expected[slot] else None

    # -- teardown --------------------------------------------------------------------------------------------------

    def _free(self) -> None:
        # A rank that has received everything may still have skips that await a grant. They are sent during the barrier.
        self._barrier()
        if self._skips:
            raise AssertionError(
                f"rank {self.rank} frees its mailbox with a pending skip (round, to, slot) {self._skips[0]}"
            )
        for s, p in np.ndindex(self.num_slot_rounds, self.num_places):
            if (unread := self._unread((s, p))) is not None:
                raise AssertionError(
                    f"rank {self.rank} frees its mailbox with its slot of round {unread} unread"
                )
