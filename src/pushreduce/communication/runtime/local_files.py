"""Finds the files that a script expects on all hosts, but that only some have, because the hosts share no disk."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from itertools import chain

NO_SHARED_DISK = "because each host has its own disk"
SHARING_REMEDY = "put it in a folder that the hosts share, or copy it to all whenever it changes"
WHAT_DDP_SHARES = (
    "With --ddp, they share what the job writes in its directory, unless .pushreduceignore lists it"
)
MAY_BE_A_FILE = "If the script works on one machine, it may act on a file that only some hosts have"
"""The end of an error about ranks that behave differently. The agents then look for such a file."""

_MAX_NAME_LENGTH = 1000
_MAX_ERROR_LENGTH = 5000
_LINE_OF_STACK = re.compile(r"^(\[rank[^]\n]*\]:? )?  .*", re.MULTILINE)
"""Matches an indented line of a traceback, whose source code may name any file."""
_POSSIBLE_PATHS = (r"'([^']+)'", r'"([^"]+)"', r": ([^:]+)$", r"([^\s'\"`(\[=]*\w)")
"""Patterns for a quoted text, for the end of a line, and for a word."""
_ABOUT_FILES = re.compile("file|folder|director|path", re.IGNORECASE)


def portable_name(path: str | os.PathLike[str]) -> str:
    """Returns a path as other hosts would name it, which is relative if it is inside the working directory."""
    absolute = os.path.abspath(path)
    name = absolute.removeprefix(os.path.join(os.getcwd(), ""))
    return name.encode(errors="replace").decode()


def still_there(digests: Mapping[str, str]) -> dict[str, str]:
    """Returns the digests of those files that still exist, by their portable names."""
    return {portable_name(path): digest for path, digest in digests.items() if os.path.exists(path)}


def missing_in(error: str, directory: str) -> list[str]:
    """Returns the possible paths in an error's text that this host lacks, and then their missing folders.

    Those of its last line come first. A rank may have tried to write into a folder that another host has made.

    Args:
        directory: The working directory of the process that had the error.
    """
    names = []
    for line in reversed(_LINE_OF_STACK.sub("", error)[-_MAX_ERROR_LENGTH:].splitlines()):
        for word in chain.from_iterable(re.findall(pattern, line) for pattern in _POSSIBLE_PATHS):
            may_be_path = "." in word or "/" in word or _ABOUT_FILES.search(line)
            if may_be_path and len(word) < _MAX_NAME_LENGTH and word.isprintable():
                names.append(portable_name(os.path.join(directory, word)))
    folders = filter(None, map(os.path.dirname, names))
    return [name for name in dict.fromkeys([*names, *folders]) if not os.path.exists(name)]


def different_weights(name: str, *hosts: str) -> str:
    """Returns the error for two hosts that have loaded different versions of a checkpoint."""
    return (
        f"{' and '.join(sorted(hosts))} have loaded different weights under the name {name}: copy the right file to "
        "all hosts"
    )
