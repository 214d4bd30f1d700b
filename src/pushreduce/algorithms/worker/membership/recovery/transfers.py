"""Sends the shared model to a host that is not a member, beside the rounds, which never wait for it.

One member sends pieces of the model as it is at the time. Between them, it sends the messages of each round that has
changed what the other host already has. That host applies them as the members did, so it ends with exactly their
weights. All members keep recent rounds while a host is expected, so any of them can continue a broken transfer, and a
host that has only missed some rounds needs nothing else.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from itertools import dropwhile
from typing import NamedTuple

from pushreduce.algorithms.worker.membership.ledger import Bits, Ledger
from pushreduce.algorithms.worker.membership.shared_model import SharedModel
from pushreduce.communication.interface.clock import Clock
from pushreduce.communication.interface.host_network import Mesh, Transfer
from pushreduce.communication.interface.peer_messages import (
    MAX_MESSAGE_BYTES,
    Amount,
    BadMessageError,
    Count,
    Label,
    decode,
    encode,
)

_NUM_IN_FLIGHT = 8
_NUM_AWAITED = 2
_SLICE_BYTES = (1 << 13, 1 << 22)
"""The smallest and the largest size of a slice."""
_SECONDS_IN_FLIGHT = (1.0, 3.0)
"""The range of times within which a slice should be confirmed. Slices grow and shrink to stay in it."""
_NUM_TIMED_SLICES = 32
_MIN_LOG_BYTES = 32 << 20
_ENTRY_BYTES = 200
_MORE = b"+"
_LAST = b"."


class Change(NamedTuple):
    """A committed round, with all that is needed to replay it."""

    fragment_index: Count
    bits: Bits
    gain: Amount
    num_steps: Count
    floor: Amount
    num_hosts: Count
    messages: Sequence[bytes]
    is_plain: bool = False
    is_scaled: bool = False

    @property
    def num_bytes(self) -> int:
        return sum(map(len, self.messages))


class Position(NamedTuple):
    """The version of the model that a host has, and the number of its weights that have arrived."""

    tag: Label
    num_weights: Count


class Record(NamedTuple):
    """One item of a transfer. A piece that begins at 0 needs nothing before it."""

    after: Position
    change: Change | None = None
    piece: bytes = b""
    buffers: bytes | None = None
    ledger: Ledger | None = None
    """The sender's ledger, which is sent once the host has the whole model."""


class _Entry(NamedTuple):
    before: str
    after: str
    change: Change | None

    @property
    def num_bytes(self) -> int:
        return _ENTRY_BYTES + (self.change.num_bytes if self.change else 0)


