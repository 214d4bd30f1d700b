"""The loader that `prepare` returns, and what it needs to know about the script's own."""

from __future__ import annotations

import warnings
import zlib
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Sized
from copy import copy
from functools import partial
from itertools import islice
from typing import Any

import torch
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    DistributedSampler,
    IterableDataset,
    RandomSampler,
    SequentialSampler,
    WeightedRandomSampler,
    get_worker_info,
)

from pushreduce.algorithms.worker.membership.description import (
    describe_labels,
    describe_samples,
    describe_split,
)
from pushreduce.communication.interface.errors import UsageError
from pushreduce.optimizer.batches.random_state import Generators, State, reseed

_NUM_MEASURED_BATCHES = 32
"""The number of batches from which the batch size is found if the sampler does not state it."""
_NUM_WARM_UP_STEPS = 4
"""The number of steps without the prepared loader that causes a warning. Fewer may be a warm-up on made-up data."""


class PreparedLoader(ABC):
    """A loader of this rank's local batches. Its length and its other attributes are those of one machine's loader.

    A subclass decides which indices this rank gets, and `_load` loads them through a copy of the script's loader.

    Args:
        seed_offset: A number that is added to this rank's seeds, or 0 to leave them alone. The script seeds all ranks
            alike, so without it all local batches would get the same augmentations.
    """

    def __init__(self, loader: DataLoader[Any], seed_offset: int) -> None:
        self.original = loader
        self._seed_offset = seed_offset
        self._generators = Generators(loader)
        """The global random generators, and those of the loader and its samplers."""
        self._indices = _Indices(loader)
        # With `batch_size=None`, the loader's `sampler` yields the batches.
        attribute = "sampler" if loader.batch_sampler is None else "batch_sampler"
        self._own_loader = changed(loader, **{attribute: self._indices})
        """The copy of the script's loader that takes its batches from `_indices`."""

    @abstractmethod
    def __iter__(self) -> Iterator[Any]: ...

    def __len__(self) -> int:
        return len(self.original)

    def __bool__(self) -> bool:
        return True  # Python would otherwise call `__len__`, which fails for an `IterableDataset`.

    def __getattr__(self, name: str) -> Any:
        # `self.original` would recurse while it is not set, as during a copy.
        return getattr(vars(self).get("original"), name)

    def __setattr__(self, name: str, value: object) -> None:
        """Lets the script go on configuring its loader after `prepare`, as in `loader.collate_fn = collate`.

        Such a public attribute is set on the script's loader and on its copy. Others are set on this object.
        """
        # Until `original` is set, `object` stands in for it, because that has no public attributes.
        if name.startswith("_") or name not in vars(vars(self).get("original", object)):
            super().__setattr__(name, value)
        else:
            setattr(self.original, name, value)
            self._set_on_copy(name, value)

    def _set_on_copy(self, name: str, value: object) -> None:
        """Passes an attribute that the script has set after `prepare` on to the copy that loads the batches.

        `CollatingLoader` overrides this, because it collates and pins the batches itself.
        """
        setattr(self._own_loader, name, value)

    def _load(self, indices: Callable[[], Iterator[list[Any]]]) -> Iterator[Any]:
        """Starts to load the batches with these indices, in the way of the script's loader and with its processes.

        A seed offset also applies to the GPU's generator, and to those of whichever processes load the samples.

        Args:
            indices: Returns an iterator that yields the indices of this rank's samples, a list for each local batch.
        """
        self._reseed_gpu()
        if self._seed_offset:
            # The script may have replaced its own function since `prepare`.
            init_of_script = self.original.worker_init_fn
            self._own_loader.worker_init_fn = partial(_start_process, self._seed_offset, init_of_script)
        # The loader's processes, if it has any, reseed themselves in `_start_process`.
        if not self._seed_offset or self.original.num_workers:
            self._indices.begin = indices
            return iter(self._own_loader)
        # This process loads the samples itself, so the first batch must show which generators the data set uses.
        before: State = []

        def noting_state(batches: Iterator[list[Any]]) -> Iterator[list[Any]]:
            """Yields the indices. It fills in `before` after the first are drawn and before they load."""
            for batch in batches:
                if not before:
                    before.extend(self._generators.state())
                yield batch

        self._indices.begin = lambda: noting_state(indices())
        return self._reseeding(iter(self._own_loader), before)

    def _reseed_gpu(self) -> None:
        """Reseeds the GPU, so that the local batches get different dropout and noise."""
        if self._seed_offset and torch.cuda.is_initialized():
            # The new seed derives from the current state, so that it still depends on the script's seed.
            state = torch.cuda.get_rng_state().numpy().tobytes()
            torch.cuda.manual_seed(zlib.crc32(state) + self._seed_offset)

    def _reseeding(self, batches: Iterator[Any], before: State) -> Iterator[Any]:
        """Yields the batches, and reseeds the global generators that loading the first one has used.

        The other generators stay as they are, because the script may rely on their being alike on all ranks.

        Args:
            before: The generators' state just before the first batch is loaded. Drawing that batch fills it in.
        """
        for first in islice(batches, 1):
            were_used = [old != new for old, new in zip(before, self._generators.state(), strict=False)]
            reseed(self._seed_offset, were_used)
            yield first
        yield from batches


