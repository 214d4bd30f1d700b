"""The functions of a run at commit a5a8bcc, which are now its methods."""

from __future__ import annotations

from pathlib import Path

from pushreduce.training.reporting.metrics import MetricsRecord
from pushreduce.training.run import Run


def save(run: Run, *, in_background: bool = False) -> Path:
    return Run.save(run, in_background=in_background)


def restore(run: Run) -> int:
    return Run.restore(run)


def save_final_model(run: Run) -> None:
    Run.save_final_model(run)


def save_checkpoint(run: Run, record: MetricsRecord) -> bool:
    return Run.pause_for_checkpoint(run, record)


def is_stopped_by_disk(run: Run) -> bool:
    return Run.is_stopped_by_disk(run)
