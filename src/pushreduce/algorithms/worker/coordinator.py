"""Lets a script make collective calls while algorithms have messages in flight.

Every call begins with an all-gather of small headers on the side channel. The headers show whether all ranks make the
same call, and whether they have taken the same number of steps. To drain an algorithm means to complete all of its
communication that is in flight. There are three cases:

- The ranks have taken the same number of steps. Nothing is drained. A waiting rank assists the others if their
  algorithm needs that (see `Algorithm.assist`). A background thread does the same while the script waits in a
  collective call of another library.
- The ranks have taken different numbers of steps. Those that are ahead need the others' messages, so all ranks drain
  their algorithms. A waiting rank begins as soon as a status shows that another rank is ahead or draining.
- The call itself asks for a drain, as `finish()` and `consensus()` do.
"""

from __future__ import annotations

import contextlib
import math
import os
import sys
from collections import deque
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from types import FrameType
from typing import Any, NamedTuple, Protocol

import torch

from pushreduce.algorithms.base.algorithm import Algorithm
from pushreduce.algorithms.base.group import group_of
from pushreduce.algorithms.base.shares import Stepper
from pushreduce.algorithms.base.waiting import Wait, Waits
from pushreduce.algorithms.worker.direct import DirectMessages, open_direct_messages
from pushreduce.algorithms.worker.stopwatch import Stopwatch
from pushreduce.communication.interface import remedies
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.interface.errors import CoordinationError, RankEndedError, TimeLimitError
from pushreduce.communication.interface.side_channel import Gathering
from pushreduce.communication.runtime import agent, launch
from pushreduce.communication.runtime.accounting import account_of
from pushreduce.communication.runtime.local_files import MAY_BE_A_FILE
from pushreduce.communication.runtime.waiting import waited_too_long

RESTART = "the restart after weights or a state were loaded"
"""The one call that a rank may make alone. The others join it at their next step or call."""
AFTER_UNFREEZING = "the first step after unfreezing or add_param_group()"

_MAX_INLINE_BYTES = 400
_MAX_DIRECT_BYTES = 1 << 19
_MAX_TEXT_BYTES = 160
_REPORT_PROGRESS_SECONDS = 5.0
_SHORTEST_PAUSE_SECONDS = 0.02
_LONGEST_PAUSE_SECONDS = 0.5

_LIBRARIES = tuple(
    os.path.dirname(str(sys.modules[package].__file__)) + os.sep for package in ("pushreduce", "torch")
)
_SAME_CALLS = (
    "every rank must make the same calls in the same order, so move the call out of any `if rank == 0`"
)
USE_DIVIDED_BATCHES = 'remove pace="own", so that optimizer.prepare() can divide each batch'
_AT_OWN_PACE = (
    "at their own pace, the ranks take different numbers of steps, so they cannot make a call every so many steps. "
    f"Make it between epochs and on all ranks, or {USE_DIVIDED_BATCHES}"
)


class Position(NamedTuple):
    """A rank's progress. It is replaced as a whole, because a background thread reads it."""

    num_calls: int = 0
    """The number of collective calls that the rank has entered."""
    num_drains: int = 0
    steps: dict[int, int] = {}  # noqa: RUF012  # it is never changed in place
    """The number of steps and gradient averages begun since the last drain, by algorithm number."""
    num_rounds: int = 0
    """The number of backward passes whose gradients the rank has given to a communication hook."""

    def is_ahead_of(self, other: Position) -> bool:
        """Returns whether this rank has begun a step that the other has not."""
        return self.num_drains == other.num_drains and any(
            count > other.steps.get(number, 0) for number, count in self.steps.items()
        )

    def has_reached(self, other: Position) -> bool:
        """Returns whether this rank has begun every step that the other has."""
        return self.num_drains == other.num_drains and not other.is_ahead_of(self)


class Status(NamedTuple):
    """The status that a rank publishes, so that other ranks learn why they are waiting for it."""

    position: Position = Position()
    awaited: tuple[int, int] | None = None
    """The algorithm's number and its `awaited` value while a step is waiting, and otherwise None."""
    call: str = ""
    """The collective call in which the rank is waiting, in words."""
    wants_restart: bool = False
    is_draining: bool = False


