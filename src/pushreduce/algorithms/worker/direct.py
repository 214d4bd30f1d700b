"""Small messages that a rank sends straight to every other rank, so that they arrive after half a round trip.

An all-reduce takes at least two round trips, because the backend first agrees on its order. It also waits behind the
transfers that are in flight.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Iterator, Sequence

from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.interface.side_channel import SideChannel
from pushreduce.communication.runtime.waiting import waited_too_long

_MAX_RANKS = 16
"""The largest number of ranks whose collectives use direct messages.

With more ranks, a message to each of them costs more than a collective that uses a tree.
"""


class DirectMessages:
    """One rank's messages, which are matched by their topic and their order. Use `open_direct_messages`."""

    def __init__(self, communicator: Communicator, side_channel: SideChannel) -> None:
        self.communicator = communicator
        self.side_channel = side_channel
        self._channel = communicator.open_byte_channel()
        self._inboxes: defaultdict[tuple[str, int], deque[bytes]] = defaultdict(deque)

    def send_to_all(self, topic: str, data: bytes) -> None:
        """Starts sending `data` to all ranks, including this one. Each of them must receive it."""
        rank = self.communicator.rank
        message = topic.encode() + b"\0" + data
        for to in range(self.communicator.size):
            if to != rank:
                self._channel.send(to, message)
        self._inboxes[topic, rank].append(data)

    def receive_async(self, topic: str, senders: Sequence[int]) -> Arrival:
        """Returns a handle for the next message from each of `senders`. A topic may have only one open handle."""
        return Arrival(self, [self._inboxes[topic, sender] for sender in senders])

    def gather_async(self, topic: str, data: bytes) -> Arrival:
        """Starts an all-gather."""
        self.send_to_all(topic, data)
        return self.receive_async(topic, range(self.communicator.size))

    def take_arrived(self, topic: str) -> Iterator[tuple[int, bytes]]:
        """Yields the messages of a topic that have arrived, each with its sender. It does not wait."""
        self.poll()
        for sender in range(self.communicator.size):
            while inbox := self._inboxes[topic, sender]:
                yield sender, inbox.popleft()

    def poll(self) -> None:
        """Moves the messages that have arrived into their inboxes."""
        for sender, message in self._channel.receive():
            topic, _, data = message.partition(b"\0")
            self._inboxes[topic.decode(), sender].append(data)


class Arrival:
    """One awaited message in each of several inboxes."""

    def __init__(self, messages: DirectMessages, inboxes: Sequence[deque[bytes]]) -> None:
        self._messages = messages
        self._inboxes = inboxes
        self._deadline = self._running_seconds() + messages.side_channel.time_limit_seconds

    def done(self) -> bool:
        """Returns whether `wait` would return or raise at once."""
        self._messages.poll()
        return all(self._inboxes) or self._running_seconds() > self._deadline

    def wait(self) -> list[bytes]:
        """Returns the messages in the order of their senders. Call it once.

        Raises:
            TimeLimitError: If a rank has not sent its message within the backend's time limit.
        """
        communicator = self._messages.communicator
        channel = self._messages.side_channel
        communicator.wait_until(self.done)
        if not all(self._inboxes):
            raise waited_too_long(communicator.rank, channel.time_limit_seconds, channel.time_limit_setting)
        return [inbox.popleft() for inbox in self._inboxes]

    def _running_seconds(self) -> float:
        communicator = self._messages.communicator
        return communicator.clock.now() - communicator.stood_still_seconds


def can_send_directly(communicator: Communicator) -> bool:
    """Returns whether a communicator has other ranks, and the channel that direct messages need."""
    has_channel = type(communicator).open_byte_channel is not Communicator.open_byte_channel
    return has_channel and communicator.size > 1


def open_direct_messages(communicator: Communicator, side_channel: SideChannel) -> DirectMessages | None:
    """Returns None if the number of ranks or the communicator rules direct messages out. It is collective.

    Args:
        side_channel: Supplies the time limit.
    """
    if can_send_directly(communicator) and not side_channel.is_instant and communicator.size <= _MAX_RANKS:
        return DirectMessages(communicator, side_channel)
    return None
