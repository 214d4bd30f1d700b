"""File names in data directories that have been through Windows, macOS, a NAS or an editor."""

from __future__ import annotations

from pathlib import Path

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
