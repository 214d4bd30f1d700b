"""The order in which a rank sees its samples, and the loading of those samples in batches.

This module handles sampling without replacement, the random numbers for augmentation, loader processes and exact
resuming. It does not know what a sample is, because a `Source` turns each `Request` into tensors.

A rank makes repeated passes over its shard, and `position` is the index of a sample in this endless stream. The
order and the augmentation depend only on (seed, rank, position). They are therefore independent of the batch size, the
number of loader processes and restarts, and they use no global random number generator.
"""

from __future__ import annotations

import multiprocessing
import multiprocessing.context
import os
import threading
import warnings
from collections.abc import Iterator, Sequence
from itertools import count
from typing import Any, NamedTuple, Protocol

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import DataLoader

from pushreduce.workloads.batch_transport import for_sending
from pushreduce.workloads.partition import compute_shard_sizes, partition_iid

WORDS_PER_SAMPLE = 4
"""The number of 64-bit random numbers for augmenting one sample: one block of the counter-based generator Philox4x64.
"""
_ORDER = 1
_AUGMENTATION = 2


class Batch(NamedTuple):
    """Inputs and targets, with the samples along dimension 0 of both tensors."""

    inputs: Tensor
    targets: Tensor
    sample_count: int | None = None
    """The number of samples if it differs from the size of dimension 0, as when a sample is a token of a sentence."""
    rows: np.ndarray | None = None
    """Indices (int64) that a workload needs on the CPU, such as that of each row in the source."""

    @property
    def num_samples(self) -> int:
        return self.targets.shape[0] if self.sample_count is None else self.sample_count

    def to(self, device: torch.device, dtype: torch.dtype) -> Batch:
        """Moves the batch to `device` and casts floating-point inputs to `dtype`. Labels and tokens keep their type.

        The cast happens on the device. A cast before the transfer would make a copy that is not in pinned memory.
        """
        inputs = self.inputs.to(device, non_blocking=True)
        if inputs.is_floating_point():
            inputs = inputs.to(dtype)
        return self._replace(inputs=inputs, targets=self.targets.to(device, non_blocking=True))


class Request(NamedTuple):
    """A description of the samples to load for one batch."""

    rows: np.ndarray
    """The indices of the samples in the source, int64 [batch]."""
    words: np.ndarray | None
    """Random numbers for augmentation, uint64 [batch, WORDS_PER_SAMPLE], or None for no augmentation (validation)."""


class Loaded(NamedTuple):
    """The result of loading a request.

    Errors are returned as text, because an exception in a loader process would reach the rank as a whole traceback.
    """

    batch: Batch
    skipped_files: tuple[str, ...] = ()
    """The corrupt files that were replaced by other files (training) or left out (validation)."""
    error: str | None = None
    """A one-line message for the user. If it is set, the batch must not be used."""


class Source(Protocol):
    """A collection of samples that can be read by index. It must be picklable if loader processes read it."""

    def __getitem__(self, request: Request) -> Loaded: ...

    def __len__(self) -> int: ...


class Order(Protocol):
    """An endless sequence of batch requests for one rank. Each request is a function of the batch's start position."""

    stride: int
    """The number of positions by which one batch advances the stream."""

    def request(self, position: int) -> Request: ...

    def state_at(self, position: int) -> dict[str, Any]:
        """Returns the state from which a new order, even one with another batch size, continues at `position`."""
        ...

    def resume(self, state: dict[str, Any]) -> int:
        """Restores `state` and returns the position to resume from. Positions from before the call become invalid."""
        ...


