"""Adapts the defaults and the recipes to many ranks, so that a run keeps enough steps to learn.

Every further rank enlarges the global batch, so the same epochs give fewer steps. A run first gives each rank a
smaller batch, which costs no further computation, and then trains for more epochs. `schedule.py` limits the other
consequence of a large batch, the higher learning rate.

A run that needs more epochs has tiny shards, and reshuffles them. A worker that saw the same few samples in every step
would fit them with its latest local steps alone. Its gradients would then vanish before the workers' mean fits them.
"""

from __future__ import annotations

import math
from typing import Any

from pushreduce import algorithms
from pushreduce.research.training.settings.run import Settings
from pushreduce.settings.command_line import with_values
from pushreduce.settings.error_text import listed
from pushreduce.settings.section import leaves, option
from pushreduce.workloads.interface import Workload

_WARM_UP_SHARE = 0.1
_MAX_WARM_UP_STEPS = 50
_INTERVALS = ("evaluate_every_epochs", "checkpoint_every_epochs")


def without_too_small_batch(settings: Settings, num_ranks: int) -> tuple[Settings, str]:
    """Drops a recipe's global batch if the algorithm needs a part of it for more ranks than it has samples.

    Returns:
        The settings, and a line that tells the user about a change, or "".
    """
    batch_size = settings.optimizer.global_batch_size
    adaptable = settings.training.adaptable or ()
    if (
        batch_size is None
        or batch_size >= num_ranks
        or settings.resume
        or "global_batch_size" not in adaptable
    ):
        return settings, ""
    is_baseline = settings.chooses_settings or algorithms.spec(settings.algorithm).is_baseline
    follows_shares = any(getattr(settings.of_algorithm, name, False) for name in ("is_lean", "forecast"))
    if is_baseline or follows_shares:  # These can leave ranks idle.
        return settings, ""
    return with_values(settings, {"global_batch_size": None}), (
        f"each rank takes its own batches, because {num_ranks} ranks cannot divide one of {batch_size} equally. To "
        "keep one machine's job, add --algorithm auto, or give a --global-batch-size"
    )


def adapt_to_ranks(settings: Settings, workload: Workload, num_ranks: int) -> tuple[Settings, str]:
    """Changes those settings in `adaptable` that `min_steps` calls for, and the workload's batches with them.

    Returns:
        The settings, and a line that tells the user about the changes, or "". In the settings, `min_steps` is None
        and `adaptable` lists what has changed, so a run that is resumed or repeated with them is not adapted again.
    """
    if settings.resume:
        return settings, ""
    before = dict(leaves(settings)) | {"batch_size_per_rank": workload.batch_size_per_rank}
    changes = {
        name: value for name, value in _wanted(settings, workload, num_ranks).items() if value != before[name]
    }
    workload.batch_size_per_rank = (before | changes)["batch_size_per_rank"]
    if "shards" in changes:
        workload.reshuffles_shards = True
    adapted = with_values(settings, changes | {"min_steps": None, "adaptable": tuple(changes) or None})
    if not changes:
        return adapted, ""
    steps_before, steps = (_num_steps(values, workload, num_ranks) for values in (before, before | changes))
    described = [
        f"{option(name)} {_shown(value)} (was {_shown(before[name])})" for name, value in changes.items()
    ]
    return adapted, (
        f"adapted to {num_ranks} ranks, for {steps:.0f} steps"
        + (f" instead of {steps_before:.0f}" if round(steps) != round(steps_before) else "")
        + f": {listed(described, 'and')}. To keep a value, give it as an option"
    )


def _shown(value: float | str) -> str:
    return value if isinstance(value, str) else f"{value:g}"


def _num_steps(values: dict[str, Any], workload: Workload, num_ranks: int) -> float:
    global_batch_size = values["batch_size_per_rank"] * values["accumulation_steps"] * num_ranks
    return float(values["epochs"] * workload.num_train_samples / global_batch_size)


def _wanted(settings: Settings, workload: Workload, num_ranks: int) -> dict[str, Any]:
    """Returns values for the adaptable settings, or nothing if the ranks' batches are small enough as they are."""
    optimizer = settings.optimizer
    training = settings.training
    batch_size = workload.batch_size_per_rank
    adaptable = training.adaptable or ()
    num_batches = optimizer.accumulation_steps * num_ranks
    # No run needs more steps than on one rank, or than with the largest batch to which the rate is scaled.
    usual_batch_size = max(
        batch_size * optimizer.accumulation_steps,
        (optimizer.max_lr_scaling or 1.0) * optimizer.reference_batch_size,
    )
    # Hosts that join do not know each other's ranks.
    is_fixed = training.min_steps is None or training.max_steps is not None or settings.join is not None
    if is_fixed or optimizer.global_batch_size or batch_size * num_batches <= usual_batch_size:
        return {}
    num_samples = training.epochs * workload.num_train_samples
    wanted = dict[str, Any]()
    num_steps = min(training.min_steps or 0, num_samples / usual_batch_size)
    if "batch_size_per_rank" in adaptable and workload.min_batch_size_per_rank is not None:
        fitting = max(int(num_samples / num_steps / num_batches + 1e-9), workload.min_batch_size_per_rank)
        wanted["batch_size_per_rank"] = batch_size = min(batch_size, fitting)
    epochs = num_steps * batch_size * num_batches / workload.num_train_samples
    if "epochs" in adaptable and epochs > training.epochs + 1e-9:
        wanted["epochs"] = float(math.ceil(epochs - 1e-9))
        for name in _INTERVALS:  # The run evaluates and saves as many times as before.
            if name in adaptable and (interval := getattr(training, name)) is not None:
                wanted[name] = round(interval * wanted["epochs"] / training.epochs, 6)
        if "shards" in adaptable and workload.reshuffles_shards is not None and settings.data.has_like_shards:
            wanted["shards"] = "reshuffled"
    if "warmup_epochs" in adaptable and optimizer.warmup_epochs == optimizer.warmup_steps == 0:
        longest = _MAX_WARM_UP_STEPS * batch_size * num_batches / workload.num_train_samples
        wanted["warmup_epochs"] = round(
            min(_WARM_UP_SHARE * wanted.get("epochs", training.epochs), longest), 6
        )
    return wanted
