"""The lock that keeps two jobs from using one run directory."""

from __future__ import annotations

import errno
import fcntl
import sys
import time
from pathlib import Path
from typing import TextIO

LOCK_FILE = ".lock"
_NO_LOCKS = (errno.ENOLCK, errno.ENOSYS, errno.EOPNOTSUPP)
"""The errors from file systems without locks, such as NFS 3 without its lock daemon or Lustre without `flock`."""


def acquire(path: Path, timeout_seconds: float) -> TextIO | None:
    """Locks a directory, and returns the file whose closing releases it, or None if another process keeps the lock."""
    file = (path / LOCK_FILE).open("w")
    deadline = time.monotonic() + timeout_seconds
    has_warned = False
    while True:
        try:
            fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError, PermissionError:
            if time.monotonic() >= deadline:
                file.close()
                return None
        except OSError as error:
            if error.errno not in _NO_LOCKS:
                raise
            text = f"the file system of {path} has no locks: make sure that no other job uses this directory"
            print(text, file=sys.stderr, flush=True)
            return file
        else:
            return file
        if not has_warned:
            has_warned = True
            text = f"{path} is in use by another job: waiting up to {timeout_seconds:g} s for it to end"
            print(text, file=sys.stderr, flush=True)
        time.sleep(0.1)
