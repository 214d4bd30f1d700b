"""`DividedBatchSampler`, which divides batches of its own order for a loader that has not been prepared."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sized

import numpy as np
from torch.utils.data import Sampler

from pushreduce.algorithms.worker.membership.description import describe_samples
from pushreduce.communication.interface.errors import UsageError
from pushreduce.optimizer.batches.loop.iterations import Iteration
from pushreduce.optimizer.batches.sampler_use import BatchUse
from pushreduce.optimizer.batches.weighing import LocalBatchInfo
from pushreduce.optimizer.optimizer import DistributedOptimizer
from pushreduce.optimizer.sampler import claim_optimizer, order_of_epoch


class DividedBatchSampler(Sampler[list[int]]):
    """Divides each batch of a job among the ranks by their speeds, so that together they take one machine's steps.

    Pass it to a `DataLoader` as `batch_sampler`. All ranks get equally many batches, so `len(loader)`, schedulers and
    collective calls work as on one machine. Every rank needs all the data, and computes at least one sample of each
    batch. Create one sampler for each optimizer, on all ranks.

    A sampler cannot see which batch the script holds, so call `step(num_samples=len(inputs))`.
    `DistributedOptimizer.prepare` needs neither that nor this class.

    Args:
        dataset: The training data, or a sampler of its indices. It must be the same on all ranks,
            which compare a few samples.
        batch_size: The batch size that the job has on one machine.
        optimizer: An optimizer with `divide_batches=True`.
        shuffle: Whether each epoch has its own random order.
        seed: The seed of those orders.
        drop_last: Whether to leave out an epoch's last batch if it is smaller than the others.

    Raises:
        ValueError: On all ranks, if an argument is invalid or differs between ranks, or if the optimizer does not suit.
    """

    def __init__(
        self,
        dataset: Sized,
        batch_size: int,
        optimizer: DistributedOptimizer,
        *,
        shuffle: bool = True,
        seed: int = 0,
        drop_last: bool = False,
    ) -> None:
        worker = claim_optimizer(
            self, optimizer, dataset, batch_size, seed, shuffle, drop_last, describe_samples(dataset)
        )
        if worker.live is not None:
            raise UsageError("hosts that join cannot know their number of batches: use a SharedBatchSampler")
        if not optimizer.batches.is_announced:
            raise UsageError(
                "a DividedBatchSampler needs a DistributedOptimizer with divide_batches=True: add that"
            )
        self._dataset = dataset
        self._batch_size = batch_size
        self._shuffle = shuffle
        self._seed = seed
        self._length = len(dataset) // batch_size if drop_last else math.ceil(len(dataset) / batch_size)
        self._loop = optimizer.batches.divide_in_loop(batch_size, has_loader=False)
        self._epoch = 0
        self._steps_at_epoch = 0
        self._use = BatchUse(worker, type(self).__name__)
        self.sizes: set[int] = set()
        """The sizes of the local batches that this rank has been given."""

    @property
    def sampler(self) -> DividedBatchSampler:
        """The object on which trainers call `set_epoch`."""
        return self

    def set_epoch(self, epoch: int) -> None:
        """Selects the order of the next iteration. A run that may be resumed calls it before every epoch."""
        self._loop.before_call()
        self._epoch = epoch
        self._steps_at_epoch = self._loop.shares.num_steps

    def __len__(self) -> int:
        return self._length

    def __iter__(self) -> Iterator[list[int]]:
        iteration = self._loop.begin_iteration(None)
        # All ranks begin an epoch after the same step, whatever other iterations some of them have made.
        epoch = self._epoch + ((self._loop.shares.num_steps - self._steps_at_epoch) << 32)
        order = order_of_epoch(self._dataset, epoch, self._seed, self._shuffle)
        yield from self._use.watch(
            self._loop.iterations.hand_out(iteration, self._local_batches(iteration, order))
        )

    def _local_batches(
        self, iteration: Iteration, order: np.ndarray
    ) -> Iterator[tuple[LocalBatchInfo, list[int]]]:
        for index in range(self._length):
            batch = order[index * self._batch_size :][: self._batch_size].tolist()
            local_batch, rows = self._loop.split(iteration, index, batch)
            self.sizes.add(len(rows))
            yield local_batch, rows