class RoundLog:
    """The last rounds that have led to the shared model."""

    def __init__(self, model_bytes: int) -> None:
        self._max_bytes = max(model_bytes // 2, _MIN_LOG_BYTES)
        self.clear()

    def clear(self) -> None:
        self._entries = deque[_Entry]()
        self._num_bytes = 0

    def add(self, before: str, after: str, change: Change | None, *, is_expected: bool) -> None:
        """Logs a round. The last is always kept, because a host that falls silent may not have committed it."""
        entry = _Entry(before, after, change)
        self._entries.append(entry)
        self._num_bytes += entry.num_bytes
        max_bytes = self._max_bytes if is_expected else 0
        while len(self._entries) > 1 and self._num_bytes > max_bytes:
            self._num_bytes -= self._entries.popleft().num_bytes

    def since(self, tag: str) -> list[_Entry]:
        return list(dropwhile(lambda entry: entry.before != tag, self._entries))


class Upload:
    """The member's side of a transfer.

    Args:
        mesh: connects this host, as the first, with the one that fetches.
        starts: the first weight of each fragment.
    """

    def __init__(self, mesh: Mesh, log: RoundLog, starts: Sequence[int], clock: Clock) -> None:
        self.mesh = mesh
        self._log = log
        self._starts = starts
        self._clock = clock
        self._request: Transfer | None = None
        self._position: Position | None = None
        self._sent_ledger: Ledger | None = None
        self._unsent = memoryview(b"")
        self._slice_bytes = _SLICE_BYTES[0]
        self._in_flight: deque[tuple[Transfer, int, float]] = deque()
        self._confirmed_at = 0.0
        self._timed: deque[tuple[int, float]] = deque([(1, 0.0)], maxlen=_NUM_TIMED_SLICES)

    @property
    def seconds_per_byte(self) -> float:
        """The recent time per byte, including the time that the other host needs to apply the rounds."""
        sizes, seconds = zip(*self._timed, strict=True)
        return float(sum(seconds) / max(sum(sizes), _SLICE_BYTES[0]))

    def advance(self, model: SharedModel, buffers: bytes) -> int:
        """Sends as much as may be in flight, and returns its size. Raises BadMessageError."""
        if not self.mesh.is_connected or self.mesh.has_failed:
            return 0
        self._request = self._request or self.mesh.exchange([b"", b""])
        if self._request.received is None:
            return 0
        if self._position is None:
            self._position = self._first_position(decode(self._request.received[1], Position), model)
        self._count_confirmed()
        num_bytes = 0
        while len(self._in_flight) < _NUM_IN_FLIGHT:
            if not self._unsent:
                if (record := self._next_record(self._position, model, buffers)) is None:
                    break
                self._position = record.after
                self._unsent = memoryview(encode(record))
            data = self._unsent[: self._slice_bytes]
            self._unsent = self._unsent[self._slice_bytes :]
            transfer = self.mesh.exchange([b"", (_MORE if self._unsent else _LAST) + data])
            self._in_flight.append((transfer, len(data), self._clock.now()))
            num_bytes += len(data)
        return num_bytes

    def _count_confirmed(self) -> None:
        now = self._clock.now()
        low, high = _SECONDS_IN_FLIGHT
        while self._in_flight:
            transfer, size, sent_at = self._in_flight[0]
            if transfer.received is None:
                break
            self._in_flight.popleft()
            if size >= _SLICE_BYTES[0]:  # A short one shows only the latency.
                self._timed.append((size, now - max(sent_at, self._confirmed_at)))
            self._confirmed_at = now
            if now - sent_at < low:
                self._slice_bytes = min(max(2 * size, self._slice_bytes), _SLICE_BYTES[1])
            elif now - sent_at > high and size >= self._slice_bytes / 2:
                self._slice_bytes = max(min(size // 2, self._slice_bytes), _SLICE_BYTES[0])

    def _first_position(self, given: Position, model: SharedModel) -> Position:
        if given.num_weights > len(model.weights):
            raise BadMessageError("a position beyond the model")
        changes = (entry.change for entry in self._log.since(given.tag) if self._concerns(entry, given))
        is_worth_it = (
            sum(change.num_bytes for change in changes if change) < given.num_weights * model.bytes_per_weight
        )
        return given if is_worth_it else Position("", 0)

    def _concerns(self, entry: _Entry, position: Position) -> bool:
        return entry.change is not None and self._starts[entry.change.fragment_index] < position.num_weights

    def _next_record(self, position: Position, model: SharedModel, buffers: bytes) -> Record | None:
        tag = model.ledger.version.tag
        first = position.num_weights
        if position.tag != tag:
            entries = self._log.since(position.tag)
            if entry := next((entry for entry in entries if self._concerns(entry, position)), None):
                return Record(Position(entry.after, first), entry.change)
            first *= bool(entries)
        if first < len(model.weights):
            end = min(first + (self._slice_bytes - 256) // model.bytes_per_weight, len(model.weights))
            return Record(Position(tag, end), piece=model.read(slice(first, end)))
        if (before := self._sent_ledger) is model.ledger:
            return None
        self._sent_ledger = model.ledger
        return Record(Position(tag, first), buffers=None if before else buffers, ledger=model.ledger)


class Download:
    """A copy of the job's model that a host is completing. Its own model stays whole meanwhile.

    Args:
        model: the copy to start from, which is whole.
        apply: applies a round to a model, or raises BadMessageError.
    """

    def __init__(
        self, model: SharedModel, buffers: bytes, apply: Callable[[Change, SharedModel], None]
    ) -> None:
        self.model = model
        self.buffers = buffers
        self._apply = apply
        self.position = Position(model.ledger.version.tag, len(model.weights))
        self.source = ""
        self.num_bytes = 0
        """The bytes that this source has sent."""
        self._mesh: Mesh | None = None
        self.has_caught_up = False
        """Whether the copy has been the source's whole model. It has followed that since."""
        self.num_retries = 0
        """The number of times that the transfer began again, because the source no longer had the rounds for it."""
        self._has_received = False

    @property
    def is_connected(self) -> bool:
        return self._mesh is not None and not self._mesh.has_failed

    def is_at(self, tag: str) -> bool:
        return self.has_caught_up and self.position.tag == self.model.ledger.version.tag == tag

    def connect(self, source: str, mesh: Mesh) -> None:
        """Continues the transfer from a source, which is the first host of the mesh."""
        self.close()
        self.source = source
        self._mesh = mesh
        self.num_bytes = 0
        self._awaited: deque[Transfer] = deque()
        self._received = bytearray()
        self._has_received = False

    def close(self) -> None:
        if self._mesh is not None:
            self._mesh.close()
        self.source = ""
        self._mesh = None
        self.has_caught_up = False

    def advance(self) -> bool:
        """Takes in the next slice, and returns whether one had arrived. Raises BadMessageError."""
        if (mesh := self._mesh) is None or not mesh.is_connected:
            return False
        if not self._awaited:  # This host has yet to ask.
            mesh.exchange([encode(self.position), b""])
            self._awaited.extend(mesh.exchange([b"", b""]) for _ in range(_NUM_AWAITED))
        if (received := self._awaited[0].received) is None:
            return False
        self._awaited.popleft()
        self._awaited.append(mesh.exchange([b"", b""]))
        self.num_bytes += len(received[0])
        self._received += memoryview(received[0])[1:]
        if len(self._received) > self.model.num_bytes + len(self.buffers) + MAX_MESSAGE_BYTES:
            raise BadMessageError("a record that is longer than the model")
        if received[0][:1] != _MORE:
            data = self._received
            self._received = bytearray()
            self._take(decode(data, Record))
        return True

    def _take(self, record: Record) -> None:
        model = self.model
        end = record.after.num_weights
        count, rest = divmod(len(record.piece), model.bytes_per_weight)
        first = end - count
        is_whole = end == len(model.weights)
        if rest or end > len(model.weights) or first not in (0, self.position.num_weights):
            raise BadMessageError("a piece that does not fit the model")
        if record.buffers is not None and len(record.buffers) != len(self.buffers):
            raise BadMessageError("buffers of another size")
        if record.ledger is not None and not (is_whole and record.ledger.is_consistent):
            raise BadMessageError("a ledger that does not fit")
        if record.change is not None:
            self._apply(record.change, model)
        if count:
            self.num_retries += self._has_received and first < self.position.num_weights
            self.has_caught_up = False
            model.write(slice(first, end), memoryview(record.piece))
        if record.ledger is not None:
            model.ledger = record.ledger
            self.has_caught_up = True
        self.buffers = self.buffers if record.buffers is None else record.buffers
        self.position = record.after
        self._has_received = True
