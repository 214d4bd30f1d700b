"""The view of a run in TensorBoard, written on rank 0: `tensorboard --logdir <runs>`.

Owns tags, charts and how often a point is written. Owns no number: all of them come from the records of
`metrics.py`, which stay the record of the run.

Horizontal axes: global samples, except for tags that end in "by wall-clock ms".
"""

from __future__ import annotations

import html
import re
from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from pushreduce._compat.formats.old_keys import hyperparameters_with_old_keys, tensorboard_tags
from pushreduce.algorithms.base.spec import Quantity
from pushreduce.training.reporting.append_only_file import OnFailure
from pushreduce.training.reporting.event_file import cut_events, open_events
from pushreduce.training.reporting.metrics import Record
from pushreduce.training.reporting.run_metadata import RunMetadata
from pushreduce.training.reporting.summary import PHASES
from pushreduce.workloads.interface import Samples, TextSamples

# TensorBoard orders groups (before the slash) by name and opens the first two: evaluation and loss. It cuts
# titles after some thirty characters, and its custom-scalars page draws nothing for a tag with parentheses.
_TRAINING_LOSS_BY_TIME = "loss/training, by wall-clock ms"
_DISTANCE = "workers/L2 distance to consensus"
_DISTANCE_IN_UPDATES = "evaluation/workers apart, in updates"
_LEARNING_RATE = "optimizer/learning rate"
_ITERATION = "speed/iteration, ms"
_PHASE = "speed/iteration: {}, ms"
_CHECKPOINT = "speed/pause for a checkpoint, ms"


class _Tags:
    """The tags that depend on what a run declares."""

    def __init__(self, run_metadata: RunMetadata) -> None:
        noun, headline = run_metadata.sample_noun, run_metadata.headline
        self.training_loss = f"loss/training, by {noun}"
        self.validation_loss = f"loss/validation, by {noun}"
        self.metrics = {
            metric.name: f"evaluation/{metric.label}, by {noun}" for metric in run_metadata.metrics
        }
        self.headline_by_time = f"evaluation/{headline.label}, by wall-clock ms"
        self.headline_of_rank = f"workers/{headline.label} of rank {{:03d}}"
        self.throughput = f"speed/{noun} per second, all ranks"
        self.shown = {quantity.name: f"workers/{quantity.title}" for quantity in run_metadata.shows}

    def layout(self, run_metadata: RunMetadata) -> dict[str, Any]:
        """The page of custom scalars; TensorBoard takes tags for regular expressions that match at the beginning."""
        noun, headline = run_metadata.sample_noun, run_metadata.headline
        overview = {
            f"{metric.axis} of the consensus model, by {noun}": [
                "Multiline",
                [self.metrics[metric.name]],
            ]
            for metric in run_metadata.metrics
        }
        overview[f"{headline.axis} of the consensus model, by wall-clock ms"] = [
            "Multiline",
            [self.headline_by_time],
        ]
        overview[f"Loss, training and validation, by {noun}"] = ["Multiline", [f"loss/.*, by {noun}"]]
        overview["Loss, training, by wall-clock ms"] = ["Multiline", [_TRAINING_LOSS_BY_TIME]]
        overview["Distance of the workers to the consensus model, in its updates"] = [
            "Multiline",
            [_DISTANCE_IN_UPDATES],
        ]
        shown = {
            f"{quantity.title.capitalize()}, {quantity.axis}": ["Multiline", [self.shown[quantity.name]]]
            for quantity in run_metadata.shows
            if quantity.kind != "distribution"
        }
        return {
            "Overview": overview,
            "Where the time goes": {
                "One iteration and its parts, ms": ["Multiline", ["speed/iteration.*"]],
                f"{noun.capitalize()} per second, all ranks": ["Multiline", [self.throughput]],
                "Pause for a checkpoint, ms": ["Multiline", [_CHECKPOINT]],
            },
            "Do the workers agree": {
                f"{headline.axis} of each rank's own model": [
                    "Multiline",
                    [f"workers/{headline.label} of rank .*"],
                ],
                "Distance of the workers to the consensus model": ["Multiline", [_DISTANCE]],
                **shown,
            },
            "Optimizer": {"Learning rate": ["Multiline", [_LEARNING_RATE]]},
        }


