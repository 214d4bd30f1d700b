"""Gives the training metrics that are logged with `sync_dist=True` the values of the whole batches."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import torch

from pushreduce.engine.batches.weighing import Part

Gather = Callable[[str, Any], list[Any]]
"""It takes a purpose and this rank's value, and returns the values of the ranks that have one."""


class _Logged(NamedTuple):
    """A value of one rank's part."""

    value: Any
    size: float
    """Lightning's `batch_size`, which may count the part's samples or tokens, or be unrelated to the part."""
    is_size_guessed: bool
    num_rows: int
    num_copies: int


class _Metric:
    """The values that one of Lightning's metrics has got in an epoch. It replaces that metric's arithmetic."""

    def __init__(self, metric: Any, gather: Gather) -> None:
        self._metric = metric
        self._gather = gather
        self._by_batch: defaultdict[int, list[_Logged]] = defaultdict(list)
        self._size_is_rows = True
        self._size_is_count = False
        metric.compute = self._compute_epoch

    def add(self, batch_index: int, own: _Logged) -> None:
        metric = self._metric
        if metric.has_reset:
            self._by_batch.clear()
        metric.has_reset = False
        metric._computed = None
        metric.value = metric.value.to(torch.promote_types(metric.value.dtype, own.value.dtype))
        if metric.meta.on_epoch:
            self._by_batch[batch_index].append(own)
        if metric.meta.on_step:
            metric._forward_cache = self._reduce({batch_index: [own]})

    def _compute_epoch(self) -> Any:
        self._metric._computed = self._reduce(self._by_batch)
        return self._metric._computed

    def _reduce(self, by_batch: dict[int, list[_Logged]]) -> Any:
        own = [
            [index, repetition, float(each.value), *each[1:]]
            for index, logged in by_batch.items()
            for repetition, each in enumerate(logged)
        ]
        batches = defaultdict(list)
        for of_rank in self._gather("a logged metric", own):
            for index, repetition, *fields in of_rank:
                batches[index, repetition].append(_Logged(*fields))
        if self._metric.meta.is_sum_reduction:
            result = sum(map(_sum_of, batches.values()))
        else:
            result = self._mean_of(list(batches.values()))
        return self._metric.value.new_tensor(result)

    def _mean_of(self, batches: list[list[_Logged]]) -> float:
        for parts in batches:
            self._size_is_rows &= all(each.size == each.num_rows for each in parts)
            self._size_is_count |= len({each.size for each in parts if not each.is_size_guessed}) > 1
        sizes_add_up = self._size_is_rows or self._size_is_count
        means = []
        for parts in batches:
            if sizes_add_up:
                means += [(each.value, each.size / min(each.num_copies, len(parts))) for each in parts]
            else:
                mean = weighted_mean([(each.value, each.num_rows) for each in parts])
                means.append((mean, max(each.size for each in parts)))
        return weighted_mean(means)


def _sum_of(parts: list[_Logged]) -> float:
    return float(sum(each.value / min(each.num_copies, len(parts)) for each in parts))


def weighted_mean(pairs: Sequence[tuple[float, float]]) -> float:
    """Takes values with their weights. A value without weight may be a mean over nothing, and is left out."""
    total = sum(weight for _, weight in pairs)
    return sum(value * weight for value, weight in pairs if weight) / total if total else torch.nan


class DividedMetrics:
    """The receiver of the values that are logged in a training loop, until `close`."""

    def __init__(self, epoch_loop: Any, gather: Gather) -> None:
        self._loop = epoch_loop
        self._gather = gather
        self._metrics: dict[str, _Metric] = {}
        self.part = Part(1, 1)
        """The part that Lightning trains on."""
        epoch_loop._results.update_metrics = self._update

    def _update(self, key: str, value: Any, batch_size: int) -> None:
        results = self._loop._results
        # The ranks must reduce their metrics in the same order, also if one has skipped its first batch.
        if list(results) != sorted(results):
            results.update({name: results.pop(name) for name in sorted(results)})
        metric = results[key]
        if results.batch is None or not _depends_on_parts(metric):
            type(results).update_metrics(results, key, value, batch_size)
            return
        if key not in self._metrics:
            self._metrics[key] = _Metric(metric, self._gather)
        is_guessed = batch_size == results.batch_size
        own = _Logged(value.detach(), float(batch_size), is_guessed, self.part.num_rows, self.part.num_copies)
        self._metrics[key].add(self._loop.total_batch_idx, own)

    def close(self) -> None:
        del self._loop._results.update_metrics


def _depends_on_parts(metric: Any) -> bool:
    meta = metric.meta
    is_of_all_ranks = meta.sync.should and not meta.sync.rank_zero_only and meta.sync.group is None
    return bool(metric.is_tensor and is_of_all_ranks and (meta.is_mean_reduction or meta.is_sum_reduction))
