"""A thread that makes progress on transfers while the main thread computes.

A spinning thread would take a core away from computation, so this one sleeps between polls, for a fraction of the time
since the last event. It also records an exception for the main thread. The caller supplies the work to poll.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable

from pushreduce.communication.mpi.startup import timer_slack

_SHORTEST_PAUSE_SECONDS = 5e-5
_LONGEST_PAUSE_SECONDS = 1e-3
_PAUSE_SHARE = 1 / 8


class HelperThread:
    """Calls `tend()` repeatedly while any work is in flight, and whenever it is woken.

    Args:
        name: the name of the thread.
        tend: advances the work in flight without blocking, and returns whether it made progress.
        is_idle: returns whether nothing is in flight.
    """

    def __init__(self, name: str, tend: Callable[[], bool], is_idle: Callable[[], bool]) -> None:
        self._tend = tend
        self._is_idle = is_idle
        self._has_work = threading.Event()
        self._is_closing = False
        self.failure: BaseException | None = None
        """The exception that ended the thread, if any."""
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)

    def start(self) -> None:
        """Starts the thread. Call it once everything that `tend` needs exists."""
        with timer_slack.for_new_threads():
            self._thread.start()

    def wake(self) -> None:
        """Tells the thread that there is new work."""
        self._has_work.set()

    def close(self) -> None:
        """Stops the thread, even if work is still in flight."""
        self._is_closing = True
        self._has_work.set()
        self._thread.join()

    def _run(self) -> None:
        last_event = time.perf_counter()
        try:
            while True:
                pause = _PAUSE_SHARE * (time.perf_counter() - last_event)
                pause = min(max(pause, _SHORTEST_PAUSE_SECONDS), _LONGEST_PAUSE_SECONDS)
                self._has_work.wait(None if self._is_idle() else pause)
                is_new = self._has_work.is_set()
                self._has_work.clear()  # Clear it before polling, so that work added later sets it again.
                if self._is_closing:
                    return
                if self._tend() or is_new:
                    last_event = time.perf_counter()
        except BaseException as error:
            self.failure = error  # The main thread raises it in its next call.
            raise  # threading.excepthook prints it.
