"""An append-only file for a run's metrics, log and TensorBoard events.

Every byte is written exactly once and in order, even if the disk is full for a while. `--disk-failure` determines
whether the run stops or continues in that case.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from pathlib import Path

logger = logging.getLogger(__name__)

OnFailure = Callable[[OSError], None]


def disk_failure_handler(disk_failure: str) -> OnFailure | None:
    """Returns the `on_failure` argument of `AppendOnlyFile` for a value of `--disk-failure`."""
    return None if disk_failure == "stop" else _warn


def _warn(error: OSError) -> None:
    logger.warning(
        "%s cannot be written (%s): new lines are kept in memory until writing succeeds",
        error.filename,
        error.strerror,
    )


class AppendOnlyFile:
    """Appends to the file at `path`.

    Args:
        path: The file, which is created if it is missing.
        on_failure: Called when writes start to fail. If it is None, the OSError is raised instead. In both cases the
            unwritten data stays in memory, and every `flush` tries again.

    Raises:
        OSError: The file cannot be opened.
    """

    def __init__(self, path: Path, *, on_failure: OnFailure | None = None) -> None:
        # The file is unbuffered, because a buffered file does not report how much of a failed flush was written.
        self._file = open(path, "ab", buffering=0)  # noqa: SIM115
        self._path = path
        self._on_failure = on_failure
        # A bytearray grows in place, which matters if the disk is full for hours.
        self._unwritten = bytearray()
        self._is_failing = False

    def write(self, data: bytes) -> None:
        """Buffers `data` until the next `flush`."""
        self._unwritten += data

    def flush(self) -> None:
        """Passes all buffered data to the operating system."""
        try:
            self._write_out()
        except OSError as error:
            if self._on_failure is None:
                raise
            if not self._is_failing:
                self._is_failing = True  # Set this first, because the callback may log to this same file.
                self._on_failure(error)
        else:
            self._is_failing = False

    def close(self) -> None:
        """Writes the remaining data and closes the file. It is safe to call this again.

        Raises:
            OSError: The data cannot be written. This ignores `on_failure`, because there is no later attempt.
        """
        if not self._file.closed:
            with self._file:
                self._write_out()

    def _write_out(self) -> None:
        try:
            while self._unwritten:
                del self._unwritten[: self._file.write(self._unwritten)]
        except OSError as error:
            error.filename = str(self._path)
            raise
