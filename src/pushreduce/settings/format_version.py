"""The format version that this release writes, and the check of a version that it reads."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

FORMAT = 3
"""Formats 1 (commit fa42fe1) and 2 (commit 0a30a58) did not store their number."""
FORMAT_KEY = "format"

Content = dict[str, Any]
Migrations = Mapping[int, Callable[[Content], Content]]
"""Maps a format to the function that converts it to the next one. A format without an entry needs no conversion."""


class FormatError(ValueError):
    """Stored data has a format that this release cannot read. The message is one line and names the remedy."""


def check_format(content: Mapping[str, Any], source: object, *, unversioned: int = 2) -> int:
    """Returns the format version of `content`.

    Args:
        content: stored data that may have the key "format".
        source: the file or object that the error message names.
        unversioned: the version to return if `content` has none.

    Raises:
        FormatError: the version is newer than this release, or it is not a version number.
    """
    version = content.get(FORMAT_KEY, unversioned)
    if type(version) is not int or version < 1:
        raise FormatError(
            f"{source} has format {version!r}, which is not a format version: restore the original value"
        )
    if version > FORMAT:
        raise FormatError(
            f"{source} has format {version}, but this release of pushreduce reads only formats 1 to {FORMAT}: "
            "upgrade pushreduce"
        )
    return version


def with_format(content: Mapping[str, Any]) -> Content:
    """Returns `content` with the current format version as its first key."""
    return {FORMAT_KEY: FORMAT} | dict(content) | {FORMAT_KEY: FORMAT}


def migrate(content: Content, version: int, migrations: Migrations) -> Content:
    """Converts `content` from format `version` to the current format, one version at a time."""
    for step in range(version, FORMAT):
        if step in migrations:
            content = migrations[step](content)
    return content
