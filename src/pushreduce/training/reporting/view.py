"""The live output of a run on rank 0: the progress bar, the evaluation lines and TensorBoard."""

from __future__ import annotations

import logging
import math
from collections import deque
from dataclasses import asdict
from typing import Any

from pushreduce import algorithms
from pushreduce.settings.format_version import FORMAT_KEY
from pushreduce.training.reporting.append_only_file import OnFailure
from pushreduce.training.reporting.progress_bar import ProgressBar
from pushreduce.training.reporting.run_metadata import RunMetadata
from pushreduce.training.reporting.tensorboard_view import TensorBoardView
from pushreduce.training.run_directory import RunDirectory
from pushreduce.training.settings.run import Settings
from pushreduce.workloads.interface import Samples

logger = logging.getLogger(__name__)

CONSENSUS_DISTANCE_LIMIT = 4.0
"""The consensus distance, in updates, above which a run warns. See experiments/consensus_distance for the evidence."""
# Steps are displayed in batches, because code that runs once per step finds the CPU caches cold.
_INTERVAL_SECONDS = 0.1
_NUM_RECENT_STEPS = 10


class RunView:
    """Passes the records of rank 0 to the progress bar and to TensorBoard."""

    def __init__(
        self,
        settings: Settings,
        run_directory: RunDirectory,
        run_metadata: RunMetadata,
        *,
        num_samples: int,
        resumed_from_samples: int,
        on_failure: OnFailure | None = None,
    ) -> None:
        self._settings, self._run_metadata = settings, run_metadata
        self._pending: list[dict[str, Any]] = []
        self._recent_rates: deque[float] = deque(maxlen=_NUM_RECENT_STEPS)
        self._may_warn = not algorithms.spec(settings.algorithm).has_outer_step(settings.of_algorithm)
        self._bar = ProgressBar(num_samples, run_metadata, initial_samples=resumed_from_samples)
        self._tensorboard = TensorBoardView(
            run_directory.tensorboard,
            run_metadata,
            purge_step=resumed_from_samples if settings.resume else None,
            on_failure=on_failure,
        )

    def step(self, record: dict[str, Any]) -> None:
        """Buffers a step, and displays the buffered steps if the interval has elapsed."""
        self._pending.append(record)
        self._recent_rates.append(record["learning_rate"])
        if record["wall_seconds"] - self._pending[0]["wall_seconds"] >= _INTERVAL_SECONDS:
            self._show_steps()

    def evaluation(self, record: dict[str, Any], samples: Samples | None) -> None:
        """Displays an evaluation and a few samples with the consensus model's predictions."""
        self._show_steps()
        self._bar.evaluation(record)
        metrics, loss = self._run_metadata.metrics, record["validation_loss"]
        distance = record["consensus_distance_updates"] or 0.0  # None if it was not measured.
        logger.info(
            "epoch %.2f: %s, validation loss %.4f%s",
            record["epoch"],
            ", ".join(f"{metric.title} {metric.show(record[metric.name])}" for metric in metrics),
            math.nan if loss is None else loss,
            f", consensus distance {distance:.3g} updates" if distance else "",
        )
        # Where a schedule falls to 0, the distance stems from earlier steps that were much larger than the last one.
        highest = max(self._recent_rates, default=0.0)
        decay = self._recent_rates[-1] / highest if highest else 1.0
        if decay * distance > CONSENSUS_DISTANCE_LIMIT and self._may_warn:
            self._may_warn = False
            logger.warning(
                "warning: the workers' models are %.3g updates away from their mean, and in our experiments accuracy "
                "dropped at %g or more: compare with a short run of --algorithm allreduce, or lower --base-lr",
                distance,
                CONSENSUS_DISTANCE_LIMIT,
            )
        self._tensorboard.evaluation(record)
        if samples is not None:
            self._tensorboard.samples(samples, record["samples"])

    def checkpoint(self, record: dict[str, Any]) -> None:
        """Displays how long training paused for a checkpoint."""
        self._show_steps()
        self._tensorboard.checkpoint(record)

    def close(self, final_metrics: dict[str, Any]) -> None:
        self._show_steps()
        self._bar.close()
        # TensorBoard's hyperparameter table shows the first metrics by default, so put the important ones first.
        foremost = (self._run_metadata.headline.name, "validation_loss", "wall_seconds")
        names = sorted(
            (name for name in final_metrics if name != FORMAT_KEY), key=lambda name: name not in foremost
        )
        numbers = {
            name: final_metrics[name] for name in names if isinstance(final_metrics[name], (int, float))
        }
        self._tensorboard.close(asdict(self._settings), numbers)

    def _show_steps(self) -> None:
        for record in self._pending:
            self._bar.step(record)
            self._tensorboard.step(record)
        self._pending.clear()
