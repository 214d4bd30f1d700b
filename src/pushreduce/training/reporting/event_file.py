"""What TensorBoard reads: written so that a full disk is an error like any other, and cut when a run goes on."""

from __future__ import annotations

import time
from pathlib import Path
from typing import TYPE_CHECKING, Any

from pushreduce.settings.atomic_file import atomic_file
from pushreduce.training.reporting.append_only_file import AppendOnlyFile, OnFailure

if TYPE_CHECKING:
    from torch.utils.tensorboard import SummaryWriter

_NAME = "events.out.tfevents.{}"
_FLUSH_SECONDS = 5.0


def open_events(directory: Path, on_failure: OnFailure | None) -> SummaryWriter:
    """A writer of a new file in `directory`.

    TensorBoard's own writes in a thread that ends where the disk is full, by a traceback and with all that is still to
    come. So it only begins the file.
    """
    # Imported here as it costs a second, and only one rank of many needs it.
    from torch.utils.tensorboard import SummaryWriter

    writer = SummaryWriter(str(directory))
    assert writer.file_writer is not None
    writer.file_writer.event_writer.close()
    newest = max(directory.glob(_NAME.format("*")))
    writer.file_writer.event_writer = _EventWriter(newest, on_failure)
    return writer


class _EventWriter:
    """What a `FileWriter` needs of TensorBoard's `EventFileWriter`."""

    def __init__(self, path: Path, on_failure: OnFailure | None) -> None:
        from tensorboard.summary.writer.record_writer import RecordWriter  # type: ignore[import-untyped]

        self._file = AppendOnlyFile(path, on_failure=on_failure)
        self._records = RecordWriter(self._file)
        self._last_flush = time.monotonic()

    def add_event(self, event: Any) -> None:
        self._records.write(event.SerializeToString())
        if time.monotonic() - self._last_flush >= _FLUSH_SECONDS:
            self.flush()

    def flush(self) -> None:
        self._last_flush = time.monotonic()
        self._file.flush()

    def close(self) -> None:
        self._file.close()


def cut_events(directory: Path, samples: int) -> None:
    """Shortens the files in `directory`, whose events are in order of time, to those up to `samples`."""
    for number, path in enumerate(sorted(directory.glob(_NAME.format("*")))):
        _cut(path, samples)
        # TensorBoard reads in order of names, which are a time, a host and a process: of a host whose clock is behind,
        # or of the same second, what is shown from here on could come before what was shown.
        path.rename(directory / _NAME.format(f"{number:010d}.before-resume"))


def _cut(path: Path, samples: int) -> None:
    from tensorboard.backend.event_processing.event_file_loader import (  # type: ignore[import-untyped]
        RawEventFileLoader,
    )
    from tensorboard.compat.proto.event_pb2 import Event  # type: ignore[import-untyped]
    from tensorboard.summary.writer.record_writer import RecordWriter

    with atomic_file(path) as file:
        writer = RecordWriter(file)
        for raw in RawEventFileLoader(str(path)).Load():
            event = Event.FromString(raw)
            tags = [value.tag for value in event.summary.value]
            if event.step > samples and not all(tag.endswith("ms") for tag in tags):
                break
            # The earlier end of the run is none any more.
            if not any(tag.startswith(("_hparams_/", "summary/")) for tag in tags):
                writer.write(raw)
