"""The live output of a run on rank 0: the progress bar, the evaluation lines and TensorBoard.

In a log file, occasional lines take the place of the bar. The values come from the records of `metrics.py`.
"""

from __future__ import annotations

import logging
import math
import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import asdict
from typing import Any, TextIO

from tqdm import tqdm

from pushreduce import algorithms
from pushreduce.research.training.reporting.append_only_file import OnFailure
from pushreduce.research.training.reporting.comparison import settings_that_apply
from pushreduce.research.training.reporting.host_shares import HostShare, describe_hosts, have_changed
from pushreduce.research.training.reporting.metrics import Record, RunMetadata, read_records
from pushreduce.research.training.reporting.summary import update_norm
from pushreduce.research.training.reporting.tensorboard_view import TensorBoardView
from pushreduce.research.training.run_directory import RunDirectory
from pushreduce.research.training.settings.run import Settings
from pushreduce.settings.format_version import FORMAT_KEY
from pushreduce.workloads.interface import Samples

logger = logging.getLogger(__name__)

CONSENSUS_DISTANCE_LIMIT = 4.0
"""The consensus distance, in updates, above which a run warns. It is a rule of thumb."""

_LINE_FORMAT = "{percentage:3.0f}% {n_fmt}/{total_fmt}{unit} [{elapsed}<{remaining}, {rate_fmt}{postfix}]"
# Values are smoothed over about this many steps. A single batch or wait then does not make the display jump, and even a
# short run forgets its first steps.
_SMOOTHING_STEPS = 20


class RunView:
    """Passes the job's records to the progress bar and to TensorBoard."""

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
        self._run_metadata = run_metadata
        self.host_labels: Sequence[str] = ()
        """The hosts' names, if they come and go. The records have only their numbers."""
        self._listed_hosts: Sequence[HostShare] = ()
        self.follow(settings)
        self._largest_update = 0.0
        if resumed_from_samples and run_directory.metrics(0).exists():
            self._largest_update = max(map(update_norm, read_records(run_directory.metrics(0))), default=0.0)
        self._bar = ProgressBar(num_samples, run_metadata, initial_samples=resumed_from_samples)
        self.tensorboard = TensorBoardView(
            run_directory.tensorboard,
            run_metadata,
            purge_step=resumed_from_samples if settings.resume else None,
            on_failure=on_failure,
        )

    def follow(self, settings: Settings) -> None:
        """Takes the settings of the algorithm that runs from now on."""
        self._settings = settings
        self._has_outer_step = algorithms.spec(settings.algorithm).has_outer_step(settings.of_algorithm)
        # The workers that follow an only worker are always behind it.
        has_only_worker = getattr(settings.of_algorithm, "only_worker", None) is not None
        self._may_warn = not (self._has_outer_step or has_only_worker)

    def step(self, record: dict[str, Any]) -> None:
        """Moves the progress bar to a step of rank 0."""
        self._bar.step(record)

    def pooled(self, record: dict[str, Any]) -> None:
        """Adds steps of all ranks. The progress bar and TensorBoard each decide when to display them."""
        self._bar.pooled(record)
        self.tensorboard.pooled(record)

    def evaluation(self, record: dict[str, Any], samples: Samples | None) -> None:
        """Displays an evaluation and a few samples with the consensus model's predictions."""
        self._bar.evaluation(record)
        metrics = self._run_metadata.metrics
        loss = record["validation_loss"]
        distance = record["consensus_distance_updates"] or 0.0  # None if it was not measured.
        # An outer step moves the consensus model away from the workers, even if they agree.
        is_telling = distance and not self._has_outer_step
        logger.info(
            "epoch %.2f: %s, validation loss %.4f%s",
            record["epoch"],
            ", ".join(f"{metric.title} {metric.show(record[metric.name])}" for metric in metrics),
            math.nan if loss is None else loss,
            f", consensus distance {distance:.3g} updates" if is_telling else "",
        )
        hosts = record.get("hosts", ())
        if have_changed(self._listed_hosts, hosts):
            self._list_hosts(hosts)
        # The limit suits the start of training. Once the model fits its data, the mean update shrinks faster than
        # the distance, so their ratio grows although the workers come closer.
        self._largest_update = max(self._largest_update, update_norm(record))
        is_far = distance and record["consensus_distance"] > CONSENSUS_DISTANCE_LIMIT * self._largest_update
        if is_far and self._may_warn:
            self._may_warn = False
            logger.warning(
                "warning: the workers' models are %.3g updates away from their mean, and %g or more may cost "
                "accuracy: compare with a short run of --algorithm allreduce, or lower %s",
                distance,
                CONSENSUS_DISTANCE_LIMIT,
                self._settings.optimizer.rate_option,
            )
        self.tensorboard.evaluation(record)
        if samples is not None:
            self.tensorboard.samples(samples, record["samples"])

    def hosts(self, hosts: Sequence[HostShare], samples: int, *, on_terminal: bool) -> None:
        """Displays the hosts between two evaluations."""
        self.tensorboard.hosts(hosts, samples)
        if on_terminal:
            self._list_hosts(hosts)

    def _list_hosts(self, hosts: Sequence[HostShare]) -> None:
        self._listed_hosts = hosts
        for line in describe_hosts(hosts, self._run_metadata.sample_noun, self.host_labels):
            logger.info("%s", line)

    def close(self, final_metrics: dict[str, Any]) -> None:
        self._bar.close()
        tree = asdict(self._settings)
        applying = settings_that_apply(tree)
        hparams: dict[str, Any] = {}
        for key, entry in tree.items():
            prefix, section = (f"{key}.", entry) if isinstance(entry, dict) else ("", {key: entry})
            hparams |= {
                prefix + name: value for name, value in section.items() if applying.get(name) is not None
            }
        if (rate := final_metrics.get("peak_learning_rate")) is not None:
            # TensorBoard opens with only five columns, in the order of their names, where capitals come first.
            hparams["Peak learning rate"] = rate
        numbers = {
            name: value
            for name, value in final_metrics.items()
            if isinstance(value, int | float) and name != FORMAT_KEY
        }
        self.tensorboard.close(hparams, numbers)