class SampleStream:
    """Concatenated permutations of one rank's samples, cut into batches of constant size. Positions count samples.

    Args:
        shard_sizes: The number of samples of each rank. Only a stream that continues those of other ranks needs them.
    """

    def __init__(
        self, num_samples: int, batch_size: int, *, seed: int, rank: int, shard_sizes: Sequence[int] = ()
    ) -> None:
        assert num_samples > 0
        self.stride = batch_size
        self._num_samples = num_samples
        self._seed = seed
        self._rank = rank
        self._shard_sizes = shard_sizes
        self._handover: dict[str, Any] = {}
        """The "pass" that other ranks have begun, and the "earlier" positions at which each such set has stopped."""
        self._order: tuple[int, np.ndarray] = (-1, np.empty(0, dtype=np.int64))
        self._generator_position = -1  # The generator has not been positioned yet.
        self._generator = np.random.Philox()

    def request(self, position: int) -> Request:
        """Returns the request for `stride` consecutive positions, which may span several passes."""
        rows = []
        start, end = position, position + self.stride
        while start < end:
            pass_number, offset = divmod(start, self._num_samples)
            rows.append(self._permutation(pass_number)[offset : offset + end - start])
            start += len(rows[-1])
        # The generator is reused if possible, because creating one takes longer than drawing a batch's numbers.
        if self._generator_position != position:
            self._generator = np.random.Philox(
                np.random.SeedSequence([self._seed, self._rank, _AUGMENTATION])
            )
            self._generator.advance(position)
        words = self._generator.random_raw(self.stride * WORDS_PER_SAMPLE)
        self._generator_position = end
        return Request(np.concatenate(rows), words.reshape(self.stride, WORDS_PER_SAMPLE))

    def state_at(self, position: int) -> dict[str, Any]:
        is_in_pass = self._handover.get("pass") == position // self._num_samples
        return {"position": position, **(self._handover if is_in_pass else {})}

    def resume(self, state: dict[str, Any]) -> int:
        self._handover = {key: value for key, value in state.items() if key != "position"}
        self._order = (-1, self._order[1])
        return int(state["position"])

    def state_after(self, states: Sequence[dict[str, Any]], samples: int) -> dict[str, Any] | None:
        """Returns the state that continues with those samples of this IID shard which other ranks have left.

        It returns None if the stream does not know the shards.

        Args:
            states: The states of all ranks that have had the data before, in rank order.
            samples: The number of samples that the job has trained on.
        """
        if not self._shard_sizes:
            return None
        pass_number = samples // sum(self._shard_sizes)
        earlier: list[list[int]] = next(
            (state["earlier"] for state in states if state.get("pass") == pass_number), []
        )
        earlier = [*earlier, [state["position"] for state in states]]
        position = pass_number * self._num_samples + int(self._used_by(earlier, pass_number).sum())
        return {"position": position, "pass": pass_number, "earlier": earlier}

    def _used_by(self, earlier: list[list[int]], pass_number: int) -> np.ndarray:
        """Returns which of this rank's samples earlier ranks have had in a pass, bool [num_samples]."""
        is_used = np.zeros(sum(self._shard_sizes), dtype=bool)
        for positions in earlier:
            shards = partition_iid(compute_shard_sizes(len(is_used), len(positions)), self._seed)
            for rank, (shard, position) in enumerate(zip(shards, positions, strict=True)):
                order = _used_first(self._shuffled(len(shard), rank, pass_number), is_used[shard])
                is_used[shard[order[: max(position - pass_number * len(shard), 0)]]] = True
        return is_used[partition_iid(self._shard_sizes, self._seed)[self._rank]]

    def _permutation(self, pass_number: int) -> np.ndarray:
        if self._order[0] != pass_number:
            order = self._shuffled(self._num_samples, self._rank, pass_number)
            if self._handover.get("pass") == pass_number:
                order = _used_first(order, self._used_by(self._handover["earlier"], pass_number))
            self._order = (pass_number, order)
        return self._order[1]

    def _shuffled(self, num_samples: int, rank: int, pass_number: int) -> np.ndarray:
        return np.random.default_rng([self._seed, rank, _ORDER, pass_number]).permutation(num_samples)


def _used_first(order: np.ndarray, is_used: np.ndarray) -> np.ndarray:
    return order[np.argsort(~is_used[order], kind="stable")]


class InterleavedOrder:
    """One rank's batches of a stream from which all ranks take batches in turn. Positions count that rank's samples."""

    def __init__(self, whole: Order, rank: int, num_ranks: int) -> None:
        self.stride = whole.stride
        self._whole = whole
        self._rank = rank
        self._num_ranks = num_ranks
        self._origin = 0
        """The place in the whole stream at which these ranks have begun."""

    def request(self, position: int) -> Request:
        return self._whole.request(self._origin + position * self._num_ranks + self._rank * self.stride)

    def state_at(self, position: int) -> dict[str, Any]:
        return {"position": position, "origin": self._origin}

    def resume(self, state: dict[str, Any]) -> int:
        self._origin = state.get("origin", 0)
        return int(state["position"])

    def state_after(self, samples: int) -> dict[str, Any]:
        """Returns the state that continues after other ranks have trained on so many samples."""
        return {"position": 0, "origin": samples}


def requests_in_order(num_samples: int | np.ndarray, batch_size: int) -> Iterator[Request]:
    """Returns requests for a source's first samples, or for the given rows, in order and without augmentation."""
    rows = num_samples if isinstance(num_samples, np.ndarray) else np.arange(num_samples)
    return (Request(rows[start : start + batch_size], None) for start in range(0, len(rows), batch_size))


