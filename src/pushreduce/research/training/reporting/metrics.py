"""Writes and reads a rank's metrics file, `metrics.rankN.jsonl`.

Each line is one JSON record of a step or a checkpoint. Rank 0's file also has the figures of the whole job, which are
the pooled steps of all ranks (`pooling.py`) and the evaluations (`job_figures.py`). The first line holds the format
version and the run's metadata (`RunMetadata`), so that the file can be interpreted on its own.

`summary.py`, `tensorboard_view.py`, `view.py` and `curves.py` summarise and display the records.
"""

from __future__ import annotations

import json
import math
import time
from collections.abc import Iterator, Mapping
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO

from pushreduce.algorithms.base.spec import Quantity
from pushreduce.research.training.reporting.append_only_file import AppendOnlyFile, OnFailure
from pushreduce.research.training.reporting.migrations import migrate_records
from pushreduce.settings.atomic_file import atomic_file
from pushreduce.settings.format_version import with_format
from pushreduce.workloads.workload_spec import Metric

if TYPE_CHECKING:  # That module imports torch.
    from pushreduce.research.training.reporting.pending_losses import StepFacts

Record = dict[str, Any]

FLUSH_INTERVAL_SECONDS = 2.0

_encode = json.JSONEncoder(allow_nan=False, separators=(",", ":")).encode


@dataclass(frozen=True)
class RunMetadata:
    """Describes the values that a run records in addition to those that every run has."""

    metrics: tuple[Metric, ...]
    """The workload's metrics. The first is the headline metric, by which runs are compared."""
    shows: tuple[Quantity, ...]
    """The quantities that the algorithm reports."""
    sample_noun: str
    """The plural noun for the samples, such as "images"."""

    @property
    def headline(self) -> Metric:
        return self.metrics[0]

    def to_json(self) -> dict[str, Any]:
        return {
            "metrics": [asdict(metric) for metric in self.metrics],
            "shows": [asdict(quantity) for quantity in self.shows],
            "sample_noun": self.sample_noun,
        }

    @classmethod
    def from_json(cls, content: Mapping[str, Any]) -> RunMetadata:
        """Rebuilds the metadata from the output of `to_json`, ignoring additional entries.

        Raises:
            ValueError: `content` does not have the form that `to_json` returns.
        """
        try:
            return cls(
                metrics=tuple(Metric(**metric) for metric in content["metrics"]),
                shows=tuple(Quantity(**quantity) for quantity in content["shows"]),
                sample_noun=content["sample_noun"],
            )
        except (KeyError, TypeError) as error:
            raise ValueError(
                f"the run's metadata is invalid ({error}): check whether another version of pushreduce wrote it"
            ) from error


