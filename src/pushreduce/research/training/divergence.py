"""Marks the directory of a run whose loss or weights are no longer finite, because resuming it would fail again."""

from __future__ import annotations

from pathlib import Path

REMEDY = "or add --warmup-epochs or --max-grad-norm"
"""Ends the error of such a run. A sweep looks for it in the output, as the rank may have another host's disk."""


def marker_of(run_dir: Path) -> Path:
    """Returns the file that exists if the run has diverged. It holds the error message."""
    return run_dir / "diverged.txt"
