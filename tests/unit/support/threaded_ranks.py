"""Runs ranks as threads, for code that uses only a communicator's `allgather`, `barrier` and byte channels."""

from __future__ import annotations

import pickle
import secrets
import threading
from collections import deque
from collections.abc import Callable
from typing import Any, ClassVar

from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.interface.side_channel import ByteChannel


class MemoryChannel(ByteChannel):
    """A byte channel between ranks in one process. The constructor is collective."""

    _inboxes: ClassVar[dict[str, deque]] = {}

    def __init__(self, communicator: Communicator) -> None:
        self._rank, self._name = communicator.rank, secrets.token_hex(8)
        self._inboxes[self._name] = deque()
        self._names = communicator.allgather(self._name)

    def send(self, to: int, message: bytes) -> None:
        self._inboxes[self._names[to]].append((self._rank, message))

    def receive(self) -> list[tuple[int, bytes]]:
        inbox = self._inboxes[self._name]
        return [inbox.popleft() for _ in range(len(inbox))]


class ThreadedRank(Communicator):
    def __init__(self, rank: int, size: int, barrier: threading.Barrier, slots: list[Any]) -> None:
        self.rank = self.local_rank = rank
        self.size = self.local_size = size
        self._barrier = barrier
        self._slots = slots

    def allgather(self, value: Any) -> list[Any]:
        self._slots[self.rank] = pickle.dumps(value)
        self._barrier.wait()
        gathered = [pickle.loads(each) for each in self._slots]
        self._barrier.wait()
        return gathered

    def barrier(self) -> None:
        self._barrier.wait()

    def open_byte_channel(self) -> ByteChannel:
        return MemoryChannel(self)

    def average_async(self, *args, **kwargs):
        raise NotImplementedError

    def broadcast(self, *args, **kwargs):
        raise NotImplementedError

    def open_mailbox(self, *args, **kwargs):
        raise NotImplementedError

    def open_vectors(self, *args, **kwargs):
        raise NotImplementedError

    def split_by_host(self):
        raise NotImplementedError

    def wait_until(self, predicate):
        raise NotImplementedError

    def at_end(self, left_undone):
        raise NotImplementedError

    def abort(self, message, exit_code=1):
        raise NotImplementedError


def outcomes_of(size: int, function: Callable[[Communicator], Any]) -> list[Any]:
    """Runs `function` on `size` threads named rank0, rank1, ..., and returns each one's result or exception.

    An exception on one rank breaks the collectives of the others, as the death of a process would. A ValueError does
    not, because all ranks raise it together and some may still be leaving the last collective.
    """
    barrier, slots, outcomes = threading.Barrier(size), [None] * size, [None] * size

    def run(rank: int) -> None:
        try:
            outcomes[rank] = function(ThreadedRank(rank, size, barrier, slots))
        except BaseException as error:
            outcomes[rank] = error
            if not isinstance(error, ValueError):
                barrier.abort()

    threads = [
        threading.Thread(target=run, args=(rank,), name=f"rank{rank}", daemon=True) for rank in range(size)
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(timeout=30)
        assert not thread.is_alive(), f"{thread.name} hangs"
    return outcomes


def results_of(size: int, function: Callable[[Communicator], Any]) -> list[Any]:
    """Returns each rank's result, and re-raises the first exception of any rank."""
    outcomes = outcomes_of(size, function)
    for outcome in outcomes:
        if isinstance(outcome, BaseException):
            raise outcome
    return outcomes


def error_of(size: int, function: Callable[[Communicator], Any]) -> ValueError:
    """Asserts that `function` raises the same one-line ValueError on every rank, and returns that error."""
    outcomes = outcomes_of(size, function)
    assert all(isinstance(outcome, ValueError) for outcome in outcomes), outcomes
    assert len({(type(outcome), str(outcome)) for outcome in outcomes}) == 1, outcomes
    assert "\n" not in str(outcomes[0])
    return outcomes[0]
