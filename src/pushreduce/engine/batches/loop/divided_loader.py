"""The prepared loaders of ranks that divide each batch. All draw one machine's batches from rank 0's random state."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch.utils.data import DataLoader

from pushreduce import torch_private
from pushreduce.engine.batches.loader import PreparedLoader, batch_sampler_of, changed
from pushreduce.engine.batches.loop.divided_loop import DividedLoop
from pushreduce.engine.batches.loop.iterations import Iteration
from pushreduce.engine.batches.random_state import State
from pushreduce.engine.batches.weighing import BatchPart
from pushreduce.engine.membership.description import describe_sample, short_hash

Stage = Callable[[Iterator[tuple[BatchPart, Any]]], Iterator[tuple[BatchPart, Any]]]
"""A trainer's wrapper around an iterator of parts, each of which comes with its loaded data."""
_UNCOLLATED = {"collate_fn": list, "pin_memory": False}
"""The attributes with which a loader yields each batch as a list of samples."""


class DividedLoader(PreparedLoader):
    """A loader that divides the indices of each batch, so that a rank loads only its own samples."""

    def __init__(self, loader: DataLoader[Any], loop: DividedLoop) -> None:
        super().__init__(loader, salt=loop.ranks.rank)
        self.loop = loop

    def __iter__(self) -> Iterator[Any]:
        return self.iterate(iter)

    def iterate(self, stage: Stage) -> Iterator[Any]:
        """Begins an iteration whose parts pass through a trainer's `stage`, which may read ahead unnoticed."""
        # As torch's loader does, one with processes draws its order now, and any other at the first batch.
        return self._begin(stage) if self.original.num_workers else self._begin_later(stage)

    def _begin_later(self, stage: Stage) -> Iterator[Any]:
        """Yields the batches of an iteration that begins only when the script asks for the first one."""
        yield from self._begin(stage)

    def _begin(self, stage: Stage) -> Iterator[Any]:
        """Begins an iteration now, and returns the iterator for the script."""
        iteration = self.loop.begin_iteration(self._generators.state())
        parts: Iterator[tuple[BatchPart, Any]]
        if iteration.epoch is None:  # An evaluation, or a look by one rank, gets whole batches.
            parts = ((BatchPart(1, 1), each) for each in self.original)
        else:
            parts = self._parts(iteration, list(iteration.epoch.order))
        return self.loop.iterations.hand_out(iteration, stage(parts))

    def _parts(self, iteration: Iteration, shared: State) -> Iterator[tuple[BatchPart, Any]]:
        """Starts the loader, and returns an iterator of this rank's parts, each with its loaded data.

        Args:
            shared: The random state from which all ranks draw the batches.
        """
        drawn: deque[BatchPart] = deque()  # The parts whose data the loader has yet to yield.
        is_starting = True

        def own_indices(batches: Iterator[Any]) -> Iterator[list[Any]]:
            # The batches that the loader prefetches as it starts are drawn inside the `continuing` below. Each later
            # draw must enter the shared state by itself.
            later = self._generators.iterate(batches, shared)
            index = 0
            while (batch := next(batches if is_starting else later, None)) is not None:
                rows = batch.tolist() if hasattr(batch, "tolist") else list(batch)
                part, own = self.loop.cut(iteration, index, rows, short_hash(list(map(str, rows))))
                drawn.append(part)
                index += 1
                yield own

        with self._generators.continuing(shared):
            loaded = self._load(lambda: own_indices(iter(batch_sampler_of(self.original))))
        is_starting = False
        return ((drawn.popleft(), each) for each in loaded)


class CollatingLoader(DividedLoader):
    """A loader that reads all samples of each batch, and collates this rank's. See `reads_whole_batches`."""

    def __init__(self, loader: DataLoader[Any], loop: DividedLoop) -> None:
        super().__init__(loader, loop)
        self._of_samples: Any = changed(loader, **_UNCOLLATED)
        """A copy of the script's loader that yields each batch as a list of samples."""
        if hasattr(self._of_samples, "state_dict") and hasattr(self._of_samples, "load_state_dict"):
            self.state_dict = self._of_samples.state_dict
            self.load_state_dict = self._of_samples.load_state_dict

    def _set_on_copy(self, name: str, value: object) -> None:
        if name not in _UNCOLLATED:  # `_collated` takes these from the script's loader.
            setattr(self._of_samples, name, value)

    def _parts(self, iteration: Iteration, shared: State) -> Iterator[tuple[BatchPart, Any]]:
        self._salt_gpu()
        with self._generators.continuing(shared):
            batches = iter(self._of_samples)
        return self._collated(iteration, self._generators.iterate(batches, shared))

    def _collated(
        self, iteration: Iteration, batches: Iterator[list[Any]]
    ) -> Iterator[tuple[BatchPart, Any]]:
        """Yields this rank's part of each list of samples, with the collated data of that part."""
        checksum = ""
        is_pinned = self.original.pin_memory and torch.cuda.is_available()
        for index, samples in enumerate(batches):
            # The number of processes decides the later batches, and the script may have set it since `prepare`.
            checksum = checksum or f"{describe_sample(samples[0])} {self.original.num_workers}"
            part, own = self.loop.cut(iteration, index, samples, checksum)
            batch = self.original.collate_fn(own)
            yield part, torch_private.pin_batch(batch) if is_pinned else batch
