"""The settings of synchronous all-reduce SGD (SGD-AR)."""

from __future__ import annotations

from dataclasses import dataclass

from pushreduce.algorithms.base.shared_settings import WireSettings


@dataclass(frozen=True)
class AllReduceSettings(WireSettings):
    """Synchronous all-reduce SGD (`--algorithm allreduce`)."""