def _start_process(seed_offset: int, init_of_script: Callable[[int], None] | None, index: int) -> None:
    """Offsets the seeds of one of a loader's processes, and then runs the script's own `worker_init_fn`."""
    reseed(seed_offset)
    if init_of_script is not None:
        init_of_script(index)


class _Indices:
    """The batch sampler of the loader's copy. It stays the same object, because persistent workers keep it."""

    def __init__(self, loader: DataLoader[Any]) -> None:
        self._loader = loader
        self.begin: Callable[[], Iterator[list[Any]]] = lambda: iter(())
        """The function that returns the batches of the next iteration, as lists of indices."""

    def __iter__(self) -> Iterator[list[Any]]:
        return self.begin()

    def __len__(self) -> int:
        return len(self._loader)


def changed(loader: DataLoader[Any], **attributes: object) -> DataLoader[Any]:
    """Returns a copy of a loader with other attributes, which a loader refuses to have assigned."""
    result = copy(loader)
    # The copy must yield its batches in the sampler's order, and must not share the original's persistent workers.
    vars(result).update(attributes, in_order=True, _iterator=None)
    return result


def warn_if_unused(num_steps: int) -> None:
    """Warns once of a script that has taken so many steps without drawing from its prepared loader."""
    if num_steps == _NUM_WARM_UP_STEPS:
        warnings.warn(
            "the script trains without the loader that prepare() has returned, so every rank computes all samples: "
            "write loader = optimizer.prepare(loader)",
            stacklevel=1,
        )


def is_stream(loader: DataLoader[Any]) -> bool:
    """Returns whether the loader's data set can only be iterated, and has no indices."""
    return isinstance(loader.dataset, IterableDataset)


def reads_whole_batches(loader: DataLoader[Any]) -> bool:
    """Returns whether every rank must read all samples of each batch, and not only those of its local batch.

    A stream has no indices, and a loader with a state must see one machine's batches in order to save its place.
    """
    return is_stream(loader) or (hasattr(loader, "state_dict") and loader.batch_sampler is not None)


def batch_sampler_of(loader: DataLoader[Any]) -> Iterable[Any]:
    """Returns what yields the indices of each batch: the `batch_sampler`, or the `sampler` if `batch_size=None`."""
    return loader.sampler if loader.batch_sampler is None else loader.batch_sampler


def batch_size_of(loader: DataLoader[Any]) -> int:
    """Returns the loader's batch size, or else the rows of the largest of its first batches."""
    sampler = batch_sampler_of(loader)
    if isinstance(size := getattr(sampler, "batch_size", None), int):
        return size

    def first_batches() -> Iterator[Any]:
        """Yields the sampler's first batches. As a generator, it draws nothing until it is iterated."""
        # This iterates over a copy, because a sampler may count its iterations.
        yield from islice(copy(sampler), _NUM_MEASURED_BATCHES)

    # All ranks draw with the same seed, and the script's random state is restored afterwards.
    batches = Generators(loader).draw_all(first_batches(), seed=0)
    return max(map(len, batches), default=0)