# TensorBoard shows a thousand points of a curve. Five points a second at first, then one each 1/2000 of the
# time so far: about ten thousand in a day.
_MIN_INTERVAL_SECONDS = 0.2
_INTERVAL_SHARE = 1 / 2000


class TensorBoardView:
    """Writes the event file of a run.

    Args:
        directory: of the event files, `<run>/tensorboard`.
        declared: by the algorithm and the workload.
        purge_step: None: a new run. Otherwise the global samples from which the run goes on: what was shown
            beyond them is removed.
        on_failure: see `AppendOnlyFile`.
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
            # SummaryWriter's own purge_step knows one axis and would cut the tags by time at a number of samples.
            cut_events(directory, purge_step)
        self._writer = open_events(directory, on_failure)
        self._run_metadata, self._tags = run_metadata, _Tags(run_metadata)
        self._writer.add_custom_scalars(self._tags.layout(run_metadata))
        self._shown: Record | None = None
        self._pending: list[Record] = []
        self._last_counts: dict[str, Counter[int]] = {}

    def step(self, record: Record) -> None:
        """Takes note of a step; its mean with those since the last point becomes the next one."""
        if self._shown is None:  # the first step's own length is unknown
            self._shown = record
            self._add(
                {self._tags.training_loss: record["loss"], _LEARNING_RATE: record["learning_rate"]},
                record["samples"],
            )
            return
        self._pending.append(record)
        waited = record["wall_seconds"] - self._shown["wall_seconds"]
        if waited >= max(_MIN_INTERVAL_SECONDS, _INTERVAL_SHARE * record["wall_seconds"]):
            self._show_steps()

    def evaluation(self, record: Record) -> None:
        """Shows an evaluation."""
        self._show_steps()
        self._shown = record  # so that no iteration contains the evaluation
        samples = record["samples"]
        tags = self._tags
        by_rank = {
            tags.headline_of_rank.format(rank): value for rank, value in enumerate(record["headline_by_rank"])
        }
        self._add(
            {
                tags.validation_loss: record["validation_loss"],
                **{tag: record[name] for name, tag in tags.metrics.items()},
                _DISTANCE: record["consensus_distance"],
                _DISTANCE_IN_UPDATES: record["consensus_distance_updates"],
                **by_rank,
            },
            samples,
        )
        headline = record[self._run_metadata.headline.name]
        self._add({tags.headline_by_time: headline}, _milliseconds(record))
        for quantity in self._run_metadata.shows:
            self._show_quantity(quantity, record["shown"][quantity.name], samples)

    def checkpoint(self, record: Record) -> None:
        """Shows how long training stood still for a checkpoint."""
        self._add({_CHECKPOINT: 1000 * record["pause_seconds"]}, record["samples"])

    def _show_quantity(self, quantity: Quantity, value: Any, samples: int) -> None:
        tag = self._tags.shown[quantity.name]
        match quantity.kind:
            case "distribution":
                counts: Counter[int] = Counter(value)
                self._add_histogram(tag, counts - self._last_counts.get(tag, Counter()), samples)
                self._last_counts[tag] = counts
            case "counter":
                self._add({tag: value or None}, samples)  # no chart where nothing ever is
            case "gauge":
                self._add({tag: value}, samples)

    def samples(self, samples: Samples, step: int) -> None:
        """Shows samples and what the model makes of them: images as a grid with captions, text as a table.

        Args:
            samples: images may have any range; each is stretched to the full range of grey.
            step: global samples so far.
        """
        tag = f"samples/{samples.title}"
        if isinstance(samples, TextSamples):
            self._writer.add_text(tag, _markdown_table(samples.headings, samples.rows), step)
            return
        grid = _draw_grid(samples.images.detach().float().cpu().numpy(), samples.captions)
        for each in tensorboard_tags(tag):
            self._writer.add_image(each, grid, step, dataformats="HWC")

    def close(self, hparams: Mapping[str, Any], final_metrics: Mapping[str, float | None]) -> None:
        """Adds the hyper-parameters with the final metrics to this same run, and closes the file.

        Args:
            hparams: nested settings; shown flat, with dots.
            final_metrics: name with unit -> number; None is left out.
        """
        from torch.utils.tensorboard.summary import hparams as hparam_summaries

        self._show_steps()
        metrics = {f"summary/{name}": value for name, value in final_metrics.items() if value is not None}
        # SummaryWriter.add_hparams would open a run of its own in a subfolder.
        assert self._writer.file_writer is not None
        for summary in hparam_summaries(hyperparameters_with_old_keys(_flat(hparams)), metrics):
            self._writer.file_writer.add_summary(summary)
        self._add(metrics, self._shown["samples"] if self._shown else 0)
        self._writer.close()

    def _show_steps(self) -> None:
        if not self._pending or self._shown is None:
            return
        last, number = self._pending[-1], len(self._pending)
        losses = [record["loss"] for record in self._pending if record["loss"] is not None]
        loss = sum(losses) / len(losses) if losses else None
        seconds = last["wall_seconds"] - self._shown["wall_seconds"]
        values = {
            self._tags.training_loss: loss,
            _LEARNING_RATE: last["learning_rate"],
            _ITERATION: 1000 * seconds / number,
        }
        if seconds > 0:
            # Never below 0: the count of an asynchronous run is an estimate between agreements.
            values[self._tags.throughput] = max(0.0, (last["samples"] - self._shown["samples"]) / seconds)
        for phase in PHASES:
            total = sum(record[f"{phase}_seconds"] for record in self._pending)
            values[_PHASE.format(phase.replace("_", " "))] = 1000 * total / number
        self._add(values, last["samples"])
        self._add({_TRAINING_LOSS_BY_TIME: loss}, _milliseconds(last))
        self._shown = last
        self._pending.clear()

    def _add(self, values: Mapping[str, float | None], step: int) -> None:
        for tag, value in values.items():
            if value is not None:
                for each in tensorboard_tags(tag):
                    self._writer.add_scalar(each, value, step)

    def _add_histogram(self, tag: str, counts: Counter[int], step: int) -> None:
        if not counts:
            return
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
    """Every text as it is, whatever Markdown and HTML would make of it; all white space is a blank."""
    lines = [[_escape(cell) for cell in row] for row in (headings, *rows)]
    lines.insert(1, ["---"] * len(headings))
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


def _escape(text: str) -> str:
    return re.sub(r"([\\`*_{}\[\]()#+\-.!|])", r"\\\1", html.escape(" ".join(text.split()), quote=False))


def _milliseconds(record: Record) -> int:
    return round(1000 * record["wall_seconds"])


def _flat(settings: Mapping[str, Any], prefix: str = "") -> dict[str, bool | int | float | str]:
    flat: dict[str, bool | int | float | str] = {}
    for key, value in settings.items():
        if isinstance(value, Mapping):
            flat.update(_flat(value, f"{prefix}{key}."))
        else:
            flat[prefix + key] = value if isinstance(value, (bool, int, float, str)) else str(value)
    return flat


def _draw_grid(images: np.ndarray, captions: Sequence[str]) -> np.ndarray:
    """Returns uint8 [height, width, 3]. PIL takes milliseconds, matplotlib a second."""
    import matplotlib
    from PIL import Image, ImageDraw, ImageFont

    assert len(images) == len(captions), "one caption an image"
    side, text_height, gap = 144, 32, 14
    font = ImageFont.truetype(Path(matplotlib.get_data_path(), "fonts/ttf/DejaVuSans.ttf"), size=28)
    # TensorBoard shows the grid at less than half its size: as large as the longest caption allows.
    longest = max(map(font.getlength, captions), default=0.0)
    font = font.font_variant(size=28 * min(1.0, side / max(longest, 1.0)))
    num_columns = min(4, max(1, len(images)))
    num_rows = -(-len(images) // num_columns)
    size = (num_columns * (side + gap) + gap, num_rows * (side + text_height + gap) + gap)
    grid = Image.new("RGB", size, "white")
    draw = ImageDraw.Draw(grid)
    for index, (image, caption) in enumerate(zip(images, captions, strict=True)):
        row, column = divmod(index, num_columns)
        left, top = gap + column * (side + gap), gap + row * (side + text_height + gap)
        darkest, lightest = image.min(), image.max()
        grey = (image - darkest) / max(lightest - darkest, 1e-12)
        pixels = np.broadcast_to((255 * grey).astype(np.uint8).transpose(1, 2, 0), (*image.shape[1:], 3))
        scaled = Image.fromarray(np.ascontiguousarray(pixels)).resize((side, side), Image.Resampling.NEAREST)
        grid.paste(scaled, (left, top + text_height))
        draw.text((left + side / 2, top + text_height / 2), caption, fill="black", font=font, anchor="mm")
    return np.asarray(grid)
