"""Data that a full disk rejects is written later, exactly once and in order."""

from __future__ import annotations

import logging
from pathlib import Path

import pytest
from full_disk import largest_file
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

from pushreduce.research.training.reporting.append_only_file import AppendOnlyFile, disk_failure_handler
from pushreduce.research.training.reporting.tensorboard_view import open_events

LINES = [f"line {number}\n".encode() for number in range(100)]


@pytest.mark.parametrize("disk_failure", ["stop", "warn"])
def test_nothing_is_lost_torn_or_written_twice(
    disk_failure: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    path = tmp_path / "lines"
    file = AppendOnlyFile(path, on_failure=disk_failure_handler(disk_failure))
    errors = []
    for number, line in enumerate(LINES):
        file.write(line)
        with largest_file(100 if number < 50 else 1_000_000):  # The limit falls inside a line.
            try:
                file.flush()
            except OSError as error:
                errors.append(error.filename)
    assert path.read_bytes() == b"".join(LINES)
    if disk_failure == "stop":
        assert errors == [str(path)] * len(errors)
        assert len(errors) > 30
    else:
        assert not errors
        assert [
            f"{path} cannot be written (File too large)" in record.message for record in caplog.records
        ] == [True]
    file.write(b"end")
    with largest_file(100), pytest.raises(OSError, match="too large"):
        file.close()
    file.close()


def test_a_log_that_goes_to_the_file_itself_warns_once(tmp_path: Path) -> None:
    """The warning itself is logged to the file that cannot be written."""
    file = AppendOnlyFile(tmp_path / "log", on_failure=disk_failure_handler("warn"))

    class Handler(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            file.write(record.getMessage().encode() + b"\n")
            file.flush()

    logger, handler = logging.getLogger("pushreduce"), Handler()
    logger.addHandler(handler)
    try:
        with largest_file(0):
            logger.warning("first")
            logger.warning("second")
        logger.warning("third")
    finally:
        logger.removeHandler(handler)
    first, warning, second, third = (tmp_path / "log").read_text().splitlines()
    assert (first, second, third) == ("first", "second", "third")
    assert "cannot be written" in warning


def test_tensorboard_has_what_was_shown_while_the_disk_was_full(tmp_path: Path) -> None:
    writer = open_events(tmp_path, disk_failure_handler("warn"))
    for step in range(100):
        writer.add_scalar("loss", step, step)
        with largest_file(500 if step < 50 else 1_000_000):
            writer.flush()
    writer.close()
    events = EventAccumulator(str(tmp_path), size_guidance={"scalars": 0}).Reload()
    assert [point.value for point in events.Scalars("loss")] == list(range(100))
