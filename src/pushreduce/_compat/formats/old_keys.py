"""Output keys of earlier releases. Runs write them beside the current keys, so that old analysis scripts keep working.

Keys that mention images or top-1 accuracy are written only by runs that classify images.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from pushreduce._compat.formats.settings import MOVED_IN_FORMAT_2
from pushreduce._compat.formats.version import Content

OLD_RESULT_COLUMNS = ("iteration_ms_median", "compute_ms_median", "blocked_ms_median", "images_per_second")
"""The columns that an experiment's `results.csv` has after the current ones."""

OLD_TENSORBOARD_TAGS: Mapping[str, tuple[str, ...]] = {
    "evaluation/consensus distance, in updates": ("evaluation/workers apart, in updates",),
    "evaluation/top-1 %, by images": ("accuracy/top-1 %, by images",),
    "evaluation/top-1 %, by wall-clock ms": ("accuracy/top-1 %, by wall-clock ms",),
    "samples/true class and prediction": ("predictions/true class and prediction",),
}
"""Maps a current tag to its earlier names."""


def tensorboard_tags(tag: str) -> tuple[str, ...]:
    """Returns all tags under which the values of `tag` are written."""
    return (tag, *OLD_TENSORBOARD_TAGS.get(tag, ()))


def summary_with_old_keys(summary: Content) -> Content:
    """Returns a summary, or a row of `results.csv`, with the keys that earlier releases wrote."""
    if "top1_percent" not in summary or "samples_per_second" not in summary:
        return summary
    return {**summary, "images_per_second": summary["samples_per_second"]}


def evaluation_with_old_keys(record: Content) -> Content:
    """Returns the record of an evaluation with the keys that earlier releases wrote."""
    if "top1_percent" not in record:
        return record
    shown = record["shown"]
    return {
        **record,
        "top1_percent_by_rank": record["headline_by_rank"],
        "steps_per_allreduce": shown.get("steps_per_allreduce", {}),
        "staleness": shown.get("staleness", {}),
        "messages_kept_back": shown.get("messages_kept_back", 0),
    }


def hyperparameters_with_old_keys(flat: dict[str, Any]) -> dict[str, Any]:
    """Returns TensorBoard's hyperparameters ("section.name") with the names that earlier releases used."""
    moved = {f"{old}.{name}": f"{new}.{name}" for name, old, new in MOVED_IN_FORMAT_2}
    return {**flat, **{old: flat[new] for old, new in moved.items() if new in flat}}
