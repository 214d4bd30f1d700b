"""Wraps Lightning's training loader, so that `optimizer.prepare` gives each rank a part of each batch's rows."""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

import torch
from lightning.fabric.utilities.data import _auto_add_worker_init_fn
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler

from pushreduce.communication.interface.errors import UsageError
from pushreduce.integrations.held_batches import Held, looking_ahead, one_by_one
from pushreduce.optimizer.batches.loader import changed
from pushreduce.optimizer.batches.weighing import LocalBatchInfo
from pushreduce.optimizer.optimizer import DistributedOptimizer

if TYPE_CHECKING:
    from lightning.pytorch import Trainer


class TrainingLoader:
    """A loader that yields this rank's part of each batch, but has the length and attributes of one machine's loader.

    It can divide batches only after `prepare_with` has given it the optimizer. Lightning may create an iterator
    earlier, in order to count the steps. That iteration is deferred, and `prepare_with` begins it. An iterator that is
    read before `prepare_with` yields whole batches.
    """

    def __init__(self, loader: Any, trainer: Trainer) -> None:
        if isinstance(loader, TrainingLoader):  # A CombinedLoader keeps the wrapper from an earlier fit.
            loader = loader.original
        if not isinstance(loader, DataLoader):
            raise UsageError(
                f"divide_batches=True divides the batches of a DataLoader, but the training data is a "
                f"{type(loader).__name__}: use a DataLoader, or remove divide_batches"
            )
        # Lightning seeds the workers of a `DataLoader` in this way, under `seed_everything(workers=True)`.
        _auto_add_worker_init_fn(loader, trainer.global_rank)
        self._fit_loop = trainer.fit_loop
        num_finished_epochs = self._fit_loop.epoch_progress.current.processed
        self.original: DataLoader[Any] = _unsharded(loader, num_finished_epochs)
        """The loader of whole batches."""
        self._prepared: Any = None
        """The result of `optimizer.prepare`, or None before `prepare_with`."""
        self._deferred_iteration: Iterator[Held] | None = None
        """The iteration that `prepare_with` has begun for an earlier iterator, until it is first read."""
        self._is_iteration_deferred = False
        """Whether the latest iterator was created before `prepare_with`."""
        self._latest = Held(None, LocalBatchInfo(1, 1))
        """The batch that Lightning has fetched last, or a placeholder before the first one."""

    def prepare_with(self, optimizer: DistributedOptimizer) -> None:
        """Passes the loader to `optimizer.prepare`, and begins the deferred iteration, if any. It is collective."""
        loader = self.original
        if not loader.num_workers:
            # `__iter__` draws the seed from the script's generator, so the loader must not draw it there again.
            loader = changed(loader, generator=torch.Generator())  # `changed` returns a modified copy.
        self._prepared = optimizer.prepare(loader)
        # Lightning saves the position of a loader that has these methods, so other loaders must not get them.
        if hasattr(loader, "state_dict"):
            self.state_dict = self._prepared.state_dict
            self.load_state_dict = self._prepared.load_state_dict
        if self._is_iteration_deferred:
            # A loader with worker processes draws its order when an iterator is created, and not at its first batch.
            self._deferred_iteration = self._begin()

    def __iter__(self) -> Iterator[Any]:
        if not self.original.num_workers:
            # Torch's loader draws a seed for each new iterator, even for one that Lightning never reads. That changes
            # how later epochs are shuffled, so the same draw is needed here to keep the order of one machine.
            torch.empty((), dtype=torch.int64).random_(generator=self.original.generator)
        if self._must_find_end:
            self._fit_loop._data_fetcher.prefetch_batches = 0  # This stops Lightning from reading ahead.
        self._is_iteration_deferred = self._prepared is None
        return self._batches(None if self._is_iteration_deferred else self._begin())

    @property
    def _must_find_end(self) -> bool:
        """Whether this loader must recognise the last batch, because Lightning does not know the number of batches.

        Lightning would read ahead to find that batch, and `_latest` would then not be the batch that it trains on.
        """
        can_read_ahead = hasattr(self._fit_loop._data_fetcher, "prefetch_batches")
        # `limits` holds the number of batches of each loader, which is infinite if it is unknown.
        return can_read_ahead and self._fit_loop._combined_loader.limits == [math.inf]

    def _begin(self) -> Iterator[Held]:
        """Begins an iteration over the prepared loader, which yields a `Held` for each batch.

        If `_must_find_end`, it loads one batch ahead in order to set `is_last`, which otherwise stays False.
        """
        return iter(self._prepared.iterate(looking_ahead if self._must_find_end else one_by_one))

    def _batches(self, begun: Iterator[Held] | None) -> Iterator[Any]:
        """Yields the batches for one iterator, and records each divided one in `_latest`.

        As a generator, it runs only when the first batch is requested. By then, `prepare_with` may have
        followed the `__iter__` that created it.

        Args:
            begun: The iteration to read, or None if `__iter__` came before `prepare_with`. The deferred iteration
                is then read, or a new one if another such iterator has already taken that.

        Raises:
            UsageError: If the fit has several training loaders.
        """
        if self._prepared is None:  # A hook looks at the data before there is an optimizer.
            yield from self.original
            return
        if len(self._fit_loop._combined_loader.flattened) > 1:
            raise UsageError(
                "divide_batches=True needs a single training DataLoader: combine the data sets, or remove it"
            )
        begun = begun or self._deferred_iteration or self._begin()
        self._deferred_iteration = None
        for held in begun:
            self._latest = held
            yield held.batch

    def begin_batch(self) -> LocalBatchInfo:
        """Describes the local batch that Lightning has just fetched, and tells Lightning if none follows."""
        if self._latest.is_last:
            self._fit_loop._data_fetcher.done = True
            self._fit_loop.epoch_loop.batch_progress.is_last_batch = True
        return self._latest.local_batch

    def __len__(self) -> int:
        return len(self.original)

    def __getattr__(self, name: str) -> Any:
        # `self.original` would call this method again while that attribute is not set, as during a copy.
        return getattr(vars(self).get("original"), name)


def _unsharded(loader: DataLoader[Any], epoch: int) -> DataLoader[Any]:
    """Returns the loader, or a copy that reads all the data if a `DistributedSampler` shards it.

    The copy begins with the order of `epoch`. A subclass of that sampler, or a loader without a `batch_size`,
    is left as it is.
    """
    sampler_of_rank = loader.sampler
    if (
        type(sampler_of_rank) is not DistributedSampler
        or sampler_of_rank.num_replicas == 1
        or loader.batch_size is None
    ):
        return loader
    whole = DistributedSampler[int](
        loader.dataset, num_replicas=1, rank=0, shuffle=sampler_of_rank.shuffle, seed=sampler_of_rank.seed
    )
    whole.set_epoch(epoch)  # Lightning does that only after it has begun to load the first epoch.
    batches = BatchSampler(whole, loader.batch_size, loader.drop_last)
    return changed(loader, sampler=whole, batch_sampler=batches)
