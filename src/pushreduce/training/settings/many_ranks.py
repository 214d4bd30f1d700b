"""Decides which settings a run may adapt to many ranks: the defaults and a recipe's values, but none that a user gives.

`training/adaptation.py` and `training/schedule.py` then adapt them.
"""

from __future__ import annotations

from collections.abc import Collection
from pathlib import Path

from pushreduce.settings.command_line import with_values
from pushreduce.settings.file import load_values
from pushreduce.training.settings.migrations import migrate_settings
from pushreduce.training.settings.run import Settings, run_settings, settings_class
from pushreduce.training.settings.training import ADAPTABLE

DEFAULTS = {"max_lr_scaling": 0.5, "min_steps": 200, "adaptable": ADAPTABLE}
"""They are not the fields' own defaults, because stored runs and programs that build their settings are not adapted."""

_SCALING = {"base_lr", "reference_batch_size", "lr_scaling_ranks"}
_WARM_UP = {"warmup_epochs", "warmup_steps"}
_ALSO_FIXED_BY = {"batch_size_per_rank": _SCALING, "warmup_epochs": {*_SCALING, *_WARM_UP, "learning_rate"}}
"""A smaller batch would lower a rate that the user has chosen to scale, and a warm-up would change any chosen rate."""


def with_defaults(settings: Settings, given: Collection[str], file: Path | None) -> Settings:
    """Adds `DEFAULTS` to the settings from `file`, as far as they spare what the file states.

    Args:
        given: The names of the options on the command line.
    """
    content = (
        load_values(settings_class(), file, kind="settings file", migrate=migrate_settings) if file else {}
    )
    stated = {name for section in content.values() if isinstance(section, dict) for name in section}
    spared = sparing(with_values(run_settings(), DEFAULTS), stated)
    is_for_scaling = _WARM_UP & {*stated, *given}  # A warm-up is what lets the rate grow with the batch.
    defaults = {
        "max_lr_scaling": None if is_for_scaling else spared.optimizer.max_lr_scaling,
        "min_steps": spared.training.min_steps,
        "adaptable": spared.training.adaptable,
    }
    return with_values(settings, {name: value for name, value in defaults.items() if name not in stated})


def sparing(settings: Settings, chosen: Collection[str]) -> Settings:
    """Returns the settings without any adaptation that would change the meaning of the `chosen` ones."""
    adaptable = tuple(
        name
        for name in settings.training.adaptable or ()
        if {name, *_ALSO_FIXED_BY.get(name, ())}.isdisjoint(chosen)
    )
    is_rate_chosen = not {*_SCALING, "learning_rate"}.isdisjoint(chosen)
    limit = None if is_rate_chosen else settings.optimizer.max_lr_scaling
    return with_values(settings, {"adaptable": adaptable or None, "max_lr_scaling": limit})
