"""The setting for how long a job on the torch backend waits for a host that does not answer."""

from __future__ import annotations

import os

VARIABLE = "PUSHREDUCE_OUTAGE_SECONDS"
DEFAULT_SECONDS = 300
_MAX_SECONDS = 86_400


def given_seconds() -> int | None:
    """Returns the user's limit, or None if there is no valid one."""
    value = os.environ.get(VARIABLE, "").strip()
    is_valid = value.isdecimal() and len(value) < 10 and 0 < int(value) <= _MAX_SECONDS
    return int(value) if is_valid else None


def find_problem() -> str:
    """Returns an error message if the variable is set to something else than a limit, or ""."""
    value = os.environ.get(VARIABLE, "")
    if not value or given_seconds() is not None:
        return ""
    return f"{VARIABLE} is {value!r}: set it to a whole number of seconds from 1 to {_MAX_SECONDS}"
