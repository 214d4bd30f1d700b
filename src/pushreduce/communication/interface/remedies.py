"""Chooses a message's remedy by how the job was started, because an unchanged script cannot use the Python API."""

from __future__ import annotations

_exact_options = ""
"""The options of `pushreduce run` that keep all ranks' weights equal, or "" unless the script is unchanged."""


def note_unchanged_script(exact_options: str) -> None:
    """Notes that `pushreduce run` has attached itself to a script that knows nothing of pushreduce."""
    global _exact_options
    _exact_options = exact_options


def is_script_unchanged() -> bool:
    return bool(_exact_options)


def remedy(with_api: str, *, if_unchanged: str | None = None) -> str:
    """Returns the remedy that this job's user can apply. By default, that of an unchanged script is an option."""
    if not _exact_options:
        return with_api
    return f"add {_exact_options} to the options of pushreduce run" if if_unchanged is None else if_unchanged
