"""Writes a run's TensorBoard charts on rank 0. View them with `tensorboard --logdir RUN_DIR`.

This module defines the tags, the chart layout and how often points are written. All values come from the records of
`metrics.py`, which remain the authoritative data. A full disk is an ordinary error, and the event files are truncated
when a run resumes.

The horizontal axis is the global sample count, except for tags that end in "by epoch" or "by wall-clock ms". That
clock counts only the training time.
"""

from __future__ import annotations

import html
import math
import re
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path
from statistics import fmean
from typing import TYPE_CHECKING, Any

import numpy as np

from pushreduce.algorithms.base.spec import Quantity
from pushreduce.research.training.reporting.append_only_file import AppendOnlyFile, OnFailure
from pushreduce.research.training.reporting.host_shares import STATES, HostShare
from pushreduce.research.training.reporting.metrics import Record, RunMetadata
from pushreduce.research.training.reporting.pooling import PHASES, merged
from pushreduce.settings.atomic_file import atomic_file
from pushreduce.workloads.interface import Samples, TextSamples

if TYPE_CHECKING:
    from matplotlib.figure import Figure
    from torch.utils.tensorboard import SummaryWriter

# TensorBoard sorts groups (the part before the slash) by name and opens the first two, which are evaluation and loss.
# It truncates titles after about thirty characters, and its Custom Scalars page draws nothing for a tag with
# parentheses.
_TRAINING_LOSS = "loss/training"
_VALIDATION_LOSS = "loss/validation"
_TRAINING_ERROR = "training/error %"
_CONSENSUS_TRAINING_LOSS = "training/consensus loss"
_BY_EPOCH = "epoch"
_BY_TIME = "wall-clock ms"
_DISTANCE = "workers/L2 distance to consensus"
_DISTANCE_IN_UPDATES = "workers/consensus distance, in updates"
_TRAFFIC = "speed/MB sent by a worker per step"
_LEARNING_RATE = "optimizer/learning rate"
_ITERATION = "speed/iteration, ms"
_PHASE = "speed/iteration: {}, ms"
_CHECKPOINT = "speed/pause for a checkpoint, ms"

_NAME = "events.out.tfevents.{}"
_FLUSH_SECONDS = 5.0
_EPOCH_TOLERANCE = 0.2
"""A point counts for an epoch whose end it precedes by this much, because asynchronous workers estimate the count."""
_MAX_CHARTED = 8
"""With more ranks or hosts than this, only statistics over all of them get charts."""


class _Tags:
    """The tags that depend on the run's workload and algorithm."""

    def __init__(self, run_metadata: RunMetadata) -> None:
        noun = run_metadata.sample_noun
        headline = run_metadata.headline
        self.metrics = {metric.name: f"evaluation/{metric.label}" for metric in run_metadata.metrics}
        self.headline_of_rank = f"workers/{headline.label} of rank {{:03d}}"
        self.headline_of_ranks = f"workers/{headline.label}, mean of ranks"
        self.throughput = f"speed/{noun} per second, all ranks"
        self.shown = {quantity.name: f"workers/{quantity.title}" for quantity in run_metadata.shows}

    def layout(self, run_metadata: RunMetadata) -> dict[str, Any]:
        """Returns the layout of the Custom Scalars page. Its tags are regular expressions that match a prefix."""
        noun = run_metadata.sample_noun
        headline = run_metadata.headline
        shown = {
            f"{quantity.title.capitalize()}, {quantity.axis}": self.shown[quantity.name]
            for quantity in run_metadata.shows
        }
        by_axis = {
            f"By {axis}": {
                **{
                    f"{metric.axis} of the consensus model": f"{self.metrics[metric.name]}, by {axis}"
                    for metric in run_metadata.metrics
                },
                "Training and validation loss": f"loss/.*, by {axis}",
            }
            for axis in (noun, _BY_EPOCH, _BY_TIME)
        }
        sections = {
            **by_axis,
            "Speed": {
                "Time per iteration and per phase, ms": "speed/iteration.*",
                f"{noun.capitalize()} per second, all ranks": self.throughput,
                "Megabytes that a worker sends in a step": _TRAFFIC,
                "Training pause per checkpoint, ms": _CHECKPOINT,
            },
            "Agreement between workers": {
                f"{headline.axis} of each rank's own model": f"workers/{headline.label}(, mean)? of rank.*",
                "Consensus distance (L2 distance of the workers to their mean)": _DISTANCE,
                "Consensus distance, in updates of the consensus model": _DISTANCE_IN_UPDATES,
                **shown,
            },
            "Optimizer": {"Learning rate": _LEARNING_RATE},
        }
        return {
            section: {title: ["Multiline", [tag]] for title, tag in charts.items()}
            for section, charts in sections.items()
        }


