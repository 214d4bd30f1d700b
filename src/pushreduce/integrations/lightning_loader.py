"""Gives Lightning's training loader to `optimizer.prepare`."""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import Any

import torch
from lightning.fabric.utilities.data import _auto_add_worker_init_fn
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler

from pushreduce.communication.interface.errors import UsageError
from pushreduce.engine.batches.loader import changed
from pushreduce.engine.batches.weighing import Part
from pushreduce.engine.optimizer import DistributedOptimizer
from pushreduce.integrations.held_batches import Held, looking_ahead, one_by_one


class TrainingLoader:
    """A loader of this rank's parts, with the length and the other attributes of one machine's loader.

    Lightning may begin an iteration before there is an optimizer, in order to count the steps.
    """

    def __init__(self, loader: Any, trainer: Any) -> None:
        if isinstance(loader, TrainingLoader):  # A CombinedLoader keeps that of an earlier fit.
            loader = loader.original
        if not isinstance(loader, DataLoader):
            raise UsageError(
                f"divide_batches=True divides the batches of a DataLoader, but the training data is a "
                f"{type(loader).__name__}: use a DataLoader, or remove divide_batches"
            )
        _auto_add_worker_init_fn(loader, trainer.global_rank)
        self._fit_loop = trainer.fit_loop
        self.original: DataLoader[Any] = _unsharded(loader, self._fit_loop.epoch_progress.current.processed)
        self._prepared: Any = None
        self._early: Iterator[Held] | None = None
        self._is_awaited = False
        self._latest = Held(None, Part(1, 1))

    def prepare_with(self, optimizer: DistributedOptimizer) -> None:
        """Connects the loader to the optimizer. It is collective."""
        loader = self.original
        if not loader.num_workers:  # `__iter__` draws its seed instead.
            loader = changed(loader, generator=torch.Generator())
        self._prepared = optimizer.prepare(loader)
        if hasattr(loader, "state_dict"):
            self.state_dict = self._prepared.state_dict
            self.load_state_dict = self._prepared.load_state_dict
        if self._is_awaited:
            self._early = self._begin()

    def __iter__(self) -> Iterator[Any]:
        if not self.original.num_workers:
            # Torch draws a seed now, so an iterator that Lightning never uses changes the order of later ones.
            torch.empty((), dtype=torch.int64).random_(generator=self.original.generator)
        if self._must_find_end:
            self._fit_loop._data_fetcher.prefetch_batches = 0
        self._is_awaited = self._prepared is None
        return self._batches(None if self._is_awaited else self._begin())

    @property
    def _must_find_end(self) -> bool:
        """Whether Lightning would read ahead to find the last batch, which would hide the one that it trains on."""
        can_read_ahead = hasattr(self._fit_loop._data_fetcher, "prefetch_batches")
        return can_read_ahead and self._fit_loop._combined_loader.limits == [math.inf]

    def _begin(self) -> Iterator[Held]:
        return iter(self._prepared.iterate(looking_ahead if self._must_find_end else one_by_one))

    def _batches(self, begun: Iterator[Held] | None) -> Iterator[Any]:
        if self._prepared is None:  # A hook looks at the data before there is an optimizer.
            yield from self.original
            return
        if len(self._fit_loop._combined_loader.flattened) > 1:
            raise UsageError(
                "divide_batches=True needs a single training DataLoader: combine the data sets, or remove it"
            )
        begun = begun or self._early or self._begin()
        self._early = None
        for held in begun:
            self._latest = held
            yield held.batch

    def begin_batch(self) -> Part:
        """Returns the part that Lightning has just fetched, and tells Lightning if that is the last one."""
        if self._latest.is_last:
            self._fit_loop._data_fetcher.done = True
            self._fit_loop.epoch_loop.batch_progress.is_last_batch = True
        return self._latest.part

    def __len__(self) -> int:
        return len(self.original)

    def __getattr__(self, name: str) -> Any:
        return getattr(vars(self).get("original"), name)


def _unsharded(loader: DataLoader[Any], epoch: int) -> DataLoader[Any]:
    """Returns a loader of all the data in place of one that was written for DDP."""
    shard = loader.sampler
    if type(shard) is not DistributedSampler or shard.num_replicas == 1 or loader.batch_size is None:
        return loader
    whole = DistributedSampler[int](loader.dataset, 1, 0, shard.shuffle, shard.seed)
    whole.set_epoch(epoch)  # Lightning does that only after it has begun to load the first one.
    batches = BatchSampler(whole, loader.batch_size, loader.drop_last)
    return changed(loader, sampler=whole, batch_sampler=batches)
