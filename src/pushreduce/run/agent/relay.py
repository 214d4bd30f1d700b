"""Copies a script's output to the terminal or pipe of `pushreduce run`, and discards it once that has been closed.

Otherwise, any write to a closed output would raise an error in the script, and end it before it has saved its state.
The copying is done by a separate process, the relay, because the script also saves after `pushreduce run` has been
killed. The relay runs this file, which therefore imports only the standard library.
"""

from __future__ import annotations

import fcntl
import os
import select
import signal
import stat
import subprocess
import sys
import termios
import tty
from contextlib import suppress

_STDIN = 0
_STDOUT = 1
_STDERR = 2
_CHUNK_BYTES = 1 << 16
_WINDOW_SIZE_BYTES = 8
"""The size of C's `struct winsize`, which holds a terminal's rows and columns."""
_SECONDS_TO_DRAIN = 1.0
"""The longest wait for a relay to end. It lives on while a child of the script runs, such as an upload."""


class Outputs:
    """The file descriptors to which one start of the script writes."""

    def __init__(self) -> None:
        self._relays: list[subprocess.Popen[bytes]] = []
        # Python has no stream for an output that was closed from the start.
        self.stdout = self._open_output(_STDOUT) if sys.stdout else os.open(os.devnull, os.O_WRONLY)
        if sys.stdout and os.path.sameopenfile(_STDOUT, _STDERR):  # Two relays would mix up the lines' order.
            self.stderr = os.dup(self.stdout)
        else:
            self.stderr = self._open_output(_STDERR)

    def _open_output(self, target: int) -> int:
        """Returns a new descriptor whose output reaches `target`, through a relay unless that is a regular file.

        If `target` is a terminal, the descriptor is one too, so that the script still draws its progress bars.
        """
        if stat.S_ISREG(os.fstat(target).st_mode):  # A file has no reader that could close it.
            return os.dup(target)
        if os.isatty(target):
            read_end, write_end = os.openpty()
            tty.setraw(write_end)  # The real terminal converts the line ends.
            _copy_window_size(target, read_end)
        else:
            read_end, write_end = os.pipe()
        # With -I and -S, Python ignores PYTHONPATH and loads no site packages.
        relay = subprocess.Popen(
            [sys.executable, "-I", "-S", __file__],
            stdin=read_end,
            stdout=target,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )
        self._relays.append(relay)
        os.close(read_end)
        return write_end

    def close(self) -> None:
        """Closes the descriptors, and waits briefly for the relays to copy the last lines of the ended script."""
        os.close(self.stdout)
        os.close(self.stderr)
        for relay in self._relays:
            with suppress(subprocess.TimeoutExpired):
                relay.wait(_SECONDS_TO_DRAIN)


def _copy_window_size(source: int, target: int) -> None:
    """Gives the terminal `target` as many rows and columns as the terminal `source` has."""
    with suppress(OSError):  # They may be pipes, or the terminal may have been closed.
        window_size = fcntl.ioctl(source, termios.TIOCGWINSZ, bytes(_WINDOW_SIZE_BYTES))
        fcntl.ioctl(target, termios.TIOCSWINSZ, window_size)


def _write(data: bytes) -> None:
    """Writes all of `data` to the standard output, and waits while that is full."""
    while data:
        try:
            num_written = os.write(_STDOUT, data)
            data = data[num_written:]
        except BlockingIOError:  # Another program that shares the output has made it non-blocking.
            select.select([], [_STDOUT], [])


def _relay() -> None:
    """Copies the standard input to the standard output until the input ends. This is the relay's main function."""
    # A machine's shutdown signals every process, and the relay must keep running while the script then saves.
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)
    with suppress(OSError):  # A terminal reports the end of its input as an error.
        while data := os.read(_STDIN, _CHUNK_BYTES):
            # The input is the script's terminal, which must follow if the user resizes the real one.
            _copy_window_size(_STDOUT, _STDIN)
            with suppress(OSError):  # The output has been closed.
                _write(data)


if __name__ == "__main__":
    _relay()
