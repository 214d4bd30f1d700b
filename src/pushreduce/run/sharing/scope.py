"""Decides which entries of the working directory travel between the hosts of a running job."""

from __future__ import annotations

import os
from functools import lru_cache
from pathlib import Path

from pushreduce.run.directory import places
from pushreduce.run.directory.ignore_file import IgnoreFile
from pushreduce.run.directory.likely_credentials import is_well_known

_NUM_REMEMBERED_FOLDERS = 1024
_OF_LOCKS = ("lock.mdb", "mdb-lock", "-shm")
"""The endings of the tables in which LMDB and SQLite list one host's readers."""


class Scope:
    """The rules of `--ssh`, for names that come and go. The constructor raises UsageError."""

    def __init__(self) -> None:
        self._ignore_file = IgnoreFile()
        self._includes_parent = lru_cache(_NUM_REMEMBERED_FOLDERS)(self.includes_folder)

    def includes_folder(self, name: str) -> bool:
        """Returns whether a folder and all above it travel. The working directory itself is ""."""
        if not name:
            return True
        parent = os.path.dirname(name)
        return (
            places.may_be_result(f"{name}/file")
            and self._includes_parent(parent)
            and not self._ignore_file.leaves_out_folder(Path(name))
        )

    def includes(self, name: str) -> bool:
        """Returns whether a file or a link may leave this host, or arrive on it."""
        folder, _, last_part = name.rpartition("/")
        # The whole rule looks at every folder above a file, so it is asked once for all files in a folder.
        is_result = (
            places.may_be_part(last_part) and self._includes_parent(folder)
            if folder
            else places.may_be_result(name)
        )
        return is_result and not name.endswith(_OF_LOCKS) and not self._ignore_file.leaves_out(name)

    def withholds(self, name: str) -> bool:
        """Returns whether a file is in a known place of credentials. The hosts run the job, so nothing is guessed."""
        return is_well_known(name) and not self._ignore_file.is_wanted(name)

    def look_again(self) -> None:
        """Forgets what it knows of folders, because a new one may have become an environment or a cache since."""
        self._includes_parent.cache_clear()
