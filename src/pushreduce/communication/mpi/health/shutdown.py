"""The end of a process: in order, with bad input, by an exception, or by an abort; and nobody is left waiting.

Owns exit codes, the exception hook, what is to be given back before Horovod and MPI stop, and what was left undone.
How ranks at their end wait for the others is `exit_barrier.py`'s, an orderly stop on signals `stop_signals.py`'s.
mpi4py and Horovod are imported inside functions only.
"""

from __future__ import annotations

import atexit
import os
import socket
import sys
import threading
import time
import traceback
from collections.abc import Callable
from types import TracebackType
from typing import Any, NoReturn

from pushreduce.communication.interface.errors import TimeLimitError, UsageError
from pushreduce.communication.mpi.health import heartbeat
from pushreduce.communication.mpi.health.exit_barrier import ExitBarrier
from pushreduce.communication.mpi.startup import emulated_host
from pushreduce.communication.mpi.startup.mpi_start import rank_without_horovod, read_launch, start_mpi

BAD_INPUT = 2
"""Exit code for what the user can put right."""

_SECONDS_TO_FORWARD = 0.5
"""Before an abort: MPICH's launcher drops what it has not yet read from a rank, such as the traceback."""
_SECONDS_TO_COME = 3.0
_SECONDS_FOR_RANK_0 = 2.0
"""Most usage errors are raised on all ranks. The others give rank 0 this long to report it, so that it appears once."""
_first_at_shut_down: list[Callable[[], object]] = []
_before_shut_down: list[Callable[[], object]] = []
_left_undone: list[Callable[[], str]] = []
_exit_code: object = None
"""What `sys.exit` was called with, if it was."""
_meeting: ExitBarrier | None = None
"""Of all ranks at their end; None before the start and after it."""


def meet_at_end(world: Any) -> None:
    """From now on the ranks of `world` wait for each other in `shut_down`. Collective, idempotent."""
    global _meeting
    _meeting = _meeting or ExitBarrier(world)


def end_before_horovod() -> None:
    """Has the end of the process begin with `shut_down`; to be called when Horovod has started."""
    atexit.unregister(_end)
    atexit.register(_end)  # now, so that it runs before what Horovod has registered


def exit_with_bad_input(message: str) -> NoReturn:
    """Prints `error: message` on rank 0 only and exits with code 2 on all. To be called by all ranks.

    A rank that cannot start MPI says it of itself, as it may be the only one.
    """
    launch = read_launch()
    try:
        mpi = start_mpi()
    except Exception:  # what was wrong is the message, or less than that
        where = f" (rank {launch.rank} on {socket.gethostname()})" if launch.num_ranks > 1 else ""
        say(f"error: {message}{where}")
        _tell_launcher(BAD_INPUT)
        sys.exit(BAD_INPUT)
    global _exit_code
    _exit_code = BAD_INPUT
    if rank_without_horovod() == 0:
        say(f"error: {message}")
    # Some launchers end all ranks when the first has gone with a code: the message must be out by then.
    mpi.COMM_WORLD.Barrier()
    shut_down()
    sys.exit(BAD_INPUT)


def abort(message: str, exit_code: int) -> NoReturn:
    """Prints `message` and ends all ranks. For one rank alone, anywhere."""
    say(message)
    heartbeat.announce_exit()
    try:
        mpi = start_mpi()
    except Exception:  # what ends this rank has been said
        _tell_launcher(exit_code)
        os._exit(exit_code)
    time.sleep(_SECONDS_TO_FORWARD)
    mpi.COMM_WORLD.Abort(exit_code)
    os._exit(exit_code)


def _tell_launcher(exit_code: int) -> None:
    """That this rank ends before MPI has begun: MPICH's launcher takes no note of it, and others wait in MPI_Init."""
    if connection := os.environ.get("PMI_FD"):
        time.sleep(_SECONDS_TO_FORWARD)
        os.write(int(connection), f"cmd=abort exitcode={exit_code}\n".encode())


