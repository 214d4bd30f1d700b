"""Exchanges one message of any length with each neighbour, through a mailbox whose slots have a fixed size and number.

A message that is longer than a slot travels in parts, and senders take turns if there are more of them than slots. The
receiver grants each further part or turn, which costs a round trip. The mailbox knows none of this. To it, each part
of each turn of an exchange is a round of its own, and most of those rounds never happen.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

import numpy as np

from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.interface.mailbox import Bytes, aligned
from pushreduce.communication.interface.topology import Topology

_ROUNDS_OF_TURN = 1 << 20
_ROUNDS_OF_EXCHANGE = _ROUNDS_OF_TURN << 12


class _InTurns(Topology):
    """The graph that the mailbox sees, in which a rank has at most `max_in_degree` senders at a time."""

    def __init__(self, graph: Topology) -> None:
        self._graph = graph
        self.size = graph.size
        self.max_in_degree = max(graph.max_in_degree, 1)

    def in_neighbours(self, rank: int, round_number: int) -> tuple[int, ...]:
        exchange, rest = divmod(round_number, _ROUNDS_OF_EXCHANGE)
        first = rest // _ROUNDS_OF_TURN * self.max_in_degree
        return self._graph.in_neighbours(rank, exchange)[first : first + self.max_in_degree]

    def out_neighbours(self, rank: int, round_number: int) -> tuple[int, ...]:
        receivers = self._graph.out_neighbours(rank, round_number // _ROUNDS_OF_EXCHANGE)
        return tuple(to for to in receivers if rank in self.in_neighbours(to, round_number))

    def first_round_of(self, sender: int, receiver: int, exchange: int) -> int:
        turn = self._graph.in_neighbours(receiver, exchange).index(sender) // self.max_in_degree
        return exchange * _ROUNDS_OF_EXCHANGE + turn * _ROUNDS_OF_TURN


@dataclass
class _Unsent:
    round_number: int
    rest: Bytes


class NeighbourLinks:
    """One rank's side of the exchanges. The constructor and `free` are collective.

    An exchange is `begin`, and then `advance` whenever it `has_news`, until that returns the neighbours' messages.

    Args:
        graph: Its rounds are the exchanges. Its `max_in_degree` is the number of slots, which a round may exceed.
        slot_bytes: The length up to which a message travels in one part.
    """

    def __init__(self, communicator: Communicator, graph: Topology, slot_bytes: int) -> None:
        self._rank = communicator.rank
        self._turns = _InTurns(graph)
        self._mailbox = communicator.open_mailbox(
            self._turns, num_payload_bytes=slot_bytes, num_slot_rounds=1
        )
        self.num_slots = self._turns.max_in_degree
        self._unsent: dict[int, _Unsent] = {}
        self._received: dict[int, Bytes] = {}
        self._awaited: set[int] = set()
        """The senders of the current turn whose last part has not arrived."""
        self._turn: int | None = None
        """The first round of the turn in which this rank receives, or None if it has all messages."""

    def resume_at(self, exchange: int) -> None:
        """Sets the number of the first exchange. The links must be unused."""
        self._mailbox.begin_at(exchange * _ROUNDS_OF_EXCHANGE)

    def begin(self, exchange: int, messages: Mapping[int, Bytes]) -> None:
        """Takes a message for each out-neighbour. The numbers of the exchanges must be consecutive."""
        self._mailbox.allow_send_buffers(len(messages))
        self._unsent = {
            to: _Unsent(self._turns.first_round_of(self._rank, to, exchange), message)
            for to, message in messages.items()
        }
        self._received = {}
        self._turn = exchange * _ROUNDS_OF_EXCHANGE
        self._awaited = set(self._turns.in_neighbours(self._rank, self._turn))

    def has_news(self) -> bool:
        """Returns whether `advance` would do anything."""
        if self._turn is not None and self._mailbox.has_news():
            return True
        return any(self._mailbox.is_granted(each.round_number, to) for to, each in self._unsent.items())

    def advance(self) -> dict[int, Bytes] | None:
        """Sends and receives what it can. At the end of the exchange, it returns the messages by their senders."""
        for to, unsent in list(self._unsent.items()):
            if self._mailbox.is_granted(unsent.round_number, to):
                self._send_part(to, unsent)
        while self._turn is not None:
            self._receive_parts(self._turn)
            if self._awaited:
                return None
            self._end_turn(self._turn)
        if self._unsent:
            return None
        received, self._received = self._received, {}
        return dict(sorted(received.items()))

    def _send_part(self, to: int, unsent: _Unsent) -> None:
        part, unsent.rest = np.split(unsent.rest, [self._mailbox.num_payload_bytes])
        self._mailbox.outgoing(unsent.round_number, [to], num_bytes=len(part))[:] = part
        # The number that accompanies a part is that of the bytes which follow it.
        self._mailbox.send(unsent.round_number, [to], len(unsent.rest))
        unsent.round_number += 1
        if not len(unsent.rest):
            del self._unsent[to]

    def _receive_parts(self, turn: int) -> None:
        for round_number, source, weight, part in self._mailbox.take(turn + _ROUNDS_OF_TURN - 1):
            num_missing = int(weight)
            if source not in self._received:
                self._received[source] = aligned(len(part) + num_missing)
            whole = self._received[source]
            end = len(whole) - num_missing
            whole[end - len(part) : end] = part
            if num_missing:
                self._mailbox.grant(round_number + 1, source)
            else:
                self._awaited.remove(source)

    def _end_turn(self, turn: int) -> None:
        """Grants the slots to the next senders, who may be those of the next exchange."""
        following = turn + _ROUNDS_OF_TURN
        self._awaited = set(self._turns.in_neighbours(self._rank, following))
        self._turn = following if self._awaited else None
        if not self._awaited:
            following = (turn // _ROUNDS_OF_EXCHANGE + 1) * _ROUNDS_OF_EXCHANGE
        for sender in self._turns.in_neighbours(self._rank, following):
            self._mailbox.grant(following, sender)

    def free(self) -> None:
        self._mailbox.free()
