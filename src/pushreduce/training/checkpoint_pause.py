"""What a run does for a checkpoint while it stands still, and what a disk that fails means for it.

Owns `--background-checkpoints` and `--disk-failure`, and the record of the pause. Does not own when a checkpoint is due
(`loop.py`), what is in it (`run_state.py`) or how it is written (`checkpoint.py`).
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext

from pushreduce.training import run_state
from pushreduce.training.checkpointing.draft import CheckpointError
from pushreduce.training.reporting.metrics import MetricsRecord
from pushreduce.training.run import Run

logger = logging.getLogger(__name__)


def save_checkpoint(run: Run, record: MetricsRecord) -> bool:
    """Saves a checkpoint of the drained run, when the one before is complete. Collective.

    It is written in the background, but for the last one of this process, and for one that a run cannot go on without
    since the one before has failed.

    Returns:
        Whether it makes up for one that has failed: the run may go on.

    Raises:
        CheckpointError: on all ranks alike, where the run is not to go on without one.
    """
    clock, progress = run.communicator.clock, run.algorithm.progress
    start = clock.now()
    is_last = run.milestones.ended or progress.stop_requested
    record.flush()  # a run resumed here finds all its lines
    is_second_try = False
    try:
        run.checkpoints.settle()
    except CheckpointError as error:
        is_second_try = run.settings.training.disk_failure == "stop"
        if run.communicator.rank == 0:
            what = "trying once more, since" if is_second_try else "training goes on, but"
            logger.warning("%s %s", what, error)
    in_background = run.settings.training.background_checkpoints and not (is_last or is_second_try)
    # Who was asked to stop is told that nothing is lost.
    with nullcontext() if progress.stop_requested else _disk_failure_told(run):
        run_state.save(run, in_background=in_background)
    pause = record.checkpoint(
        step=run.num_steps,
        samples=progress.samples,
        epoch=progress.samples / run.workload.num_train_samples,
        wall_seconds=run.wall_seconds,
        pause_seconds=clock.now() - start,
    )
    if run.view:
        run.view.checkpoint(pause)
    return is_second_try


def is_stopped_by_disk(run: Run) -> bool:
    """Whether this rank could not write its part of the checkpoint under way, and that ends the run."""
    return run.checkpoints.has_failed and run.settings.training.disk_failure == "stop"


@contextmanager
def _disk_failure_told(run: Run) -> Iterator[None]:
    """Around what saves a checkpoint: all ranks go on without it, if they are to."""
    try:
        yield
    except CheckpointError as error:
        if run.settings.training.disk_failure == "stop":
            raise
        if run.communicator.rank == 0:
            logger.warning("training goes on, but %s", error)
