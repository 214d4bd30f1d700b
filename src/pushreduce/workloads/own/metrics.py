"""Checks the metrics that `build_metrics` of a user's file declares, and measures them on a model."""

from __future__ import annotations

import inspect
import re
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy as np
import torch
from torch import nn

from pushreduce.settings.user_file import explaining
from pushreduce.workloads.components.seeding import seeded_globally
from pushreduce.workloads.own import KEY_PREFIX, files
from pushreduce.workloads.settings import DataSettings
from pushreduce.workloads.workload_spec import Metric

OWN_LOSS = Metric(f"{KEY_PREFIX}loss", "own loss", higher_is_better=False, form="{:.4g}")
"""The validation loss as the metric of a run without classes."""
_NAME = re.compile(r"\w[\w -]{0,59}")
"""A name must suit a file, and a regular expression in TensorBoard's layout."""
_EXAMPLE = '{"distance": (function_of_model, "min")}'


class OwnMetrics:
    """The metrics of a data set's file, each of which is a function of the model.

    Args:
        train_set, validation_set: The data sets as `build_datasets` has returned them.
        shards: The indices of each worker's training samples.
        settings: The settings that name the file and the kind of shards.

    Raises:
        ValueError: `build_metrics` has a mistake.
    """

    def __init__(
        self, settings: DataSettings, train_set: Any, validation_set: Any, shards: Sequence[np.ndarray]
    ) -> None:
        self._file = file = settings.dataset
        self._functions: dict[Metric, Callable[[nn.Module], Any]] = {}
        with seeded_globally(files.DATA_SEED):
            built = files.call(
                file, "build_metrics", train_set=train_set, validation_set=validation_set, shards=shards
            )
        if not isinstance(built, Mapping):
            raise ValueError(f"build_metrics() of {file} must return a dictionary such as {_EXAMPLE}")
        self._definition = ""
        if "shards" in inspect.signature(files.module_of(file).build_metrics).parameters:
            workers = "1 worker" if len(shards) == 1 else f"{len(shards)} workers"
            self._definition = f"the value for --shards {settings.shards} on {workers}"
        for title, entry in built.items():
            self._add(title, entry)

    def _add(self, title: Any, entry: Any) -> None:
        subject = f"the metric {title!r} of {self._file}"
        if not isinstance(title, str) or not _NAME.fullmatch(title):
            raise ValueError(
                f"{subject} cannot name a chart: use up to 60 letters, digits, spaces, hyphens and underscores"
            )
        name = KEY_PREFIX + re.sub("[ -]", "_", title.lower())
        if any(other.name == name or other.title == title for other in (OWN_LOSS, *self._functions)):
            raise ValueError(
                f"{subject} has the name of another one, apart from case and separators: rename it"
            )
        match entry:
            case (function, "min" | "max" as best) if callable(function):
                metric = Metric(
                    name, title, higher_is_better=best == "max", form="{:.4g}", definition=self._definition
                )
                self._functions[metric] = function
            case _:
                raise ValueError(
                    f'{subject} must be a pair of a function and "min" or "max", which says what is best: write it '
                    f"as in {_EXAMPLE}"
                )

    @property
    def declared(self) -> tuple[Metric, ...]:
        return tuple(self._functions)

    @torch.no_grad()
    def measure(self, model: nn.Module) -> dict[str, float]:
        """Returns each metric's value by its key. It raises ValueError if a function fails or returns no number."""
        was_training = model.training
        values = {}
        try:
            for metric, function in self._functions.items():
                failure = f"the metric {metric.title!r} of {self._file} has not returned a number"
                # Equal draws make a metric's curve smooth, and those of the training must stay as they are.
                with explaining(failure, self._file), seeded_globally(files.DATA_SEED):
                    values[metric.name] = float(function(model.eval()))
        finally:
            model.train(was_training)
        return values
