"""The loaders that `prepare` returns if the ranks take equal steps.

Every rank draws the same batches, and keeps only its part of each. The loader's sampler gets its random numbers from
a seed that depends on the epoch, whatever else a rank has drawn. `self.original` is the script's own loader.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch.utils.data import DataLoader

from pushreduce import torch_private
from pushreduce.algorithms.worker.membership.description import describe_sample, short_hash
from pushreduce.optimizer.batches.dealer import EqualParts
from pushreduce.optimizer.batches.loader import PreparedLoader, batch_sampler_of, changed
from pushreduce.optimizer.batches.parts import Part
from pushreduce.optimizer.batches.random_state import State

Stage = Callable[[Iterator[tuple[Part, Any]]], Iterator[tuple[Part, Any]]]
"""A function with which a trainer wraps the iterator of parts and their data, for example to read ahead."""
_UNCOLLATED = {"collate_fn": list, "pin_memory": False}
"""The attributes with which a loader yields each batch as a list of samples."""
_EPOCH_SPACING = 100_003
"""The factor on the epoch, so that adding it to a seed does not give the orders of a neighbouring seed."""


def seed_of(loader: DataLoader[Any]) -> int:
    """Returns the seed of the generator with which a loader shuffles."""
    return (getattr(loader, "generator", None) or torch.default_generator).initial_seed()


class DividedLoader(PreparedLoader):
    """A loader that divides the indices of each batch, so that a rank loads only its own samples.

    For example, two ranks both draw the same 32 indices. Rank 0 loads the first 16 samples, and rank 1 the others.

    Args:
        seed: Rank 0's `seed_of` the loader.
    """

    def __init__(self, loader: DataLoader[Any], dealer: EqualParts, seed: int) -> None:
        # The seeds of the samples differ by rank, so that the parts get different augmentations.
        super().__init__(loader, seed_offset=dealer.ranks.rank)
        self.dealer = dealer
        self._seed_of_rank_0 = seed
        self._own_seed = seed_of(loader)

    @property
    def shared_seed(self) -> int:
        """The seed of the first epoch. A script may seed the loader's own generator anew, on all ranks alike."""
        is_reseeded = self.original.generator is not None and seed_of(self.original) != self._own_seed
        return seed_of(self.original) if is_reseeded else self._seed_of_rank_0

    def __iter__(self) -> Iterator[Any]:
        return self.iterate(iter)

    def iterate(self, stage: Stage) -> Iterator[Any]:
        """Yields this rank's data, which passes through a trainer's `stage`. An evaluation gets whole batches."""
        worker = self.dealer.worker
        is_evaluating = not (worker.model.training or torch.is_grad_enabled())
        if is_evaluating or worker.is_in_consensus or worker.is_closed:
            # The rows of these batches are not counted, and "1 row of 1" only marks them as undivided.
            yield from (data for _, data in stage((Part(1, 1), batch) for batch in self.original))
        else:
            shared = self._generators.seeded(self.shared_seed + _EPOCH_SPACING * self.dealer.epoch)
            yield from self.dealer.hand_out(stage(self._parts(shared)))

    def _split[T](self, batch: list[T]) -> tuple[Part, list[T]]:
        return self.dealer.split(batch, self.dealer.counts(len(batch)))

    def _parts(self, shared: State) -> Iterator[tuple[Part, Any]]:
        """Starts the loader, and returns an iterator of this rank's part of each batch, with its loaded data.

        Args:
            shared: The random state from which all ranks draw the batches. Each draw advances it in place.
        """
        drawn: deque[Part] = deque()  # The parts whose data the loader has yet to yield.
        is_starting = True

        def own_indices(batches: Iterator[Any]) -> Iterator[list[Any]]:
            for number, batch in enumerate(with_shared_state(batches)):
                rows = batch.tolist() if hasattr(batch, "tolist") else list(batch)
                if number == 0:
                    self.dealer.first_batch = short_hash(list(map(str, rows)))
                part, own_rows = self._split(rows)
                drawn.append(part)
                yield own_rows

        def with_shared_state(batches: Iterator[Any]) -> Iterator[Any]:
            # While the loader starts and prefetches, the generators are in the shared state already, and setting it
            # again would rewind them.
            switching = self._generators.iterate(batches, shared)
            while (batch := next(batches if is_starting else switching, None)) is not None:
                yield batch

        with self._generators.continuing(shared):
            loaded = self._load(lambda: own_indices(iter(batch_sampler_of(self.original))))
        is_starting = False
        return ((drawn.popleft(), batch) for batch in loaded)


class CollatingLoader(DividedLoader):
    """A loader that reads all samples of each batch, and collates only those of this rank's part.

    This is needed for a stream, which has no indices, and for a loader with a `state_dict`, which must see whole
    batches in order to save its position.
    """

    def __init__(self, loader: DataLoader[Any], dealer: EqualParts, seed: int) -> None:
        super().__init__(loader, dealer, seed)
        self._sample_loader: Any = changed(loader, **_UNCOLLATED)
        """A copy of the script's loader that yields each batch as a list of samples."""
        if hasattr(self._sample_loader, "state_dict") and hasattr(self._sample_loader, "load_state_dict"):
            self.state_dict = self._sample_loader.state_dict
            self.load_state_dict = self._sample_loader.load_state_dict

    def _set_on_copy(self, name: str, value: object) -> None:
        """Passes an attribute that the script has set after `prepare` on to `_sample_loader`."""
        if name not in _UNCOLLATED:  # `_parts` takes these from the script's loader.
            setattr(self._sample_loader, name, value)

    def _parts(self, shared: State) -> Iterator[tuple[Part, Any]]:
        self._reseed_gpu()
        # Starting the loader and reading a batch may both draw random numbers, so both use `shared`.
        with self._generators.continuing(shared):
            batches = iter(self._sample_loader)
        is_pinned = self.original.pin_memory and torch.cuda.is_available()
        for number, samples in enumerate(self._generators.iterate(batches, shared)):
            if number == 0:  # `num_workers` decides the later batches, and may have changed since `prepare`.
                self.dealer.first_batch = f"{describe_sample(samples[0])} {self.original.num_workers}"
            part, own_samples = self._split(samples)
            batch = self.original.collate_fn(own_samples)
            yield part, torch_private.pin_batch(batch) if is_pinned else batch
