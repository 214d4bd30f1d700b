"""Decides which files of the working directory are copied to the hosts."""

from __future__ import annotations

import os
import re
from dataclasses import dataclass, field, replace
from pathlib import Path, PurePosixPath

from pathspec import GitIgnoreSpec

from pushreduce.cluster.directory.entries import is_environment_or_cache
from pushreduce.cluster.directory.ignore_file import (
    IGNORE_FILE,
    IgnoreFile,
    is_left_out_by_default,
    is_missed,
)
from pushreduce.cluster.ssh.helper.files import Stamp, stamp_of
from pushreduce.communication.interface.errors import UsageError

MAX_FILES = 200_000
_PRIVATE_KEY = re.compile(rb"-----BEGIN [A-Z ]*PRIVATE KEY( BLOCK)?-----(\s|\\[rn])+[A-Za-z0-9+/]")
_OF_CREDENTIALS = GitIgnoreSpec.from_lines(
    "*.env *.key service?account*.json kaggle.json auth.json rclone.conf stored_tokens .s3cfg .boto .npmrc .pgpass "
    ".dockercfg .databrickscfg .modal.toml .comet.config .passwd-s3fs **/.docker/config.json".split()
)
_WORD_OF_CREDENTIALS = re.compile(
    r"(?<![a-z])(token|secrets?|credentials?|passwords?|(api|access|wandb).?keys?)(?![a-z])"
)
_TOKEN = re.compile(rb"\b(hf_[A-Za-z]{34}|gh[pousr]_\w{36}|AKIA[0-9A-Z]{16}|sk-[\w-]{40,})\b")
"""The forms of the tokens of Hugging Face, GitHub, AWS and several model providers."""
_MAX_SECRET_BYTES = 1 << 14


@dataclass
class Listing:
    """The selected entries of the working directory, by their relative paths. A folder precedes its subfolders."""

    files: dict[str, Stamp] = field(default_factory=dict)
    folders: list[str] = field(default_factory=list)
    followed_links: dict[str, str] = field(default_factory=dict)
    """Where those of the folders lead that are links."""
    ignored_folders: list[str] = field(default_factory=list)
    """The folders that the ignore file lists. The hosts get them empty, because a script may save into them."""
    omitted: list[str] = field(default_factory=list)
    """The entries that are left out, apart from those that no user misses."""

    def unchanged(self) -> Listing:
        """Returns the listing without the files that have changed since it was made."""
        files = {name: stamp for name, stamp in self.files.items() if stamp_of(Path(name)) == stamp}
        return replace(self, files=files)


class Selection:
    """The default rules, overridden by the working directory's ignore file. The constructor raises UsageError."""

    def __init__(self) -> None:
        self._ignore_file = IgnoreFile()

    def listing(self, max_files: float = MAX_FILES) -> Listing:
        """Returns what is to be copied, apart from `is_private_key`. It follows links, which often lead to data."""
        found = Listing()
        self._add_entries(Path(), found, [Path.cwd()], max_files)
        # A message names only the first few, and the user knows what the ignore file lists.
        found.omitted.sort(key=self._ignore_file.lists)
        return found

    def _add_entries(self, folder: Path, found: Listing, ancestors: list[Path], max_files: float) -> None:
        for path in sorted(folder.iterdir()):
            if os.path.isdir(path):
                real = path.resolve()
                is_loop = any(ancestor.is_relative_to(real) for ancestor in ancestors)
                if is_loop or self._ignore_file.leaves_out_folder(path):
                    self._omit_folder(path, found)
                else:
                    found.folders.append(str(path))
                    if path.is_symlink():
                        found.followed_links[str(path)] = str(real)
                    self._add_entries(path, found, [*ancestors, real], max_files)
            elif self._ignore_file.leaves_out(str(path)):
                if is_missed(path.name):
                    found.omitted.append(str(path))
            elif stamp := stamp_of(path):
                found.files[str(path)] = stamp
            if len(found.files) > max_files:
                raise UsageError(
                    f"the working directory has over {max_files:,} files, a number that is reached in "
                    f"{path.parts[0]!r}: pack them into archives, or list them in {IGNORE_FILE}"
                )

    def _omit_folder(self, path: Path, found: Listing) -> None:
        if is_missed(path.name):
            found.omitted.append(f"{path}/")
        is_of_tool = is_left_out_by_default(path.name) or is_environment_or_cache(path)
        if self._ignore_file.lists(f"{path}/") and not is_of_tool:
            found.ignored_folders.append(str(path))

    def is_private_key(self, name: str, stamp: Stamp) -> bool:
        """Returns whether a file must stay here because of its content. It reads the file if that is small."""
        if stamp.size > _MAX_SECRET_BYTES or self._ignore_file.is_wanted(name):
            return False
        return _PRIVATE_KEY.search(Path(name).read_bytes()) is not None

    def may_hold_credentials(self, name: str, stamp: Stamp) -> bool:
        """Returns whether a file's name or content suggests credentials. For code, only the content counts."""
        if stamp.size > _MAX_SECRET_BYTES or self._ignore_file.is_wanted(name):
            return False
        has_word = _WORD_OF_CREDENTIALS.search(PurePosixPath(name).name.lower())
        if (has_word or _OF_CREDENTIALS.match_file(name)) and not name.endswith((".py", ".sh")):
            return True
        return _TOKEN.search(Path(name).read_bytes()) is not None
