"""Combines the metrics of Transformers trainers that each evaluate their own share of the data."""

from __future__ import annotations

import warnings
import zlib
from collections.abc import Mapping
from numbers import Real
from typing import Any

import torch

from pushreduce import torch_private
from pushreduce.engine.collectives.coordinator import coordinator_of
from pushreduce.integrations.rendezvous import Rendezvous
from pushreduce.integrations.transformers_trainer.stages import stages_of


class OwnDataMetrics:
    """Wraps a trainer's evaluation.

    During training, all ranks evaluate together. Afterwards one rank may evaluate alone, so they do that only for the
    trainer's own data set, and only if they hold different shares of it.
    """

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._rendezvous: Rendezvous | None = None
        self._is_training = self._is_split = self._is_evaluating = self._is_known = False
        self._dataset: Any = None
        self._num_samples = 1
        stages_of(trainer).add("own data", evaluate=self._evaluate, evaluation_loop=self._loop)

    def begin_training(self, rendezvous: Rendezvous) -> None:
        self._rendezvous, self._is_training = rendezvous, True

    def end_training(self) -> None:
        """Finds out whether the ranks hold different evaluation data. It is collective."""
        assert self._rendezvous is not None
        self._dataset, self._is_training = self._trainer.eval_dataset, False
        ranks = self._rendezvous.communicator
        first, second = (
            _mark_of(self._dataset),
            _mark_of(self._dataset),
        )  # Examples may be augmented at random.
        marks = ranks.allgather(first if first == second else None)
        if None in marks:  # One rank may evaluate alone, so none can wait for the others. They warn instead.
            self._dataset = None
        self._is_split = None not in marks and len(set(marks)) > 1

    def combine(self, metrics: dict[str, Any]) -> None:
        """Replaces each metric by its mean over the samples of all ranks, if they evaluate together."""
        if self._rendezvous is None:
            return
        own, told = (self._num_samples, metrics), None
        if self._is_training:
            told = self._rendezvous.meet("the metrics of an evaluation", own)
        elif self._is_known and self._is_split:
            call = "evaluate() on data that is split among the ranks"
            told = coordinator_of(self._rendezvous.communicator).meet(call, own, detail=call)
        told = [(count, each) for count, each in told or () if count > 0]
        for name in told[0][1] if told else ():
            if all(isinstance(each.get(name), Real) for _, each in told):
                values = {each[name] for _, each in told}
                mean = sum(count * each[name] for count, each in told) / sum(count for count, _ in told)
                metrics[name] = values.pop() if len(values) == 1 else mean

    def _evaluate(self, method: Any, *arguments: Any, **keywords: Any) -> Any:
        dataset = arguments[0] if arguments else keywords.get("eval_dataset")
        if dataset is None or isinstance(dataset, str):
            dataset = self._trainer.eval_dataset
        known = [self._dataset, *(self._dataset.values() if isinstance(self._dataset, dict) else ())]
        self._is_evaluating, self._is_known = True, any(dataset is each for each in known)
        try:
            return method(*arguments, **keywords)
        finally:
            self._is_evaluating = self._is_known = False

    def _loop(self, method: Any, *arguments: Any, **keywords: Any) -> Any:
        """Combines the metrics before the trainer logs them."""
        output = method(*arguments, **keywords)
        self._num_samples = output.num_samples
        if self._is_evaluating and (self._is_training or self._is_known):
            self.combine(output.metrics)
        elif self._rendezvous is not None:
            warn_of_own_share(self._rendezvous.communicator.rank)
        return output


def warn_of_own_share(rank: int) -> None:
    """Warns that a result covers one rank's data. Rank 0 does not, since it may be scoring a whole data set alone."""
    if rank > 0:
        warnings.warn(
            "this evaluate() or predict() covers only the data that this rank has passed: pass the whole data set, or "
            "combine the ranks' metrics with pushreduce.mean()",
            stacklevel=1,
        )


def _mark_of(dataset: Any) -> int | None:
    """Returns a checksum of a few examples, or None for a stream, which reading could use up."""
    if isinstance(dataset, dict):
        marks = tuple(map(_mark_of, dataset.values()))
        return None if None in marks else hash(marks)
    if isinstance(dataset, torch.utils.data.IterableDataset) or not hasattr(dataset, "__len__"):
        return None
    examples = [dataset[index] for index in range(0, len(dataset), len(dataset) // 4 + 1)]
    leaves = torch_private.tree_leaves(
        [dict(each) if isinstance(each, Mapping) else each for each in examples]
    )
    values = [each.tolist() if hasattr(each, "tolist") else each for each in leaves]
    return zlib.crc32(
        repr([len(dataset), *(each for each in values if isinstance(each, Real | str | list))]).encode()
    )
