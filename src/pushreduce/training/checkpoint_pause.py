"""Pauses training for a checkpoint, records the length of the pause, and handles disk failures.

This module implements `--background-checkpoints` and `--disk-failure`. `loop.py` decides when a checkpoint is due,
`run_state.py` collects its contents, and `checkpointing/` writes it.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext

from pushreduce.training import run_state
from pushreduce.training.checkpointing.draft import CheckpointError
from pushreduce.training.reporting.metrics import MetricsRecord
from pushreduce.training.run import Run

logger = logging.getLogger(__name__)

_SHARE_OF_GRACE = 1 / 3
"""The part of --grace-seconds for which a stopping run copies its checkpoint. A resumed run can finish the copying."""


def save_checkpoint(run: Run, record: MetricsRecord) -> bool:
    """Waits for the previous checkpoint and saves a new one. Call it on all ranks, after `algorithm.finish()`.

    If background checkpoints are enabled, the call returns before the files are written. There are two exceptions: the
    last checkpoint of this process, and the retry after a failed one with `--disk-failure stop`. Other checkpoints are
    skipped while the previous one is still being copied between the hosts.

    Returns:
        Whether this checkpoint was a successful retry, in which case training may continue.

    Raises:
        CheckpointError: The checkpoint failed and the run must not continue without it. All ranks raise the error.
    """
    clock, progress = run.communicator.clock, run.algorithm.progress
    start = clock.now()
    is_last = run.milestones.ended or progress.stop_requested
    record.flush()  # A run that resumes from this checkpoint must find all earlier metrics.
    is_retry = False
    try:
        if not run.checkpoints.make_way(is_last=is_last):
            return False
    except CheckpointError as error:
        is_retry = run.settings.training.disk_failure == "stop"
        if run.communicator.rank == 0:
            prefix = "retrying the checkpoint, because" if is_retry else "training continues, but"
            logger.warning("%s %s", prefix, error)
    in_background = run.settings.training.background_checkpoints and not (is_last or is_retry)
    # After a stop request the user is told that the checkpoint is complete, so a failure must be an error.
    with nullcontext() if progress.stop_requested else _tolerating_disk_failure(run):
        run_state.save(run, in_background=in_background)
        if is_last or is_retry:
            is_hurried = progress.stop_requested and not is_retry
            seconds = _SHARE_OF_GRACE * run.settings.training.grace_seconds if is_hurried else math.inf
            run.checkpoints.await_copies(seconds)
    pause = record.checkpoint(
        step=run.num_steps,
        samples=progress.samples,
        epoch=progress.samples / run.workload.num_train_samples,
        wall_seconds=run.wall_seconds,
        pause_seconds=clock.now() - start,
    )
    if run.view:
        run.view.checkpoint(pause)
    return is_retry


def is_stopped_by_disk(run: Run) -> bool:
    """Returns whether the run must stop because this rank failed to write its part of the pending checkpoint."""
    return run.checkpoints.has_failed and run.settings.training.disk_failure == "stop"


@contextmanager
def _tolerating_disk_failure(run: Run) -> Iterator[None]:
    """Turns a failed checkpoint into a warning, unless the run has `--disk-failure stop`."""
    try:
        yield
    except CheckpointError as error:
        if run.settings.training.disk_failure == "stop":
            raise
        if run.communicator.rank == 0:
            logger.warning("training continues, but %s", error)
