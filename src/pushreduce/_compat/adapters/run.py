"""The functions of a run at commit a5a8bcc, which are now its methods."""

from __future__ import annotations

from pathlib import Path

from pushreduce.training.reporting.metrics import MetricsRecord
from pushreduce.training.run import Run


def save(run: Run, *, in_background: bool = False) -> Path:
    return Run._save_run_state(run, in_background=in_background)


def restore(run: Run) -> int:
    return Run._restore_run_state(run)


def save_final_model(run: Run) -> None:
    Run._save_final_model(run)


def save_checkpoint(run: Run, record: MetricsRecord) -> bool:
    return Run._pause_for_checkpoint(run, record)


def is_stopped_by_disk(run: Run) -> bool:
    return Run._is_stopped_by_disk(run)
