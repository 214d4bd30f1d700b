"""Gets the background threads out of gloo when a rank exits without the others, as it does after a signal.

A call to gloo that returns during Python's finalisation aborts the process. Any wait for another rank does return when
that rank exits. An orderly shutdown ends the threads, but needs all ranks.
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
    thread = threading.current_thread()
    _callers.add(thread)
    _stop_if_closed(thread)
    try:
        yield
    finally:
        _callers.discard(thread)
        _stop_if_closed(thread)


def _stop_if_closed(thread: threading.Thread) -> None:
    if _is_closed.is_set() and thread.daemon:
        _callers.discard(thread)
        threading.Event().wait()


def close() -> None:
    """Makes the background threads' calls to gloo fail, and waits until they have. It is an exit handler."""
    # A forked child has none of the threads, and must leave its parent's connections open.
    if not groups.gloo_groups or not any(thread.is_alive() for thread in _callers.copy()):
        return
    _is_closed.set()
    for group in list(groups.gloo_groups):
        groups.abort_gloo(group)
    deadline = time.monotonic() + _SECONDS_TO_LEAVE
    while _callers and time.monotonic() < deadline:
        time.sleep(_POLL_SECONDS)