class _Smoothed:
    """A running mean that becomes an exponential moving average after the first `_SMOOTHING_STEPS` steps."""

    def __init__(self) -> None:
        self.value = 0.0
        self.num_steps = 0.0

    def add(self, value: float, num_steps: float) -> None:
        """Adds the mean value of some steps."""
        self.num_steps += num_steps
        self.value += (value - self.value) * min(num_steps / min(self.num_steps, _SMOOTHING_STEPS), 1.0)


class ProgressBar:
    """Shows the global sample count, the time left, the loss, the headline metric and the share of time blocked.

    Args:
        total_samples: The global sample count at which the run ends.
        run_metadata: Provides the noun for samples and the headline metric.
        initial_samples: The global sample count at which a resumed run starts.
        stream: The output stream, which defaults to standard error.
        now: A clock in seconds, used to space the lines and to estimate the time left.
    """

    def __init__(
        self,
        total_samples: int,
        run_metadata: RunMetadata,
        *,
        initial_samples: int = 0,
        stream: TextIO | None = None,
        now: Callable[[], float] = time.monotonic,
    ) -> None:
        self._total = total_samples
        self._initial = initial_samples
        self._samples = initial_samples
        self._stream = stream or sys.stderr
        self._now = now
        self._begun = self._shown = now()
        self._shown_samples = initial_samples
        self._loss = _Smoothed()
        # A mean of the steps' own shares would understate rare long waits, so both times are smoothed.
        self._step_seconds = _Smoothed()
        self._blocked_seconds = _Smoothed()
        self._headline: float | None = None
        self._run_metadata = run_metadata
        self._unit = f" {run_metadata.sample_noun}"
        self._bar: tqdm | None = None
        if self._stream.isatty():
            self._bar = tqdm(
                total=total_samples,
                initial=initial_samples,
                unit=self._unit,
                unit_scale=True,
                dynamic_ncols=True,
                file=self._stream,
            )

    def step(self, record: Record) -> None:
        """Takes the sample count from a step, and refreshes the display if that is due."""
        self._samples = min(record["samples"], self._total)
        if record.get("follows_gap"):
            self._count_rate_from_here()
        if self._due():
            self._show()

    def pooled(self, record: Record) -> None:
        """Takes the loss and the waiting of all ranks, for the next refresh."""
        if num_steps := record["num_steps"]:
            self._step_seconds.add(record["seconds"] / num_steps, num_steps)
            self._blocked_seconds.add(record["blocked_seconds"] / num_steps, num_steps)
        if record["loss"] is not None:
            self._loss.add(record["loss"], num_steps)

    def evaluation(self, record: Record) -> None:
        """Takes the headline metric and the exact sample count from an evaluation, for the next refresh."""
        self._samples = min(max(record["samples"], self._samples), self._total)
        self._headline = record[self._run_metadata.headline.name]

    def close(self) -> None:
        """Shows the final state and leaves the cursor on a new line."""
        self._show()
        if self._bar is not None:
            self._bar.close()

    def _count_rate_from_here(self) -> None:
        self._initial = self._shown_samples = self._samples
        self._begun = self._shown = self._now()
        if self._bar is not None:
            self._bar.reset()
            self._bar.initial = self._bar.n = self._bar.last_print_n = self._initial

    def _due(self) -> bool:
        waited = self._now() - self._shown
        if self._bar is not None:
            return waited >= 0.2
        # A short run prints a line every 5 %. A longer one prints a line every 10 s, up to a hundred lines. A very long
        # one prints a line every ten minutes to show that it is alive.
        share = (self._samples - self._shown_samples) / max(1, self._total)
        return (waited >= 2 and share >= 0.05) or (waited >= 10 and share >= 0.01) or waited >= 600

    def _show(self) -> None:
        if self._samples < self._initial:  # The count has been corrected, or steps have been dropped.
            self._count_rate_from_here()
        self._shown = self._now()
        self._shown_samples = self._samples
        if self._bar is not None:
            self._bar.set_postfix_str(self._postfix(), refresh=False)
            # An asynchronous run may correct its sample count downwards, so the bar can move back slightly.
            self._bar.n = self._samples
            self._bar.refresh()
            return
        line = tqdm.format_meter(
            self._samples,
            self._total,
            self._shown - self._begun,
            initial=self._initial,
            unit=self._unit,
            unit_scale=True,
            postfix=self._postfix(),
            bar_format=_LINE_FORMAT,
        )
        # Write the line in one call, because launchers prefix every piece of output with the rank.
        self._stream.write(line + "\n")
        self._stream.flush()

    def _postfix(self) -> str:
        parts = []
        if self._loss.num_steps > 0:
            parts.append(f"loss {self._loss.value:.3g}")
        if self._headline is not None:
            headline = self._run_metadata.headline
            parts.append(f"{headline.title} {headline.show(self._headline)}")
        seconds = self._step_seconds.value
        blocked_share = self._blocked_seconds.value / seconds if seconds else 0.0
        parts.append(f"blocked {100 * blocked_share:.0f} %")
        return ", ".join(parts)
