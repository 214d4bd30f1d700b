"""`SharedBatchSampler`, which gives each rank of a script as many batches as it can train on."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sized
from functools import lru_cache
from typing import NoReturn

import numpy as np
from torch.utils.data import Sampler, Subset

from pushreduce.communication.interface.errors import UsageError
from pushreduce.engine.batch_use import BatchUse
from pushreduce.engine.collectives.coordinator import USE_DIVIDED_BATCHES
from pushreduce.engine.guards.schedule import ScheduleCheck
from pushreduce.engine.guards.worker import GuardedWorker
from pushreduce.engine.membership.algorithm import Data
from pushreduce.engine.membership.description import describe_samples, short_hash
from pushreduce.engine.membership.host import LiveHost, rows_per_unit, units_of_rank
from pushreduce.engine.optimizer import DistributedOptimizer


class NoLengthError(UsageError, TypeError):
    """`list`, progress bars and trainers take a TypeError as the answer that there is no length."""


class SharedBatchSampler(Sampler[list[int]]):
    """Shares out each epoch's batches among the ranks, so that every sample is used once per epoch.

    Pass it to a `DataLoader` as `batch_sampler`. With `pace="own"`, a faster rank gets more batches, and all ranks
    reach the end of an epoch at about the same time. Otherwise the ranks take turns. Every rank needs all the data.

    Each iteration yields this rank's batches up to the end of an epoch, and the next continues from there. Batches that
    were only looked at, or that the loader had drawn ahead of a `break`, come again. Their number is not known in
    advance, so the sampler has no length. Create one for each optimizer, on all ranks.

    Example:
        ```python
        sampler = pushreduce.SharedBatchSampler(dataset, 32, optimizer)
        loader = DataLoader(dataset, batch_sampler=sampler)
        for epoch in range(epochs):
            for inputs, targets in loader:
                optimizer.zero_grad()
                loss_function(model(inputs), targets).backward()
                optimizer.step(num_samples=len(inputs))
        optimizer.finish()
        ```

    Args:
        dataset: The training data. It must be the same on all ranks. Only hosts with `join` read a few samples.
        batch_size: The number of samples in a batch. An epoch's last batch may have fewer. If the optimizer has `join`
            and `divide_batches=True`, the hosts that are present divide this number by their speeds.
        optimizer: The optimizer whose messages deal the batches.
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
            self, optimizer, dataset, batch_size, seed, shuffle, first_epoch, epochs, _describe_split(dataset)
        )
        if first_epoch < 0:
            raise UsageError(f"SharedBatchSampler got {first_epoch=}: it must be at least 0")
        self._whole_batch_size = None
        if optimizer.division is not None:
            if self._worker.live is None:
                raise UsageError("with divide_batches=True and without join, use a DividedBatchSampler")
            self._whole_batch_size, batch_size = batch_size, rows_per_unit(batch_size)
        self._num_samples, self._batch_size, self._shuffle, self._seed = (
            len(dataset),
            batch_size,
            shuffle,
            seed,
        )
        self._epoch, self._epochs = first_epoch, epochs
        self.num_batches = math.ceil(len(dataset) / batch_size)
        """The number of batches in an epoch, for all ranks together."""
        self._offset = first_epoch * self.num_batches
        """The batches of the run that come before the queue's number 0."""
        self._use = BatchUse(self._worker, type(self).__name__)
        self._schedule = optimizer.schedule_check = ScheduleCheck(self._worker)
        if (host := self._worker.live) is not None:
            self._share_out(host, dataset)

    def _share_out(self, host: LiveHost, dataset: Sized) -> None:
        if self._epochs is None or self._epochs < 1:
            raise UsageError("with join, SharedBatchSampler must know where the run ends: pass epochs=N")
        if host.has_joined:
            raise UsageError("with join, create the SharedBatchSampler before the first step")
        order = f"shuffled with seed {self._seed}" if self._shuffle else "in order"
        description, first = (
            f"{self._num_samples} samples in batches of {self._batch_size}, {order}",
            self._offset,
        )
        end, samples_before = self._epochs * self.num_batches, self._epoch * self._num_samples
        host.share_out(Data(description, end, lambda _: first, samples_before, describe_samples(dataset)), {})
        self._offset = 0  # The hosts may have resumed from different epochs.

    def set_epoch(self, epoch: int) -> None:
        """Does nothing, because every epoch has its own order anyway. A resumed run passes `first_epoch`."""

    def __len__(self) -> NoReturn:
        other = "" if self._worker.live else f", or {USE_DIVIDED_BATCHES}"
        raise NoLengthError(
            "a loader with a SharedBatchSampler has no length, because a faster rank gets more batches: count your own "
            f"batches, and measure the progress by optimizer.global_samples{other}"
        )

    def __bool__(self) -> bool:
        return True

    def __iter__(self) -> Iterator[list[int]]:
        self._schedule.allow_change()
        return self._use.continue_with(self._new_batches())

    def _new_batches(self) -> Iterator[list[int]]:
        epoch = self._epoch
        order_of = lru_cache(2)(
            lambda each: order_of_epoch(self._num_samples, each, self._seed, self._shuffle)
        )
        if self._epochs is not None and epoch >= self._epochs:
            raise UsageError(f"SharedBatchSampler has completed its {self._epochs} epochs: raise epochs")

        def batch_at(number: int) -> list[int]:
            # A lost host's batch may be from an earlier epoch.
            its_epoch, index = divmod(self._offset + number, self.num_batches)
            return order_of(its_epoch)[index * self._batch_size :][: self._batch_size].tolist()

        end = (epoch + 1) * self.num_batches - self._offset
        while self._has_batch(before=end):
            batch = self._worker.draw_batch(batch_at, end)
            if self._whole_batch_size is not None:
                for _ in range(units_of_rank(self._whole_batch_size, self._worker.algorithm) - 1):
                    # At the end of the run, a host must use its batches before it waits for the others.
                    queue = self._worker.batch_queue
                    if queue.has_batch(end) or (queue.end < end and self._has_batch(before=end)):
                        batch += self._worker.draw_batch(batch_at, end)
            yield batch
        self._epoch = epoch + 1

    def _has_batch(self, before: int) -> bool:
        if self._worker.is_in_consensus:
            raise UsageError(
                "a SharedBatchSampler hands out each batch once, for training: inside consensus(), use another loader"
            )
        return self._worker.await_batch(before)


def _describe_split(dataset: Sized) -> str:
    """Returns a hash of a `Subset`'s indices, which differs between the ranks after an unseeded `random_split`.

    It reads no samples, because that could open files that a loader's processes must not share.
    """
    return short_hash(np.asarray(dataset.indices).tolist()) if isinstance(dataset, Subset) else ""


def order_of_epoch(num_samples: int, epoch: int, seed: int, shuffle: bool) -> np.ndarray:
    order = np.arange(num_samples)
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
    worker, own = optimizer.part_keeper.worker, (len(dataset), batch_size, seed, *others)
    if any(each != own for each in worker.coordinator.meet(f"{name}()", own)):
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
