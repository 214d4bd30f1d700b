"""Computes the training metrics that are logged with `sync_dist=True` for whole batches, from the ranks' local batches.

Suppose that one rank logs the mean loss 1.0 for its 6 rows, and another logs 3.0 for its 2 rows. The plain mean over
the ranks is 2.0, but the loss of the batch is (6 × 1.0 + 2 × 3.0) / 8 = 1.5.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import torch

from pushreduce.optimizer.batches.weighing import LocalBatchInfo

Gather = Callable[[str, Any], list[Any]]
"""A collective call that takes a name and this rank's value. It returns the values of ranks that have one."""


class _Logged(NamedTuple):
    """A value that one rank has logged for its part of a batch."""

    value: Any
    size: float
    """Lightning's `batch_size`, which may count the local batch's samples or tokens, or be unrelated to it."""
    is_size_guessed: bool
    """Whether `size` equals Lightning's own guess from the batch, so that the script may not have given it."""
    num_rows: int
    """The number of rows in the rank's local batch."""
    num_copies: int
    """The number of ranks that compute the same rows, because the batch is too small to divide."""


class _Metric:
    """Collects the values of one of Lightning's metrics during an epoch, and reduces them in Lightning's place."""

    def __init__(self, metric: Any, gather: Gather) -> None:
        self._metric = metric
        self._gather = gather
        self._by_batch: defaultdict[int, list[_Logged]] = defaultdict(list)
        self._size_is_rows = True
        """Whether every `size` so far was the number of rows in its local batch."""
        self._size_is_count = False
        """Whether the script has given different sizes for the parts of a batch, as it does if it counts tokens."""
        metric.compute = self._compute_epoch

    def add(self, batch_index: int, own: _Logged) -> None:
        """Records a value of this rank. For a metric with `on_step=True`, it also reduces it, which is collective."""
        metric = self._metric
        # Lightning does not update this metric itself, so its flag, its caches and its dtype are maintained here.
        # Lightning sets `has_reset` to discard the values so far, and reads the epoch's value from
        # `_computed` and the step's value from `_forward_cache`.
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
        """Returns the metric's value for the epoch so far, and stores it in Lightning's cache. It is collective."""
        self._metric._computed = self._reduce(self._by_batch)
        return self._metric._computed

    def _reduce(self, by_batch: dict[int, list[_Logged]]) -> Any:
        """Returns the sum or mean over all ranks, given this rank's values by the index of their batch.

        It is collective.
        """
        # A script may log a metric several times for one batch, and `repetition` counts those calls.
        # Each record is a plain list: the batch's index, the repetition, and then the fields of `_Logged`.
        own_records = [
            [index, repetition, *entry._replace(value=float(entry.value))]
            for index, logged in by_batch.items()
            for repetition, entry in enumerate(logged)
        ]
        batches = defaultdict(list)  # For each batch and repetition, this lists what the ranks have logged.
        for records_of_rank in self._gather("a logged metric", own_records):
            for index, repetition, *fields in records_of_rank:
                batches[index, repetition].append(_Logged(*fields))
        if self._metric.meta.is_sum_reduction:
            result = sum(map(_sum_of, batches.values()))
        else:
            result = self._mean_of(list(batches.values()))
        return self._metric.value.new_tensor(result)

    def _mean_of(self, batches: list[list[_Logged]]) -> float:
        """Returns the weighted mean over the batches, each of which is a list with the values of its local batches.

        If the sizes count something in a local batch, such as its rows or tokens, they are the local batches' weights.
        Otherwise the script has given one size for the whole batch. The local batches are then weighted by their rows,
        and the batch by that size. The choice depends on all batches so far, which `_size_is_rows` and `_size_is_count`
        remember.
        """
        for local_batches in batches:
            self._size_is_rows &= all(batch.size == batch.num_rows for batch in local_batches)
            self._size_is_count |= (
                len({batch.size for batch in local_batches if not batch.is_size_guessed}) > 1
            )
        sizes_add_up = self._size_is_rows or self._size_is_count
        values_and_weights = []
        for local_batches in batches:
            if sizes_add_up:
                # Ranks that have computed the same rows share one weight, so that those rows count once.
                values_and_weights += [
                    (batch.value, batch.size / _num_logged_copies(batch, local_batches))
                    for batch in local_batches
                ]
            else:
                mean = weighted_mean([(batch.value, batch.num_rows) for batch in local_batches])
                size_of_batch = max(batch.size for batch in local_batches)
                values_and_weights.append((mean, size_of_batch))
        return weighted_mean(values_and_weights)


