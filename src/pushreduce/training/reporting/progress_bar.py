"""Displays a run's progress on rank 0, as a bar on a terminal and as occasional lines in a log file.

The values come from the records of `metrics.py`.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from typing import TextIO

from tqdm import tqdm

from pushreduce.training.reporting.metrics import Record
from pushreduce.training.reporting.run_metadata import RunMetadata
from pushreduce.training.reporting.summary import PHASES

_PARTS = tuple(f"{phase}_seconds" for phase in PHASES)
_LINE_FORMAT = "{percentage:3.0f}% {n_fmt}/{total_fmt}{unit} [{elapsed}<{remaining}, {rate_fmt}{postfix}]"
# Values are smoothed over about this many steps. A single batch or wait then does not make the display jump, and even a
# short run forgets its first steps.
_SMOOTHING_STEPS = 20


class _Smoothed:
    """A running mean that becomes an exponential moving average after the first `_SMOOTHING_STEPS` values."""

    def __init__(self) -> None:
        self.value, self.num_values = 0.0, 0

    def add(self, value: float) -> None:
        self.num_values += 1
        self.value += (value - self.value) / min(self.num_values, _SMOOTHING_STEPS)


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
        self._total, self._initial, self._samples = total_samples, initial_samples, initial_samples
        self._stream = stream or sys.stderr
        self._now = now
        self._begun = self._shown = now()
        self._shown_samples = initial_samples
        self._loss, self._blocked_share = _Smoothed(), _Smoothed()
        self._headline: float | None = None
        self._run_metadata, self._unit = run_metadata, f" {run_metadata.sample_noun}"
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
        """Adds a step, and refreshes the display if that is due."""
        self._samples = min(record["samples"], self._total)
        seconds = sum(record[part] for part in _PARTS)
        self._blocked_share.add(record["blocked_seconds"] / seconds if seconds else 0.0)
        if record["loss"] is not None:
            self._loss.add(record["loss"])
        if self._due():
            self._show()

    def evaluation(self, record: Record) -> None:
        """Takes the exact sample count and the headline metric from an evaluation, for the next refresh."""
        self._samples = min(record["samples"], self._total)
        self._headline = record[self._run_metadata.headline.name]

    def close(self) -> None:
        """Shows the final state and leaves the cursor on a new line."""
        self._show()
        if self._bar is not None:
            self._bar.close()

    def _due(self) -> bool:
        waited = self._now() - self._shown
        if self._bar is not None:
            return waited >= 0.2
        # A short run prints a line every 5 %. A longer one prints a line every 10 s, up to a hundred lines. A very long
        # one prints a line every ten minutes to show that it is alive.
        share = (self._samples - self._shown_samples) / max(1, self._total)
        return (waited >= 2 and share >= 0.05) or (waited >= 10 and share >= 0.01) or waited >= 600

    def _show(self) -> None:
        self._shown, self._shown_samples = self._now(), self._samples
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
        if self._loss.num_values > 0:
            parts.append(f"loss {self._loss.value:.3g}")
        if self._headline is not None:
            headline = self._run_metadata.headline
            parts.append(f"{headline.title} {headline.show(self._headline)}")
        parts.append(f"blocked {100 * self._blocked_share.value:.0f} %")
        return ", ".join(parts)
