"""The loaders that `prepare` returns if the ranks divide each batch.

Every rank draws the batches that the script would get on a single machine, starting from rank 0's random state. It
keeps only some rows of each. A `LocalBatchInfo` describes them by row counts and a checksum of the undivided data, but
holds no data. The ranks later compare checksums, to detect loaders that draw different batches.

An iteration over the loader has an `epoch` if all ranks have begun it together, and `epoch.order` is then rank 0's
random state. `self.original` is the script's own loader, and `self._generators` are the global random generators
together with that loader's.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch.utils.data import DataLoader

from pushreduce import torch_private
from pushreduce.algorithms.worker.membership.description import describe_sample, short_hash
from pushreduce.optimizer.batches.loader import PreparedLoader, batch_sampler_of, changed
from pushreduce.optimizer.batches.loop.divided_loop import DividedLoop
from pushreduce.optimizer.batches.loop.iterations import Iteration
from pushreduce.optimizer.batches.random_state import State
from pushreduce.optimizer.batches.weighing import LocalBatchInfo

Stage = Callable[[Iterator[tuple[LocalBatchInfo, Any]]], Iterator[tuple[LocalBatchInfo, Any]]]
"""A function with which a trainer wraps the iterator of `(LocalBatchInfo, data)` pairs, for example to read ahead."""
_UNCOLLATED = {"collate_fn": list, "pin_memory": False}
"""The attributes with which a loader yields each batch as a list of samples."""


class DividedLoader(PreparedLoader):
    """A loader that divides the indices of each batch, so that a rank loads only its own samples.

    For example, if rank 0 is three times as fast as rank 1, both draw the same 32 indices. Rank 0 loads the first 24
    samples, and rank 1 loads the last 8.
    """

    def __init__(self, loader: DataLoader[Any], loop: DividedLoop) -> None:
        # The seeds differ by rank, so that the local batches get different augmentations.
        super().__init__(loader, seed_offset=loop.ranks.rank)
        self.loop = loop

    def __iter__(self) -> Iterator[Any]:
        return self.iterate(iter)

    def iterate(self, stage: Stage) -> Iterator[Any]:
        """Returns an iterator of this rank's data, which passes through a trainer's `stage`.

        The stage may read ahead, because a local batch counts as handed to the script only when it leaves the stage.
        """
        # Like torch's loader, this one draws its order now if it has worker processes, or else at the first batch.
        return self._begin(stage) if self.original.num_workers else self._begin_later(stage)

    def _begin_later(self, stage: Stage) -> Iterator[Any]:
        """Yields the batches of an iteration that begins only when the script asks for the first one."""
        yield from self._begin(stage)

    def _begin(self, stage: Stage) -> Iterator[Any]:
        """Begins an iteration now, and returns the iterator for the script."""
        iteration = self.loop.begin_iteration(self._generators.state())
        local_batches: Iterator[tuple[LocalBatchInfo, Any]]
        if iteration.epoch is None:
            # The script evaluates, or iterates without the other ranks, so it gets whole batches. Their rows are not
            # counted, and "1 row of 1" only marks them as undivided.
            local_batches = ((LocalBatchInfo(1, 1), batch) for batch in self.original)
        else:
            shared = list(iteration.epoch.order)  # It is copied, because drawing changes it in place.
            local_batches = self._local_batches(iteration, shared)
        # `hand_out` yields only the data of each pair, and records its local batch as the one that the script holds.
        return self.loop.iterations.hand_out(iteration, stage(local_batches))

    def _local_batches(self, iteration: Iteration, shared: State) -> Iterator[tuple[LocalBatchInfo, Any]]:
        """Starts the loader, and returns an iterator of a `LocalBatchInfo` and this rank's loaded data for each batch.

        Args:
            shared: The random state from which all ranks draw the batches. Each draw advances it in place.
        """
        drawn: deque[LocalBatchInfo] = deque()  # The local batches whose data the loader has yet to yield.
        is_starting = True

        def own_indices(batches: Iterator[Any]) -> Iterator[list[Any]]:
            """Yields this rank's indices of each batch, and appends their `LocalBatchInfo` to `drawn`."""
            # Both iterators yield the same sampler's batches, but `switching` sets the generators to `shared` for each
            # draw. While the loader starts and prefetches, they are set already, and doing so again would rewind them.
            switching = self._generators.iterate(batches, shared)
            index = 0
            while (batch := next(batches if is_starting else switching, None)) is not None:
                rows = batch.tolist() if hasattr(batch, "tolist") else list(batch)
                checksum = short_hash(list(map(str, rows)))
                local_batch, own_rows = self.loop.split(iteration, index, rows, checksum)
                drawn.append(local_batch)
                index += 1
                yield own_rows

        # `continuing` sets the random generators to `shared` for this block. `_load` starts a copy of the script's
        # loader, which takes its indices from the given function.
        with self._generators.continuing(shared):
            loaded = self._load(lambda: own_indices(iter(batch_sampler_of(self.original))))
        is_starting = False
        return ((drawn.popleft(), batch) for batch in loaded)


class CollatingLoader(DividedLoader):
    """A loader that reads all samples of each batch, and collates only those of this rank's local batch.

    For example, two ranks both read the same 32 samples. Rank 0 collates the first 24, and rank 1 the last 8. This is
    needed for a stream, which has no indices, and for a loader with a `state_dict`, which must see whole batches in
    order to save its position.
    """

    def __init__(self, loader: DataLoader[Any], loop: DividedLoop) -> None:
        super().__init__(loader, loop)
        self._sample_loader: Any = changed(loader, **_UNCOLLATED)
        """A copy of the script's loader that yields each batch as a list of samples."""
        if hasattr(self._sample_loader, "state_dict") and hasattr(self._sample_loader, "load_state_dict"):
            self.state_dict = self._sample_loader.state_dict
            self.load_state_dict = self._sample_loader.load_state_dict

    def _set_on_copy(self, name: str, value: object) -> None:
        """Passes an attribute that the script has set after `prepare` on to `_sample_loader`."""
        if name not in _UNCOLLATED:  # `_collated` takes these from the script's loader.
            setattr(self._sample_loader, name, value)

    def _local_batches(self, iteration: Iteration, shared: State) -> Iterator[tuple[LocalBatchInfo, Any]]:
        """Starts to read whole batches from the random state `shared`, and returns this rank's local batches."""
        self._reseed_gpu()  # This reseeds the GPU, so that the local batches get different dropout.
        # Starting the loader and reading a batch may both draw random numbers, so both use `shared`.
        with self._generators.continuing(shared):
            batches = iter(self._sample_loader)
        return self._collated(iteration, self._generators.iterate(batches, shared))

    def _collated(
        self, iteration: Iteration, batches: Iterator[list[Any]]
    ) -> Iterator[tuple[LocalBatchInfo, Any]]:
        """Yields the description and the collated data of this rank's part of each list of samples."""
        checksum = ""
        is_pinned = self.original.pin_memory and torch.cuda.is_available()
        for index, samples in enumerate(batches):
            # All batches get the checksum of the first one. It covers the first sample, and also
            # `num_workers`, which decides the later batches and may have changed since `prepare`.
            checksum = checksum or f"{describe_sample(samples[0])} {self.original.num_workers}"
            local_batch, own_samples = self.loop.split(iteration, index, samples, checksum)
            batch = self.original.collate_fn(own_samples)
            yield local_batch, torch_private.pin_batch(batch) if is_pinned else batch
