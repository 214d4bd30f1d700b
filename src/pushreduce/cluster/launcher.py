"""Runs a launcher such as mpirun, and forwards signals to it so that the ranks can save a checkpoint."""

from __future__ import annotations

import os
import signal
import subprocess
from types import FrameType


def environment_of_launcher() -> dict[str, str]:
    """Returns this process's environment, with the variables that allow Open MPI to run as root if needed."""
    environment = dict(os.environ)
    if os.getuid() == 0:
        for prefix in ("OMPI", "PRTE"):
            environment |= {f"{prefix}_ALLOW_RUN_AS_ROOT": "1", f"{prefix}_ALLOW_RUN_AS_ROOT_CONFIRM": "1"}
    return environment


class Launcher:
    """Runs one job after another. Once it is created, signals to this process are forwarded to the running job.

    Open MPI's mpirun kills the ranks at once on SIGTERM and SIGINT. The first signal is therefore sent to it as
    SIGUSR1, which it only forwards, and a second signal ends the job. MPICH's mpirun forwards all signals but SIGHUP.
    """

    def __init__(self, *, is_open_mpi: bool) -> None:
        self.received: list[int] = []
        """The signals received so far. The first one asked the job to stop."""
        self._is_open_mpi = is_open_mpi
        self._process: subprocess.Popen[bytes] | None = None
        for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGUSR1):
            if signal.getsignal(number) != signal.SIG_IGN:  # nohup, for example, ignores one.
                signal.signal(number, self._pass_on)

    def run(self, command: list[str]) -> int:
        """Runs `command` and returns its exit code, or 128 plus the number of the signal that ended it.

        If a signal has already been received, the command is not started.
        """
        if self.received:
            return 128 + self.received[0]
        # Without a session of its own, the job would get Ctrl-C directly from the terminal.
        self._process = subprocess.Popen(command, env=environment_of_launcher(), start_new_session=True)
        if self.received:  # The signal came while the job was starting, so it has no state to save.
            self._process.terminate()
        code = self._process.wait()
        self._process = None
        return code if code >= 0 else 128 - code

    def _pass_on(self, number: int, _frame: FrameType | None) -> None:
        self.received.append(number)
        if self._process is not None:
            is_gentle = len(self.received) == 1 and (self._is_open_mpi or number == signal.SIGHUP)
            self._process.send_signal(signal.SIGUSR1 if is_gentle else number)
