"""Gets the background threads out of gloo when a rank of `pushreduce run` exits without an orderly shutdown.

That happens after a signal, for example. A call to gloo that returns during Python's finalisation aborts the process,
and a wait for another rank returns as soon as that rank exits.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager

from pushreduce.communication.torch_distributed import groups

_SECONDS_TO_LEAVE = 2.0
"""The longest wait for the threads. One that waits for NCCL does not notice that gloo's connections have closed."""
_POLL_SECONDS = 0.005

_callers: set[threading.Thread] = set()
_is_closed = threading.Event()


@contextmanager
def passing() -> Iterator[None]:
    """Surrounds a call to gloo. Once the gate is closed, a background thread stops for good before or after it."""
    _callers.add(threading.current_thread())
    _stop_if_closed()
    try:
        yield
    finally:
        leave()
        _stop_if_closed()


def leave() -> None:
    """Notes that this thread is not inside gloo, so that `close` does not wait for it."""
    _callers.discard(threading.current_thread())


def _stop_if_closed() -> None:
    if _is_closed.is_set() and threading.current_thread().daemon:
        leave()
        threading.Event().wait()


def close() -> None:
    """Keeps the background threads out of gloo, and makes their calls in progress fail. It is an exit handler."""
    if not groups.gloo_groups:
        return
    _is_closed.set()
    if not _callers:
        return
    for group in list(groups.gloo_groups):
        groups.abort_gloo(group)
    deadline = time.monotonic() + _SECONDS_TO_LEAVE
    while _callers and time.monotonic() < deadline:
        time.sleep(_POLL_SECONDS)
