"""Messages of any size between any two ranks, which are matched by their topic and their order."""

from __future__ import annotations

import itertools
import math
import struct
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Collection
from typing import NamedTuple

from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.interface.errors import RankEndedError
from pushreduce.communication.runtime.health import shutdown

_PIECE_BYTES = 1 << 18
_SECONDS_OF_SILENCE = 15.0
"""The time after which no further piece is expected from a rank that has ended."""
_HEADER = struct.Struct("<?H")
"""A piece begins with whether it is its message's last, and the length of the topic that follows."""


class Ticket(NamedTuple):
    """The claim to one message."""

    sender: int
    topic: str
    number: int
    """The number of earlier messages from that sender on that topic."""


class PeerMessages:
    """One rank's messages. Sending never waits. It is thread-safe, and the constructor is collective."""

    def __init__(self, communicator: Communicator) -> None:
        self._communicator = communicator
        self._channel = communicator.open_byte_channel() if communicator.size > 1 else None
        self._lock = threading.RLock()
        self._pieces: defaultdict[int, list[bytes]] = defaultdict(list)
        """The first pieces of the message that is arriving from each rank."""
        self._arrived: dict[Ticket, bytes] = {}
        self._num_arrived: Counter[tuple[int, str]] = Counter()
        self._num_claimed: Counter[tuple[int, str]] = Counter()
        self._heard_at: dict[int, float] = {}
        self.has_sent = False
        """Whether any message has gone to another rank."""

    def send(self, to: int, topic: str, data: bytes) -> None:
        with self._lock:
            if self._channel is None or to == self._communicator.rank:
                self._store(to, topic, data)
                return
            self.has_sent = True
            name = topic.encode()
            for start, end in itertools.pairwise([*range(0, len(data) or 1, _PIECE_BYTES), len(data)]):
                self._channel.send(to, _HEADER.pack(end == len(data), len(name)) + name + data[start:end])
            self._receive()  # Only this frees the messages that MPI has sent.

    def claim(self, sender: int, topic: str) -> Ticket:
        """Returns the ticket of the next message that no one has claimed, whether or not it has arrived."""
        with self._lock:
            self._num_claimed[sender, topic] += 1
            return Ticket(sender, topic, self._num_claimed[sender, topic] - 1)

    def claim_arrived(self, senders: Collection[int], topic: str) -> Ticket | None:
        """Claims a message that has arrived from any of these ranks, or returns None."""
        with self._lock:
            self._receive()
            for sender in senders:
                if self._num_arrived[sender, topic] > self._num_claimed[sender, topic]:
                    return self.claim(sender, topic)
        return None

    def has_arrived(self, ticket: Ticket) -> bool:
        with self._lock:
            self._receive()
            return ticket.number < self._num_arrived[ticket.sender, ticket.topic]

    def take(self, ticket: Ticket) -> bytes:
        """Removes and returns a message that has arrived."""
        with self._lock:
            return self._arrived.pop(ticket)

    def wait_for(self, missing_ranks: Callable[[], Collection[int]], seconds: float) -> bool:
        """Waits until no rank is missing, and returns False if that takes longer than `seconds`.

        Raises:
            RankEndedError: If one of the missing ranks has ended. Any other rank may.
        """
        began_at = time.monotonic()
        ranks = self._communicator
        stood_still = ranks.stood_still_seconds

        def seconds_left() -> float:
            return began_at + seconds + ranks.stood_still_seconds - stood_still - time.monotonic()

        while True:
            try:
                ranks.wait_until(lambda: not missing_ranks() or seconds_left() <= 0)
                return not missing_ranks()
            except RankEndedError:
                ended = shutdown.exiting_ranks().intersection(missing_ranks())
                heard_at = (max(self._heard_at.get(rank, began_at), began_at) for rank in ended)
                if min(heard_at, default=math.inf) + _SECONDS_OF_SILENCE < time.monotonic():
                    raise

    def _receive(self) -> None:
        for sender, piece in self._channel.receive() if self._channel is not None else ():
            self._heard_at[sender] = time.monotonic()
            is_last, length = _HEADER.unpack_from(piece)
            end_of_topic = _HEADER.size + length
            self._pieces[sender].append(piece[end_of_topic:])
            if is_last:
                self._store(
                    sender, piece[_HEADER.size : end_of_topic].decode(), b"".join(self._pieces.pop(sender))
                )

    def _store(self, sender: int, topic: str, data: bytes) -> None:
        self._arrived[Ticket(sender, topic, self._num_arrived[sender, topic])] = data
        self._num_arrived[sender, topic] += 1