class MetricsRecord:
    """Appends one rank's steps, evaluations and checkpoints to its metrics file.

    Lines are buffered. They are flushed every `FLUSH_INTERVAL_SECONDS` while steps are being recorded, after every
    evaluation, and by `flush()` and `close()`.

    Args:
        path: The file, normally `RUN_DIR/metrics.rankN.jsonl`. If it is None, nothing is written.
        run_metadata: The metrics and quantities that the evaluations will contain.
        keep_until_step: The step of the checkpoint that the run resumes from, or None for a new file. Later records and
            an incomplete last line are removed atomically. A missing file starts empty, which happens when the run
            resumes with more ranks.
        on_failure: See `AppendOnlyFile`.

    Raises:
        ValueError: A new file would overwrite another run's file, or the file to resume is damaged before its last
            line.
    """

    def __init__(
        self,
        path: Path | None,
        run_metadata: RunMetadata,
        *,
        keep_until_step: int | None = None,
        on_failure: OnFailure | None = None,
    ) -> None:
        self._file: AppendOnlyFile | None = None
        header = with_format({"kind": "declared", "step": 0, **run_metadata.to_json()})
        if path is not None:
            if keep_until_step is not None:
                _keep_until(path, keep_until_step, header)
            elif path.exists() and path.stat().st_size > 0:
                raise ValueError(f"{path} holds the metrics of another run: remove it, or change --run-dir")
            self._file = AppendOnlyFile(path, on_failure=on_failure)
        self._last_flush = time.monotonic()
        # The file may exist but be empty if an earlier run was killed before it wrote anything.
        if path is not None and path.stat().st_size == 0:
            self._append(header)

    def step(self, loss: float, facts: StepFacts) -> Record:
        """Records one local step.

        Args:
            loss: The mean training loss over the step's samples.
            facts: The other fields of the record.

        Returns:
            The record as it will be read back, with None in place of NaN and infinity.
        """
        record = self._append({"kind": "step", "loss": loss, **facts})
        if time.monotonic() - self._last_flush >= FLUSH_INTERVAL_SECONDS:
            self.flush()
        return record

    def pooled(self, **fields: Any) -> Record:
        """Records the steps of all ranks in one window, and returns the record as `step` does."""
        return self._append({"kind": "pooled", **fields})

    def evaluation(self, **fields: Any) -> Record:
        """Records one evaluation, flushes the file, and returns the record as `step` does."""
        record = self._append({"kind": "evaluation", **fields})
        self.flush()
        return record

    def checkpoint(self, **fields: Any) -> Record:
        """Records that a checkpoint was started, and returns the record as `step` does.

        Its `pause_seconds` is the time to synchronise the ranks and copy the state. That includes writing the files
        unless they are written in the background.
        """
        return self._append({"kind": "checkpoint", **fields})

    def flush(self) -> None:
        """Passes all lines to the operating system. Call it before saving a checkpoint."""
        self._last_flush = time.monotonic()
        if self._file is not None:
            self._file.flush()

    def close(self) -> None:
        """Writes all lines and closes the file, or raises OSError. It is safe to call this again."""
        if self._file is not None:
            self._file.close()

    def _append(self, record: Record) -> Record:
        # JSON has no NaN and no infinity.
        record = {key: _finite(value) for key, value in record.items()}
        if self._file is not None:
            self._file.write(f"{_encode(record)}\n".encode("ascii"))
        return record


def read_records(path: Path) -> Iterator[Record]:
    """Yields the records of a file in the order of writing, as `MetricsRecord` returned them.

    An incomplete last line, which a killed run may leave, is skipped. Records of earlier releases are migrated.

    Raises:
        ValueError: A line other than the last is damaged, or a newer release wrote the file.
    """
    with path.open("rb") as file:
        yield from migrate_records(_whole_lines(file, path), path)


def read_metadata(path: Path) -> RunMetadata:
    """Returns the run's metadata from the first line of the metrics file at `path`.

    Raises:
        ValueError: The file is empty, or `read_records` rejects it.
    """
    first = next(read_records(path), None)
    if first is None:
        raise ValueError(f"{path} is empty because its run ended before it recorded anything: omit that run")
    return RunMetadata.from_json(first)


def _whole_lines(file: BinaryIO, path: Path) -> Iterator[Record]:
    for number, line in enumerate(file, start=1):
        try:
            yield _decode(line)
        except ValueError:
            if file.readline():
                raise ValueError(
                    f"line {number} of {path} is not a JSON record: remove the line, or restore the file"
                ) from None
            return


def _decode(line: bytes) -> Record:
    record = json.loads(line)
    if not isinstance(record, dict):
        raise ValueError("not a JSON object")
    if record.get("kind") == "evaluation":
        _restore_integer_keys(record)
    return record


def _restore_integer_keys(values: dict[str, Any]) -> None:
    """Converts the keys of distributions, which JSON stores as strings, back to integers at any depth."""
    for name, value in values.items():
        if isinstance(value, dict):
            if all(key.removeprefix("-").isdecimal() for key in value):
                values[name] = {int(key): count for key, count in value.items()}
            else:
                _restore_integer_keys(value)


def _keep_until(path: Path, step: int, header: Record) -> None:
    """Rewrites the file in the current format, with `header` as its first line and without the lines after `step`."""
    if not path.exists():
        return
    with atomic_file(path) as new:
        for record in read_records(path):
            if record["step"] <= step:
                kept = header if record["kind"] == "declared" else record
                new.write(f"{_encode(kept)}\n".encode("ascii"))


def _finite(value: Any) -> Any:
    if isinstance(value, float):
        return value if math.isfinite(value) else None
    if isinstance(value, list):
        return [_finite(item) for item in value]
    if isinstance(value, dict):
        return {key: _finite(item) for key, item in value.items()}
    return value