def load_batches(
    source: Source, requests: Iterator[Request], num_loader_workers: int, skipped_files: set[str]
) -> Iterator[Batch]:
    """Loads the requests in order and yields the batches that are not empty.

    Args:
        num_loader_workers: The number of loader processes. If it is 0, this process loads the samples.
        skipped_files: A set to which the names of corrupt files are added when their batch is yielded.

    Raises:
        ValueError: A sample cannot be read.
    """
    for loaded in _load(source, requests, num_loader_workers):
        if loaded.error is not None:
            raise ValueError(loaded.error)
        skipped_files.update(loaded.skipped_files)
        if loaded.batch.num_samples > 0:
            yield loaded.batch


class TrainBatches:
    """An endless, resumable iterator over a rank's training batches.

    Its position counts the batches that it has returned, not those that loader processes have prefetched.
    """

    def __init__(
        self,
        source: Source,
        order: Order,
        *,
        num_loader_workers: int = 0,
        skipped_files: set[str] | None = None,
    ) -> None:
        self._source = source
        self._order = order
        self._num_loader_workers = num_loader_workers
        self._skipped_files = set() if skipped_files is None else skipped_files
        self._position = 0
        self._batches: Iterator[Batch] | None = None

    @property
    def order(self) -> Order:
        return self._order

    def in_order(self, order: Order) -> TrainBatches:
        """Returns a new iterator over the same source."""
        return TrainBatches(
            self._source,
            order,
            num_loader_workers=self._num_loader_workers,
            skipped_files=self._skipped_files,
        )

    def __iter__(self) -> TrainBatches:
        return self

    def __next__(self) -> Batch:
        if self._batches is None:
            # The generator must not refer to this object. Without a reference cycle, the loader processes stop as soon
            # as this iterator is dropped. In the garbage collector, torch would wait 5 s for each of them.
            requests = map(self._order.request, count(self._position, self._order.stride))
            self._batches = load_batches(
                self._source, requests, self._num_loader_workers, self._skipped_files
            )
        try:
            batch = next(self._batches)
        except RuntimeError as error:
            if not str(error).startswith("DataLoader worker (pid"):
                raise
            # A scheduler that signals every process of the job also kills the loaders, while the rank still has to take
            # the steps up to its last checkpoint.
            warnings.warn(f"{error}; this rank loads its samples itself from now on", stacklevel=2)
            self._num_loader_workers = 0
            self._batches = None
            return next(self)
        self._position += self._order.stride
        return batch

    def state_dict(self) -> dict[str, Any]:
        """Returns the position of the next batch. Loading it reproduces the same samples with the same augmentation.

        If the batch size changes, the remaining samples of the current pass still follow exactly once each.
        """
        return self._order.state_at(self._position)

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._position = self._order.resume(state)
        self._batches = None  # This stops the loader processes, which have prefetched from the old position.


class _Flag:
    """A lock-free event. With a lock, a loader that is killed while holding it would block the rank forever."""

    def __init__(self, shared: Any) -> None:
        self._shared = shared

    def set(self) -> None:
        self._shared.value = True

    def is_set(self) -> bool:
        return self._shared.value


class _LoaderContext(multiprocessing.context.ForkServerContext):
    def Event(self) -> Any:  # noqa: N802 # DataLoader calls this to create its "done" event.
        return _Flag(self.RawValue("b", False))


def _load(source: Source, requests: Iterator[Request], num_loader_workers: int) -> Iterator[Loaded]:
    if num_loader_workers == 0:
        return (source[request] for request in requests)
    # A plain fork of this process would inherit the threads and locks of MPI and Horovod in an undefined state.
    context = _LoaderContext()
    context.set_forkserver_preload(["pushreduce.workloads.loader_server"])
    loader: DataLoader[Any] = DataLoader(
        source,  # type: ignore[arg-type] # It has the methods of a Dataset.
        sampler=requests,  # DataLoader accepts any iterable.
        batch_size=None,  # Each request is already a whole batch.
        collate_fn=for_sending,
        num_workers=num_loader_workers,
        multiprocessing_context=context,
        worker_init_fn=_exit_with_rank,
        generator=torch.Generator(),  # Otherwise DataLoader draws its seed from the global generator.
    )
    return iter(loader)


def _exit_with_rank(_worker: int) -> None:
    """Makes this loader process exit when its rank does.

    torch only watches the direct parent. Here that is the fork server, which lives as long as its children do.
    """

    def wait_and_exit() -> None:
        rank = multiprocessing.parent_process()
        assert rank is not None
        rank.join()
        os._exit(1)

    threading.Thread(target=wait_and_exit, daemon=True).start()