# TensorBoard displays a thousand points per curve. The interval between points starts at 0.2 s and grows to 1/2000 of
# the elapsed time, which gives about ten thousand points in a day.
_MIN_INTERVAL_SECONDS = 0.2
_INTERVAL_SHARE = 1 / 2000


class TensorBoardView:
    """Writes the event file of a run.

    Args:
        directory: The directory for event files, `RUN_DIR/tensorboard`.
        run_metadata: The metrics and quantities that the workload and the algorithm declare.
        purge_step: The global sample count at which the run resumes, or None for a new run. Existing events after that
            count are removed.
        on_failure: See `AppendOnlyFile`.
    """

    def __init__(
        self,
        directory: Path,
        run_metadata: RunMetadata,
        *,
        purge_step: int | None,
        on_failure: OnFailure | None = None,
    ) -> None:
        if purge_step is not None:
            # SummaryWriter's own purge_step assumes a single axis, so it would cut the wall-clock tags at a sample
            # count.
            cut_events(directory, purge_step)
        self._writer = open_events(directory, on_failure)
        self._run_metadata = run_metadata
        self._tags = _Tags(run_metadata)
        self._writer.add_custom_scalars(self._tags.layout(run_metadata))
        self._samples = 0
        self._pending: list[Record] = []
        self._of_epoch: list[Record] = []
        self._evaluated_epoch = 0
        self._last_counts: dict[str, Counter[int]] = {}

    def pooled(self, record: Record) -> None:
        """Adds steps of all ranks. Each point in a chart is the mean of the steps since the previous point."""
        self._pending.append(record)
        waited = sum(each["seconds"] for each in self._pending)
        if not self._samples or waited >= max(
            _MIN_INTERVAL_SECONDS, _INTERVAL_SHARE * record["wall_seconds"]
        ):
            self._show_steps()
        if self._of_epoch and math.ceil(record["epoch"]) > math.ceil(self._of_epoch[0]["epoch"]):
            self._show_epoch()
        self._of_epoch = [merged([*self._of_epoch, record])]

    def _show_epoch(self) -> None:
        """Writes the training loss of the epoch that has ended, if it was nearly whole."""
        steps = self._of_epoch.pop()
        epoch = math.ceil(steps["epoch"])
        if steps["epoch"] >= epoch - _EPOCH_TOLERANCE:
            self._add_by(_BY_EPOCH, {_TRAINING_LOSS: steps["loss"]}, epoch)

    def evaluation(self, record: Record) -> None:
        """Writes the results of an evaluation."""
        self._show_steps()
        samples = record["samples"]
        tags = self._tags
        by_rank = record["headline_by_rank"]
        measured = [value for value in by_rank if value is not None]
        curves = {
            _VALIDATION_LOSS: record["validation_loss"],
            **{tag: record[name] for name, tag in tags.metrics.items()},
            _TRAINING_ERROR: record.get("training_error_percent"),
            _CONSENSUS_TRAINING_LOSS: record.get("consensus_training_loss"),
        }
        self._add_by(self._run_metadata.sample_noun, curves, samples)
        self._add_by(_BY_TIME, curves, _milliseconds(record))
        # TensorBoard's axis has only whole numbers.
        epoch = round(record["epoch"])
        if epoch > self._evaluated_epoch and record["epoch"] >= epoch - _EPOCH_TOLERANCE:
            self._evaluated_epoch = epoch
            self._add_by(_BY_EPOCH, curves, epoch)
        self._add(
            {
                _DISTANCE: record["consensus_distance"],
                _DISTANCE_IN_UPDATES: record["consensus_distance_updates"],
                tags.headline_of_ranks: fmean(measured) if len(measured) > 1 else None,
            },
            samples,
        )
        self._add_of_each(
            {tags.headline_of_rank.format(rank): value for rank, value in enumerate(by_rank)}, samples
        )
        self.hosts(record.get("hosts", ()), samples)
        for quantity in self._run_metadata.shows:
            self._show_quantity(quantity, record["shown"][quantity.name], samples)

    def hosts(self, hosts: Sequence[HostShare], samples: int) -> None:
        """Writes each host's speed, share of the work, waiting and state."""
        figures = {
            f"{self._run_metadata.sample_noun} per second": [host["samples_per_second"] for host in hosts],
            "percent of the work": [100 * host["share_of_samples"] for host in hosts],
            "percent of the time blocked": [100 * host["blocked_share"] for host in hosts],
        }
        if any("state" in host for host in hosts):
            figures["state, 0 lost to 3 training"] = [STATES.index(host["state"]) for host in hosts]
        for title, values in figures.items():
            by_host = {
                f"per host/{title}, host {host['host']}": value
                for host, value in zip(hosts, values, strict=True)
            }
            self._add_of_each(by_host, samples)
            if len(hosts) > _MAX_CHARTED:
                self._add(
                    {f"per host/lowest {title}": min(values), f"per host/highest {title}": max(values)},
                    samples,
                )

    def checkpoint(self, record: Record) -> None:
        """Writes how long training paused for a checkpoint."""
        self._add({_CHECKPOINT: 1000 * record["pause_seconds"]}, record["samples"])

    def _show_quantity(self, quantity: Quantity, value: Any, samples: int) -> None:
        tag = self._tags.shown[quantity.name]
        match quantity.kind:
            case "distribution":
                counts: Counter[int] = Counter(value)
                if new := counts - self._last_counts.get(tag, Counter()):
                    self._add_histogram(tag, new, samples)
                    self._add({f"{tag}, mean": fmean(list(new), list(new.values()))}, samples)
                self._last_counts[tag] = counts
            case "counter":
                self._add({tag: value or None}, samples)  # A counter that stays at 0 gets no chart.
            case "gauge":
                self._add({tag: value}, samples)

    def figure(self, tag: str, figure: Figure, step: int) -> None:
        """Writes a figure as an image."""
        self._writer.add_figure(tag, figure, step, close=False)

    def samples(self, samples: Samples, step: int) -> None:
        """Writes samples with the model's predictions, as a captioned grid for images and as a table for text.

        Args:
            samples: The samples. Images may have any value range, because each is rescaled to the full range.
            step: The global sample count so far.
        """
        tag = f"samples/{samples.title}"
        if isinstance(samples, TextSamples):
            self._writer.add_text(tag, _markdown_table(samples.headings, samples.rows), step)
            return
        grid = _draw_grid(samples.images.detach().float().cpu().numpy(), samples.captions)
        self._writer.add_image(tag, grid, step, dataformats="HWC")

    def close(self, hparams: Mapping[str, Any], final_metrics: Mapping[str, float | None]) -> None:
        """Writes the hyperparameters and the final metrics to the same TensorBoard run, and closes the file.

        Args:
            hparams: The settings by name.
            final_metrics: The values by name. Values that are None are omitted.
        """
        from torch.utils.tensorboard.summary import hparams as hparam_summaries

        self._show_steps()
        if self._of_epoch:
            self._show_epoch()
        metrics = {f"summary/{name}": value for name, value in final_metrics.items() if value is not None}
        # SummaryWriter.add_hparams would create a separate run in a subdirectory.
        assert self._writer.file_writer is not None
        plain = {
            name: value if isinstance(value, int | float) else str(value) for name, value in hparams.items()
        }
        # Without an experiment's summary, TensorBoard takes the columns of all runs, and first those that differ.
        _, *of_session = hparam_summaries(plain, metrics)
        for summary in of_session:
            self._writer.file_writer.add_summary(summary)
        self._add(metrics, self._samples)
        self._writer.close()

    def _show_steps(self) -> None:
        if not self._pending:
            return
        steps = merged(self._pending)
        samples = steps["samples"]
        values = {_LEARNING_RATE: steps["learning_rate"]}
        if num_steps := steps["num_steps"]:
            values[_ITERATION] = 1000 * steps["seconds"] / num_steps
            values[_TRAFFIC] = steps["bytes_on_wire"] / 1e6 / num_steps
            for phase in PHASES:
                values[_PHASE.format(phase.replace("_", " "))] = 1000 * steps[f"{phase}_seconds"] / num_steps
        # With --join, the count includes the other hosts' samples, and may jump or be corrected downwards.
        has_gap = not self._samples or any(record.get("follows_gap") for record in self._pending)
        if steps["seconds"] > 0 and not has_gap:
            values[self._tags.throughput] = max(0.0, (samples - self._samples) / steps["seconds"])
        self._add(values, samples)
        self._add_by(self._run_metadata.sample_noun, {_TRAINING_LOSS: steps["loss"]}, samples)
        self._add_by(_BY_TIME, {_TRAINING_LOSS: steps["loss"]}, _milliseconds(steps))
        self._samples = samples
        self._pending.clear()

    def _add_by(self, axis: str, values: Mapping[str, float | None], step: int) -> None:
        self._add({f"{tag}, by {axis}": value for tag, value in values.items()}, step)

    def _add(self, values: Mapping[str, float | None], step: int) -> None:
        for tag, value in values.items():
            if value is not None:
                self._writer.add_scalar(tag, value, step)

    def _add_of_each(self, values: Mapping[str, float | None], step: int) -> None:
        """Writes one value of each rank or host. If there are many, scripts can read them, but they get no charts."""
        from tensorboard.compat.proto import summary_pb2  # type: ignore[import-untyped]

        if len(values) <= _MAX_CHARTED:
            self._add(values, step)
            return
        # TensorBoard shows only the data of plugins that it knows.
        metadata = {"plugin_data": {"plugin_name": "pushreduce"}, "data_class": summary_pb2.DATA_CLASS_SCALAR}
        entries = [
            {"tag": tag, "simple_value": value, "metadata": metadata}
            for tag, value in values.items()
            if value is not None
        ]
        assert self._writer.file_writer is not None
        self._writer.file_writer.add_summary(summary_pb2.Summary(value=entries), step)

    def _add_histogram(self, tag: str, counts: Counter[int], step: int) -> None:
        steps = range(min(counts), max(counts) + 1)
        self._writer.add_histogram_raw(
            tag,
            min=min(counts),
            max=max(counts),
            num=counts.total(),
            sum=sum(k * n for k, n in counts.items()),
            sum_squares=sum(k * k * n for k, n in counts.items()),
            bucket_limits=[k + 0.5 for k in steps],
            bucket_counts=[counts[k] for k in steps],
            global_step=step,
        )


