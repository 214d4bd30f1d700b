"""A thread that looks after one-sided messages while the main thread computes, and sleeps between its looks.

A spinning thread takes a core from computation: the pause between two looks is a share of the time in which nothing has
happened. Owns that, and what becomes of an error in the thread. What is looked after is the caller's.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable

_SHORTEST_PAUSE_SECONDS, _LONGEST_PAUSE_SECONDS = 5e-5, 1e-3
_PAUSE_SHARE = 1 / 8


class HelperThread:
    """Runs `tend()` again and again while anything is under way, and whenever it is woken.

    Args:
        name: of the thread.
        tend: gets on with what is under way without waiting; returns whether anything has happened.
        is_idle: nothing is under way.
    """

    def __init__(self, name: str, tend: Callable[[], bool], is_idle: Callable[[], bool]) -> None:
        self._tend, self._is_idle = tend, is_idle
        # Not a SimpleQueue: its get(timeout) may wait for ever where its thread gets the processor after the timeout
        # (CPython 3.11: the time that is left becomes negative, which it takes for none given).
        self._has_work = threading.Event()
        self._is_closing = False
        self.failure: BaseException | None = None
        """What has ended the thread."""
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)

    def start(self) -> None:
        """Once all that `tend` needs is there."""
        self._thread.start()

    def wake(self) -> None:
        """There is something new to look after."""
        self._has_work.set()

    def close(self) -> None:
        """Ends the thread, whatever is under way."""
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
                self._has_work.clear()  # before the looks: what comes after them sets it again
                if self._is_closing:
                    return
                if self._tend() or is_new:
                    last_event = time.perf_counter()
        except BaseException as error:
            self.failure = error  # for the main thread, whose next call raises it
            raise  # to threading.excepthook, which prints it
