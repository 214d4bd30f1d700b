"""Coordinates several algorithms in one process, such as the two of a GAN.

The group numbers the algorithms of a communicator in the order of their creation, which gives each one all-reduce names
that are the same on all ranks. It also tracks which algorithms have taken steps since their last `finish()`.

A rank that waits in the `finish()` of one algorithm must also serve the others, because a rank that is still training
may wait in any of them. A rank that waits in a step serves only the requests that touch no parameters. That is needed
because one rank may be ahead, even though all ranks step their algorithms in the same order.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol
from weakref import WeakKeyDictionary

from pushreduce.algorithms.base.waiting import PollSchedule, Wait, Waits, run, run_together
from pushreduce.communication.interface.communicator import Communicator, HostSplit
from pushreduce.communication.interface.remedies import remedy


class Member(Protocol):
    """The part of `Algorithm` that a group uses."""

    number: int
    trains_alone: bool
    """Whether the algorithm could wait for ranks that in turn wait for this rank in a step of another algorithm."""

    def _refuse_unready(self) -> None: ...

    def _finishing(self) -> Waits[None]: ...

    def _end_finish(self) -> None: ...

    def _has_news(self) -> bool: ...

    def _answer(self, *, asks: bool) -> None: ...


@dataclass
class AlgorithmGroup:
    """The algorithms of one rank on one communicator."""

    num_made: int = 0
    unfinished: dict[int, Member] = field(default_factory=dict)
    """The members that have taken steps since their last `finish()`, by number."""
    finished_along: set[int] = field(default_factory=set)
    """The numbers of the members that another member's `finish()` has finished, and that have taken no step since."""
    hosts: HostSplit | None = None
    """The assignment of ranks to hosts, once an algorithm uses hosts as workers. All such algorithms share it and the
    leaders' communicator, so the algorithms that they run among the leaders also form one group.
    """
    _finished: list[Member] = field(default_factory=list, init=False)
    lock: Any = field(default_factory=threading.RLock, init=False)
    """Held by the thread that runs the algorithms, because a background thread may assist other ranks."""

    def join(self) -> int:
        """Returns a new member's number, which is equal on all ranks that create algorithms in the same order."""
        self.num_made += 1
        return self.num_made - 1

    def split_by_host(self, communicator: Communicator) -> HostSplit:
        """Returns `hosts`. The first call is collective."""
        self.hosts = self.hosts or communicator.split_by_host()
        return self.hosts

    def begin_step(self, member: Member) -> None:
        """Marks `member` as unfinished.

        Raises:
            ValueError: if this makes several members unfinished and one of them has `trains_alone` set.
        """
        if member.number in self.unfinished:
            return
        active = [*self.unfinished.values(), member]
        alone = next((other for other in active if other.trains_alone), None)
        if alone is not None and len(active) > 1:
            raise ValueError(
                f"{type(alone).__name__} cannot train beside another algorithm of the same process: "
                + remedy("finish() one before a step of the other, or ", if_unchanged="")
                + "choose another algorithm"
            )
        self.unfinished[member.number] = member
        self.finished_along.discard(member.number)

    def run[T](self, communicator: Communicator, member: Member, waits: Waits[T]) -> T:
        """Runs a step of `member`, or a part of one, to completion and returns its result."""
        others = [other for number, other in self.unfinished.items() if number != member.number]
        return run(communicator, _answering(communicator, waits, others) if others else waits)

    def leave(self, member: Member) -> None:
        """Removes a member that has been closed."""
        self.unfinished.pop(member.number, None)

    def finish(self, communicator: Communicator, member: Member) -> None:
        """Finishes `member` and all unfinished members. It returns at once if another member's call has already done
        so.
        """
        if member.number in self.finished_along:
            self.finished_along.remove(member.number)
            return
        self.finish_with(communicator, {member.number: self.finishing(member)})

    def finish_with(self, communicator: Communicator, chosen: Mapping[int, Waits[None]]) -> None:
        """Runs the finishing generators in `chosen`, keyed by number, and finishes all other unfinished members."""
        others = {number: other for number, other in self.unfinished.items() if number not in chosen}
        for other in others.values():
            other._refuse_unready()
        all_waits = {**chosen, **{number: self.finishing(other) for number, other in others.items()}}
        with self.lock:
            run_together(communicator, [all_waits[number] for number in sorted(all_waits)])
            finished = self._finished
            self._finished = []
            for other in finished:  # This may raise, so it runs only once no rank waits for this one.
                other._end_finish()
        self.finished_along |= others.keys()

    def finishing(self, member: Member) -> Waits[None]:
        """Finishes one member. Run it through `finish_with`."""
        member._refuse_unready()
        yield from member._finishing()
        self.unfinished.pop(member.number, None)
        self._finished.append(member)


def _answering[T](communicator: Communicator, waits: Waits[T], others: Sequence[Member]) -> Waits[T]:
    """Runs `waits`, and lets the `others` serve other ranks while it waits."""
    clock = communicator.clock
    try:
        wait = next(waits)
        while True:
            begin = clock.now()
            condition = wait.condition
            deadline = begin + wait.timeout_seconds
            questions = PollSchedule(begin, shortest_seconds=1e-3)

            def should_wake(condition: Callable[[], bool] = condition) -> bool:
                return condition() or any(other._has_news() for other in others)

            while not (in_time := condition()) and (now := clock.now()) < deadline:
                asks = questions.is_due(now)
                for other in others:
                    other._answer(asks=asks)
                yield Wait(should_wake, max(0.0, min(deadline, questions.next_seconds) - clock.now()))
            wait = waits.send(in_time)
    except StopIteration as end:
        return end.value


_groups: WeakKeyDictionary[Communicator, AlgorithmGroup] = WeakKeyDictionary()


def group_of(communicator: Communicator) -> AlgorithmGroup:
    """Returns the communicator's group, which is created on first use."""
    return _groups.setdefault(communicator, AlgorithmGroup())