def _markdown_table(headings: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    """Returns a Markdown table that displays each cell literally, with runs of white space collapsed to one space."""
    lines = [[_escape(cell) for cell in row] for row in (headings, *rows)]
    lines.insert(1, ["---"] * len(headings))
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


def _escape(text: str) -> str:
    return re.sub(r"([\\`*_{}\[\]()#+\-.!|])", r"\\\1", html.escape(" ".join(text.split()), quote=False))


def _milliseconds(record: Record) -> int:
    return round(1000 * record["wall_seconds"])


def _draw_grid(images: np.ndarray, captions: Sequence[str]) -> np.ndarray:
    """Returns the grid as uint8 [height, width, 3]. PIL draws it in milliseconds, where matplotlib takes a second."""
    import matplotlib
    from PIL import Image, ImageDraw, ImageFont

    assert len(images) == len(captions), "each image needs one caption"
    side = 144
    text_height = 32
    gap = 14
    font = ImageFont.truetype(Path(matplotlib.get_data_path(), "fonts/ttf/DejaVuSans.ttf"), size=28)
    # TensorBoard displays the grid at less than half its size, so use the largest font that fits the longest caption.
    longest = max(map(font.getlength, captions), default=0.0)
    font = font.font_variant(size=28 * min(1.0, side / max(longest, 1.0)))
    num_columns = min(4, max(1, len(images)))
    num_rows = -(-len(images) // num_columns)
    size = (num_columns * (side + gap) + gap, num_rows * (side + text_height + gap) + gap)
    grid = Image.new("RGB", size, "white")
    draw = ImageDraw.Draw(grid)
    for index, (image, caption) in enumerate(zip(images, captions, strict=True)):
        row, column = divmod(index, num_columns)
        left = gap + column * (side + gap)
        top = gap + row * (side + text_height + gap)
        darkest = image.min()
        lightest = image.max()
        grey = (image - darkest) / max(lightest - darkest, 1e-12)
        pixels = np.broadcast_to((255 * grey).astype(np.uint8).transpose(1, 2, 0), (*image.shape[1:], 3))
        scaled = Image.fromarray(np.ascontiguousarray(pixels)).resize((side, side), Image.Resampling.NEAREST)
        grid.paste(scaled, (left, top + text_height))
        draw.text((left + side / 2, top + text_height / 2), caption, fill="black", font=font, anchor="mm")
    return np.asarray(grid)


def open_events(directory: Path, on_failure: OnFailure | None) -> SummaryWriter:
    """Returns a `SummaryWriter` for a new event file in `directory`.

    TensorBoard's own writer uses a thread that dies with a traceback if the disk is full, which loses all later events.
    It is therefore used only to start the file, and an `AppendOnlyFile` writes the events.
    """
    # The import takes a second, and only rank 0 needs it.
    from torch.utils.tensorboard import SummaryWriter

    writer = SummaryWriter(str(directory))
    assert writer.file_writer is not None
    writer.file_writer.event_writer.close()
    newest = max(directory.glob(_NAME.format("*")))
    writer.file_writer.event_writer = _EventWriter(newest, on_failure)
    return writer


class _EventWriter(AppendOnlyFile):
    """A replacement for TensorBoard's `EventFileWriter` with the methods that `FileWriter` calls."""

    def __init__(self, path: Path, on_failure: OnFailure | None) -> None:
        from tensorboard.summary.writer.record_writer import RecordWriter  # type: ignore[import-untyped]

        super().__init__(path, on_failure=on_failure)
        self._records = RecordWriter(self)
        self._last_flush = time.monotonic()

    def add_event(self, event: Any) -> None:
        self._records.write(event.SerializeToString())
        if time.monotonic() - self._last_flush >= _FLUSH_SECONDS:
            self._last_flush = time.monotonic()
            self.flush()


def cut_events(directory: Path, samples: int) -> None:
    """Removes the events after `samples` global samples from the files in `directory`, which are in time order."""
    for number, path in enumerate(sorted(directory.glob(_NAME.format("*")))):
        _cut(path, samples)
        # TensorBoard reads files in the order of their names, which consist of a time, a host and a process ID. Without
        # the rename, the resumed run's file could sort first if its host's clock is behind or it starts in the same
        # second.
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
            # Drop the final results of the earlier process, because the run continues.
            if not any(tag.startswith(("_hparams_/", "summary/")) for tag in tags):
                writer.write(raw)
