"""Splits a rank's time between the script's own work and what training on several ranks adds to it."""

from __future__ import annotations

import os
import threading
import weakref
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass, replace
from typing import Literal

import torch

from pushreduce.algorithms.base.progress import DeviceTimer
from pushreduce.algorithms.base.shares import Stepper
from pushreduce.communication.interface.communicator import Communicator

Cause = Literal["link", "calls", "arithmetic", "bookkeeping", "set_up", "evaluation", "divided_evaluation"]
"""The fields of `Totals` to which a caller can book time."""


@dataclass
class Totals:
    """A rank's running totals, in seconds. No moment counts for two causes, except in `cores`."""

    link: float = 0.0
    """The waits for other ranks and their messages, except in the script's own small calls."""
    calls: float = 0.0
    """The script's own small collective calls."""
    num_calls: int = 0
    files: float = 0.0
    """The time by which the copying of files has made those waits and calls longer."""
    arithmetic: float = 0.0
    """The algorithm's work on its messages."""
    bookkeeping: float = 0.0
    """pushreduce's other work in and between the steps, which is the same for all algorithms."""
    set_up: float = 0.0
    """The connecting of the ranks, and the measurements and switches of `auto`."""
    update: float = 0.0
    """The optimizer's plain steps."""
    evaluation: float = 0.0
    """The script's own code inside `consensus()`, where it evaluates and saves."""
    divided_evaluation: float = 0.0
    """The evaluations of which this rank computes only its share."""
    cores: float = 0.0
    """The time for which the script's own work has waited for a CPU core."""

    @property
    def overhead(self) -> float:
        """The time that one machine would not spend."""
        return self.link + self.calls + self.files + self.arithmetic + self.bookkeeping + self.set_up

    @property
    def booked(self) -> float:
        """The time of all causes. The rest is the script's passes, its loading and whatever else it does."""
        return self.overhead + self.update + self.evaluation + self.divided_evaluation

    def since(self, earlier: Totals) -> Totals:
        """Returns what has been added since an earlier reading."""
        return Totals(**{name: value - vars(earlier)[name] for name, value in vars(self).items()})


