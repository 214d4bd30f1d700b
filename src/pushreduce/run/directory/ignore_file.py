"""Decides which entries of the working directory stay on their host: by default, and by the user's ignore files."""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterator
from pathlib import Path

from pathspec import GitIgnoreSpec

from pushreduce.communication.interface.errors import UsageError
from pushreduce.run.directory.entries import OWN_FOLDER, PARTIAL_PREFIX, is_environment_or_cache
from pushreduce.settings.text_file import read_small_text

IGNORE_FILE = ".pushreduceignore"
_OF_TOOLS = (
    ".git .hg .svn .venv .tox .pixi node_modules __pycache__ .cache .*_cache .ipynb_checkpoints .DS_Store"
)
NAMES_OF_SECRETS = (
    ".env .env.* .envrc .ssh .gnupg .aws .kube .netrc .git-credentials .pypirc *.ppk *.p12 *.pfx"
)
_DEFAULTS = GitIgnoreSpec.from_lines(
    [*_OF_TOOLS.split(), *NAMES_OF_SECRETS.split(), OWN_FOLDER, f"{PARTIAL_PREFIX}*"]
)
_UNMISSED = GitIgnoreSpec.from_lines(
    ["__pycache__", ".*_cache", ".ipynb_checkpoints", ".DS_Store", OWN_FOLDER, f"{PARTIAL_PREFIX}*"]
)
_MAX_IGNORE_BYTES = 1 << 20


class Line:
    """A pattern in git's form. The constructor raises ValueError if it is invalid."""

    def __init__(self, text: str, number: int = 0) -> None:
        self.text = text
        self.number = number
        self.is_exception = text.startswith("!")
        # git would silently match nothing with the ./ of a shell's completion.
        path = re.sub(r"^\./", "/", text.removeprefix("!")).rstrip("/")
        self.last_name = re.sub(r"\\(.)", r"\1", path.rpartition("/")[2])
        self._literal = max(re.split(r"\[.*\]|[*?\\/]", path), key=len)
        if "/" not in path:
            path = f"**/{path}"
        if path.endswith("/**"):
            path += "/*"
        # pathspec also matches all that is below a match, so that `!logs/` would override `*.log` there. A last
        # part that no file can have as its name ties the pattern to the entry itself, as in git.
        kind = "d" if text.endswith("/") else "?"
        self._spec = GitIgnoreSpec.from_lines([f"/{path.removeprefix('/')}/\0{kind}"])

    def matches(self, name: str) -> bool:
        """Returns whether the pattern matches an entry itself, given its path from the ignore file's folder."""
        if self._literal not in name:  # This rules out most of a data set much faster than the pattern.
            return False
        return self._spec.match_file(f"{name}\0d" if name.endswith("/") else f"{name}/\0f")


class IgnoreFile:
    """The default rules, overridden by the ignore files of the working directory and of its folders.

    Names are relative to the working directory, and a folder's name ends with /. A folder's ignore file is read when
    it is first needed, so the methods raise UsageError as the constructor does.
    """

    def __init__(self) -> None:
        self._lines = {"": _read_lines(IGNORE_FILE)}
        self._listed_folders = {"": False}

    def lines_in(self, folder: str) -> list[Line]:
        """Returns the patterns of a folder's own ignore file. The working directory's name is empty."""
        if folder not in self._lines:
            self._lines[folder] = _read_lines(folder + IGNORE_FILE)
        return self._lines[folder]

    def _matching_lines(self, name: str) -> Iterator[Line]:
        """Yields the lines that match an entry. The first decides: it is the last one of the nearest file."""
        folder = name
        while folder:
            folder, _ = split_name(folder)
            relative = name.removeprefix(folder)
            yield from (line for line in reversed(self.lines_in(folder)) if line.matches(relative))

    def lists(self, name: str) -> bool:
        """Returns whether the user's own lines leave out an entry, or a folder above it."""
        folder, _ = split_name(name)
        if folder not in self._listed_folders:
            self._listed_folders[folder] = self.lists(folder)
        if self._listed_folders[folder]:
            return True
        line = next(self._matching_lines(name), None)
        return line is not None and not line.is_exception

    def leaves_out_folder(self, path: Path) -> bool:
        """Returns whether a folder stays on its host, given that its parent does not."""
        if path.name == OWN_FOLDER:  # Each host has states of its own.
            return True
        if is_environment_or_cache(path) and not self.is_wanted(f"{path}/"):
            return True
        return self.leaves_out(f"{path}/")

    def leaves_out(self, name: str) -> bool:
        """Returns whether an entry stays on its host, given that its parent does not."""
        if self.lists(name):
            return True
        return _DEFAULTS.match_file(split_name(name)[1]) and not self.is_wanted(name)

    def is_wanted(self, name: str) -> bool:
        """Returns whether a line with ! names this very entry. One with a wildcard must not bring secrets along."""
        _, last_name = split_name(name)
        is_named = any(
            line.is_exception and line.last_name == last_name for line in self._matching_lines(name)
        )
        return is_named and not self.lists(name)

    def walk(self, on_error: Callable[[OSError], None] | None = None) -> Iterator[tuple[str, bool]]:
        """Yields the name of each entry, and whether it stays on its host. It enters only the folders that do not.

        It follows links, which often lead to data. A folder that cannot be read goes to `on_error`, as in `os.walk`.
        """
        for top, folders, files in os.walk(os.curdir, onerror=on_error, followlinks=True):
            prefix = f"{top}/".removeprefix("./")
            for file in sorted(files):
                yield prefix + file, self.leaves_out(prefix + file)
            paths = [Path(top, folder) for folder in sorted(folders)]
            folders.clear()
            for path in paths:
                is_left_out = _is_loop(path) or self.leaves_out_folder(path)
                yield f"{path}/", is_left_out
                if not is_left_out:
                    folders.append(path.name)


def _read_lines(path: str) -> list[Line]:
    if not os.path.lexists(path):
        return []
    try:
        content = read_small_text(path, max_bytes=_MAX_IGNORE_BYTES)
    except (OSError, ValueError) as error:
        raise UsageError(f"{path} cannot be read ({error}): write it like a .gitignore") from error
    lines = []
    # git would silently match nothing with an indented line.
    for number, text in enumerate(map(str.strip, content.splitlines()), start=1):
        if text and not text.startswith("#"):
            try:
                # As in git, a line matches the bytes of a name, whatever the locale makes of them.
                lines.append(Line(os.fsdecode(text.encode()), number))
            except (ValueError, re.PatternError) as error:
                raise UsageError(
                    f"{path}:{number}: {text} is no valid pattern: write it as in a .gitignore, with / after a folder"
                ) from error
    return lines


def _is_loop(folder: Path) -> bool:
    """Returns whether a folder is a link that leads to a folder above itself."""
    return folder.is_symlink() and any(
        parent.resolve().is_relative_to(folder.resolve()) for parent in folder.parents
    )


def split_name(name: str) -> tuple[str, str]:
    """Returns the name of an entry's folder and the entry's last part, such as "a/" and "b" for "a/b/"."""
    folder, slash, last_name = name.rstrip("/").rpartition("/")
    return folder + slash, last_name


def escaped(name: str) -> str:
    """Returns the pattern that matches a name literally."""
    return re.sub(r"[][*?\\]|^[!#]", r"\\\g<0>", name)


def is_left_out_by_default(name: str) -> bool:
    """Returns whether a path belongs to a tool, to a cache or to the best-known credentials."""
    return _DEFAULTS.match_file(name)


def is_missed(name: str) -> bool:
    """Returns whether a user may want to know that a path has not travelled."""
    return not _UNMISSED.match_file(name)
