"""Decides which entries of the working directory stay on their host: by default, and by the user's ignore file."""

from __future__ import annotations

import os
import re
from pathlib import Path, PurePosixPath

from pathspec import GitIgnoreSpec

from pushreduce.cluster.directory.entries import OWN_FOLDER, PARTIAL_PREFIX, is_environment_or_cache
from pushreduce.communication.interface.errors import UsageError
from pushreduce.settings.text_file import read_small_text

IGNORE_FILE = ".pushreduceignore"
_OF_TOOLS = (
    ".git .hg .svn .venv .tox .pixi node_modules __pycache__ .cache .*_cache .ipynb_checkpoints .DS_Store"
)
_OF_SECRETS = ".env .env.* .envrc .ssh .gnupg .aws .kube .netrc .git-credentials .pypirc *.ppk *.p12 *.pfx"
_DEFAULTS = GitIgnoreSpec.from_lines(
    [*_OF_TOOLS.split(), *_OF_SECRETS.split(), OWN_FOLDER, f"{PARTIAL_PREFIX}*"]
)
_UNMISSED = GitIgnoreSpec.from_lines(
    ["__pycache__", ".*_cache", ".ipynb_checkpoints", ".DS_Store", OWN_FOLDER, f"{PARTIAL_PREFIX}*"]
)
_MAX_IGNORE_BYTES = 1 << 20


class IgnoreFile:
    """The default rules, overridden by the working directory's ignore file. The constructor raises UsageError."""

    def __init__(self) -> None:
        try:
            text = (
                read_small_text(IGNORE_FILE, max_bytes=_MAX_IGNORE_BYTES)
                if os.path.exists(IGNORE_FILE)
                else ""
            )
            # git would silently match nothing with an indented line, or with the ./ of a shell's completion.
            lines = [re.sub(r"^(!?)\./", r"\1/", line.strip()) for line in text.splitlines()]
            self._of_user = GitIgnoreSpec.from_lines(lines)
        except (OSError, ValueError) as error:
            raise UsageError(f"{IGNORE_FILE} cannot be read ({error}): write it like a .gitignore") from error
        self._named = {PurePosixPath(line[1:]).name for line in lines if line.startswith("!")}

    def lists(self, name: str) -> bool:
        """Returns whether the user's own lines leave out an entry."""
        return self._of_user.match_file(name)

    def leaves_out_folder(self, path: Path) -> bool:
        """Returns whether a folder stays on its host, given that its parent does not."""
        if path.name == OWN_FOLDER:  # Each host has states of its own.
            return True
        if is_environment_or_cache(path) and not self.is_wanted(f"{path}/"):
            return True
        return self.leaves_out(f"{path}/")

    def leaves_out(self, name: str) -> bool:
        """Returns whether an entry stays on its host, given that its parent does not. A folder's name ends with /."""
        if self._of_user.match_file(name):
            return True
        return _DEFAULTS.match_file(PurePosixPath(name).name) and not self.is_wanted(name)

    def is_wanted(self, name: str) -> bool:
        """Returns whether a line with ! names this very entry. One for its folder must not bring secrets along."""
        return PurePosixPath(name).name in self._named and self._of_user.check_file(name).include is False


def is_left_out_by_default(name: str) -> bool:
    """Returns whether a path belongs to a tool, to a cache or to the best-known credentials."""
    return _DEFAULTS.match_file(name)


def is_missed(name: str) -> bool:
    """Returns whether a user may want to know that a path has not travelled."""
    return not _UNMISSED.match_file(name)
