"""Runs a launcher such as mpirun, and hands signals on to it so that the ranks can save a checkpoint.

Owns the launcher's process and this process's handlers of signals. What is launched is its callers' affair.
"""

from __future__ import annotations

import os
import signal
import subprocess
from types import FrameType


def environment_of_launcher() -> dict[str, str]:
    """This shell's, and Open MPI's mpirun serves root."""
    environment = dict(os.environ)
    if os.getuid() == 0:
        for prefix in ("OMPI", "PRTE"):
            environment |= {f"{prefix}_ALLOW_RUN_AS_ROOT": "1", f"{prefix}_ALLOW_RUN_AS_ROOT_CONFIRM": "1"}
    return environment


class Launcher:
    """Runs one job after another. From its making on, a signal to this process is one to the job under way.

    Open MPI's mpirun kills the ranks at once on SIGTERM and SIGINT. So the first signal goes to it as SIGUSR1, which it
    only passes on; a second one ends the job. MPICH's passes on all but SIGHUP.
    """

    def __init__(self, *, is_open_mpi: bool) -> None:
        self.received: list[int] = []
        """Signals so far, the first of which asked for an end."""
        self._is_open_mpi = is_open_mpi
        self._process: subprocess.Popen[bytes] | None = None
        for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGUSR1):
            if signal.getsignal(number) != signal.SIG_IGN:  # as under nohup
                signal.signal(number, self._pass_on)

    def run(self, command: list[str]) -> int:
        """The exit code of `command`, 128 + the number of the signal that ended it; not started after a signal."""
        if self.received:
            return 128 + self.received[0]
        # In a session of its own: Ctrl-C on a terminal would otherwise reach it past this process.
        self._process = subprocess.Popen(command, env=environment_of_launcher(), start_new_session=True)
        if self.received:  # before there was anybody to pass it on to, who has no state to save yet
            self._process.terminate()
        code = self._process.wait()
        self._process = None
        return code if code >= 0 else 128 - code

    def _pass_on(self, number: int, _frame: FrameType | None) -> None:
        self.received.append(number)
        if self._process is not None:
            is_gentle = len(self.received) == 1 and (self._is_open_mpi or number == signal.SIGHUP)
            self._process.send_signal(signal.SIGUSR1 if is_gentle else number)
