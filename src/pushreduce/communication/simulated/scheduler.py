"""The engine of the simulated cluster, which runs ranks as greenlets in virtual time.

It keeps the virtual clock, chooses which rank runs, swaps torch's process-wide state between ranks, and diagnoses
deadlocks. It knows nothing about collectives.

One rank runs at a time, until it sleeps or waits. Simultaneous events run in a random order, and the same seed gives
the same interleaving.
"""

from __future__ import annotations

import heapq
import math
import operator
import random
import sys
from collections.abc import Callable, Sequence
from functools import partial
from typing import NoReturn

import torch
from greenlet import GreenletExit, getcurrent, greenlet

from pushreduce import torch_private

_NUM_TRACED_FRAMES = 64
"""The number of frames of the C stack that torch records for each of its errors."""


class Deadlock(Exception):  # noqa: N818
    """No rank can proceed. The message says what each rank is waiting for."""


class Scheduler:
    """Runs one function per rank, from time 0 until the last one returns. A scheduler is used for only one run.

    The methods marked "Ranks only" must be called by a rank. Scheduled actions run in the scheduler's own greenlet and
    may call the other methods.

    Args:
        num_ranks: the number of functions that `run` will get.
        seed: determines the order of simultaneous events, and the initial state of each rank's torch generator.
    """

    def __init__(self, num_ranks: int, seed: int) -> None:
        self.num_ranks = num_ranks
        self.now = 0.0
        self.random = random.Random(seed)
        self.running: int | None = None
        self.computes_until = [0.0] * num_ranks
        """The time that each rank's computation has reached. It runs ahead of `now` inside `backward()`."""
        self._seed = seed
        self._open = True
        self._end: Exception | None = None
        self._waiting: dict[int, Callable[[], str]] = {}  # rank -> describes what it is waiting for
        self._predicates: dict[int, Callable[[], bool]] = {}  # for the ranks that are in wait_until
        # the callbacks of `at_end`, with their ranks
        self._left_undone: list[tuple[int, Callable[[], str]]] = []
        self._events: list[tuple[float, float, int, Callable[[], None]]] = []
        self._num_events = 0

    def run[T](self, bodies: Sequence[Callable[[], T]]) -> list[T]:
        """Runs all ranks and returns their results in rank order.

        Raises:
            Deadlock: if ranks wait for something that cannot happen.
            BaseException: the first exception of any rank, with that rank in a note. The other ranks are terminated.
        """
        results: dict[int, T] = {}

        def run_rank(rank: int) -> None:
            # Beyond a greenlet's first frame, the C stack holds remnants, on which torch's backtrace would crash.
            # Each of these nested calls adds a frame, so that it ends before them.
            call: Callable[..., T] = operator.call
            results[rank] = call(*[call] * _NUM_TRACED_FRAMES, bodies[rank])

        self._scheduler = getcurrent()
        self._greenlets = [greenlet(partial(run_rank, rank)) for rank in range(self.num_ranks)]
        outside = _TorchState()
        seeds = [hash((self._seed, rank)) % 2**63 for rank in range(self.num_ranks)]
        self._torch_states = [_TorchState(torch.Generator().manual_seed(seed)) for seed in seeds]
        self._owner: int | None = None  # the rank whose torch state is active
        try:
            for rank in range(self.num_ranks):
                self.at(0.0, partial(self._resume, rank))
            while self._events:
                self.now, _, _, action = heapq.heappop(self._events)
                action()
                if self._end is not None:
                    raise self._end
                self._poll_predicates()
            if self._waiting:
                raise Deadlock(f"no rank can proceed at {self.now:.6g} s: {self._describe_deadlock()}")
        finally:
            self._open = False
            self._end_ranks()
            outside.restore()
        return [results[rank] for rank in range(self.num_ranks)]

    def at(self, time_seconds: float, action: Callable[[], None]) -> None:
        """Schedules `action`, which runs in the scheduler's greenlet and must not wait."""
        self._num_events += 1
        heapq.heappush(self._events, (time_seconds, self.random.random(), self._num_events, action))

    def _has_event_until(self, time_seconds: float) -> bool:
        """Returns whether an event is due at that time or before it."""
        if not self._events:
            return False
        next_event_seconds, *_ = self._events[0]
        return next_event_seconds <= time_seconds

    def sleep(self, seconds: float) -> None:
        """Suspends the calling rank for `seconds` of virtual time. Ranks only."""
        rank = self.running_rank()
        time_seconds = self.now + seconds
        if not self._predicates and not self._has_event_until(time_seconds):
            self.now = time_seconds
        else:
            self.at(time_seconds, partial(self._resume, rank))
            self._pause()

    def wait(self, description: Callable[[], str]) -> None:
        """Suspends the calling rank until `wake`. `description` explains the wait in case of a deadlock. Ranks only."""
        self._waiting[self.running_rank()] = description
        self._pause()

    def wait_until(self, predicate: Callable[[], bool], timeout_seconds: float = math.inf) -> bool:
        """Waits until `predicate()` is true or the timeout expires, and returns whether it is true. Ranks only.

        The predicate is evaluated in the scheduler's greenlet after every event.
        """
        assert timeout_seconds >= 0, f"the timeout of {timeout_seconds} s is negative"
        rank = self.running_rank()
        deadline = self.now + timeout_seconds
        if timeout_seconds < math.inf:
            self.at(deadline, lambda: None)  # This event makes the scheduler evaluate the predicates.
        while not predicate():
            if self.now >= deadline:
                return False
            self._predicates[rank] = lambda: self.now >= deadline or predicate()
            self.wait(lambda: f"wait_until({getattr(predicate, '__qualname__', predicate)})")
        return True

    def wake(self, rank: int) -> None:
        """Resumes a waiting rank immediately."""
        del self._waiting[rank]
        self._resume(rank)

    def end_run(self, error: Exception) -> NoReturn:
        """Makes `run` raise `error`, which the calling rank cannot catch. Inside a predicate, it raises directly."""
        self._end = error
        if self.running is None:
            raise error
        self._scheduler.switch()
        raise AssertionError("a rank that ended the run was resumed")

    def running_rank(self) -> int:
        """Returns the running rank. It raises an error in contexts that must not wait or communicate."""
        if not self._open:
            raise RuntimeError("the simulated run has ended")
        assert self.running is not None, "a predicate of wait_until must not communicate or sleep"
        return self.running

    def describe_waiting(self) -> str:
        return "; ".join(
            f"rank {rank} waits for {describe()}" for rank, describe in sorted(self._waiting.items())
        )

    def at_end(self, left_undone: Callable[[], str]) -> None:
        """Implements `Communicator.at_end`. Ranks only."""
        self._left_undone.append((self.running_rank(), left_undone))

    def _describe_deadlock(self) -> str:
        ended = [
            f"rank {rank} {unfinished}"
            for rank, describe in self._left_undone
            if rank not in self._waiting and (unfinished := describe())
        ]
        return "; ".join([self.describe_waiting(), *ended[:1]])

    def _pause(self) -> None:
        if torch_private.current_backward_pass() != -1 or not torch_private.is_forward_mode_enabled():
            # Torch keeps these states per thread, partly as pointers into the stack, which another rank would replace.
            raise RuntimeError(
                "a simulated rank must not wait inside backward(), an autograd function or torch.inference_mode()"
            )
        self._scheduler.switch()

    def _resume(self, rank: int) -> None:
        if self._owner != rank:
            if self._owner is not None:
                self._torch_states[self._owner] = _TorchState()
            self._torch_states[rank].restore()
            self._owner = rank
        self.running = rank
        try:
            self._greenlets[rank].switch()
        except BaseException as error:
            error.add_note(f"Raised by rank {rank} of {self.num_ranks} at {self.now:.6g} s of virtual time.")
            raise
        finally:
            self.running = None

    def _poll_predicates(self) -> None:
        for rank, predicate in list(self._predicates.items()):
            try:
                ready = predicate()
            except Exception:
                ready = True  # The rank evaluates it again and gets the error on its own stack.
            if ready:
                del self._predicates[rank]
                self.at(self.now, partial(self.wake, rank))

    def _end_ranks(self) -> None:
        for rank, rank_greenlet in enumerate(self._greenlets):
            if not rank_greenlet.dead:
                try:
                    rank_greenlet.throw(GreenletExit)
                except Exception as error:  # This is only a side effect of the error that is being raised.
                    print(f"rank {rank} raised {error!r} while it was being terminated", file=sys.stderr)


