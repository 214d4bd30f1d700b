"""Delivers messages between two hosts once and in order, although links break and routes change.

TCP loses nothing while a route stands. A sender therefore keeps its messages until they are acknowledged, and sends
them again only when the route has changed. It all runs on the event loop.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Buffer, Callable

from pushreduce.communication.encrypted.messages import Letter, Receipt

WINDOW_BYTES = 32 << 20
"""The number of unacknowledged bytes at which a sender waits. It must exceed what a link carries in a round trip."""
_BYTES_PER_RECEIPT = 1 << 16
_SECONDS_PER_RECEIPT = 0.02
_RECEIPTS_PER_WINDOW = 16
"""A receipt costs as much CPU time as a long letter, so a fast link gets only as many as keep its window open."""
_OVERHEAD_BYTES = 128


class Channel:
    """One host's end, for one other host and one lane.

    Args:
        transmit: Sends on the present route, and may lose the message.
    """

    def __init__(self, transmit: Callable[[Letter], None], acknowledge: Callable[[int], None]) -> None:
        self._transmit = transmit
        self._acknowledge = acknowledge
        self._kept: deque[Letter] = deque()
        self._kept_bytes = 0
        self._has_room = asyncio.Event()
        self._num_sent = 0
        self._num_received = 0
        self._unacknowledged_bytes = 0
        self._acknowledged_at = time.monotonic()

    @property
    def is_full(self) -> bool:
        """Whether so much is unacknowledged that the sender must wait before its next message."""
        return self._kept_bytes >= WINDOW_BYTES

    async def wait_for_room(self) -> None:
        while self.is_full:
            self._has_room.clear()
            await self._has_room.wait()

    def send(self, address: str, data: Buffer) -> None:
        letter = Letter(address, self._num_sent, memoryview(data))
        self._num_sent += 1
        self._kept.append(letter)
        self._kept_bytes += _size_of(letter)
        self._transmit(letter)

    def accepts(self, letter: Letter) -> bool:
        """Returns whether a letter is the next one, and counts it as received if so.

        Any other letter has arrived before, or will be sent again.
        """
        if letter.number != self._num_received:
            return False
        self._num_received += 1
        self._unacknowledged_bytes += _size_of(letter)
        is_recent = time.monotonic() < self._acknowledged_at + _SECONDS_PER_RECEIPT
        if self._unacknowledged_bytes >= (
            WINDOW_BYTES // _RECEIPTS_PER_WINDOW if is_recent else _BYTES_PER_RECEIPT
        ):
            self._unacknowledged_bytes = 0
            self._acknowledged_at = time.monotonic()
            self._acknowledge(self._num_received)
        return True

    def take_receipt(self, receipt: Receipt) -> None:
        while self._kept and self._kept[0].number < receipt.count:
            self._kept_bytes -= _size_of(self._kept.popleft())
        self._has_room.set()

    def repeat(self) -> None:
        """Sends all that the last route may have lost."""
        self._acknowledge(self._num_received)
        for letter in self._kept:
            self._transmit(letter)

    def blank(self) -> None:
        """Frees the contents of the kept messages, which nobody needs any more. Their numbers must still arrive."""
        self._kept = deque(Letter("", letter.number, memoryview(b"")) for letter in self._kept)
        self._kept_bytes = sum(map(_size_of, self._kept))


def _size_of(letter: Letter) -> int:
    return _OVERHEAD_BYTES + len(letter.data)
