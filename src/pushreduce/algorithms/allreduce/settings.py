"""The settings of SGD-AR."""

from __future__ import annotations

from dataclasses import dataclass

from pushreduce.algorithms.base.shared_settings import WireSettings


@dataclass(frozen=True)
class AllReduceSettings(WireSettings):
    """Synchronous all-reduce SGD (used by `--algorithm allreduce` only)."""
