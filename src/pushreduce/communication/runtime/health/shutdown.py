"""Ends a process without leaving other ranks waiting: normally, on bad input, on an exception, or by an abort.

This module manages exit codes, the exception hook, the clean-up before the backend stops, and reports of unfinished
work. `stop_signals.py` handles signals.

Exiting ranks wait for each other at the `ExitBarrier`, which has its own communicator. They may legitimately arrive at
very different times, for example while the last one writes a file. The protocol is:

1. A rank that has waited for a while announces that it has arrived, and which work it has left unfinished.
2. A rank that is blocked elsewhere reports this to the ranks that have arrived.
3. If work is unfinished and all ranks that have not arrived are blocked, they must be waiting for that work.
"""

from __future__ import annotations

import atexit
import multiprocessing.util
import os
import re
import socket
import sys
import threading
import time
import traceback
from collections.abc import Callable
from contextlib import suppress
from types import TracebackType
from typing import Any, NoReturn

from pushreduce import patches
from pushreduce.communication.interface.errors import TimeLimitError, UsageError
from pushreduce.communication.runtime import agent, backend, emulated_host, launch
from pushreduce.communication.runtime.health import heartbeat
from pushreduce.communication.runtime.local_files import MAY_BE_A_FILE
from pushreduce.settings.section import BAD_INPUT
from pushreduce.settings.wrapping import wrapped

SECONDS_TO_FORWARD = 0.5
"""The pause before an abort. MPICH's launcher drops any output that it has not read yet, such as the traceback."""
_EXIT_PATIENCE_SECONDS = 3.0
SECONDS_FOR_RANK_0 = 2.0
"""The time for which the other ranks let rank 0 report a usage error first.

Most such errors are raised on all ranks, and should appear only once.
"""
_BROKEN_CONNECTION = re.compile(r"gloo/transport/tcp/pair|DistNetworkError")
"""Matches the traceback of a connection to another rank that has ended. gloo has no exception class for that."""
_first_at_shut_down: list[Callable[[], object]] = []
_before_shut_down: list[Callable[[], object]] = []
_left_undone: list[Callable[[], str]] = []
_exit_code: object = None
"""The argument of `sys.exit`, if it has been called."""
_exit_barrier: ExitBarrier | None = None
"""The exit barrier of all ranks. It is None before start-up and after shutdown."""

_is_waiting_at_exit = threading.Event()
_is_left_alone = threading.Event()

_PAUSE_SECONDS = 1e-3


def install_exit_barrier(world: Any) -> None:
    """Makes the ranks of `world` wait for each other in `shut_down`. It is collective and idempotent."""
    global _exit_barrier
    _exit_barrier = _exit_barrier or ExitBarrier(world)


def register_exit_handler() -> None:
    """Registers `shut_down` to run first when the process exits. Call it after the backend has started."""
    run_first_at_exit(_shut_down_at_exit)


def run_first_at_exit(action: Callable[[], object]) -> None:
    """Makes `action` run before all that has been registered for the exit so far. It may run more than once."""
    atexit.unregister(action)
    atexit.register(action)
    # A child of multiprocessing runs its finalisers first, and if it was forked, no exit handlers at all.
    if multiprocessing.parent_process() is not None:
        multiprocessing.util.Finalize(None, _run_after_success, args=(action,), exitpriority=0)


def _run_after_success(action: Callable[[], object]) -> None:
    """Runs `action`, unless the process is exiting with an error.

    After a failure, multiprocessing has yet to print the traceback, which must not wait for the other ranks.
    """
    error = sys.exc_info()[1]
    if error is None or (isinstance(error, SystemExit) and not error.code):
        action()


def exit_with_bad_input(message: str) -> NoReturn:
    """Prints `error: message` once and exits with code 2 on all ranks. All ranks must call it."""
    global _exit_code
    _exit_code = BAD_INPUT
    # Some launchers kill all ranks as soon as one exits with an error, so the message must be printed before that.
    backend.current().report_together(f"error: {message}", BAD_INPUT)
    shut_down()
    sys.exit(BAD_INPUT)


