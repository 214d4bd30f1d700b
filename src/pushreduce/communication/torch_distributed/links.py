"""Messages of bytes between any two ranks, which arrive whatever the receiver's main thread is doing.

gloo only sends a message once the receiver has posted a buffer for it, and only reports its arrival to a thread that
blocks on it. Each peer therefore has a thread, which keeps a number of small frames posted. A message that fits into a
frame takes half a round trip. A longer one follows its frame separately, which takes another round trip.
"""

from __future__ import annotations

import math
import queue
import struct
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from typing import Any

import torch

from pushreduce.communication.runtime import waiting
from pushreduce.communication.runtime.agent import client
from pushreduce.communication.runtime.health import shutdown
from pushreduce.communication.runtime.launch import has_agent, one_line
from pushreduce.communication.runtime.waiting import FOREVER
from pushreduce.communication.torch_distributed import exit_gate
from pushreduce.communication.torch_distributed.groups import gloo_groups

LINKS_GROUP = "links"
"""The end of the name of each group that carries objects, as opposed to tensors."""
_FRAME_BYTES = 4096
_NUM_FRAMES = 64
_FRAME_TAG = 0
_BODY_TAG = 1
_LENGTH = struct.Struct("<q")
_GOODBYE = -1  # This length marks the last frame.
_SECONDS_FOR_REPORT = 3.0

_news = threading.Event()
while_waiting: Callable[[], object] | None = None
"""A hook that is called between the polls of every wait. It may end the rank."""
waited_seconds = 0.0
"""The time that this process has spent in `wait_until`."""


def notify() -> None:
    """Wakes the threads in `wait_until`, because something has arrived or completed."""
    _news.set()


def wait_until(predicate: Callable[[], bool], timeout_seconds: float = math.inf) -> bool:
    """Implements `Communicator.wait_until`. A thread that misses a notification only waits for its next poll."""

    def pause_for(seconds: float) -> None:
        global waited_seconds
        if while_waiting is not None:
            while_waiting()
        began_at = time.monotonic()
        _news.wait(seconds)
        waited_seconds += time.monotonic() - began_at
        _news.clear()

    return waiting.wait_until(predicate, timeout_seconds, pause_for)


@contextmanager
def ending_job_on_failure(peer: str) -> Iterator[None]:
    """Surrounds calls to gloo or NCCL, which raise RuntimeError if a connection breaks."""
    try:
        with exit_gate.passing() if gloo_groups else nullcontext():
            yield
    except RuntimeError as error:
        if has_agent():
            client().stop_after_broken_connection(one_line(error))
        time.sleep(
            _SECONDS_FOR_REPORT
        )  # The peer or the watchdog usually knows the cause, and ends the job first.
        shutdown.abort(
            f"error: the connection to {peer} has failed ({one_line(error)}): look for the first error in the other "
            "ranks' output",
            1,
        )


class Waiters:
    """Threads that wait for gloo's transfers.

    They start at once, because Python cannot start threads while it exits, when transfers may still be needed.
    """

    def __init__(self, num_threads: int) -> None:
        self._queue: queue.SimpleQueue[tuple[Any, int, Callable[[], object]] | None] = queue.SimpleQueue()
        self._threads = [
            threading.Thread(target=self._run, name="transfers", daemon=True) for _ in range(num_threads)
        ]
        for thread in self._threads:
            thread.start()

    def add(self, work: Any, peer: int, then: Callable[[], object] = lambda: None) -> None:
        """Calls `then` in one of the threads once the transfer `work` to or from rank `peer` is complete."""
        self._queue.put((work, peer, then))

    def close(self) -> None:
        """Waits for all transfers, and ends the threads."""
        for _ in self._threads:
            self._queue.put(None)
        for thread in self._threads:
            thread.join()

    def _run(self) -> None:
        while (item := self._queue.get()) is not None:
            work, peer, then = item
            with ending_job_on_failure(f"rank {peer}"):
                work.wait(FOREVER)
            then()
            del item, work, then  # They keep the transfer's buffer alive.


class Links:
    """One rank's connections to all others. The messages between two ranks stay in order. It is thread-safe.

    Args:
        group: a gloo group for this object alone. The connections close in `shutdown.shut_down`.
        deliver: is called in a background thread with the sender and the bytes of each message. It must not block.
    """

    def __init__(self, group: Any, deliver: Callable[[int, bytes], object]) -> None:
        self._group = group
        self._deliver = deliver
        self._peers = [peer for peer in range(group.size()) if peer != group.rank()]
        self._lock = threading.RLock()  # A signal handler may abort the job in the middle of `send`.
        self._is_open = True
        self._sends = Waiters(1)
        # gloo keeps only weak references to posted buffers, so the frames live as long as this object.
        self._frames: dict[int, deque[tuple[torch.Tensor, Any]]] = {peer: deque() for peer in self._peers}
        self._threads = [
            threading.Thread(target=self._receive, args=(peer,), name=f"link to rank {peer}", daemon=True)
            for peer in self._peers
        ]
        for thread in self._threads:
            thread.start()
        shutdown.before_shut_down(self._close)

    def send(self, to: int, message: bytes) -> None:
        """Starts sending a message to another rank. It does not block. After shutdown, the message is dropped."""
        header = _LENGTH.pack(len(message))
        with self._lock:
            if not self._is_open:
                return
            if len(header) + len(message) <= _FRAME_BYTES:
                self._start_send(to, header + message, _FRAME_TAG)
            else:
                self._start_send(to, header, _FRAME_TAG)
                self._start_send(to, message, _BODY_TAG)

    def _start_send(self, to: int, data: bytes, tag: int) -> None:
        tensor = torch.frombuffer(bytearray(data), dtype=torch.uint8)
        # If the connection is broken, the thread that receives from that rank gets the same error and ends the job.
        with suppress(RuntimeError):
            self._sends.add(self._group.send([tensor], to, tag), to)

    def _receive(self, peer: int) -> None:
        frames = self._frames[peer]

        def post(buffer: torch.Tensor, tag: int) -> tuple[torch.Tensor, Any]:
            with ending_job_on_failure(f"rank {peer}"):
                return buffer, self._group.recv([buffer], peer, tag)

        def complete(buffer: torch.Tensor, work: Any) -> Any:
            with ending_job_on_failure(f"rank {peer}"):
                work.wait(FOREVER)
            return buffer.numpy()

        frames.extend(post(_empty(_FRAME_BYTES), _FRAME_TAG) for _ in range(_NUM_FRAMES))
        while True:
            buffer, work = frames.popleft()
            frame = complete(buffer, work)
            (length,) = _LENGTH.unpack_from(frame)
            if length == _GOODBYE:
                return
            if _LENGTH.size + length <= _FRAME_BYTES:
                message = frame[_LENGTH.size :][:length].tobytes()
            else:
                message = complete(*post(_empty(length), _BODY_TAG)).tobytes()
            # Post first. Once its last message is delivered, the peer may exit, and posting would then fail.
            frames.append(post(buffer, _FRAME_TAG))
            self._deliver(peer, message)
            notify()

    def _close(self) -> None:
        """Ends the threads, because one that is inside gloo when the interpreter exits would crash the process."""
        with self._lock:
            self._is_open = False
            for peer in self._peers:
                self._start_send(peer, _LENGTH.pack(_GOODBYE), _FRAME_TAG)
        for thread in self._threads:
            thread.join()
        self._sends.close()


def _empty(num_bytes: int) -> torch.Tensor:
    return torch.empty(num_bytes, dtype=torch.uint8, device="cpu")
