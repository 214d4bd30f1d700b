"""Combines the metrics of Transformers trainers that each evaluate their own share of the data."""

from __future__ import annotations

import warnings
import zlib
from collections.abc import Mapping
from enum import Enum, auto
from numbers import Real
from typing import TYPE_CHECKING, Any

import torch

from pushreduce import torch_private
from pushreduce.algorithms.worker.coordinator import coordinator_of
from pushreduce.communication.interface.remedies import remedy
from pushreduce.integrations.sync_points import SyncPoints
from pushreduce.integrations.transformers_trainer.stages import stages_of

if TYPE_CHECKING:
    from transformers.trainer import Trainer


class _Evaluation(Enum):
    """What the trainer's `evaluate()` is reading."""

    NOT_RUNNING = auto()
    """`predict()` may be running, which uses the same loop, but whose metrics are not combined."""
    COMPARED_DATASET = auto()
    """The `eval_dataset` that the ranks have compared, or one of the data sets in it."""
    OTHER_DATASET = auto()


class OwnDataMetrics:
    """Wraps a trainer's evaluation, and replaces its metrics by their means over the samples of all ranks.

    For example, the accuracies 0.9 on 300 samples and 0.5 on 100 samples become 0.8 on both ranks. Combining is
    collective, so it happens only when all ranks can be expected to evaluate:

    - Before `begin_training`, nothing is combined.
    - During training, all ranks evaluate together, and the metrics of every `evaluate()` are combined.
    - After `end_training`, one rank may evaluate alone. The metrics are combined only for the trainer's own
      `eval_dataset`, and only if the ranks hold different shares of it.
    """

    def __init__(self, trainer: Trainer) -> None:
        self._trainer = trainer
        self._sync_points: SyncPoints | None = None
        """The connection to the other ranks, or None before `begin_training`."""
        self._is_training = False
        self._is_split = False
        """Whether `end_training` has found that the ranks hold different evaluation data."""
        self._evaluation = _Evaluation.NOT_RUNNING
        self._compared_dataset: Any = None
        """The `eval_dataset` that the ranks have compared in `end_training`, or None if they could not."""
        self._num_samples = 1
        """The number of samples in this rank's latest evaluation."""
        # This wraps the trainer's methods of these names. Each wrapper receives the method as `original`.
        stages_of(trainer).add("own data", evaluate=self._evaluate, evaluation_loop=self._evaluation_loop)

    def begin_training(self, sync_points: SyncPoints) -> None:
        """Makes the ranks combine the metrics of every evaluation, which they exchange through `sync_points`."""
        self._sync_points = sync_points
        self._is_training = True

    def end_training(self) -> None:
        """Finds out whether the ranks hold different evaluation data. It is collective."""
        assert self._sync_points is not None
        self._compared_dataset = self._trainer.eval_dataset
        self._is_training = False
        ranks = self._sync_points.communicator
        # Examples may be augmented at random, so a checksum counts only if a second one agrees with it.
        first = _checksum_of(self._compared_dataset)
        second = _checksum_of(self._compared_dataset)
        checksums = ranks.allgather(first if first == second else None)
        if None in checksums:
            # The data cannot be compared. One rank may evaluate alone, so the ranks warn instead of waiting.
            self._compared_dataset = None
        self._is_split = None not in checksums and len(set(checksums)) > 1

    def combine(self, metrics: dict[str, Any]) -> None:
        """Replaces each metric by its mean over the samples of all ranks, if they evaluate together.

        It changes `metrics` in place. A metric stays as it is unless it is a number on all ranks that have
        evaluated any samples.
        """
        if self._sync_points is None:
            return
        local_result = (self._num_samples, metrics)
        # The first all-gather returns None if another rank has finished training.
        gathered = None
        if self._is_training:
            gathered = self._sync_points.all_gather_object("the metrics of an evaluation", local_result)
        elif self._evaluation is _Evaluation.COMPARED_DATASET and self._is_split:
            call = "evaluate() on data that is split among the ranks"
            gathered = coordinator_of(self._sync_points.communicator).all_gather_object(
                call, local_result, detail=call
            )
        results = [(count, of_rank) for count, of_rank in gathered or () if count > 0]
        if not results:
            return
        counts, metrics_by_rank = zip(*results, strict=True)
        for name in metrics_by_rank[0]:
            values = [of_rank.get(name) for of_rank in metrics_by_rank]
            if all(isinstance(value, Real) for value in values):
                distinct = set(values)
                mean = sum(count * value for count, value in zip(counts, values, strict=True)) / sum(counts)
                # A value on which all ranks agree keeps its type, and gets no rounding error.
                metrics[name] = distinct.pop() if len(distinct) == 1 else mean

    def _evaluate(self, original: Any, *arguments: Any, **keywords: Any) -> Any:
        """Runs the trainer's `evaluate`, and notes for its loop which data set it reads."""
        dataset = arguments[0] if arguments else keywords.get("eval_dataset")
        # The trainer's `eval_dataset` may be a dictionary of data sets, and a string names one of those.
        if dataset is None or isinstance(dataset, str):
            dataset = self._trainer.eval_dataset
        compared = [self._compared_dataset]
        if isinstance(self._compared_dataset, dict):
            compared.extend(self._compared_dataset.values())
        is_compared = any(dataset is other for other in compared)
        self._evaluation = _Evaluation.COMPARED_DATASET if is_compared else _Evaluation.OTHER_DATASET
        try:
            return original(*arguments, **keywords)
        finally:
            self._evaluation = _Evaluation.NOT_RUNNING

    def _evaluation_loop(self, original: Any, *arguments: Any, **keywords: Any) -> Any:
        """Runs the trainer's `evaluation_loop`, and combines the metrics before the trainer logs them.

        Once training has begun, a loop that one rank may be running alone gets a warning instead.
        """
        output = original(*arguments, **keywords)
        self._num_samples = output.num_samples
        is_during_training = self._is_training and self._evaluation is not _Evaluation.NOT_RUNNING
        if is_during_training or self._evaluation is _Evaluation.COMPARED_DATASET:
            self.combine(output.metrics)
        elif self._sync_points is not None:
            warn_of_own_share(self._sync_points.communicator.rank)
        return output