def abort(message: str, exit_code: int) -> NoReturn:
    """Prints `message` and terminates all ranks. A single rank may call it at any point."""
    say(message)
    heartbeat.announce_exit()
    backend.current().abort(message, exit_code)


def notify_launcher(exit_code: int) -> None:
    """Reports the exit of a rank that has not started MPI. MPICH's launcher would leave the other ranks waiting."""
    if connection := os.environ.get("PMI_FD"):
        time.sleep(SECONDS_TO_FORWARD)
        os.write(int(connection), f"cmd=abort exitcode={exit_code}\n".encode())


def install_exception_hook(*, usage_errors_in_one_line: bool = False, is_own_command: bool = False) -> None:
    """Makes an uncaught exception in any thread print its traceback and end all ranks with exit code 1.

    A notebook survives those of threads that are not ours.

    Args:
        usage_errors_in_one_line: makes a `UsageError` print one line and exit with code 2 instead. This is for users'
            own scripts. Our commands keep code 1 for a time limit, because the supervisor then restarts the job.
        is_own_command: says that no script is involved, which might have imported `sys.exit` under its own name.
    """

    def end(kind: type[BaseException], value: BaseException | None, trace: TracebackType | None) -> None:
        # torch.distributed wraps this hook and collects standard error until it returns, which it never does.
        sys.stderr = sys.__stderr__ or sys.stderr
        if usage_errors_in_one_line and isinstance(value, UsageError):
            if backend.current().rank() > 0 and not isinstance(value, TimeLimitError):
                time.sleep(SECONDS_FOR_RANK_0)
            abort(f"error: {value}", BAD_INPUT)
        name = f"[rank {backend.current().rank()} on {socket.gethostname()}] "
        lines = "".join(traceback.format_exception(kind, value, trace)).rstrip().split("\n")
        if any(map(_BROKEN_CONNECTION.search, lines)):
            _end_if_cause_is_known()
            if launch.has_agent() and agent.client().assignment.trusts_network:
                agent.client().stop_after_broken_connection(lines[-1])
        abort("\n".join(name + line for line in lines), 1)

    def end_thread(arguments: threading.ExceptHookArgs) -> None:
        if launch.is_notebook() and not _is_of_own_thread(arguments.exc_traceback):
            threading.__excepthook__(arguments)
        elif arguments.exc_type is not SystemExit:
            end(arguments.exc_type, arguments.exc_value, arguments.exc_traceback)

    sys.excepthook = end
    threading.excepthook = end_thread
    # SystemExit never reaches an exception hook.
    patches.install("sys:exit", _exit, in_all_modules=not is_own_command)


def _end_if_cause_is_known() -> None:
    """Ends this rank without a traceback if its connection has broken because another rank is lost or has ended."""
    if launch.has_agent():
        agent.client().stop_if_peer_is_lost(has_exiting_rank)
    else:
        time.sleep(SECONDS_TO_FORWARD)  # An exiting rank hangs up just before it announces itself.
    if has_exiting_rank():
        message = (
            f"error: another rank has ended, but rank {backend.current().rank()} still waits for it in a collective "
            "call: if that rank reported no error, give all ranks the same number of steps and calls"
        )
        abort(f"{message}. {MAY_BE_A_FILE}" if launch.is_under_ddp() else message, BAD_INPUT)


def _is_of_own_thread(trace: TracebackType | None) -> bool:
    """Returns whether the thread is one of this package's, without which training would wait forever."""
    packages = (
        frame.f_globals.get("__name__", "").partition(".")[0] for frame, _ in traceback.walk_tb(trace)
    )
    return (
        next((package for package in packages if package not in ("threading", "ipykernel")), "")
        == "pushreduce"
    )


def _exit(original: Callable[[Any], NoReturn], status: Any = None, /) -> NoReturn:
    """Replaces `sys.exit` and records the exit code for `shut_down`."""
    global _exit_code
    if threading.current_thread() is threading.main_thread():  # Elsewhere it ends only the thread.
        _exit_code = status
    original(status)


