"""The kernel's queue of notifications, at which the ranks also look before a call."""

from __future__ import annotations

import errno
import os
import select
import threading
import time
from collections.abc import Callable
from contextlib import suppress

from inotify_simple import Event, INotify

from pushreduce.communication.runtime.file_gate import Board

_SECONDS_BETWEEN_READS = 0.005
"""The time in which the kernel merges the notifications of a file that is being written."""
_POLL_MILLISECONDS = 100


class Notifications:
    """Collects inotify's events, and calls `on_news` after each batch. If Linux has no queue left, none ever come."""

    def __init__(self, board: Board, on_news: Callable[[], object]) -> None:
        self._board = board
        self._on_news = on_news
        self._inotify: INotify | None = None
        with suppress(OSError):
            self._inotify = INotify(closefd=False)
        self.descriptor = self._inotify.fileno() if self._inotify else os.eventfd(0)
        self.limit = "fs.inotify." + ("max_user_watches" if self._inotify else "max_user_instances")
        """The setting of Linux that is too low if `watch` returns None."""
        self._events: list[tuple[Event, int]] = []
        self._lock = threading.Lock()
        self._is_closed = False
        self._reader = threading.Thread(target=self._read_until_closed, name="notifications", daemon=True)
        self._reader.start()

    def watch(self, path: str, mask: int) -> int | None:
        """Returns the kernel's number for the watch on a path, or None if it has none left."""
        try:
            return self._inotify.add_watch(path, mask) if self._inotify else None
        except OSError as error:
            if error.errno != errno.ENOSPC:
                raise
            return None

    def unwatch(self, number: int | None) -> None:
        if self._inotify and number is not None:
            with suppress(OSError):  # A deleted entry loses its watch by itself.
                self._inotify.rm_watch(number)

    def take(self) -> list[tuple[Event, int]]:
        """Returns the events up to this moment, each with the board's `num_passes` at its time."""
        self._read()
        with self._lock:
            events, self._events = self._events, []
        return events

    def set_flag(self, *, has_changes: bool) -> None:
        """Lets the ranks pass without asking, unless the caller has changes or has yet to take some events."""
        with self._lock:
            self._board.has_changes = has_changes or bool(self._events)

    def close(self) -> None:
        self._is_closed = True
        self._reader.join()
        os.close(self.descriptor)

    def _read_until_closed(self) -> None:
        """Keeps the kernel's queue short while the other thread works on the disk."""
        poller = select.poll()
        poller.register(self.descriptor, select.POLLIN)
        while not self._is_closed:
            if poller.poll(_POLL_MILLISECONDS):
                self._read()
                self._on_news()
                time.sleep(_SECONDS_BETWEEN_READS)

    def _read(self) -> None:
        with self._lock:
            had_changes = self._board.has_changes
            self._board.has_changes = True  # A rank that finds the queue empty must find the flag.
            events = self._inotify.read(timeout=0) if self._inotify else []
            self._events += ((event, self._board.num_passes) for event in events)
            self._board.has_changes = had_changes or bool(events)