class Header(NamedTuple):
    """The message that a rank sends when it enters a collective call."""

    name: str
    """The name of the call, which must be the same on all ranks."""
    description: str
    """The call and its place in the script, for error messages."""
    steps: dict[int, int]
    drains: frozenset[int]
    """The numbers of the algorithms that the call drains."""
    value: bytes | None
    """The serialised value. It is None if the value is too large, in which case a second message carries it."""
    is_sent_directly: bool = False
    """Whether that second message has been sent together with the header. Otherwise an all-gather follows."""


def call_site() -> str:
    """Returns the file and line of the script or trainer that made the current call."""
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        path = frame.f_code.co_filename
        if not path.startswith(_LIBRARIES) and path != contextlib.__file__:
            return f" at {os.path.basename(path)}:{frame.f_lineno}"
        frame = frame.f_back
    return ""


def different_calls(headers: Sequence[Header], remedy: str = _SAME_CALLS) -> CoordinationError:
    """Returns the error for calls that do not match. It names the first rank that made each call."""
    first_ranks = {header.name: rank for rank, header in reversed(list(enumerate(headers)))}
    calls = "; ".join(f"rank {rank}: {headers[rank].description}" for rank in sorted(first_ranks.values()))
    return CoordinationError(
        f"the ranks have made different collective calls ({calls}): {_for(calls, remedy)}"
    )


def left_alone(rank: int, call: str, what_others_did: str, remedy: str = _SAME_CALLS) -> CoordinationError:
    """Returns the error for a call that the other ranks will never make."""
    return CoordinationError(f"rank {rank} waits in {call}, but {what_others_did}: {_for(call, remedy)}")


def ended_without(rank: int, call: str, remedy: str = _SAME_CALLS) -> str:
    """Returns the message of a rank that exits while `rank` is waiting for it in `call`."""
    return f"has ended, but rank {rank} waits for it in {call}: {_for(call, remedy)}"


def _for(calls: str, remedy: str) -> str:
    if agent.has_signal():
        return "only some hosts have received a signal, so stop all at once to let this script save"
    if AFTER_UNFREEZING in calls:
        return "make that change on all ranks and between two steps, because a rank may not run every forward pass"
    if launch.is_under_ddp():
        return f"every rank must make the same calls in the same order. {MAY_BE_A_FILE}"
    if "dist." not in calls or remedy != _SAME_CALLS:
        return remedy
    return remedies.remedy(
        f"{remedy}; to keep a library such as torchmetrics on one rank, use init(process_group=False)",
        if_unchanged=remedy,
    )


@contextmanager
def without_autograd() -> Iterator[None]:
    """Turns off gradients and inference mode. Tensors made in inference mode cannot be changed outside it."""
    # The order matters, because leaving inference mode turns gradients on.
    with torch.inference_mode(False), torch.no_grad():
        yield


class Member(Protocol):
    """An algorithm, together with the hooks that run before and after it is drained."""

    algorithm: Algorithm
    is_in_consensus: bool

    @property
    def counts_own_steps(self) -> bool:
        """Whether the ranks of the communicator take unequal numbers of steps by design."""

    def draining(self, *, may_defer: bool) -> AbstractContextManager[None]:
        """Returns a context for the drain. If `may_defer` is set, `after_drain` may be asked to defer its changes."""

    def report(self) -> Any:
        """Returns the information that the other ranks need after a drain."""

    def after_drain(self, reports: Sequence[Any], steps_behind: int, *, defers: bool) -> None:
        """Handles the reports of all ranks after a drain. All ranks must call it.

        Args:
            reports: The result of `report` on each rank.
            steps_behind: How many more steps other ranks took before they joined this rank's `RESTART`.
            defers: If it is True, the parameters must not change until the next step.
        """


class _Activity(NamedTuple):
    """A step or a call in progress."""

    report_at: float
    """The time after which the activity is reported to the other ranks."""
    algorithm: Algorithm | None = None
    call: str = ""
    is_draining: bool = False


