"""Rounds of a mailbox that are timed: between two hosts there and back, and while every host sends one.

Owns who sends to whom in which round, and from what to what a message is timed. What SGP does with its vectors is in
the times. How often, and of what sizes, is `measurement.py`'s.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.interface.mailbox import Mailbox, Message
from pushreduce.communication.interface.topology import Topology
from pushreduce.simulation.repetition import READY_SECONDS

_RING_ROUNDS = 3
_TURN_ROUNDS = _RING_ROUNDS + 2


class Turns:
    """A mailbox of one message size, and turns of rounds through it; what SGP does with its vectors is in the times."""

    def __init__(self, communicator: Communicator, leaders: Sequence[int], num_bytes: int) -> None:
        self._communicator, self._leaders = communicator, leaders
        self._mailbox: Mailbox = communicator.open_mailbox(
            TurnTopology(communicator.size, leaders), num_payload_bytes=num_bytes, num_slot_rounds=2
        )
        self._vector = np.zeros(num_bytes // 4, np.float32)
        self.num_message_bytes = self._mailbox.num_message_bytes
        self.free = self._mailbox.free

    def one(self, turn: int, first: int, second: int) -> tuple[float, float] | None:
        """Seconds of a message from `first` to `second`, and of one while every host sends one. None but on `first`.

        Args:
            turn: 0, 1, ... in successive calls; the two ranks are the topology's.
        """
        communicator, clock = self._communicator, self._communicator.clock
        begin = turn * _TURN_ROUNDS

        at_once = 0.0
        for round_number in range(begin, begin + _RING_ROUNDS):
            # Apart, as steps are: else a message's counter shares the link with the sender's next message.
            communicator.barrier()
            clock.sleep(READY_SECONDS)
            start = clock.now()
            if communicator.rank in self._leaders:
                self._send(round_number)
            self._receive(round_number)
            at_once += (clock.now() - start) / _RING_ROUNDS

        there, back = begin + _RING_ROUNDS, begin + _RING_ROUNDS + 1
        for sender, receiver, round_number in ((first, second, there), (second, first, back)):
            if communicator.rank == sender:
                self._mailbox.reserve(round_number, receiver)
                self._mailbox.outgoing(round_number, [receiver])
        communicator.barrier()
        clock.sleep(READY_SECONDS if communicator.rank == first else 0.0)
        start = clock.now()
        if communicator.rank == first:
            self._send(there)
        self._receive(there)
        if communicator.rank == second:
            self._send(back)
        self._receive(back)
        alone = (clock.now() - start) / 2
        return (alone, at_once) if communicator.rank == first else None

    def _send(self, round_number: int) -> None:
        """As in a round of SGP with one receiver: half of the vector goes, half stays."""
        (to,) = self._mailbox.topology.out_neighbours(self._communicator.rank, round_number)
        self._mailbox.reserve(round_number, to)
        sent = self._mailbox.outgoing(round_number, [to]).view(np.float32)
        np.multiply(self._vector, np.float32(0.5), out=sent)
        self._vector -= sent
        self._mailbox.send(round_number, [to], 0.5)

    def _receive(self, round_number: int) -> None:
        mailbox = self._mailbox
        mailbox.wait(lambda: mailbox.num_rounds_received > round_number, round_number, self._apply)

    def _apply(self, message: Message) -> None:
        self._vector += message.payload.view(np.float32)


class TurnTopology(Topology):
    """Turns of 3 rounds in which every leader sends to the next one, one there and one back between two of them."""

    def __init__(self, size: int, leaders: Sequence[int]) -> None:
        self.size, self._leaders = size, leaders

    @property
    def max_in_degree(self) -> int:
        return 1

    def out_neighbours(self, rank: int, round_number: int) -> tuple[int, ...]:
        return tuple(to for sender, to in self._pairs(round_number) if sender == rank)

    def in_neighbours(self, rank: int, round_number: int) -> tuple[int, ...]:
        return tuple(sender for sender, to in self._pairs(round_number) if to == rank)

    def _pairs(self, round_number: int) -> list[tuple[int, int]]:
        turn, place = divmod(round_number, _TURN_ROUNDS)
        leaders, num_leaders = self._leaders, len(self._leaders)
        if place < _RING_ROUNDS:
            return [(leaders[i], leaders[(i + 1) % num_leaders]) for i in range(num_leaders)]
        first, second = leaders[turn % num_leaders], leaders[(turn + 1) % num_leaders]
        return [(first, second) if place == _RING_ROUNDS else (second, first)]
