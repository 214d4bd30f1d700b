"""Times mailbox messages, both as a round trip between two hosts and while every host sends one.

This module defines the sender and receiver of each round and the interval that is timed. The times leave out an
algorithm's arithmetic, which the planner charges separately. `measurement.py` chooses the sizes and the repetitions.
"""

from __future__ import annotations

from collections.abc import Sequence

from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.interface.mailbox import Mailbox
from pushreduce.communication.interface.topology import Topology
from pushreduce.simulation.repetition import READY_SECONDS

_RING_ROUNDS = 3
_TURN_ROUNDS = _RING_ROUNDS + 2


class Turns:
    """A mailbox for one message size. Each turn times three rounds in a ring of hosts and then one round trip."""

    def __init__(self, communicator: Communicator, leaders: Sequence[int], num_bytes: int) -> None:
        self._communicator, self._leaders = communicator, leaders
        self._mailbox: Mailbox = communicator.open_mailbox(
            TurnTopology(communicator.size, leaders), num_payload_bytes=num_bytes, num_slot_rounds=2
        )
        self.num_message_bytes = self._mailbox.num_message_bytes
        self.free = self._mailbox.free

    def one(self, turn: int, first: int, second: int) -> tuple[float, float] | None:
        """Runs one turn and returns the seconds per message, first alone and then while every host sends one.

        The result is None on every rank except `first`.

        Args:
            turn: The number of the turn, counting from 0 in successive calls.
            first, second: The ranks of the round trip. They must be the pair that `TurnTopology` uses in this turn.
        """
        communicator, clock = self._communicator, self._communicator.clock
        begin = turn * _TURN_ROUNDS

        at_once = 0.0
        for round_number in range(begin, begin + _RING_ROUNDS):
            # The rounds are spaced out, as training steps are. Otherwise a message's counter would share the link with
            # the sender's next message.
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
        (to,) = self._mailbox.topology.out_neighbours(self._communicator.rank, round_number)
        self._mailbox.reserve(round_number, to)
        self._mailbox.outgoing(round_number, [to])
        self._mailbox.send(round_number, [to], 0.5)

    def _receive(self, round_number: int) -> None:
        mailbox = self._mailbox
        mailbox.wait(lambda: mailbox.num_rounds_received > round_number, round_number, lambda message: None)


class TurnTopology(Topology):
    """A topology whose turns are three rounds in a ring of the hosts' first ranks and one pair's round trip."""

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
