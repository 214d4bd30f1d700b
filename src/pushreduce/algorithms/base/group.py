"""Several algorithms in one process, such as a GAN's two: names of their own, and one end for all.

Owns what the algorithms of a communicator know of each other: how many were made before, which gives names of averages
that all ranks share, and which have begun steps that are not finished. A rank that waits in the `finish()` of one must
answer for the others, too, since a rank that still takes steps may wait for any. In a step it answers what touches no
parameters: ranks take the steps of their algorithms in one order, but one may be ahead.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol, TypeVar
from weakref import WeakKeyDictionary

from pushreduce.algorithms.base.waiting import Questions, Wait, Waits, run, run_together
from pushreduce.communication.interface.communicator import Communicator, HostSplit

T = TypeVar("T")


class Member(Protocol):
    """What an algorithm is here."""

    number: int
    trains_alone: bool
    """It would wait for ranks that wait for this one in a step of another algorithm."""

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
    """By number: those that have taken steps since they were finished last."""
    finished_along: set[int] = field(default_factory=set)
    """Numbers of those that were finished in another's `finish()`, and have taken no step since."""
    hosts: HostSplit | None = None
    """Which ranks are on which host, once an algorithm has hosts as workers. All such algorithms share it, and with it
    the leaders' communicator: so what they run among the leaders is one company, too."""
    _finished: list[Member] = field(default_factory=list, init=False)
    lock: Any = field(default_factory=threading.RLock, init=False)
    """Held by the thread that runs the algorithms, where a background thread may assist other ranks."""

    def join(self) -> int:
        """The number of one more, the same on all ranks where all make theirs in the same order."""
        self.num_made += 1
        return self.num_made - 1

    def begin_step(self, member: Member) -> None:
        """It has something to finish from now on.

        Raises:
            ValueError: it, or another that has, trains alone.
        """
        company = {**self.unfinished, member.number: member}.values()
        alone = next((each for each in company if each.trains_alone), None)
        if alone is not None and len(company) > 1:
            raise ValueError(
                f"{type(alone).__name__} cannot train beside another algorithm of the same process: finish() one "
                "before a step of the other, or take another algorithm"
            )
        self.unfinished[member.number] = member
        self.finished_along.discard(member.number)

    def run(self, communicator: Communicator, member: Member, waits: Waits[T]) -> T:
        """A step of `member`, or a part of it, to its end; returns what it returns."""
        others = [each for number, each in self.unfinished.items() if number != member.number]
        return run(communicator, _answering(communicator, waits, others) if others else waits)

    def leave(self, member: Member) -> None:
        """It is closed."""
        self.unfinished.pop(member.number, None)

    def finish(self, communicator: Communicator, member: Member) -> None:
        """Finishes `member`, and all that have taken steps; at once if that was done along with another."""
        if member.number in self.finished_along:
            self.finished_along.remove(member.number)
            return
        self.finish_with(communicator, {member.number: self.finishing(member)})

    def finish_with(self, communicator: Communicator, chosen: Mapping[int, Waits[None]]) -> None:
        """Runs `chosen`, the ways in which some members finish by their numbers, and finishes all that took steps."""
        others = {number: each for number, each in self.unfinished.items() if number not in chosen}
        for each in others.values():
            each._refuse_unready()
        all_waits = {**chosen, **{number: self.finishing(each) for number, each in others.items()}}
        with self.lock:
            run_together(communicator, [all_waits[number] for number in sorted(all_waits)])
            finished, self._finished = self._finished, []
            for each in finished:  # this may raise, so no rank must be waiting for this one
                each._end_finish()
        self.finished_along |= others.keys()

    def finishing(self, member: Member) -> Waits[None]:
        """Finishes one member, inside `finish_with`."""
        member._refuse_unready()
        yield from member._finishing()
        self.unfinished.pop(member.number, None)
        self._finished.append(member)


def _answering(communicator: Communicator, waits: Waits[T], others: Sequence[Member]) -> Waits[T]:
    """`waits`, and meanwhile what `others` have to answer."""
    clock = communicator.clock
    try:
        wait = next(waits)
        while True:
            begin = clock.now()
            condition, deadline = wait.condition, begin + wait.timeout_seconds
            questions = Questions(begin, shortest_seconds=1e-3)

            def has_something(condition: Callable[[], bool] = condition) -> bool:
                return condition() or any(other._has_news() for other in others)

            while not (in_time := condition()) and (now := clock.now()) < deadline:
                asks = questions.is_due(now)
                for other in others:
                    other._answer(asks=asks)
                yield Wait(has_something, max(0.0, min(deadline, questions.next_seconds) - clock.now()))
            wait = waits.send(in_time)
    except StopIteration as end:
        return end.value


_groups: WeakKeyDictionary[Communicator, AlgorithmGroup] = WeakKeyDictionary()


def group_of(communicator: Communicator) -> AlgorithmGroup:
    """The one on this communicator."""
    return _groups.setdefault(communicator, AlgorithmGroup())