class _TorchState:
    """Torch's process-wide state: the grad mode, autocast with its nesting depth, and the default CPU generator.

    Ranks share the global generators of Python and NumPy. Swapping those would cost 14 and 78 us per switch, compared
    with 1 us for torch's.
    """

    def __init__(self, generator: torch.Generator = torch.default_generator) -> None:
        self._grad = torch.is_grad_enabled()
        self._autocast = [
            (device, torch.is_autocast_enabled(device), torch.get_autocast_dtype(device))
            for device in ("cpu", "cuda")
        ]
        self._autocast_cache = torch.is_autocast_cache_enabled()
        torch.autocast_increment_nesting()
        self._autocast_nesting = torch.autocast_decrement_nesting()
        self._generator_state = generator.get_state()

    def restore(self) -> None:
        torch.set_grad_enabled(self._grad)
        for device, enabled, dtype in self._autocast:
            torch.set_autocast_enabled(device, enabled)
            torch.set_autocast_dtype(device, dtype)
        torch.set_autocast_cache_enabled(self._autocast_cache)
        # Autocast clears its cache of cast weights when the nesting depth returns to 0. If other ranks' regions
        # counted, weights that were cast before an optimizer step would still be used after it.
        nesting = torch.autocast_increment_nesting()
        while nesting > self._autocast_nesting:
            nesting = torch.autocast_decrement_nesting()
        while nesting < self._autocast_nesting:
            nesting = torch.autocast_increment_nesting()
        torch.default_generator.set_state(self._generator_state)
