"""Gives the metrics of torchmetrics the updates of whole micro-batches, although a rank computes only some rows.

The forward and backward pass of a rank's rows runs while each metric is `emptied`, so that `addition_to` can read what
this pass alone has added. The ranks merge their additions, and each of them then calls `add` with the result. If
its states cannot be added up, as those of a correlation, the addition consists of the pass's calls with their rows.

A metric of torchmetrics keeps its states, such as a count of correct predictions, as attributes. By their names, its
`_defaults` has their initial values, and its `_reductions` has the functions that combine them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

import torch
from torch import nn
from torchmetrics import Metric, MetricCollection
from torchmetrics.utilities.data import dim_zero_cat, dim_zero_max, dim_zero_min, dim_zero_sum

from pushreduce.overrides import overriding, wrapping


def metrics_of(model: nn.Module) -> dict[str, Any]:
    """Returns the model's metrics by their paths. Those that wrap others have no states of their own."""
    metrics = ((path, module) for path, module in model.named_modules() if isinstance(module, Metric))
    return {
        path: each
        for path, each in metrics
        if not any(isinstance(child, Metric) for child in each.children())
    }


def _is_mergeable(metric: Any) -> bool:
    """Returns whether each state of a metric is a sum, a maximum, a minimum or a list."""
    return all(
        reduction in (dim_zero_sum, dim_zero_max, dim_zero_min, dim_zero_cat)
        or (reduction is None and isinstance(metric._defaults[name], list))
        for name, reduction in metric._reductions.items()
    )


@contextmanager
def emptied(metric: Any, on_reading: Callable[[], None], on_reset: Callable[[], None]) -> Iterator[list[Any]]:
    """Returns a context in which the metric has its initial state. Afterwards it has its earlier state again.

    It yields a list that gets the method's name, the arguments and the keywords of each update.

    Args:
        on_reading: Is called when the script calls the metric's `compute`.
        on_reset: Is called when the script calls the metric's `reset`.
    """

    # `wrapping` passes each of these the metric's own method as `original`.
    def reporting(report: Callable[[], None], original: Callable[[], Any]) -> Any:
        report()
        return original()

    def forward(original: Callable[..., Any], *arguments: Any, **keywords: Any) -> Any:
        # `Metric.forward` itself calls `reset` and `compute` to get its batch's value, which must not be reported.
        calls.append(("forward", arguments, keywords))
        with overriding(metric, **unreported):
            return original(*arguments, **keywords)

    def update(original: Callable[..., Any], *arguments: Any, **keywords: Any) -> Any:
        calls.append(("update", arguments, keywords))
        return original(*arguments, **keywords)

    calls: list[Any] = []
    unreported = {name: getattr(metric, name) for name in ("compute", "reset", "update")}  # Not yet wrapped.
    empty: dict[str, Any] = {
        name: [] if isinstance(default, list) else default.to(metric.device, copy=True)
        for name, default in metric._defaults.items()
    }
    with (
        overriding(metric, **empty, _update_count=0, _computed=None, _forward_cache=None),
        wrapping(
            metric,
            forward=forward,
            update=update,
            compute=partial(reporting, on_reading),
            reset=partial(reporting, on_reset),
        ),
    ):
        yield calls


@contextmanager
def ungrouped(model: nn.Module) -> Iterator[None]:
    """Returns a context in which each `MetricCollection` updates all its metrics.

    A collection normally groups the metrics whose states are equal, and updates one of each group. Ranks with different
    rows might find different groups.
    """
    with ExitStack() as stack:
        for module in model.modules():
            if isinstance(module, MetricCollection):
                stack.enter_context(
                    overriding(module, _enable_compute_groups=False, _groups_checked=False, _groups={})
                )
        yield


def addition_to(metric: Any, calls: list[Any]) -> dict[str, Any]:
    """Returns an emptied metric's state after a pass, its number of updates, and whether `forward` was called."""
    if not _is_mergeable(metric):
        return {"calls": calls}
    state = _state_of(metric)
    for name, value in state.items():
        if isinstance(value, list) and value and metric._reductions[name] is dim_zero_cat:
            state[name] = [dim_zero_cat(value)]
    return {"state": state, "updates": metric._update_count, "has_value": metric._forward_cache is not None}


@torch.no_grad()
def add(metric: Any, addition: dict[str, Any]) -> None:
    """Adds a result of `addition_to` to a metric, as if the pass had updated that metric."""
    if "calls" in addition:
        for method, arguments, keywords in addition["calls"]:
            getattr(metric, method)(*arguments, **keywords)
        return
    # The metric first holds only the addition. `_reduce_states` then merges its earlier state back in.
    earlier = _state_of(metric)
    for name, value in addition["state"].items():
        setattr(metric, name, value)
    metric._update_count += addition["updates"]
    metric._computed = None  # This clears the cached result of `compute`.
    if addition["has_value"]:  # The pass has called `forward`, which keeps the value of its own batch.
        metric._forward_cache = metric.compute()
        metric._computed = None
    metric._reduce_states(earlier)


def _state_of(metric: Any) -> dict[str, Any]:
    return {name: getattr(metric, name) for name in metric._defaults}


def keep_from_syncing(model: nn.Module) -> None:
    """Keeps the metrics from adding up the ranks' equal states, if the script has started a process group."""
    if torch.distributed.is_available() and torch.distributed.is_initialized():
        for module in model.modules():
            if isinstance(module, Metric):
                module.distributed_available_fn = is_never_available


def is_never_available() -> bool:
    """Tells a metric that there is no process group, in place of its `distributed_available_fn`."""
    return False
