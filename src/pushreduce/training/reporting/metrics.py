"""The record of one rank, `metrics.rankN.jsonl`: one JSON object a line, one line a step or evaluation.

The first line has the format version and what the run's algorithm and workload declare (`declared.py`), so that a
record explains itself.

Owns the file's format, its repair when a run is resumed, and reading it back. Does not interpret the numbers
(`summary.py`), show them (`tensorboard_view.py`, `progress_bar.py`) or draw them (`curves.py`).
"""

from __future__ import annotations

import json
import math
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO

from pushreduce._compat.formats.old_keys import evaluation_with_old_keys
from pushreduce._compat.formats.results import migrate_records
from pushreduce._compat.formats.version import with_format
from pushreduce.settings.atomic_file import atomic_file
from pushreduce.training.reporting.append_only_file import AppendOnlyFile, OnFailure
from pushreduce.training.reporting.run_metadata import RunMetadata

if TYPE_CHECKING:  # it imports torch
    from pushreduce.training.reporting.pending_losses import StepFacts

Record = dict[str, Any]

FLUSH_INTERVAL_SECONDS = 2.0

_encode = json.JSONEncoder(allow_nan=False, separators=(",", ":")).encode


class MetricsRecord:
    """Appends the steps and evaluations of one rank to its record.

    Lines are buffered; they reach the operating system at least every `FLUSH_INTERVAL_SECONDS` as long as
    steps are recorded, and at every evaluation, `flush()` and `close()`.

    Args:
        path: the file, normally `<run>/metrics.rank<N>.jsonl`; None: nothing is kept.
        declared: what the evaluations will hold.
        keep_until_step: None: a new file. Otherwise the run goes on from a checkpoint of that step: what an
            earlier process recorded beyond it, and a line torn by its death, is dropped first (in one
            rename); a file that is missing (more ranks than before) begins empty.
        on_failure: see `AppendOnlyFile`.

    Raises:
        ValueError: a new file was asked for and there is another run's, or the file to go on with is damaged elsewhere
            than in its last line.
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
                raise ValueError(f"{path} is another run's record: remove it, or change --run-dir")
            self._file = AppendOnlyFile(path, on_failure=on_failure)
        self._pending: list[Record] = []  # encoded many at a time: once a step it would find the caches cold
        self._last_flush = time.monotonic()
        # Perhaps there is one, of a run that was killed before it wrote anything.
        if path is not None and path.stat().st_size == 0:
            self._append(header)

    def step(self, loss: float, facts: StepFacts) -> Record:
        """Records one local step.

        Args:
            loss: mean training loss of the step's samples.
            facts: all else.

        Returns:
            The record as it reads back; NaN and infinity have become None.
        """
        record = self._append({"kind": "step", "loss": loss, **facts})
        if time.monotonic() - self._last_flush >= FLUSH_INTERVAL_SECONDS:
            self.flush()
        return record

    def evaluation(
        self,
        *,
        step: int,
        samples: int,
        epoch: float,
        wall_seconds: float,
        measured: Mapping[str, float],
        headline_by_rank: Sequence[float | None],
        consensus_distance: float,
        update_norm: float | None,
        shown: Mapping[str, Any],
    ) -> Record:
        """Records one evaluation, and flushes.

        Args:
            step, samples, epoch, wall_seconds: when, as in `StepFacts`; `wall_seconds` after the evaluation.
            measured: `validation_loss` and the workload's metrics by name, of the consensus model on the whole
                validation set; each becomes an entry of its own.
            headline_by_rank: the headline metric of each worker's own model, in rank order.
            consensus_distance: root mean square over workers of the distance to the consensus model.
            update_norm: of the workers' mean update in the step before; None: not measured. What is recorded is
                `consensus_distance_updates`, the distance in such updates.
            shown: what the algorithm declares, by name, of this rank since this process started.

        Returns:
            The record as it reads back; NaN and infinity have become None.
        """
        record = {
            "kind": "evaluation",
            "step": step,
            "samples": samples,
            "epoch": epoch,
            "wall_seconds": wall_seconds,
            **measured,
            "headline_by_rank": list(headline_by_rank),
            "consensus_distance": consensus_distance,
            "consensus_distance_updates": consensus_distance / update_norm if update_norm else None,
            "shown": dict(shown),
        }
        record = self._append(evaluation_with_old_keys(record))
        self.flush()
        return record

    def checkpoint(
        self, *, step: int, samples: int, epoch: float, wall_seconds: float, pause_seconds: float
    ) -> Record:
        """Records that a checkpoint was begun, and for how long training stood still.

        Args:
            step, samples, epoch, wall_seconds: when, as in `StepFacts`.
            pause_seconds: for agreeing, copying and, where nothing is written in the background, writing.

        Returns:
            The record as it reads back.
        """
        return self._append(
            {
                "kind": "checkpoint",
                "step": step,
                "samples": samples,
                "epoch": epoch,
                "wall_seconds": wall_seconds,
                "pause_seconds": pause_seconds,
            }
        )

    def flush(self) -> None:
        """Hands all lines to the operating system; call it before a checkpoint that a run may go on from."""
        self._last_flush = time.monotonic()
        if self._file is not None:
            self._encode_pending(self._file)
            self._file.flush()

    def close(self) -> None:
        """Writes all lines and closes; may be called again. OSError where they cannot be written."""
        if self._file is not None:
            self._encode_pending(self._file)
            self._file.close()

    def _encode_pending(self, file: AppendOnlyFile) -> None:
        file.write("".join(f"{_encode(record)}\n" for record in self._pending).encode("ascii"))
        self._pending.clear()

    def _append(self, record: Record) -> Record:
        # JSON has no NaN and no infinity.
        record = {key: _finite(value) for key, value in record.items()}
        if self._file is not None:
            self._pending.append(record)
        return record


def read_records(path: Path) -> Iterator[Record]:
    """The records of a file in the order of writing, as `MetricsRecord` returned them.

    A last line torn by the death of the run is left out. Records of earlier releases are migrated.

    Raises:
        ValueError: a line other than the last is damaged, or a newer release wrote the file.
    """
    with path.open("rb") as file:
        yield from migrate_records(_whole_lines(file, path), path)


def read_metadata(path: Path) -> RunMetadata:
    """What the run of the record at `path` declared.

    Raises:
        ValueError: the record is empty, or as in `read_records`.
    """
    first = next(read_records(path), None)
    if first is None:
        raise ValueError(
            f"{path} is empty because its run ended before it recorded anything: leave that run out"
        )
    return RunMetadata.from_json(first)


def _whole_lines(file: BinaryIO, path: Path) -> Iterator[Record]:
    unreadable: int | None = None
    for number, line in enumerate(file, start=1):
        if unreadable is not None:
            raise ValueError(
                f"{path}, line {unreadable}: not a JSON record; remove the line or restore the file"
            )
        try:
            record = _decode(line)
        except ValueError:
            unreadable = number
        else:
            yield record


def _decode(line: bytes) -> Record:
    record = json.loads(line)
    if not isinstance(record, dict):
        raise ValueError("not a JSON object")
    if record.get("kind") == "evaluation":
        _restore_integer_keys(record)
    return record


def _restore_integer_keys(values: dict[str, Any]) -> None:
    """JSON turns the keys of a distribution into strings. This turns them back, at any depth."""
    for name, value in values.items():
        if isinstance(value, dict):
            if all(key.removeprefix("-").isdecimal() for key in value):
                values[name] = {int(key): count for key, count in value.items()}
            else:
                _restore_integer_keys(value)


def _keep_until(path: Path, step: int, header: Record) -> None:
    """Rewrites the record in the current format, under `header` and without the lines after `step`."""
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