def before_shut_down(action: Callable[[], object], *, first: bool = False) -> None:
    """Registers `action` to run in `shut_down`, before the backend stops. Actions run in reverse order of registration.

    All ranks must make this call, because `action` may be collective.

    Args:
        first: runs it before all other actions, because it stops a thread that uses the resources that they free.
    """
    (_first_at_shut_down if first else _before_shut_down).append(action)


def at_end(left_undone: Callable[[], str]) -> None:
    """Implements `Communicator.at_end`."""
    _left_undone.append(left_undone)


def shut_down() -> None:
    """Waits for all ranks, stops the backend and undoes all patches. It is collective and idempotent."""
    _is_waiting_at_exit.set()
    if _is_left_alone.is_set() or agent.has_signal():
        _is_waiting_at_exit.clear()
        return
    # As under torchrun, a rank's exit code ends the job. If it met the others first, their hosts would report success.
    if _exit_barrier is not None and has_failed() and launch.has_agent() and launch.is_under_ddp():
        _is_left_alone.set()
        _is_waiting_at_exit.clear()
        return
    if _exit_barrier is not None:
        _wait_for_all()
    for actions in (_first_at_shut_down, _before_shut_down):
        while actions:
            actions.pop()()
    backend.current().stop()
    heartbeat.announce_exit()
    patches.undo_all()
    _is_waiting_at_exit.clear()


def leave_without_others() -> None:
    """Keeps the exit from waiting for ranks that may never come. Any thread may call it."""
    _is_left_alone.set()
    if _is_waiting_at_exit.is_set():
        sys.stdout.flush()
        os._exit(_exit_code if isinstance(_exit_code, int) else has_failed())


def _wait_for_all() -> None:
    """Waits at the exit barrier. If this rank exits alone, it makes the other ranks' pending operations fail."""
    global _exit_barrier
    barrier = _exit_barrier
    _exit_barrier = None
    assert barrier is not None

    def left_undone() -> str:
        return next(filter(None, (describe() for describe in _left_undone)), "")

    barrier.wait_for_all(
        "" if _exit_code else left_undone(),  # With an exit code, another error has already been reported.
        exit_patience_seconds(),
        when_alone=backend.current().stop,
        when_awaited=lambda: abort(f"error: rank {backend.current().rank()} {left_undone()}", BAD_INPUT),
    )


def has_failed() -> bool:
    """Returns whether this process is exiting with an error code."""
    return bool(_exit_code)


def exit_patience_seconds() -> float:
    """Returns how long a rank waits at the exit barrier before it assumes that it is exiting alone."""
    return _EXIT_PATIENCE_SECONDS * emulated_host.this_host().time_stretch


def has_exiting_rank() -> bool:
    """Returns whether another rank is waiting for this one at the exit barrier."""
    return _exit_barrier is not None and _exit_barrier.has_exiting_rank()


def exiting_ranks() -> frozenset[int]:
    """Returns the ranks that were waiting at the exit barrier when this one last reported that it is blocked."""
    return frozenset() if _exit_barrier is None else _exit_barrier.arrived_ranks


def report_blocked() -> bool:
    """Tells the ranks at the exit barrier that this rank is blocked. One of them ends the job if all others are.

    It returns False if one of those ranks has no unfinished work.
    """
    return _exit_barrier is not None and _exit_barrier.report_blocked()


def report_unblocked() -> None:
    """Withdraws the report that this rank is blocked, because its wait has ended."""
    if _exit_barrier is not None:
        _exit_barrier.report_unblocked()


def _shut_down_at_exit() -> None:
    """Calls `shut_down` if the script has not, because MPI would wait forever for windows that are still locked."""
    try:
        shut_down()
    except BaseException:
        abort(traceback.format_exc().rstrip(), 1)