def _num_logged_copies(local_batch: _Logged, local_batches: list[_Logged]) -> int:
    """Returns how many of a batch's logged `local_batches` cover the same rows as `local_batch`, including itself."""
    # Some of the ranks that compute these rows may not have logged a value.
    return min(local_batch.num_copies, len(local_batches))


def _sum_of(local_batches: list[_Logged]) -> float:
    """Returns the sum over the parts of one batch. Rows that several ranks have computed count once."""
    return float(sum(batch.value / _num_logged_copies(batch, local_batches) for batch in local_batches))


def weighted_mean(pairs: Sequence[tuple[float, float]]) -> float:
    """Returns the mean of (value, weight) pairs, or NaN if the weights add up to 0.

    A value with the weight 0 is left out, because it may be the NaN of a mean over nothing.
    """
    total = sum(weight for _, weight in pairs)
    if not total:
        return torch.nan
    return sum(value * weight for value, weight in pairs if weight) / total


class DividedMetrics:
    """Intercepts the values that are logged in Lightning's training loop, until `close`."""

    def __init__(self, epoch_loop: Any, gather: Gather) -> None:
        self._loop = epoch_loop
        self._gather = gather
        self._metrics: dict[str, _Metric] = {}
        self.local_batch = LocalBatchInfo(1, 1)
        """This rank's part of the batch that Lightning is training on."""
        epoch_loop._results.update_metrics = self._update

    def _update(self, key: str, value: Any, batch_size: int) -> None:
        """Replaces `update_metrics`. A value goes to its `_Metric` if batch sizes matter, and else to Lightning."""
        results = self._loop._results
        # The ranks must reduce their metrics in the same order, also if one has skipped its first batch.
        if list(results) != sorted(results):
            results.update({name: results.pop(name) for name in sorted(results)})
        metric = results[key]
        # Without a current batch, as in `on_train_epoch_end`, a value does not belong to a local batch.
        if results.batch is None or not _depends_on_local_batches(metric):
            # The class still has Lightning's method, which this one hides on the object.
            type(results).update_metrics(results, key, value, batch_size)
            return
        if key not in self._metrics:
            self._metrics[key] = _Metric(metric, self._gather)
        # `results.batch_size` is the size that Lightning has guessed from the batch, or None if it has not.
        is_guessed = batch_size == results.batch_size
        own = _Logged(
            value.detach(),
            float(batch_size),
            is_guessed,
            self.local_batch.num_rows,
            self.local_batch.num_copies,
        )
        self._metrics[key].add(self._loop.total_batch_idx, own)

    def close(self) -> None:
        """Restores Lightning's own `update_metrics`."""
        del self._loop._results.update_metrics


def _depends_on_local_batches(metric: Any) -> bool:
    """Returns whether the metric is a mean or sum of tensors over all ranks, which unequal local batches distort."""
    meta = metric.meta
    # These are the arguments `sync_dist`, `rank_zero_only` and `sync_dist_group` of `self.log`.
    is_of_all_ranks = meta.sync.should and not meta.sync.rank_zero_only and meta.sync.group is None
    return bool(metric.is_tensor and is_of_all_ranks and (meta.is_mean_reduction or meta.is_sum_reduction))
