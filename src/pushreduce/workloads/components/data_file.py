"""Finds and opens users' data files, however they are compressed and whichever system saved them.

The compression and the encoding are recognised by content, because browsers decompress files without renaming them.
Nothing here seeks, so pipes work too. File names may have been through Windows, macOS, a NAS or an editor.
"""

from __future__ import annotations

import glob
import io
import tarfile
import zipfile
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from itertools import islice
from pathlib import Path, PurePosixPath
from typing import IO, TextIO, cast

from pushreduce.settings.text_file import decoded, valid_parts
from pushreduce.workloads.components.decompression import decompressed

COMPRESSION_SUFFIXES = (".gz", ".bz2", ".xz", ".zst")

_SYSTEM_PREFIXES = ("._", ".#", ".~lock.", "~$", ".trash")
_SYSTEM_NAMES = frozenset(
    {
        *(
            ".ds_store",
            "__macosx",
            ".appledouble",
            ".spotlight-v100",
            ".fseventsd",
            ".temporaryitems",
            "icon\r",
        ),
        *("thumbs.db", "ehthumbs.db", "desktop.ini", "$recycle.bin", "system volume information"),
        *("@eadir", ".thumbnails", "lost+found", ".ipynb_checkpoints", ".git", ".svn", ".cache"),
    }
)
_DESCRIPTIONS = ("readme", "license", "licence")
_COMPANION_NAMES = (
    *_DESCRIPTIONS,
    "copying",
    "copyright",
    "notice",
    "citation",
    "makefile",
    "nohup",
    "md5sums",
    "sha256sums",
)
_COMPANION_SUFFIXES = (
    ".py",
    ".pyc",
    ".ipynb",
    ".sh",
    ".bat",
    ".yaml",
    ".yml",
    ".toml",
    ".ini",
    ".lock",
    ".md5",
    ".sha256",
)
LONGEST_LINE = 2**16 - 1
"""The longest line in bytes on which a vocabulary is trained.

SentencePiece skips longer lines, and its default limit of 4192 would skip every line of some texts that have one
document per line.
"""


def plain_name(path: Path) -> Path:
    """Returns the path without the suffix of a compression."""
    return path.with_suffix("") if path.suffix.lower() in COMPRESSION_SUFFIXES else path


def is_archive(path: Path) -> bool:
    """Returns whether a file is named like an archive, which may be compressed."""
    return plain_name(path).suffix.lower() in (".zip", ".7z", ".rar", ".tgz", ".tar")


def is_description(path: Path) -> bool:
    """Returns whether a file is named like one that describes a data set."""
    return plain_name(path).stem.lower() in _DESCRIPTIONS


def may_be_data(path: Path) -> bool:
    """Returns whether a file that is not read may hold samples.

    A file of an unknown kind may. A script, a setting, a description or an archive that has been unpacked does not.
    """
    if is_archive(path):
        return needs_unpacking(path)
    name = plain_name(Path(path.name.lower()))
    is_hidden = path.name.startswith(".") or is_system_file(path.name)
    return not (is_hidden or name.stem in _COMPANION_NAMES or name.suffix in _COMPANION_SUFFIXES)


def needs_unpacking(path: Path) -> bool:
    """Returns whether `path` is an archive that has neither its name nor its first file beside or below it."""
    if not is_archive(path):
        return False
    unpacked = plain_name(path).with_suffix("")
    if unpacked.exists() or not all(map(is_archive, path.parent.glob(f"{glob.escape(unpacked.name)}.*"))):
        return False
    first = _first_file_in(path)
    return first is None or not any(path.parent.rglob(glob.escape(PurePosixPath(first).name)))


def _first_file_in(archive: Path) -> str | None:
    """Returns the name of the first file in a zip or tar archive, or None if it has none or is of another kind."""
    if zipfile.is_zipfile(archive):
        with zipfile.ZipFile(archive) as members:
            return next((member.filename for member in members.infolist() if not member.is_dir()), None)
    if tarfile.is_tarfile(archive):
        with tarfile.open(archive) as members:
            return next((member.name for member in members if member.isfile()), None)
    return None


@contextmanager
def open_bytes(source: Path | IO[bytes]) -> Iterator[io.BufferedReader]:
    """Yields the decompressed content of a file or of a buffered stream, and closes it afterwards.

    Raises:
        ValueError: The file cannot be opened, read or decompressed, even if the block is the first to notice.
    """
    try:
        with (
            open(source, "rb") if isinstance(source, Path) else nullcontext(source) as file,
            decompressed(cast(io.BufferedReader, file)) as content,
        ):
            yield content
    except ValueError:
        raise
    except Exception as error:  # Each decompressor has its own errors.
        if reason := getattr(error, "strerror", None):
            problem = f"cannot be read ({reason}): check the path and its permissions"
        else:
            problem = f"is damaged ({error}): download or copy it again"
        raise ValueError(f"{name_of(source)} {problem}") from error


@contextmanager
def open_text(source: Path | IO[bytes], *, keep_carriage_returns: bool = False) -> Iterator[TextIO]:
    """Yields the `decoded` content of `open_bytes`. Both raise ValueError."""
    with (
        open_bytes(source) as file,
        decoded(file, name_of(source), keep_carriage_returns=keep_carriage_returns) as text,
    ):
        yield text


def read_text(path: Path, max_characters: int = -1, *, by_line: bool = True) -> Iterator[str]:
    """Yields the `valid_parts` of `open_text`. Both raise ValueError."""
    with open_text(path) as text:
        yield from valid_parts(text, str(path), max_characters, by_line=by_line)


def read_table(path: Path, max_characters: int = -1, *, by_line: bool = True) -> Iterator[str]:
    """Works like `read_text` for JSON or CSV, and also refuses a file that was copied with its Markdown fence."""
    parts = read_text(path, max_characters, by_line=by_line)
    for first in islice(parts, 1):
        if first.lstrip().startswith("```"):
            raise ValueError(f"{path} is in a Markdown code block: remove the lines with ``` around the data")
        yield first
    yield from parts


def name_of(source: Path | IO[bytes]) -> str:
    """Returns what messages call a file or a stream."""
    return str(source) if isinstance(source, Path) else "the input"


def is_system_file(name: str) -> bool:
    """Returns whether an operating system or a tool makes files or directories of this name for its own use."""
    name = name.lower()
    return name in _SYSTEM_NAMES or name.startswith(_SYSTEM_PREFIXES)


def entries_of(directory: Path) -> list[Path]:
    """Returns the sorted entries of a directory without system files, or nothing if there is no such directory."""
    if not directory.is_dir():
        return []
    return sorted(path for path in directory.iterdir() if not is_system_file(path.name))


def find_entry(directory: Path, *names: str) -> Path | None:
    """Returns the entry with the first of these names that exists. If none does, upper and lower case count as equal.

    Raises:
        ValueError: Several entries differ from a name only in case.
    """
    for name in names:
        if (directory / name).exists():
            return directory / name
    entries = entries_of(directory)
    for name in names:
        found = [path for path in entries if path.name.lower() == name.lower()]
        if len(found) > 1:
            raise ValueError(f"both {found[0]} and {found[1]} could be {name}: rename or remove one of them")
        if found:
            return found[0]
    return None
