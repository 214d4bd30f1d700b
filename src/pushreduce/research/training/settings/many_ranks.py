"""Decides which settings a new run may adapt to many ranks: the defaults and a recipe's, but none that a user gives.

`research/training/adaptation.py` and `research/training/schedule.py` then adapt them.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

from pushreduce.research.training.settings.run import Settings
from pushreduce.research.training.settings.training import ADAPTABLE
from pushreduce.settings.command_line import with_values
from pushreduce.settings.section import SettingsError, leaves, option
from pushreduce.workloads.settings import DataSettings

# These are not the fields' own defaults, because stored runs and programs that build their settings are not adapted.
_MIN_STEPS = 200
_MAX_LR_SCALING = 1.0
MAX_LR_SCALING_OF_DEFAULT_DATA = 0.25
"""The default `max_lr_scaling` on digits. At twice this value, the default CNN is unstable for some seeds."""

_SCALING = {"base_lr", "reference_batch_size", "lr_scaling_ranks"}
_ALSO_FIXED_BY = {
    "batch_size_per_rank": _SCALING,
    "epochs": {"decay_epochs"},
    "warmup_epochs": {*_SCALING, "learning_rate", "warmup_steps"},
    "shards": {"shard_proportions", "join"},  # Hosts that join share one stream, and have no shards.
}
"""For each adaptable setting, the other settings that keep it fixed if the user has chosen one of them.

Adapting a setting would also change the learning rates or the shards that these others stand for.
"""
_OF_OWN_BATCHES = {
    *(
        "batch_size_per_rank",
        "accumulation_steps",
        "lr_scaling_ranks",
        "max_lr_scaling",
        "min_steps",
        "adaptable",
    ),
    *("pace", "fsdp", "trace", "shard_proportions"),
}
"""The options that describe a run in which each rank has its own batches."""


def with_limits(settings: Settings, stated: Collection[str], given: Mapping[str, Any]) -> Settings:
    """Completes `max_lr_scaling`, `min_steps` and `adaptable`, so that they spare the user's own values.

    Args:
        settings: The defaults or the content of a file, to which the options have yet to be applied.
        stated: The names of the settings in that file.
        given: The options.

    Raises:
        SettingsError: if an option gives a value and also allows to adapt it.
    """
    if both := [name for name in given.get("adaptable") or () if name in given]:
        raise SettingsError(
            f"{option(both[0])} is given, so it cannot be adapted: remove it from --adaptable"
        )
    if given["recipe"] is not None and any(
        given.get(name) not in (None, False, "equal") for name in _OF_OWN_BATCHES
    ):
        others = tuple(name for name in settings.training.adaptable or () if name != "global_batch_size")
        settings = with_values(settings, {"global_batch_size": None, "adaptable": others or None})
    values = dict(leaves(settings)) | dict(given)
    limit = settings.optimizer.max_lr_scaling
    if "max_lr_scaling" not in stated:
        limit = _default_limit(values) if _SCALING.isdisjoint({*stated, *given}) else None
    elif given["recipe"] is not None and not _SCALING.isdisjoint(given):
        limit = None
    # A file that lists the adaptable settings itself means its own values too.
    listed, chosen = (
        (settings.training.adaptable, given) if "adaptable" in stated else (ADAPTABLE, {*stated, *given})
    )
    adaptable = tuple(
        name for name in listed or () if {name, *_ALSO_FIXED_BY.get(name, ())}.isdisjoint(chosen)
    )
    if given.get("min_steps") and not given.get("adaptable", adaptable):
        raise SettingsError(
            "--min-steps has no setting that it may change: name some with --adaptable, or remove it"
        )
    min_steps = settings.training.min_steps if "min_steps" in stated else _MIN_STEPS
    return with_values(
        settings, {"max_lr_scaling": limit, "min_steps": min_steps, "adaptable": adaptable or None}
    )


def _default_limit(values: Mapping[str, Any]) -> float | None:
    if values["dataset"] == DataSettings.dataset:
        return MAX_LR_SCALING_OF_DEFAULT_DATA
    # A warm-up is what lets the rate grow with the batch in a long run.
    return None if values["warmup_epochs"] or values["warmup_steps"] else _MAX_LR_SCALING


def kept_on_resume(saved: Settings, new: Settings, stated: Collection[str]) -> set[str]:
    """Returns the settings for which a saved run keeps its own value over that of the file that would start `new`.

    Args:
        stated: The names of the settings in that file.
    """
    adapted = set(saved.training.adaptable or ()).intersection(new.training.adaptable or ())
    is_unlimited = saved.optimizer.max_lr_scaling is None  # So are all runs of earlier releases.
    adapted |= {"global_batch_size"}.intersection(new.training.adaptable or ())
    if is_unlimited or "max_lr_scaling" not in stated:  # The default limit may differ between releases.
        adapted |= {"max_lr_scaling"}
    return {"min_steps", "adaptable", *adapted}