class Coordinator:
    """One rank's side of all collective calls on a communicator. The constructor is collective."""

    def __init__(self, communicator: Communicator) -> None:
        self.communicator = communicator
        self._clock = communicator.clock
        self._algorithm_group = group_of(communicator)
        self.lock = self._algorithm_group.lock
        self.members: dict[int, Member] = {}
        """The members by algorithm number. They are held strongly, as ranks collect garbage at different times."""
        self.before_call: Callable[[], object] = lambda: None
        """Runs at the start of every call. It may raise if it knows that some rank will not make the call."""
        self.background_tasks: set[Callable[[], bool]] = set()
        """The functions that the background thread calls until they return True. They must not wait."""
        self.num_vector_calls = 0
        """The reductions and gathers outside `consensus()` that had more than one number from a rank."""
        self.num_reduced_elements = 0
        """The total size of the tensors that this rank has reduced."""
        self.num_gathered_matrices = 0
        """The number of floating-point tensors with several dimensions that this rank has gathered."""
        self.has_gathered_features = False
        """Whether one of those matrices has needed a gradient, as in a contrastive loss."""
        self._has_time_limit = True
        self.other_steppers: list[Stepper] = []
        """The means of divided steps. The stopwatch follows them too, but they need no drains."""
        self.stopwatch = Stopwatch(
            communicator,
            lambda: [*(member.algorithm for member in self.members.values()), *self.other_steppers],
        )
        self._position = Position()
        self._activity: _Activity | None = None
        self._status = Status()
        self._status_at = -math.inf
        self._was_urgent = False
        self._step_seconds = 0.0
        self._left_step_at: float | None = None
        self._seconds_between_steps: deque[float] = deque(maxlen=4)
        self._usual_seconds = 0.0
        self._channel = communicator.open_side_channel()
        self.direct = open_direct_messages(communicator, self._channel)
        self._channel.publish(self._own_status, self._in_background)
        communicator.at_end(self._missed_call)

    # -- steps -----------------------------------------------------------------------------------------------------

    @contextmanager
    def stepping(self, algorithm: Algorithm, call: str) -> Iterator[None]:
        """Surrounds a step or an average of gradients, in which this rank may wait for others."""
        with self.lock:
            begin = self._clock.now()
            steps = self._position.steps
            number = algorithm.number
            if self._left_step_at is not None:
                self._seconds_between_steps.append(begin - self._left_step_at)
                # Takes the second longest interval. The longest may have been an evaluation, and the short ones may lie
                # between backward() and step().
                self._usual_seconds = sorted(self._seconds_between_steps)[-2:][0]
            self._position = self._position._replace(steps={**steps, number: steps.get(number, 0) + 1})
            # A status costs a message to every rank, so a wait of the usual length is not reported.
            delay = max(0.02, 0.002 * self.communicator.size)
            if algorithm.awaited is None:
                delay = max(delay, 2 * self._step_seconds)
            self._activity = _Activity(begin + delay, algorithm)
            try:
                yield
            except RankEndedError as error:
                remedy = remedies.remedy(
                    "call finish() and consensus() on all ranks, not on one",
                    if_unchanged="give all ranks the same number of steps",
                )
                raise CoordinationError(
                    f"rank {self.communicator.rank} waits in {call}{call_site()} for a rank that has "
                    f"ended: if that rank reported no error, {remedy}"
                ) from error
            finally:
                self._activity = None
                self._left_step_at = self._clock.now()
                self._step_seconds = self._left_step_at - begin

    def restart_is_requested(self) -> bool:
        """Returns whether a rank waits in `RESTART`. One that is ahead is not joined yet, as this one may load too."""
        own = self._position
        return any(
            status.wants_restart
            and status.position.num_calls > own.num_calls
            and own.has_reached(status.position)
            for status in self._channel.statuses().values()
        )

    def left_behind(self) -> str:
        """Says which rank waits in a call that it has made after fewer steps than this one has taken, or returns ""."""
        for rank, status in self._waiting_ranks():
            if self._position.is_ahead_of(status.position):
                return f"rank {rank} waits in {status.call}"
        return ""

    def _waiting_ranks(self) -> Iterator[tuple[int, Status]]:
        """Yields the ranks that wait in a call which this rank has not entered, each with its status."""
        for rank, status in self._channel.statuses().items():
            if status.call and status.position.num_calls > self._position.num_calls:
                yield rank, status

    def open_direct(self) -> DirectMessages:
        """Returns direct messages, however many ranks there are. It is collective."""
        return self.direct or DirectMessages(self.communicator, self._channel)

    def wait_assisting(self, is_done: Callable[[], bool]) -> None:
        """Waits between two steps, and meanwhile assists the ranks whose step needs that."""
        ranks = self.communicator
        limit = self._channel.time_limit_seconds
        while not is_done():
            stood_still = ranks.stood_still_seconds
            has_news = ranks.wait_until(lambda: is_done() or self._to_assist() is not None, limit)
            if not has_news and ranks.stood_still_seconds == stood_still:
                raise waited_too_long(ranks.rank, limit, self._channel.time_limit_setting)
            with self.lock, without_autograd():
                if (algorithm := self._to_assist()) is not None:
                    algorithm.assist()

    # -- the rounds of communication hooks -------------------------------------------------------------------------

    def count_round(self) -> None:
        """Notes that a hook has all buckets of a backward pass."""
        self._position = self._position._replace(num_rounds=self._position.num_rounds + 1)

    def wait_in_round(self, is_done: Callable[[], bool], remedy: str = _SAME_CALLS) -> None:
        """Waits for an average of the latest round. Unlike a call, that costs no message.

        Raises:
            CoordinationError: If another rank has ended, or waits in a call, without having sent its gradients.
        """
        rank = self.communicator.rank
        try:
            self.communicator.wait_until(lambda: is_done() or bool(self._call_before_round()))
        except RankEndedError as error:
            raise left_alone(rank, f"backward(){call_site()}", "another rank has ended", remedy) from error
        if call := self._call_before_round():
            raise left_alone(rank, f"backward(){call_site()}", call, remedy)

    def _call_before_round(self) -> str:
        """Says which rank waits for this one in a call that it has made before the latest round, or returns ""."""
        for rank, status in self._waiting_ranks():
            if status.position.num_rounds < self._position.num_rounds:
                return f"rank {rank} waits in {status.call}"
        return ""

    # -- calls -----------------------------------------------------------------------------------------------------

    @property
    def num_calls(self) -> int:
        """The number of collective calls that this rank has entered."""
        return self._position.num_calls

    @contextmanager
    def without_time_limit(self) -> Iterator[None]:
        """Returns a context in which a call waits for the other ranks for as long as they live."""
        self._has_time_limit = False
        try:
            yield
        finally:
            self._has_time_limit = True

    def change_time_limit(self, variable: str, seconds: float) -> None:
        """Gives later calls another time limit, if `variable` is the one that sets it on this backend."""
        if variable == self._channel.time_limit_setting:
            self._channel.time_limit_seconds = seconds

    @property
    def _remedy(self) -> str:
        has_own_pace = any(member.counts_own_steps for member in self.members.values())
        return _AT_OWN_PACE if has_own_pace else _SAME_CALLS

    def barrier(self, name: str, *, drains: Collection[int] = ()) -> None:
        """Waits until all ranks have made the same call. See `all_gather_object` for the arguments."""
        self.all_gather_object(name, drains=drains)

    def all_gather_object(
        self, name: str, value: Any = None, *, drains: Collection[int] = (), detail: str = ""
    ) -> list[Any]:
        """Waits until all ranks have made the same call, and returns their values in rank order.

        Args:
            name: Identifies the call. It includes all arguments that must agree between ranks.
            value: Any object that `Communicator.serialise` accepts.
            drains: The numbers of the algorithms to drain. If any are given, all that have taken steps are drained too.
            detail: Describes the call in error messages. The default is its name and its place in the script.

        Raises:
            CoordinationError: If the ranks make different calls, or if one rank never makes the call.
        """
        self.before_call()
        data = self.communicator.serialise(value)
        deserialise = self.communicator.deserialise
        inline = data if len(data) <= _MAX_INLINE_BYTES else None
        is_direct = inline is None and self.direct is not None and len(data) <= _MAX_DIRECT_BYTES
        texts = _shortened(name), _shortened(detail or name + call_site())
        with self.lock, without_autograd(), self.stopwatch.during("link"):
            while True:
                own = Header(*texts, self._position.steps, frozenset(drains), inline, is_direct)
                headers = self._exchange(own, data)
                names = {header.name for header in headers}
                if len(names) == 1 or name == RESTART:
                    break
                if RESTART not in names:
                    raise different_calls(headers, self._remedy)
            if name == RESTART:
                return []
            if any(header.value is None for header in headers):
                return [deserialise(payload) for payload in self.communicator.allgather(data)]
        return [deserialise(header.value or b"") for header in headers]

    def _exchange(self, own: Header, data: bytes) -> list[Header]:
        """Returns all ranks' headers, completed by the values that were sent directly."""
        if self.direct is not None and own.is_sent_directly:
            self.direct.send_to_all("value", data)
        gathering = self._channel.gather_async(self.communicator.serialise(tuple(own)))
        self._position = self._position._replace(num_calls=self._position.num_calls + 1)
        is_restart = own.name == RESTART
        delay = 0.0 if is_restart else 1.0
        self._activity = _Activity(self._clock.now() + delay, call=RESTART if is_restart else own.description)
        try:
            is_needed = own.drains or self._wait_unless_needed(gathering, own)
            if is_needed or _to_drain(self._headers(gathering)):
                with account_of(self.communicator).during("drains"):
                    self._drain(gathering, own)
        except RankEndedError as error:
            rank = self.communicator.rank
            raise left_alone(rank, own.description, "another rank has ended", self._remedy) from error
        finally:
            self._activity = None
        headers = self._headers(gathering)
        senders = [rank for rank, header in enumerate(headers) if header.is_sent_directly]
        if self.direct is not None and senders:
            for sender, value in zip(
                senders, self.direct.receive_async("value", senders).wait(), strict=True
            ):
                headers[sender] = headers[sender]._replace(value=value)
        return headers

    def _headers(self, gathering: Gathering) -> list[Header]:
        return [Header(*self.communicator.deserialise(payload)) for payload in gathering.result()]

    def _wait_unless_needed(self, gathering: Gathering, own: Header) -> bool:
        """Waits for all ranks. Returns True as soon as one of them needs this rank to drain."""
        # Before training, rank 0 may prepare data for any length of time.
        has_divided_step = bool(self.other_steppers and self._position.num_rounds)
        is_limited = self._has_time_limit and (self._left_step_at is not None or has_divided_step)
        limit = self._channel.time_limit_seconds if is_limited else math.inf
        seen = self._channel.statuses()
        deadline = self._clock.now() + limit
        while not gathering.done():
            if self._ranks_in_need():
                return True
            if (algorithm := self._to_assist()) is not None:
                algorithm.assist()
            elif not self.communicator.wait_until(
                lambda: gathering.done() or bool(self._ranks_in_need()) or self._to_assist() is not None,
                max(0.0, deadline - self._clock.now()),
            ):
                if self._channel.statuses() == seen:
                    raise TimeLimitError(
                        f"rank {self.communicator.rank} has waited more than {limit:g} s in {own.description}: "
                        "all ranks must make this call; if one of them works alone for that long, raise "
                        f"{self._channel.time_limit_setting} (0 means no limit)"
                    )
                seen = self._channel.statuses()
                deadline = self._clock.now() + limit
        return False

    def _ranks_in_need(self) -> list[Position]:
        """Returns the positions of the ranks that need this rank to drain.

        Such a rank has taken more steps and not yet entered this call, or has begun to drain in it. A draining rank
        serves those that still take steps, and for that it needs the control counters of all ranks.
        """
        own = self._position
        return [
            status.position
            for status in self._channel.statuses().values()
            if (status.position.num_calls < own.num_calls and status.position.is_ahead_of(own))
            or (status.is_draining and status.position[:2] == own[:2])
        ]

    def _is_ahead(self, gathering: Gathering, own: Header) -> bool:
        """Returns whether no rank is known to have taken more steps than this one, or to have asked for a drain."""
        if not gathering.done():
            return not any(status.is_ahead_of(self._position) for status in self._ranks_in_need())
        return not any(
            header.drains or Position(steps=header.steps).is_ahead_of(Position(steps=own.steps))
            for header in self._headers(gathering)
        )

    def _drain(self, gathering: Gathering, own: Header) -> None:
        """Drains the algorithms that any rank has stepped or asks for. That set may grow until all headers arrive."""
        drained: dict[int, Member] = {}
        final: list[set[int]] = []
        # A rank that is ahead drains only to release the others. It may be between its forward and backward pass.
        may_defer = not own.drains and self._is_ahead(gathering, own)
        assert self._activity is not None
        report_at = min(self._activity.report_at, self._clock.now() + 0.1)
        self._activity = self._activity._replace(report_at=report_at, is_draining=True)

        def wanted() -> set[int]:
            if not final and gathering.done():
                final.append(_to_drain(self._headers(gathering)))
            if final:
                return final[0]
            ahead = (position.steps for position in self._ranks_in_need())
            return {*own.drains, *own.steps}.union(*ahead)

        def finish_if_wanted(number: int, member: Member) -> Waits[None]:
            while number not in wanted():
                if final:
                    return
                yield Wait(lambda: number in wanted() or bool(final))
            if member.is_in_consensus:
                call = f"{own.description} inside consensus()"
                raise left_alone(self.communicator.rank, call, "another rank has left consensus()")
            with member.draining(may_defer=may_defer):
                yield from self._algorithm_group.finishing(member.algorithm)
            drained[number] = member

        waits = {number: finish_if_wanted(number, member) for number, member in self.members.items()}
        self._algorithm_group.finish_with(self.communicator, waits)
        self.communicator.wait_until(gathering.done)
        defers = may_defer and self._is_ahead(gathering, own)
        self._activity = None
        self._position = self._position._replace(num_drains=self._position.num_drains + 1, steps={})
        reports = self.communicator.allgather({number: member.report() for number, member in drained.items()})
        for number in sorted(drained):
            most_steps = max(header.steps.get(number, 0) for header in self._headers(gathering))
            steps_behind = most_steps - own.steps.get(number, 0) if own.name == RESTART else 0
            drained[number].after_drain([report[number] for report in reports], steps_behind, defers=defers)

    # -- status reports and assistance to other ranks --------------------------------------------------------------

    def _own_status(self) -> Status:
        now = self._clock.now()
        activity = self._activity
        is_instant = self._channel.is_instant
        if activity is not None and (is_instant or now >= activity.report_at):
            algorithm = activity.algorithm
            mark = None if algorithm is None else algorithm.awaited
            awaited = None if algorithm is None or mark is None else (algorithm.number, mark)
            self._status = Status(
                self._position, awaited, activity.call, activity.call == RESTART, activity.is_draining
            )
            self._was_urgent = True
        elif is_instant or self._was_urgent or now >= self._status_at + _REPORT_PROGRESS_SECONDS:
            self._status = Status(self._position)
            self._status_at = now
            self._was_urgent = False
        return self._status

    def _to_assist(self) -> Algorithm | None:
        """Returns an algorithm in which another rank waits for this one, or None.

        A rank that is ahead needs this rank's next steps instead, unless each takes its own pace.
        """
        for status in self._channel.statuses().values():
            if status.awaited is None or status.position.num_drains != self._position.num_drains:
                continue
            number, mark = status.awaited
            if (member := self.members.get(number)) is not None:
                algorithm = member.algorithm
                is_due = algorithm.has_own_pace or self._position.has_reached(status.position)
                if is_due and algorithm.can_assist(mark):
                    return algorithm
        return None

    def _in_background(self) -> float:
        """Assists other ranks, and returns the pause until the next call. Calls cost CPU time, so a step has only a
        few.
        """
        self._assist_if_idle()
        self.background_tasks.difference_update([task for task in self.background_tasks.copy() if task()])
        if (activity := self._activity) is not None and activity.call:
            return _SHORTEST_PAUSE_SECONDS
        return min(max(self._usual_seconds / 4, _SHORTEST_PAUSE_SECONDS), _LONGEST_PAUSE_SECONDS)

    def _assist_if_idle(self) -> None:
        """Assists other ranks if the script has not stepped for unusually long, since it may be waiting for them."""
        if self._left_step_at is None or not self.lock.acquire(blocking=False):
            return
        try:
            is_idle = self._clock.now() - self._left_step_at > max(0.1, 2 * self._usual_seconds)
            if is_idle and (algorithm := self._to_assist()) is not None:
                with without_autograd():
                    algorithm.assist()
        finally:
            self.lock.release()

    def _missed_call(self) -> str:
        for rank, status in self._waiting_ranks():
            return ended_without(rank, status.call, self._remedy)
        return ""


def coordinator_of(communicator: Communicator) -> Coordinator:
    """Returns the coordinator of a communicator. The first call is collective."""
    attributes = vars(communicator)  # It is stored there so that both are freed together.
    if "_coordinator" not in attributes:
        attributes["_coordinator"] = Coordinator(communicator)
    return attributes["_coordinator"]


def _to_drain(headers: Sequence[Header]) -> set[int]:
    if not any(header.drains or header.steps != headers[0].steps for header in headers):
        return set()
    return {number for header in headers for number in (*header.drains, *header.steps)}


def _shortened(text: str) -> str:
    return text.encode(errors="replace")[:_MAX_TEXT_BYTES].decode(errors="ignore")
