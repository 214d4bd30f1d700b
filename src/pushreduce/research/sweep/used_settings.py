"""The batch, learning rate, warm-up, length and shards with which each run of a sweep has really trained.

A run adapts its defaults to its ranks, and scales its rate to its batch. Two lines of a table can therefore differ in
more than the sweep's file says.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from pushreduce.research.sweep.plan import Run, values_of
from pushreduce.research.training.settings.run import load_without_plugin
from pushreduce.settings.error_text import listed
from pushreduce.settings.section import option


class UsedSetting(NamedTuple):
    """A setting whose value a run may choose itself."""

    key: str
    """Its column in results.csv."""
    heading: str
    set_by: tuple[str, ...]
    """The options with which a user asks for a value. The first one fixes it."""

    def shown_in(self, rows: Sequence[Mapping[str, Any]]) -> list[str]:
        """Returns the different values that these rows have, as text."""
        values = sorted({row[self.key] for row in rows if self.key in row})
        return list(
            dict.fromkeys(f"{value:g}" if isinstance(value, float) else str(value) for value in values)
        )


_OF_BATCH = ("batch_size_per_rank", "accumulation_steps", "global_batch_size")
_OF_RATE = ("learning_rate", "base_lr", "reference_batch_size", "max_lr_scaling", "lr_scaling_ranks")
USED_SETTINGS = (
    UsedSetting("used_batch_size_per_rank", "Batch per rank", _OF_BATCH),
    UsedSetting("used_global_batch_size", "Global batch", ()),  # More ranks are meant to make it larger.
    UsedSetting("used_learning_rate", "Peak learning rate", _OF_RATE),
    UsedSetting("used_warmup_epochs", "Warm-up epochs", ("warmup_epochs", "warmup_steps")),
    UsedSetting("used_warmup_steps", "Warm-up steps", ("warmup_steps", "warmup_epochs")),
    UsedSetting("used_epochs", "Epochs", ("epochs", "max_steps")),
    UsedSetting("used_shards", "Shards", ("shards", "dataset")),
)
_SETTINGS_FILES = ("settings", "recipe")


def used_by(run: Run) -> dict[str, Any]:
    """Returns the values of `USED_SETTINGS` that a run has saved, by their keys. They are missing until it starts."""
    if not (file := run.path / "settings.yaml").exists():
        return {}
    settings = load_without_plugin(file)
    optimizer = settings.optimizer
    used: dict[str, Any] = {}
    if (batch_size := settings.data.batch_size_per_rank) is not None:
        if optimizer.global_batch_size is None:  # Otherwise the ranks' parts may differ from step to step.
            used["used_batch_size_per_rank"] = optimizer.samples_of_step(batch_size, 1)
        used["used_global_batch_size"] = optimizer.samples_of_step(batch_size, run.num_ranks)
        counted = optimizer.counted_batch_size(batch_size, run.num_ranks)
        rate = optimizer.peak_rate(min(counted, optimizer.max_scaled_batch_size(batch_size)))
        used["used_learning_rate"] = float(f"{rate:.12g}")  # Scaling leaves a rounding error.
    if optimizer.warmup_steps:
        used["used_warmup_steps"] = optimizer.warmup_steps
    else:
        used["used_warmup_epochs"] = optimizer.warmup_epochs
    return used | {"used_epochs": settings.training.epochs, "used_shards": settings.data.shards}


def unasked_differences(runs: Sequence[Run], rows: Sequence[Mapping[str, Any]]) -> list[UsedSetting]:
    """Returns the settings that differ between two runs although the options that set them are the same."""
    options = [values_of(run.options) for run in runs]

    def differs(setting: UsedSetting) -> bool:
        by_request: dict[str, list[Mapping[str, Any]]] = {}
        for given, row in zip(options, rows, strict=True):
            request = [given.get(name) for name in (*setting.set_by, *_SETTINGS_FILES)]
            by_request.setdefault(repr(request), []).append(row)
        return any(len(setting.shown_in(alike)) > 1 for alike in by_request.values())

    return [setting for setting in USED_SETTINGS if setting.set_by and differs(setting)]


def note_on(differences: Sequence[UsedSetting]) -> str:
    """Returns the paragraph that tells the user about `unasked_differences`, or "" if there are none."""
    if not differences:
        return ""
    names = listed([setting.heading.lower() for setting in differences], "and")
    flags = listed([f"`{option(setting.set_by[0])}`" for setting in differences], "and")
    return (
        f"\nWarning: the runs differ in their {names}, although the sweep's file does not ask for that. Each run has "
        f"adapted to its ranks, batch and data. For equal values, add {flags} to `options`.\n"
    )
