"""Decides which files of the working directory are copied to the hosts."""

from __future__ import annotations

import os
from dataclasses import dataclass, field, replace
from functools import cache
from pathlib import Path
from typing import NoReturn

from pushreduce.communication.interface.errors import UsageError
from pushreduce.run.directory.entries import folders_of, is_environment_or_cache, is_inside
from pushreduce.run.directory.ignore_file import (
    IGNORE_FILE,
    IgnoreFile,
    is_left_out_by_default,
    is_missed,
)
from pushreduce.run.directory.likely_credentials import LikelyCredentials, holds_private_key
from pushreduce.run.directory.mistaken_lines import check_ignore_files
from pushreduce.run.ssh.helper.files import Stamp, stamp_of

MAX_FILES = 200_000


@dataclass
class Listing:
    """The selected entries of the working directory, by their relative paths. A folder precedes its subfolders."""

    files: dict[str, Stamp] = field(default_factory=dict)
    folders: list[str] = field(default_factory=list)
    followed_links: dict[str, str] = field(default_factory=dict)
    """Where those of the folders lead that are links."""
    links: dict[str, str] = field(default_factory=dict)
    """The links to one of the folders, with its name. They stay links, so that a script can replace them."""
    ignored_folders: list[str] = field(default_factory=list)
    """The folders that the ignore file lists. The hosts get them empty, because a script may save into them."""
    omitted: list[str] = field(default_factory=list)
    """The entries that are left out, apart from those that no user misses."""

    def unchanged(self) -> Listing:
        """Returns the listing without the files that have changed since it was made."""
        files = {name: stamp for name, stamp in self.files.items() if stamp_of(Path(name)) == stamp}
        return replace(self, files=files)


class Selection:
    """The default rules, overridden by the ignore files. The constructor checks those, and raises UsageError."""

    def __init__(self) -> None:
        self._ignore_file = IgnoreFile()
        check_ignore_files(self._ignore_file)
        likely = LikelyCredentials(self._ignore_file)
        # Each host asks about the same files. The stamp is in the key so that a changed file is read again.
        self.may_hold_credentials = cache(lambda name, _stamp: likely.includes(name))
        """Returns whether a file stays here unless the user agrees, because of its name or its content."""

    def listing(self, max_files: float = MAX_FILES) -> Listing:
        """Returns what is to be copied, apart from credentials."""
        found = Listing()
        for name, is_left_out in self._ignore_file.walk(on_error=_raise):
            path = Path(name)
            if not found.links.keys().isdisjoint(folders_of(str(path))):
                continue
            if is_left_out:
                if is_missed(path.name):
                    found.omitted.append(name)
                if name.endswith("/") and self._ignore_file.lists(name) and not _is_of_tool(path):
                    found.ignored_folders.append(str(path))
            elif name.endswith("/") and (target := self._copied_target(path)):
                found.links[str(path)] = target
            elif name.endswith("/"):
                found.folders.append(str(path))
                if path.is_symlink():
                    found.followed_links[str(path)] = os.path.realpath(path)
            elif stamp := stamp_of(path):
                found.files[name] = stamp
            if len(found.files) > max_files:
                raise UsageError(
                    f"the working directory has over {max_files:,} files, a number that is reached in "
                    f"{path.parts[0]!r}: pack them into archives, or list them in {IGNORE_FILE}"
                )
        # A message names only the first few, and the user knows what the ignore file lists.
        found.omitted.sort(key=self._ignore_file.lists)
        return found

    def _copied_target(self, path: Path) -> str:
        """Returns the folder to which a link leads, if that is copied under its own name too, or else ""."""
        if not (path.is_symlink() and is_inside(path, Path())):
            return ""
        target = os.path.relpath(path.resolve())
        return "" if self.leaves_out_folder(target) else target

    def leaves_out_folder(self, name: str) -> bool:
        """Returns whether a folder or one above it stays here."""
        return any(self._ignore_file.leaves_out_folder(Path(each)) for each in (name, *folders_of(name)))

    def is_private_key(self, name: str, stamp: Stamp) -> bool:
        """Returns whether a file stays here without a question, because it holds a private key."""
        return self.may_hold_credentials(name, stamp) and holds_private_key(name)


def _is_of_tool(folder: Path) -> bool:
    return is_left_out_by_default(folder.name) or is_environment_or_cache(folder)


def _raise(error: OSError) -> NoReturn:
    raise error
