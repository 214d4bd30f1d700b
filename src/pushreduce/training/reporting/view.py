"""What rank 0 shows while a run goes on: a progress bar and TensorBoard. The record proper is `metrics.py`."""

from __future__ import annotations

import logging
import math
from dataclasses import asdict
from typing import Any

from pushreduce._compat.formats.version import FORMAT_KEY
from pushreduce.training.reporting.append_only_file import OnFailure
from pushreduce.training.reporting.progress_bar import ProgressBar
from pushreduce.training.reporting.run_metadata import RunMetadata
from pushreduce.training.reporting.tensorboard_view import TensorBoardView
from pushreduce.training.run_directory import RunDirectory
from pushreduce.training.settings.run import Settings
from pushreduce.workloads.interface import Samples

logger = logging.getLogger(__name__)

FAR_APART = 4.0
"""Updates of the mean model that workers may be from it; evidence: experiments/consensus_distance."""
_INTERVAL_SECONDS = 0.1  # between looks at the steps: code that runs once a step finds the caches cold


class RunView:
    """Progress bar and TensorBoard of a run, fed with the records of rank 0."""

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
        self._unseen: list[dict[str, Any]] = []
        self._has_warned = False
        self._bar = ProgressBar(num_samples, run_metadata, initial_samples=resumed_from_samples)
        self._tensorboard = TensorBoardView(
            run_directory.tensorboard,
            run_metadata,
            purge_step=resumed_from_samples if settings.resume else None,
            on_failure=on_failure,
        )

    def step(self, record: dict[str, Any]) -> None:
        """Takes note of a step; shows it if it is time to."""
        self._unseen.append(record)
        if record["wall_seconds"] - self._unseen[0]["wall_seconds"] >= _INTERVAL_SECONDS:
            self._show_steps()

    def evaluation(self, record: dict[str, Any], samples: Samples | None) -> None:
        """Shows an evaluation, and some samples as the consensus model sees them."""
        self._show_steps()
        self._bar.evaluation(record)
        metrics, loss = self._run_metadata.metrics, record["validation_loss"]
        updates_apart = record["consensus_distance_updates"] or 0.0  # none, or not measured
        logger.info(
            "epoch %.2f: %s, validation loss %.4f%s",
            record["epoch"],
            ", ".join(f"{metric.title} {metric.show(record[metric.name])}" for metric in metrics),
            math.nan if loss is None else loss,
            f", workers apart by {updates_apart:.3g} updates" if updates_apart else "",
        )
        if updates_apart > FAR_APART and not self._has_warned:
            self._has_warned = True
            logger.warning(
                "warning: the workers' models are %.3g updates from their mean; in the experiments accuracy suffered "
                "from %g on: compare a short run with --algorithm allreduce, or lower --base-lr",
                updates_apart,
                FAR_APART,
            )
        self._tensorboard.evaluation(record)
        if samples is not None:
            self._tensorboard.samples(samples, record["samples"])

    def checkpoint(self, record: dict[str, Any]) -> None:
        """Shows the pause that a checkpoint took."""
        self._show_steps()
        self._tensorboard.checkpoint(record)

    def close(self, final_metrics: dict[str, Any]) -> None:
        self._show_steps()
        self._bar.close()
        # TensorBoard's table begins with the first of them.
        foremost = (self._run_metadata.headline.name, "validation_loss", "wall_seconds")
        names = sorted(
            (name for name in final_metrics if name != FORMAT_KEY), key=lambda name: name not in foremost
        )
        numbers = {
            name: final_metrics[name] for name in names if isinstance(final_metrics[name], (int, float))
        }
        self._tensorboard.close(asdict(self._settings), numbers)

    def _show_steps(self) -> None:
        for record in self._unseen:
            self._bar.step(record)
            self._tensorboard.step(record)
        self._unseen.clear()
