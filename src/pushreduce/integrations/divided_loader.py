"""Makes the ranks of a Lightning `Trainer` divide the batches of its training loader (`divide_batches=True`)."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from copy import copy
from typing import Any

from lightning.pytorch.utilities.data import extract_batch_size
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, RandomSampler, SequentialSampler

from pushreduce.communication.interface.errors import UsageError
from pushreduce.engine.divided_sampler import DividedBatchSampler
from pushreduce.engine.optimizer import DistributedOptimizer


def undivided(loader: Any) -> DataLoader[Any]:
    """Returns a copy of the loader with the batches of one machine, from which Lightning can count the steps."""
    batches, _ = _plain_samplers_of(loader)
    return _with_batches(
        loader, BatchSampler(range(len(loader.dataset)), batches.batch_size, batches.drop_last)
    )


def _plain_samplers_of(loader: Any) -> tuple[BatchSampler, Any]:
    batches, order = getattr(loader, "batch_sampler", None), getattr(loader, "sampler", None)
    is_shuffle = type(order) is RandomSampler and not order.replacement and len(order) == len(loader.dataset)
    if type(batches) is not BatchSampler or not (
        is_shuffle or type(order) in (DistributedSampler, SequentialSampler)
    ):
        raise UsageError(
            "divide_batches=True needs a training DataLoader with batch_size and shuffle, and not one with its own "
            "sampler or a stream of data: remove divide_batches"
        )
    return batches, order


def _with_batches(loader: DataLoader[Any], batches: object) -> DataLoader[Any]:
    vars(loader := copy(loader)).update(
        batch_sampler=batches, _iterator=None
    )  # A loader refuses an assignment.
    return loader


class DividedLoader:
    """One rank's side of one fit. Lightning calls `step` itself, so this tells the step the size of the rank's part."""

    def __init__(self, optimizers: Sequence[DistributedOptimizer]) -> None:
        if len(optimizers) != 1:
            raise UsageError(
                "divide_batches=True needs exactly one optimizer: remove it, or combine the optimizers"
            )
        (self._optimizer,) = optimizers
        self._sampler: DividedBatchSampler | None = None
        self._batch: Any = None
        self._num_samples = 0

    def divide(self, loader: Any, epoch: int) -> DataLoader[Any]:
        """Returns a copy of the loader that yields this rank's parts. It is collective."""
        batches, order = _plain_samplers_of(loader)
        if self._sampler is not None:
            raise UsageError(
                "divide_batches=True needs one training DataLoader that is not reloaded: remove it"
            )
        self._sampler = DividedBatchSampler(
            loader.dataset,
            batches.batch_size,
            self._optimizer,
            shuffle=getattr(order, "shuffle", isinstance(order, RandomSampler)),
            seed=getattr(order, "seed", int(os.environ.get("PL_GLOBAL_SEED", 0))),
            drop_last=batches.drop_last,
        )
        self._sampler.set_epoch(epoch)  # Lightning does that only after it has begun to load the first one.
        division = self._optimizer.division
        assert division is not None
        take_step = division.take_step

        def take_counted_step(given: int | None, is_usable: bool) -> None:
            self._count(given)  # A module that optimises manually calls `step` before it returns.
            counted, self._num_samples = self._num_samples, 0
            take_step(counted if given is None else given, is_usable)

        division.take_step = take_counted_step
        return _with_batches(loader, self._sampler)

    def begin_batch(self, batch: Any) -> None:
        self._batch = batch

    def end_batch(self, output: Any) -> None:
        """Takes the result of `training_step`."""
        self._count(output.get("num_samples") if isinstance(output, Mapping) else None)

    def _count(self, given: int | None) -> None:
        batch, self._batch = self._batch, None
        if batch is None or self._sampler is None:
            return
        size = extract_batch_size(batch) if given is None else int(given)
        if given is None and size not in self._sampler.sizes:
            raise UsageError(
                "divide_batches=True cannot see the size of this batch, because its first tensor does not begin with "
                'the samples: return {"loss": loss, "num_samples": n} from training_step, or pass it to step()'
            )
        self._num_samples += size