def install_exception_hook(*, usage_errors_in_one_line: bool = False) -> None:
    """From now on an uncaught exception in any thread prints its traceback and ends all ranks with code 1.

    Args:
        usage_errors_in_one_line: a `UsageError` prints one line instead, and the code is 2. This is for users' own
            scripts. Our programs keep code 1 for a time limit, because the supervisor restarts a job after that.
    """

    def end(kind: type[BaseException], value: BaseException | None, trace: TracebackType | None) -> None:
        # torch.distributed wraps this hook and collects standard error until it returns, which it never does.
        sys.stderr = sys.__stderr__ or sys.stderr
        if usage_errors_in_one_line and isinstance(value, UsageError):
            if rank_without_horovod() > 0 and not isinstance(value, TimeLimitError):
                time.sleep(_SECONDS_FOR_RANK_0)
            abort(f"error: {value}", BAD_INPUT)
        name = f"[rank {rank_without_horovod()} on {socket.gethostname()}] "
        lines = "".join(traceback.format_exception(kind, value, trace)).rstrip().split("\n")
        abort("\n".join(name + line for line in lines), 1)

    def end_thread(arguments: threading.ExceptHookArgs) -> None:
        if arguments.exc_type is not SystemExit:
            end(arguments.exc_type, arguments.exc_value, arguments.exc_traceback)

    sys.excepthook = end
    threading.excepthook = end_thread
    sys.exit = _exit  # which is an exception that no hook is told of


_python_exit = sys.exit


def _exit(status: Any = None, /) -> NoReturn:
    """`sys.exit`, and the code is known at the end."""
    global _exit_code
    if threading.current_thread() is threading.main_thread():  # else it ends the thread, and no more
        _exit_code = status
    _python_exit(status)


def before_shut_down(action: Callable[[], object], *, first: bool = False) -> None:
    """Has `shut_down` call `action` before it stops anything, the latest first. Collective, as `action` may be.

    Args:
        first: call it before all other actions, because it stops a thread that uses what they free.
    """
    (_first_at_shut_down if first else _before_shut_down).append(action)


def at_end(left_undone: Callable[[], str]) -> None:
    """See `Communicator.at_end`."""
    _left_undone.append(left_undone)


def shut_down() -> None:
    """Stops Horovod; MPI is finalised later, when the interpreter ends. Collective, idempotent."""
    if _meeting is not None:
        _wait_for_all()
    for actions in (_first_at_shut_down, _before_shut_down):
        while actions:
            actions.pop()()
    _stop_horovod()
    heartbeat.announce_exit()


def _wait_for_all() -> None:
    """Until all ranks are here. One that ends alone, by `sys.exit`, lets fail what others wait for."""
    global _meeting
    meeting, _meeting = _meeting, None
    assert meeting is not None

    def left_undone() -> str:
        return next(filter(None, (say_what() for say_what in _left_undone)), "")

    meeting.wait_for_all(
        "" if _exit_code else left_undone(),  # with a code there is another error, which has been reported
        seconds_to_come(),
        when_alone=_stop_horovod,
        when_awaited=lambda: abort(f"error: rank {rank_without_horovod()} {left_undone()}", BAD_INPUT),
    )


def seconds_to_come() -> float:
    """How long a rank at its end waits for the others before it takes itself to be the only one."""
    return _SECONDS_TO_COME * emulated_host.this_host().time_stretch


def has_lost_a_rank() -> bool:
    """Whether another rank has come to its end and waits for this one there."""
    return _meeting is not None and _meeting.has_lost_a_rank()


def call_lost_ranks() -> bool:
    """Lets them know that this rank waits: one of them ends the job if all do. False: they have left nothing undone."""
    return _meeting is not None and _meeting.call()


def call_off() -> None:
    """After `call_lost_ranks`: what this rank has waited for has come."""
    if _meeting is not None:
        _meeting.call_off()


def _stop_horovod() -> None:
    if "horovod.torch" in sys.modules:
        import horovod.torch as hvd

        if hvd.is_initialized():
            hvd.shutdown()


def _end() -> None:
    """`shut_down` where a script has not called it: MPI would wait for ever for windows that are still locked."""
    try:
        shut_down()
    except BaseException:
        abort(traceback.format_exc().rstrip(), 1)


def say(message: str) -> None:
    """Prints it on standard error."""
    # One write: a launcher labels, and mixes, what it gets in pieces.
    sys.stdout.flush()
    sys.stderr.write(message + "\n")
    sys.stderr.flush()