def describe_data(loader: DataLoader[Any]) -> dict[str, str]:
    """Returns a named checksum of some samples, by which the ranks check that they have the same data.

    The result is empty unless the sampler's class shows that the data set's indices are 0, 1, 2 and so on.
    """
    sampler = getattr(loader.batch_sampler, "sampler", None)
    if not isinstance(sampler, SequentialSampler | RandomSampler | WeightedRandomSampler) or not len(sampler):
        return {}
    if not loader.num_workers:
        return describe_samples(loader.dataset)
    # This process must not open files that the loader's processes would then share. So a loader with one
    # process and one batch reads the samples. Its own generator leaves the script's random state alone.
    reader = DataLoader(
        loader.dataset,
        batch_sampler=[[0]],
        collate_fn=_describe_in_process,
        num_workers=1,
        worker_init_fn=loader.worker_init_fn,
        multiprocessing_context=loader.multiprocessing_context,
        generator=torch.Generator(),
    )
    (description,) = reader
    return dict(description)


def _describe_in_process(_: object) -> dict[str, str]:
    """Returns a checksum of some samples. It poses as a `collate_fn` in order to run in a loader's process."""
    process = get_worker_info()
    assert process is not None
    return describe_samples(process.dataset)


def describe_loader(loader: object) -> dict[str, object]:
    """Returns the facts about a loader that must be the same on all ranks, by their names in a message.

    It raises UsageError unless this is a `DataLoader` of one machine, whose batches can be divided.
    """
    if isinstance(loader, PreparedLoader):
        raise UsageError("the loader has been prepared already: call prepare() once for each loader")
    if hasattr(loader, "gradient_state"):
        raise UsageError(
            "Accelerate has prepared the loader already: make the DistributedOptimizer and call its prepare() before "
            "accelerator.prepare()"
        )
    if not isinstance(loader, DataLoader):
        raise UsageError(
            f"prepare() divides the batches of a DataLoader, but got a {type(loader).__name__}: pass the DataLoader, "
            "and wrap the result in anything else"
        )
    # `_iterator` is torch's own, for persistent workers, and the data set may itself be an iterator.
    if any(
        isinstance(value, Iterator)
        for name, value in vars(loader).items()
        if name not in ("_iterator", "dataset")
    ):
        raise UsageError(
            f"the {type(loader).__name__} keeps an iterator of its own, whose batches cannot be divided: use a "
            "DataLoader, with persistent_workers=True if its processes should last"
        )
    if loader.batch_sampler is None and not isinstance(loader.sampler, BatchSampler):
        raise UsageError(
            "the loader has batch_size=None, so the samples of its batches are unknown: let the data set yield single "
            "samples, and give the DataLoader a batch_size or a batch_sampler"
        )
    sampler = getattr(batch_sampler_of(loader), "sampler", None)
    if isinstance(sampler, DistributedSampler) and sampler.num_replicas > 1:
        raise UsageError(
            "the loader has a DistributedSampler, but the ranks divide the batches of one machine: replace it by "
            "shuffle=True, and give the batch size of all ranks together"
        )
    relevant_workers = loader.num_workers if reads_whole_batches(loader) else 0
    return {
        "the batch size": batch_size_of(loader),
        "the number of samples": len(loader.dataset) if isinstance(loader.dataset, Sized) else 0,
        # This is a hash of a `Subset`'s indices, which differ after an unseeded `random_split`.
        "the split of the data": describe_split(loader.dataset),
        "the training data": describe_data(loader),
        "the checksum of the training data's labels": describe_labels(loader.dataset),
        "num_workers, which decides the batches of this loader,": relevant_workers,
    }
