"""Decides which entries of the working directory travel between the hosts of a running job."""

from __future__ import annotations

import os
from collections.abc import Iterator
from functools import lru_cache
from pathlib import Path

from pushreduce.cluster.directory import places
from pushreduce.cluster.directory.credentials import is_surely_credential
from pushreduce.cluster.directory.ignore_file import IgnoreFile
from pushreduce.cluster.directory.likely_credentials import LikelyCredentials

_NUM_REMEMBERED_FOLDERS = 1024


class Scope:
    """The rules of `--ssh`, for names that come and go. The constructor raises UsageError."""

    def __init__(self) -> None:
        self._ignore_file = IgnoreFile()
        self._likely_credentials = LikelyCredentials()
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
        return is_result and not self._ignore_file.leaves_out(name)

    def holds_credentials(self, name: str) -> bool:
        """Returns whether a file must not leave this host, as long as no line with ! names it."""
        is_suspect = is_surely_credential(name) or self._likely_credentials.includes(name)
        return is_suspect and not self._ignore_file.is_wanted(name)

    def look_again(self) -> None:
        """Forgets what it knows of folders, because a new one may have become an environment or a cache since."""
        self._includes_parent.cache_clear()


def is_within(name: str, folder: str) -> bool:
    """Returns whether a name is that of a folder, or of an entry below it."""
    return not folder or name == folder or name.startswith(f"{folder}/")


def folders_of(name: str) -> Iterator[str]:
    """Yields the folders above a name, from the nearest."""
    while name := name.rpartition("/")[0]:
        yield name
