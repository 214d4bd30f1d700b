"""Finds a run's complete checkpoints by name. The supervisor uses this module, so it does not import torch."""

from __future__ import annotations

import re
from pathlib import Path

_NAME = re.compile(r"(\d{4,})-step-\d+")


def complete_checkpoints(directory: Path) -> list[str]:
    """Returns the names of the complete checkpoints in `directory`, oldest first."""
    found = [path.name for path in directory.iterdir() if _NAME.fullmatch(path.name)]
    return sorted(found, key=lambda name: int(name.split("-")[0]))