def say(message: str) -> None:
    """Prints `message` to standard error. On a terminal, pushreduce's own lines in it break between words."""
    text = wrapped(message) + "\n"
    # The script may have closed its output, which then has nothing to flush.
    with suppress(OSError, ValueError):
        sys.stdout.flush()
    # Use a single write, because launchers label and interleave output that arrives in pieces.
    try:
        sys.stderr.write(text)
        sys.stderr.flush()
    except ValueError:  # The script has closed that stream, or the log file into which it had redirected it.
        os.write(2, text.encode(errors="replace"))


class ExitBarrier:
    """One rank's side of the exit barrier. The constructor is collective.

    Args:
        world: mpi4py's communicator of all ranks, or an object with the same methods. It is duplicated.
    """

    def __init__(self, world: Any) -> None:
        self._ranks = world.Dup()
        self._all_ranks = frozenset(range(world.size))
        self._arrived: dict[int, str] = {}  # the ranks at the barrier, with their unfinished work
        self._waiting: set[int] = set()  # the ranks that have told this one that they are blocked
        self._notified: set[int] = set()  # the ranks that this one has told that it is blocked
        self._requests: list[Any] = []
        self._num_sent = [0] * world.size
        self._num_received = 0

    def wait_for_all(
        self,
        left_undone: str,
        patience_seconds: float,
        *,
        when_alone: Callable[[], object],
        when_awaited: Callable[[], object],
    ) -> None:
        """Blocks until all ranks have arrived. It is collective, and it must be the last call on this object.

        Args:
            left_undone: a description of unfinished work that other ranks may wait for, or "" if there is none.
            patience_seconds: how long this rank waits before it announces its arrival.
            when_alone: is called just before that announcement, if no work is unfinished.
            when_awaited: is called on one rank if work is unfinished and all ranks that have not arrived are blocked.
        """
        request = self._ranks.Ibarrier()
        deadline = time.monotonic() + patience_seconds
        has_announced = False
        while not request.Test():
            self._receive()
            if not has_announced and time.monotonic() > deadline:
                has_announced = True
                if not left_undone:
                    when_alone()
                for to in self._all_ranks:
                    self._send(left_undone, to)
            if has_announced and left_undone and self._is_deadlocked():
                when_awaited()
            time.sleep(_PAUSE_SECONDS)
        num_sent = sum(row[self._ranks.rank] for row in self._ranks.allgather(self._num_sent))
        while self._num_received < num_sent:  # Announcements may still be unread if some ranks were late.
            self._receive()
        for request in self._requests:
            request.Wait()
        self._ranks.Free()

    def has_exiting_rank(self) -> bool:
        """Returns whether another rank has announced its arrival while this rank is still running."""
        return bool(self._arrived) or self._ranks.Iprobe()

    @property
    def arrived_ranks(self) -> frozenset[int]:
        """The ranks whose announcements this one has read."""
        return frozenset(self._arrived)

    def report_blocked(self) -> bool:
        """Tells the ranks at the barrier that this rank is blocked, and returns whether all have unfinished work."""
        self._receive()
        for to in self._arrived.keys() - self._notified:
            self._notified.add(to)
            self._send(True, to)
        return all(self._arrived.values())

    def report_unblocked(self) -> None:
        """Tells the ranks at the barrier that this rank is running again."""
        for to in self._notified:
            self._send(False, to)
        self._notified.clear()

    def _is_deadlocked(self) -> bool:
        missing = self._all_ranks - self._arrived.keys()
        return bool(missing) and missing <= self._waiting and self._ranks.rank == min(self._arrived)

    def _send(self, message: str | bool, to: int) -> None:
        self._requests.append(self._ranks.isend((self._ranks.rank, message), to))
        self._num_sent[to] += 1

    def _receive(self) -> None:
        while self._ranks.Iprobe():
            source, message = self._ranks.recv()
            self._num_received += 1
            if isinstance(message, str):
                self._arrived[source] = message
            elif message:
                self._waiting.add(source)
            else:
                self._waiting.discard(source)
