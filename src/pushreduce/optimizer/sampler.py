"""`SharedBatchSampler`, which gives each rank of a script as many batches as it can train on."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sized
from functools import lru_cache, partial
from typing import NoReturn

import numpy as np
from torch.utils.data import Sampler

from pushreduce.algorithms.worker.membership.description import describe_samples, describe_split
from pushreduce.communication.interface.errors import UsageError
from pushreduce.optimizer.batches.queued import Assigned, QueuedBatches, rows_per_unit
from pushreduce.optimizer.batches.random_state import Generators
from pushreduce.optimizer.batches.sampler_use import BatchUse
from pushreduce.optimizer.guards.schedule import ScheduleCheck
from pushreduce.optimizer.guards.worker import GuardedWorker
from pushreduce.optimizer.optimizer import DistributedOptimizer


class NoLengthError(UsageError, TypeError):
    """`list`, progress bars and trainers take a TypeError as the answer that there is no length."""


class SharedBatchSampler(Sampler[list[int]]):
    """Shares out each epoch's batches among the ranks, so that every sample is used once per epoch.

    Pass it to a `DataLoader` as `batch_sampler`. With `pace="own"`, a faster rank gets more batches, and all ranks
    reach the end of an epoch at about the same time. Otherwise the ranks take turns. Every rank needs all the data.

    Each iteration yields this rank's batches up to the end of an epoch, and the next continues from there. Batches that
    were only looked at, or that the loader had drawn ahead of a `break`, come again. Their number is not known in
    advance, so the sampler has no length. Create one for each optimizer, on all ranks.

    `DistributedOptimizer.prepare` does the same for a loader of your own, and also follows its scheduler.

    Args:
        dataset: The training data. It must be the same on all ranks. Only hosts with `join` read a few samples.
        batch_size: The number of samples in a batch. An epoch's last batch may have fewer. If the optimizer has `join`
            and `divide_batches=True`, the hosts that are present divide this number by their speeds.
        optimizer: The optimizer whose messages assign the batches.
        shuffle: Whether each epoch has its own random order.
        seed: The seed of those orders.
        first_epoch: The number of epochs that a resumed run has completed.
        epochs: The number of epochs of the whole run. It is needed if the optimizer has `join`, because the last epoch
            then ends only when all hosts' batches have been used. A host that joins late gets no batches in the epochs
            that are over.

    Raises:
        ValueError: On all ranks, if an argument is invalid or differs between ranks, or if the optimizer already has a
            sampler.
    """

    def __init__(
        self,
        dataset: Sized,
        batch_size: int,
        optimizer: DistributedOptimizer,
        *,
        shuffle: bool = True,
        seed: int = 0,
        first_epoch: int = 0,
        epochs: int | None = None,
    ) -> None:
        self._worker = claim_optimizer(
            self, optimizer, dataset, batch_size, seed, shuffle, first_epoch, epochs, describe_split(dataset)
        )
        if first_epoch < 0:
            raise UsageError(f"SharedBatchSampler got {first_epoch=}: it must be at least 0")
        is_divided = optimizer.batches.is_announced
        if is_divided and self._worker.live is None:
            raise UsageError("with divide_batches=True and without join, use a DividedBatchSampler")
        self._epoch = first_epoch
        self._epochs = epochs
        unit = rows_per_unit(batch_size) if is_divided else batch_size
        self.num_batches = math.ceil(len(dataset) / unit)
        """The number of batches in an epoch, for all ranks together."""
        order_of = lru_cache(2)(partial(order_of_epoch, dataset, seed=seed, shuffle=shuffle))

        def rows_at(epoch: int, index: int) -> list[int]:
            return order_of(epoch)[index * unit :][:unit].tolist()

        divided_size = batch_size if is_divided else None
        self._queue = QueuedBatches(self._worker, rows_at, self.num_batches, divided_size, first_epoch)
        self._use = BatchUse(self._worker)
        self._schedule = optimizer.batches.schedule_check = ScheduleCheck(self._worker)
        if self._worker.live is not None:
            if epochs is None or epochs < 1:
                raise UsageError("with join, SharedBatchSampler must know where the run ends: pass epochs=N")
            order = f"shuffled with seed {seed}" if shuffle else "in order"
            description = f"{len(dataset)} samples in batches of {unit}, {order}"
            self._queue.describe_run(description, epochs, len(dataset), describe_samples(dataset))

    def set_epoch(self, epoch: int) -> None:
        """Does nothing, because every epoch has its own order anyway. A resumed run passes `first_epoch`."""

    def __len__(self) -> NoReturn:
        raise NoLengthError(
            "a loader with a SharedBatchSampler has no length, because a faster rank gets more batches: count your own "
            "batches and measure the progress by optimizer.global_samples, or use optimizer.prepare() instead"
        )

    def __bool__(self) -> bool:
        return True

    def __iter__(self) -> Iterator[list[int]]:
        self._schedule.allow_change()
        return self._use.continue_with(self._new_batches())

    def _new_batches(self) -> Iterator[list[int]]:
        epoch = self._epoch
        if self._epochs is not None and epoch >= self._epochs:
            raise UsageError(f"SharedBatchSampler has completed its {self._epochs} epochs: raise epochs")
        while (assigned := self._draw(epoch)) is not None:
            self._queue.mark_used(assigned)  # A sampler cannot see when the script trains on it.
            yield assigned.rows
        self._epoch = epoch + 1

    def _draw(self, epoch: int) -> Assigned | None:
        if self._worker.is_in_consensus:
            raise UsageError(
                "a SharedBatchSampler hands out each batch once, for training: inside consensus(), use another loader"
            )
        return self._queue.draw(epoch)


def order_of_epoch(dataset: Sized, epoch: int, seed: int, shuffle: bool) -> np.ndarray:
    """Returns an epoch's indices. A sampler in place of the data set draws them itself, alike on all ranks."""
    if isinstance(dataset, Sampler):
        its_seed = int(np.random.default_rng([seed, epoch]).integers(1 << 32))
        return np.array(Generators(dataset).draw_all(dataset, its_seed))
    order = np.arange(len(dataset))
    if shuffle:
        np.random.default_rng([seed, epoch]).shuffle(order)
    return order


def claim_optimizer(
    sampler: object,
    optimizer: DistributedOptimizer,
    dataset: Sized,
    batch_size: int,
    seed: int,
    *others: object,
) -> GuardedWorker:
    """Checks the arguments of an optimizer's only sampler, and returns the optimizer's worker. It is collective."""
    name = type(sampler).__name__
    if not isinstance(optimizer, DistributedOptimizer):
        raise UsageError(f"{name} gets its batches from a DistributedOptimizer: wrap the optimizer first")
    worker = optimizer.state_keeper.worker
    own = (len(dataset), batch_size, seed, *others)
    if any(of_rank != own for of_rank in worker.coordinator.all_gather_object(f"{name}()", own)):
        raise UsageError(
            f"{name}'s arguments differ between ranks: give all ranks the whole data set, split with the same seed, "
            "and the same arguments"
        )
    if min(len(dataset), batch_size) < 1 or seed < 0:
        raise UsageError(
            f"{name} got {len(dataset)} samples, {batch_size=} and {seed=}: the first two must be at least 1, and the "
            "seed at least 0"
        )
    if worker.has_sampler:
        raise UsageError(
            f"the optimizer has a {name} already: iterate over that one again for each epoch, and use another kind of "
            "sampler, such as DistributedSampler, for any other loader"
        )
    worker.has_sampler = True
    return worker
