"""Decides which files of the working directory are copied to the hosts, and which of a host's files are results."""

from __future__ import annotations

import os
import re
from dataclasses import dataclass, field
from pathlib import Path, PurePosixPath

from pathspec import GitIgnoreSpec

from pushreduce.cluster.ssh.helper.files import (
    OWN_FOLDER,
    PARTIAL_PREFIX,
    Stamp,
    is_environment_or_cache,
    stamp_of,
)
from pushreduce.communication.interface.errors import UsageError
from pushreduce.settings.text_file import read_small_text

IGNORE_FILE = ".pushreduceignore"
MAX_FILES = 200_000
_OF_TOOLS = (
    ".git .hg .svn .venv .tox .pixi node_modules __pycache__ .cache .*_cache .ipynb_checkpoints .DS_Store"
)
_OF_SECRETS = ".env .env.* .envrc .ssh .gnupg .aws .kube .netrc .git-credentials .pypirc *.ppk *.p12 *.pfx"
_DEFAULTS = GitIgnoreSpec.from_lines(
    [*_OF_TOOLS.split(), *_OF_SECRETS.split(), OWN_FOLDER, f"{PARTIAL_PREFIX}*"]
)
_PRIVATE_KEY = re.compile(rb"-----BEGIN [A-Z ]*PRIVATE KEY( BLOCK)?-----(\s|\\[rn])+[A-Za-z0-9+/]")
_MAX_KEY_BYTES = 1 << 14
_MAX_IGNORE_BYTES = 1 << 20


@dataclass
class Listing:
    """The selected entries of the working directory, by their relative paths. A folder precedes its subfolders."""

    files: dict[str, Stamp] = field(default_factory=dict)
    folders: list[str] = field(default_factory=list)

    def unchanged(self) -> Listing:
        """Returns the listing without the files that have changed since it was made."""
        files = {name: stamp for name, stamp in self.files.items() if stamp_of(Path(name)) == stamp}
        return Listing(files, self.folders)


class Selection:
    """The default rules, overridden by the working directory's ignore file. The constructor raises UsageError."""

    def __init__(self) -> None:
        try:
            text = (
                read_small_text(IGNORE_FILE, max_bytes=_MAX_IGNORE_BYTES)
                if os.path.exists(IGNORE_FILE)
                else ""
            )
            # git would silently match nothing with an indented line, or with the ./ of a shell's completion.
            lines = [re.sub(r"^(!?)\./", r"\1/", each.strip()) for each in text.splitlines()]
            self._of_user = GitIgnoreSpec.from_lines(lines)
        except (OSError, ValueError) as error:
            raise UsageError(f"{IGNORE_FILE} cannot be read ({error}): write it like a .gitignore") from error
        self._named = {PurePosixPath(each[1:]).name for each in lines if each.startswith("!")}

    def listing(self, max_files: float = MAX_FILES) -> Listing:
        """Returns what is to be copied, apart from `is_private_key`. It follows links, which often lead to data."""
        found = Listing()
        self._add_entries(Path(), found, [Path.cwd()], max_files)
        return found

    def _add_entries(self, folder: Path, found: Listing, ancestors: list[Path], max_files: float) -> None:
        for path in sorted(folder.iterdir()):
            if os.path.isdir(path):
                real = path.resolve()
                is_loop = any(each.is_relative_to(real) for each in ancestors)
                if not (is_loop or self._leaves_out_folder(path)):
                    found.folders.append(str(path))
                    self._add_entries(path, found, [*ancestors, real], max_files)
            elif not self._leaves_out(str(path)) and (stamp := stamp_of(path)):
                found.files[str(path)] = stamp
            if len(found.files) > max_files:
                raise UsageError(
                    f"the working directory has over {max_files:,} files, a number that is reached in "
                    f"{path.parts[0]!r}: pack them into archives, or list them in {IGNORE_FILE}"
                )

    def _leaves_out_folder(self, path: Path) -> bool:
        if path.name == OWN_FOLDER:  # Each host has states of its own.
            return True
        if is_environment_or_cache(path) and not self._is_wanted(f"{path}/"):
            return True
        return self._leaves_out(f"{path}/")

    def _leaves_out(self, name: str) -> bool:
        if self._of_user.match_file(name):
            return True
        return _DEFAULTS.match_file(PurePosixPath(name).name) and not self._is_wanted(name)

    def _is_wanted(self, name: str) -> bool:
        """Returns whether a line with ! names this very entry. One for its folder must not bring secrets along."""
        return PurePosixPath(name).name in self._named and self._of_user.check_file(name).include is False

    def is_private_key(self, name: str, stamp: Stamp) -> bool:
        """Returns whether a file must stay here because of its content. It reads the file if that is small."""
        if stamp.size > _MAX_KEY_BYTES or self._is_wanted(name):
            return False
        return _PRIVATE_KEY.search(Path(name).read_bytes()) is not None


def may_be_result(name: str) -> bool:
    """Returns whether a path that a host has named may be written here.

    The ignore file has no say, because users list their output folders in it to spare the upload.
    """
    path = PurePosixPath(name)
    is_inside = str(path) == name and not path.is_absolute() and ".." not in path.parts
    return is_inside and not _DEFAULTS.match_file(name.lower())
