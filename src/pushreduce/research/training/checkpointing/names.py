"""Finds a run's complete checkpoints by name. The supervisor uses this module, so it does not import torch."""

from __future__ import annotations

import re
from collections.abc import Iterable
from pathlib import Path

_NAME = re.compile(r"(\d{4,})-step-\d+")


def complete_checkpoints(directory: Path) -> list[str]:
    """Returns the names of the complete checkpoints in `directory`, oldest first."""
    return in_order(path.name for path in directory.iterdir())


def in_order(names: Iterable[str]) -> list[str]:
    """Returns those of `names` that are names of complete checkpoints, oldest first."""
    return sorted(filter(_NAME.fullmatch, names), key=lambda name: int(name.split("-")[0]))
