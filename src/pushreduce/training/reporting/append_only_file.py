"""A file that a run appends to for days: its record, its log, its events for TensorBoard.

Owns that every byte gets there once and in order, also where the disk is full for a while. What a run does about such a
disk is its `--disk-failure`.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from pathlib import Path

logger = logging.getLogger(__name__)

OnFailure = Callable[[OSError], None]


def on_failure_of(disk_failure: str) -> OnFailure | None:
    """What the files of a run with that `--disk-failure` are given as `on_failure`."""
    return None if disk_failure == "stop" else _warn


def _warn(error: OSError) -> None:
    logger.warning(
        "%s cannot be written (%s): its lines are kept in memory until it can", error.filename, error.strerror
    )


class AppendOnlyFile:
    """Appends to the file at `path`.

    Args:
        path: made where it is missing.
        on_failure: told when writing begins to fail; what has not been written stays in memory, and every `flush` tries
            again. None: the OSError is raised, likewise without loss.

    Raises:
        OSError: it cannot be opened.
    """

    def __init__(self, path: Path, *, on_failure: OnFailure | None = None) -> None:
        # Unbuffered: of a buffer that could not be emptied nobody can tell how much has been written.
        self._file = open(path, "ab", buffering=0)  # noqa: SIM115
        self._path = path
        self._on_failure = on_failure
        self._unwritten = bytearray()  # grows in place: a disk may be full for hours
        self._is_failing = False

    def write(self, data: bytes) -> None:
        """Takes note of it; `flush` writes it."""
        self._unwritten += data

    def flush(self) -> None:
        """Hands everything to the operating system."""
        try:
            self._write_out()
        except OSError as error:
            if self._on_failure is None:
                raise
            if not self._is_failing:
                self._is_failing = True  # before it is told: that may be logged, in this very file
                self._on_failure(error)
        else:
            self._is_failing = False

    def close(self) -> None:
        """Writes what is left and closes; may be called again.

        Raises:
            OSError: it cannot be written, whatever `on_failure` is: there is no later.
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
