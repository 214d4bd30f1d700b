"""Which checkpoints of a run are complete, by their names alone: without torch, so that the supervisor can ask, too."""

from __future__ import annotations

import re
from pathlib import Path

_NAME = re.compile(r"(\d{4,})-step-\d+")


def complete_checkpoints(directory: Path) -> list[str]:
    """Names of those in `directory`, oldest first."""
    found = [path.name for path in directory.iterdir() if _NAME.fullmatch(path.name)]
    return sorted(found, key=lambda name: int(name.split("-")[0]))