class Stopwatch:
    """Keeps one rank's `Totals`.

    Args:
        algorithms: Returns the running algorithms, whose `stats` it adds to the totals.
    """

    def __init__(self, communicator: Communicator, algorithms: Callable[[], Iterable[Stepper]]) -> None:
        self.clock = communicator.clock
        self._algorithms = algorithms
        self._totals = Totals()
        self._last_stats: dict[int, tuple[float, float, float]] = {}
        """The times of each algorithm that are in the totals already, by its number."""
        self._run_queue = _RunQueue() if communicator.is_real else None
        self._last_core_wait = self._core_wait()
        self.cores_at_start = self._last_core_wait
        """The time for which the script had waited for a CPU core before the ranks connected."""
        self._depth = 0
        """The number of nested `during` blocks that are open."""
        self._num_absorbing = 0
        """The number of open blocks that also take the time of the blocks inside them."""
        self._device_timer: DeviceTimer | None = None
        self.copying_seconds: Callable[[], float] = float
        """Returns the time for which files have been on their way to or from this rank's host."""
        self._at_last_step = (0.0, 0.0, 0.0)
        """That time, and the totals of `link` and `calls`, at the last call of `book_copying`."""
        self._usual_waits = (0.0, 0.0)
        """The time of these two causes in the last step without any copying."""

    def read(self, *, waits_for_gpu: bool = False) -> Totals:
        """Returns the totals so far. Without the wait, a GPU's times arrive a step or two late."""
        for timer in (self._device_timer, *(algorithm.device_timer for algorithm in self._algorithms())):
            if timer is not None:
                timer.read(wait=waits_for_gpu)
        self._add_stats()
        self._add_core_wait()
        return replace(self._totals)

    def book_copying(self) -> None:
        """Moves to `files` the unusual part of the waits since the last call, as far as copying explains it.

        Call it after each step. A copy delays its writer's next call, the ranks that wait for that, and all messages.
        """
        self._add_stats()
        totals = self._totals
        last_copying, last_link, last_calls = self._at_last_step
        copying = self.copying_seconds()
        if copying == last_copying:
            self._usual_waits = totals.link - last_link, totals.calls - last_calls
        else:
            usual_link, usual_calls = self._usual_waits
            in_calls = min(max(totals.calls - last_calls - usual_calls, 0.0), copying - last_copying)
            in_link = min(max(totals.link - last_link - usual_link, 0.0), copying - last_copying - in_calls)
            totals.calls -= in_calls
            totals.link -= in_link
            totals.files += in_calls + in_link
        self._at_last_step = copying, totals.link, totals.calls

    def unbooked_time(self) -> float:
        """Returns the time on a clock that stops during all causes of `Totals`."""
        self._add_stats()
        return self.clock.now() - self._totals.booked

    def add(self, cause: Cause, seconds: float) -> None:
        """Books time that the caller has measured."""
        setattr(self._totals, cause, getattr(self._totals, cause) + seconds)

    @contextmanager
    def during(self, cause: Cause) -> Iterator[None]:
        """Books the block's time to `cause`, except what a nested block or an algorithm books."""
        if self._num_absorbing:
            yield
            return
        self._add_core_wait()
        self._depth += 1
        began_at = self.unbooked_time()
        try:
            yield
        finally:
            self.add(cause, self.unbooked_time() - began_at)
            self._depth -= 1
            if not self._depth:  # The block's waits for a core are not the script's.
                self._last_core_wait = self._core_wait()

    def keeping_books(self, device: torch.device) -> AbstractContextManager[None]:
        """Returns a context whose time counts as pushreduce's own. A GPU goes on computing in that time."""
        return nullcontext() if device.type == "cuda" else self.during("bookkeeping")

    @contextmanager
    def setting_up(self) -> Iterator[None]:
        """Books the block's time to `set_up`, including that of nested blocks."""
        with self.during("set_up"), self._absorbing():
            yield

    @contextmanager
    def waiting(self, cause: Literal["link", "calls", "arithmetic"], device: torch.device) -> Iterator[None]:
        """Books a collective call or its encoding. On a GPU, it counts only the time without other work."""
        if self._num_absorbing:
            yield
            return
        self._totals.num_calls += cause == "calls"
        with self._on_gpu(cause, device) if device.type == "cuda" else self.during(cause), self._absorbing():
            yield

    @contextmanager
    def computing(self, device: torch.device, use: Callable[[float], None]) -> Iterator[None]:
        """Calls `use` with the block's time without the booked waits in it, as soon as that is known."""
        if device.type != "cuda":
            began_at = self.unbooked_time()
            yield
            use(self.unbooked_time() - began_at)
            return
        with self._on_gpu("computing", device) as timer:
            yield
        timer.take_lap(lambda lap: use(lap["computing"]))

    @contextmanager
    def _absorbing(self) -> Iterator[None]:
        self._num_absorbing += 1
        try:
            yield
        finally:
            self._num_absorbing -= 1

    @contextmanager
    def _on_gpu(self, phase: str, device: torch.device) -> Iterator[DeviceTimer]:
        timer = self._device_timer = self._device_timer or DeviceTimer(self._totals, device)
        timer.enter(phase)
        try:
            yield timer
        except BaseException:  # A trainer may try again with smaller batches.
            timer.exit(has_failed=True)
            raise
        timer.exit()

    def skip_stats_of(self, algorithm: Stepper) -> None:
        """Leaves out the times that an algorithm has so far, which it has taken over from an earlier one."""
        self._last_stats.pop(algorithm.number, None)

    def _add_stats(self) -> None:
        for algorithm in self._algorithms():
            stats = algorithm.stats
            times = stats.blocked_seconds, stats.communication_seconds, stats.local_update_seconds
            last_blocked, last_communication, last_update = self._last_stats.get(algorithm.number, times)
            self._last_stats[algorithm.number] = times
            self._totals.link += stats.blocked_seconds - last_blocked
            self._totals.arithmetic += stats.communication_seconds - last_communication
            self._totals.update += stats.local_update_seconds - last_update

    def _core_wait(self) -> float:
        return 0.0 if self._run_queue is None else self._run_queue.waited_seconds()

    def _add_core_wait(self) -> None:
        if not self._depth:
            core_wait = self._core_wait()
            self._totals.cores += core_wait - self._last_core_wait
            self._last_core_wait = core_wait


class _RunQueue:
    """Reads for how long the creating thread has been ready to run without a core. Only Linux knows that."""

    def __init__(self) -> None:
        path = f"/proc/self/task/{threading.get_native_id()}/schedstat"
        self._seconds = 0.0
        self._file: int | None
        try:
            self._file = os.open(path, os.O_RDONLY)
        except OSError:  # Another system, or a kernel without these statistics.
            self._file = None
        else:
            weakref.finalize(self, os.close, self._file).atexit = False

    def waited_seconds(self) -> float:
        if self._file is not None:
            try:
                self._seconds = int(os.pread(self._file, 64, 0).split()[1]) / 1e9
            except ProcessLookupError:  # The thread has ended, and another one trains.
                self._file = None
        return self._seconds
