"""Runs the stages of averages in background threads, for links whose transfers a thread has to wait for.

Each average in flight has a thread that waits for its transfers, so the ranks may start averages in any order. One
further thread does the arithmetic of all, in the order in which it becomes possible. On a GPU, all use one stream.
"""

from __future__ import annotations

import os
import queue
import threading
import zlib
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import AbstractContextManager, contextmanager, nullcontext
from datetime import timedelta
from functools import cache, partial
from typing import Any

import torch

from pushreduce.communication.interface import pinned_memory
from pushreduce.communication.interface.stages import Stage, Stages, WhenDone, next_stage
from pushreduce.communication.interface.staging import synchronise_stream

type Transfer = Callable[[str, Stage], None]
"""Sends and receives the tensors of a stage of the named average. It blocks, and several threads call it at once."""


class _Threads:
    """Daemon threads that start on demand. Those of an executor would keep a rank from exiting after an error."""

    def __init__(self, limit: float) -> None:
        self._limit = limit
        self._forget()
        os.register_at_fork(after_in_child=self._forget)

    def _forget(self) -> None:
        self._tasks: queue.SimpleQueue[tuple[Callable[[], Any], Future[Any]]] = queue.SimpleQueue()
        self._lock = threading.Lock()
        self._num_threads = self._num_tasks = 0

    def submit[T](self, task: Callable[[], T]) -> Future[T]:
        outcome: Future[T] = Future()
        with self._lock:
            self._num_tasks += 1
            if self._num_threads < min(self._num_tasks, self._limit):
                self._num_threads += 1
                threading.Thread(target=self._serve, name="averages", daemon=True).start()
        self._tasks.put((task, outcome))
        return outcome

    def _serve(self) -> None:
        while True:
            self._run(*self._tasks.get())

    def _run(self, task: Callable[[], Any], outcome: Future[Any]) -> None:
        try:
            finish = partial(outcome.set_result, task())
        except Exception as error:
            finish = partial(outcome.set_exception, error)
        with self._lock:
            self._num_tasks -= 1
        finish()


_computing, _waiting = _Threads(limit=1), _Threads(limit=float("inf"))


def run_in_threads(
    name: str, stages: Stages, device: torch.device, transfer: Transfer, computed: torch.cuda.Event | None
) -> Future[None]:
    """Starts running `stages` after a `sleeping_event`. Once the future is done, any stream may read their result."""
    return _waiting.submit(partial(_run, name, stages, device, transfer, computed))


def after_stream(stream: torch.cuda.Stream) -> Future[None]:
    """Returns a future that is done once a GPU has completed what a stream has been given."""
    return _waiting.submit(stream.record_event(torch.cuda.Event(blocking=True)).synchronize)


def sleeping_event(device: torch.device) -> torch.cuda.Event | None:
    """Marks the end of the work on a GPU's current stream. A thread that waits for it sleeps instead of spinning."""
    if device.type != "cuda":
        return None
    event = torch.cuda.Event(blocking=True)
    event.record(torch.cuda.current_stream(device))
    return event


def _run(
    name: str, stages: Stages, device: torch.device, transfer: Transfer, computed: torch.cuda.Event | None
) -> None:
    def compute() -> Stage | None:
        with _on_side_stream(device):
            return next_stage(stages, device)

    with _on_side_stream(device), torch.inference_mode():
        if computed is not None:  # If the stream waited instead, it would hold up the earlier averages.
            computed.synchronize()
        while (stage := _computing.submit(compute).result()) is not None:
            transfer(name, stage)
            del stage  # The arithmetic may free its tensors.
        synchronise_stream(device)


def _on_side_stream(device: torch.device) -> AbstractContextManager[object]:
    if device.type != "cuda":
        return nullcontext()
    torch.cuda.set_device(device)  # A new thread starts with GPU 0 as its current device.
    return torch.cuda.stream(_side_stream(device))


_stream_lock = threading.Lock()


def _side_stream(device: torch.device) -> torch.cuda.Stream:
    with _stream_lock:  # Two threads must not both create it.
        return _new_stream(device)


@cache
def _new_stream(device: torch.device) -> torch.cuda.Stream:
    return torch.cuda.Stream(device, priority=-1)


@contextmanager
def in_host_memory(stage: Stage) -> Iterator[Stage]:
    """Provides a stage of bytes in host memory. A GPU's tensors take one pinned copy each way on the current stream."""
    sends = {rank: tensor.view(torch.uint8) for rank, tensor in stage.sends.items()}
    receives = {rank: tensor.view(torch.uint8) for rank, tensor in stage.receives.items()}
    tensors = [*sends.values(), *receives.values()]
    if not any(tensor.is_cuda for tensor in tensors):
        yield stage._replace(sends=sends, receives=receives)
        return
    distinct = {tensor.data_ptr(): tensor for tensor in sends.values()}
    copies = {key: _pinned_like(tensor).copy_(tensor, non_blocking=True) for key, tensor in distinct.items()}
    arrivals = {rank: _pinned_like(tensor) for rank, tensor in receives.items()}
    synchronise_stream(tensors[0].device)
    yield stage._replace(
        sends={rank: copies[each.data_ptr()] for rank, each in sends.items()}, receives=arrivals
    )
    with torch.inference_mode():  # Only this mode may write to tensors that were created in it.
        for rank, tensor in receives.items():
            tensor.copy_(arrivals[rank], non_blocking=True)


def _pinned_like(tensor: torch.Tensor) -> torch.Tensor:
    return pinned_memory.empty(tensor.shape, tensor.dtype)


def transfer_by_gloo(group: Any, ranks: Sequence[int], timeout: timedelta, name: str, stage: Stage) -> None:
    """A `Transfer` over a group with gloo's `send` and `recv`, whose members are `ranks`."""
    tag = zlib.crc32(f"{name} {stage.label}".encode()) >> 1
    with in_host_memory(stage) as staged:
        works = [group.recv([tensor], ranks.index(rank), tag) for rank, tensor in staged.receives.items()]
        works += [group.send([tensor], ranks.index(rank), tag) for rank, tensor in staged.sends.items()]
        for work in works:
            work.wait(timeout)


def notify(outcome: Future[None], callback: WhenDone) -> None:
    """Implements `Notifying.when_done` for an average with this outcome."""
    outcome.add_done_callback(lambda done: callback(done.exception()))