def warn_of_own_share(rank: int) -> None:
    """Warns that a result covers one rank's data. Rank 0 does not, since it may be scoring a whole data set alone."""
    if rank > 0:
        warnings.warn(
            "this evaluate() or predict() covers only the data that this rank has passed: pass the whole data set"
            + remedy(", or combine the ranks' metrics with pushreduce.mean()", if_unchanged=""),
            stacklevel=1,
        )


def _checksum_of(dataset: Any) -> int | None:
    """Returns a checksum of the length and a few examples of a data set, or of a dictionary of data sets.

    It returns None if there is no data set, or if one is a stream, which reading could use up.
    """
    if isinstance(dataset, dict):
        checksums = tuple(map(_checksum_of, dataset.values()))
        return None if None in checksums else hash(checksums)
    if isinstance(dataset, torch.utils.data.IterableDataset) or not hasattr(dataset, "__len__"):
        return None
    stride = len(dataset) // 4 + 1  # This selects at most four examples.
    examples = [dataset[index] for index in range(0, len(dataset), stride)]
    # `tree_leaves` flattens nested containers, but would take a mapping such as `BatchEncoding` for one leaf.
    leaves = torch_private.tree_leaves(
        [dict(example) if isinstance(example, Mapping) else example for example in examples]
    )
    values = [leaf.tolist() if hasattr(leaf, "tolist") else leaf for leaf in leaves]
    # The `repr` of another object may contain its address, which differs between the ranks.
    plain_values = [value for value in values if isinstance(value, Real | str | list)]
    return zlib.crc32(repr([len(dataset), *plain_values]).encode())
