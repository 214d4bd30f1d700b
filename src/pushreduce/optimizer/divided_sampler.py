"""`DividedBatchSampler`, which gives each rank a part of every batch that follows its speed."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterator, Sized
from functools import partial
from typing import Any

from torch.utils.data import DataLoader, Sampler

from pushreduce import patches
from pushreduce.algorithms.worker.membership.description import describe_samples
from pushreduce.communication.interface.errors import UsageError
from pushreduce.optimizer.batches.dealer import PartsBySpeed
from pushreduce.optimizer.batches.loader import batch_sampler_of
from pushreduce.optimizer.batches.parts import Part
from pushreduce.optimizer.optimizer import DistributedOptimizer
from pushreduce.optimizer.sampler import claim_optimizer, order_of_epoch


class DividedBatchSampler(Sampler[list[int]]):
    """Divides each batch of a job among the ranks by their speeds.

    Pass it to a `DataLoader` as `batch_sampler`. All ranks get equally many batches, so `len(loader)`, schedulers and
    collective calls work as on one machine. Every rank needs all the data, and computes at least one sample of each
    batch. Create one sampler for each optimizer, on all ranks.

    Each rank's gradient counts by the `num_samples` of its step, so call `step(num_samples=len(inputs))`. If the loss
    is a mean over tokens, pass their number instead. All ranks must take every step. Unlike `DividedStep`, the sampler
    cannot verify that this gives one machine's model, but each rank loads only its own samples.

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
        self._dealer = optimizer.batches.deal_with(PartsBySpeed, batch_size)
        self._epoch = 0
        self._steps_at_epoch = self._dealer.clock.num_steps
        """The number of steps at the last call of `set_epoch`."""
        self.sizes: set[int] = set()
        """The sizes of the local batches that this rank has been given."""
        self._begin = self._rows_for_script
        """Begins an iteration. It is replaced while a loader with processes starts."""
        patches.install("torch.utils.data:DataLoader.__iter__", _iterate_loader)

    @property
    def sampler(self) -> DividedBatchSampler:
        """The object on which trainers call `set_epoch`."""
        return self

    def set_epoch(self, epoch: int) -> None:
        """Selects the order of the next iteration. A run that may be resumed calls it before every epoch."""
        self._epoch = epoch
        self._steps_at_epoch = self._dealer.clock.num_steps

    def __len__(self) -> int:
        return self._length

    def __iter__(self) -> Iterator[list[int]]:
        return self._begin()

    def _rows_for_script(self) -> Iterator[list[int]]:
        return self._dealer.hand_out(self._parts())

    def _batches_of(self, start_loader: Callable[[], Iterator[Any]]) -> Iterator[Any]:
        """Yields the batches of a loader that prefetches from this sampler, and hands out each part with its batch."""
        drawn: deque[Part] = deque()  # The parts whose data the loader has yet to yield.

        def rows_for_loader() -> Iterator[list[int]]:
            for part, rows in self._parts():
                drawn.append(part)
                yield rows

        def loaded_parts() -> Iterator[tuple[Part, Any]]:
            self._begin = rows_for_loader
            try:
                batches = start_loader()
            finally:
                self._begin = self._rows_for_script
            for batch in batches:
                yield drawn.popleft(), batch

        return self._dealer.hand_out(loaded_parts())

    def _parts(self) -> Iterator[tuple[Part, list[int]]]:
        dealer = self._dealer
        # Every epoch has its own order, also if the script does not call `set_epoch`. All ranks begin it after the
        # same step, whatever other iterations some of them have made.
        epoch = self._epoch + ((dealer.clock.num_steps - self._steps_at_epoch) << 32)
        order = order_of_epoch(self._dataset, epoch, self._seed, self._shuffle)
        first_number = dealer.begin_iteration(self._length)
        dealer.first_batch = f"{epoch} {first_number}"
        for index in range(self._length):
            batch = order[index * self._batch_size :][: self._batch_size].tolist()
            part, rows = dealer.split(batch, dealer.divide(len(batch), first_number + index))
            self.sizes.add(len(rows))
            yield part, rows


class _SizedIterator:
    """An iterator that has a length, as that of a `DataLoader` has."""

    def __init__(self, batches: Iterator[Any], length: int) -> None:
        self._batches = batches
        self._length = length

    def __iter__(self) -> _SizedIterator:
        return self

    def __next__(self) -> Any:
        return next(self._batches)

    def __len__(self) -> int:
        return self._length


def _iterate_loader(original: Callable[..., Iterator[Any]], loader: DataLoader[Any]) -> Iterator[Any]:
    """Replaces `DataLoader.__iter__`, so that a part counts when the script gets it, and not when it is prefetched.

    The sampler could not tell that by itself, because prefetching looks to it like a script that skips batches.
    """
    sampler = batch_sampler_of(loader)
    if not (isinstance(sampler, DividedBatchSampler) and loader.num_workers):
        return original(loader)
    return _SizedIterator(sampler._batches_of(partial(original, loader)), len(sampler))
