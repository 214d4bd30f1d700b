"""Makes all ranks compute the batches of rank 0.

Each rank draws the batches from its own loader. They are the same unless the loaders shuffle with an unseeded
generator, or read a stream with different numbers of workers. If they are not, rank 0 sends its own to the others.
"""

from __future__ import annotations

import zlib
from collections import UserDict
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch

from pushreduce.algorithms.base.differing import is_plain
from pushreduce.algorithms.worker.coordinator import Coordinator
from pushreduce.communication.interface.agreement import build_on_all
from pushreduce.communication.interface.errors import UsageError
from pushreduce.optimizer.batches.notices import Notices
from pushreduce.optimizer.collectives import objects

NUM_COMPARED_FIRST = 16
"""The number of a job's first micro-batches that are all compared. Loaders' workers take turns within about as many."""
_NUM_SAMPLED_VALUES = 256
_NUM_SAMPLED_INTEGERS = 4096
"""The most integers of a row that are read. That covers a usual text, and keeps images and their masks cheap."""
_MIN_LABELS = 8
"""The number of equal labels from which two batches are taken to hold the same samples."""


class _Summary(NamedTuple):
    """Checksums of the micro-batches that a rank has drawn."""

    samples: int
    """That of the shapes, integers and texts, which an augmentation of images or sounds leaves alone."""
    values: int
    """That of some floating-point values."""
    has_labels: bool
    """Whether the integers and texts tell the rows apart, so that `samples` shows their order."""


class SameBatches:
    """Compares the micro-batches that the ranks draw, and replaces them by rank 0's once their samples have differed.

    A comparison costs a round trip. After the first micro-batches, the ranks therefore compare only at the start of
    each epoch. The draws in between go into `checksum`. The default step sends that beside the gradients, so a
    difference shows before the update, and the step is computed again. Named algorithms compare in draws 32, 64, 128
    and so on.
    """

    def __init__(self, coordinator: Coordinator, notices: Notices) -> None:
        self._coordinator = coordinator
        self._notices = notices
        self.num_draws = 0
        self._num_micro_batches = 0
        self.checksum = 0
        """The checksum of the draws since the last comparison."""
        self._is_sending = False
        """Whether rank 0 sends its micro-batches, which lasts for the rest of the training."""
        self.have_own_values = False
        """Whether the ranks keep their own augmentations of the same samples, which are too large to send."""

    def of_rank_0(self, drawn: list[Any], *, is_due: bool, loaded: list[Any] | None = None) -> list[Any]:
        """Returns the micro-batches that this rank must use in place of those that it has drawn. It is collective.

        Args:
            is_due: Whether the ranks must compare this draw, even if it is not among the first.
            loaded: The micro-batches before their transfer to a GPU, whose checksum needs no wait for it.
        """
        self.num_draws += 1
        is_early = self._num_micro_batches < NUM_COMPARED_FIRST
        self._num_micro_batches += len(drawn)
        if not self._is_sending:
            if is_early or is_due:
                self._compare(drawn)
            else:
                own = _summary_of(loaded or drawn)
                may_be_augmented = own.has_labels or self.have_own_values
                self.checksum = _checksum((own.samples, 0 if may_be_augmented else own.values), self.checksum)
        return self._sent_by_rank_0(drawn) if self._is_sending else drawn

    def require_same_samples(self, drawn: Sequence[Any]) -> None:
        """Raises UsageError on all ranks if their micro-batches have other samples. It is collective.

        A loop's ranks that differ from the first batch on probably have a shard each, and that of rank 0 is not all
        data.
        """
        own = _summary_of(drawn)
        key = own.samples, 0 if own.has_labels else own.values
        if len(set(self._coordinator.all_gather_object("the first batch", key))) > 1:
            raise UsageError(
                "the ranks have different first batches: give every rank one machine's loader with all the data and "
                "no DistributedSampler, and seed any generator of your own"
            )

    def replace(self, drawn: list[Any]) -> list[Any]:
        """Returns rank 0's micro-batches in place of some whose checksums have differed. It is collective."""
        self.checksum = 0
        self._begin_sending()
        return self._sent_by_rank_0(drawn)

    def _compare(self, drawn: Sequence[Any]) -> None:
        own = self.checksum, *_summary_of(drawn)
        self.checksum = 0
        by_rank = self._coordinator.all_gather_object("the comparison of batches", own)
        earlier, samples, values, have_labels = map(set, zip(*by_rank, strict=True))
        if len(earlier) > 1:
            self._note_missed_draws()
        values_differ = len(values) > 1
        if len(earlier) > 1 or len(samples) > 1 or (values_differ and not all(have_labels)):
            self._begin_sending()
        elif values_differ:
            self.have_own_values = True
            self._notices.note_difference("each host draws its own augmentations")

    def _begin_sending(self) -> None:
        self._is_sending = True
        self.have_own_values = False
        self._notices.say(
            "the hosts draw different batches, so the first host sends its own to the others. To save that time, seed "
            "the loaders' generators and give all loaders the same number of workers"
        )

    def _note_missed_draws(self) -> None:
        self._notices.note_difference("the hosts have trained on different batches before that was noticed")

    def _sent_by_rank_0(self, drawn: list[Any]) -> list[Any]:
        ranks = self._coordinator.communicator
        # If a batch is not plain data, `build_on_all` raises that error on all ranks.
        own = build_on_all(ranks, lambda: _encoded(drawn) if ranks.rank == 0 else None)
        data, *_ = self._coordinator.all_gather_object("the first host's batches", own)
        return drawn if ranks.rank == 0 else list(objects.decode(data))

    def close(self) -> None:
        """Compares the draws since the last comparison. It is collective."""
        by_rank = self._coordinator.all_gather_object("close()", (self.num_draws, self.checksum))
        num_draws, checksums = map(set, zip(*by_rank, strict=True))
        # Ranks that have stopped at different steps have different checksums even if their batches were the same.
        if len(num_draws) == 1 and len(checksums) > 1:
            self._note_missed_draws()


def _encoded(drawn: list[Any]) -> Any:
    """Returns the message with some batches, or raises UsageError."""
    try:
        return objects.encode(_without_encodings(drawn))
    except UsageError as error:
        raise UsageError(
            f"the hosts draw different batches, and the first host's cannot be sent ({error}): seed the loaders' "
            "generators, and give all loaders the same number of workers"
        ) from error


def _without_encodings(value: Any) -> Any:
    """Returns batches without the compiled objects that a fast tokenizer leaves beside its tensors."""
    if type(value) in (list, tuple):
        return type(value)(map(_without_encodings, value))
    if type(value) is dict:
        return {key: _without_encodings(item) for key, item in value.items()}
    if isinstance(value, UserDict) and vars(value).get("_encodings") is not None:
        return type(value)(value.data)
    return value


def _summary_of(drawn: Sequence[Any]) -> _Summary:
    fields = list(_fields_of(drawn))
    samples = _checksum([tuple(field.shape) for field in fields if isinstance(field, torch.Tensor)])
    values = 0
    has_labels = False
    for field in fields:
        if isinstance(field, torch.Tensor) and (field.is_floating_point() or field.is_complex()):
            sample = field.detach().flatten()[:: field.numel() // _NUM_SAMPLED_VALUES + 1 | 1]
            # The last digits of a computed value depend on the processor.
            values = _checksum(sample.real.bfloat16().tolist(), values)
            continue
        if isinstance(field, torch.Tensor):
            table = torch.atleast_1d(field).unsqueeze(-1).flatten(1)
            sample = table[:, :: table.shape[1] // (_NUM_SAMPLED_INTEGERS + 1) + 1 | 1]
            rows = [zlib.crc32(row.tobytes()) for row in sample.cpu().numpy()]
        else:  # The hosts may keep their files in other folders.
            rows = [zlib.crc32(ascii(text.rpartition("/")[2]).encode()) for text in field]
        samples = _checksum(rows, samples)
        has_labels |= len(rows) >= _MIN_LABELS and len(set(rows)) > 1
    return _Summary(samples, values, has_labels)


def _fields_of(value: Any) -> Iterator[torch.Tensor | Sequence[str]]:
    """Yields the tensors and the lists of texts in a micro-batch."""
    if isinstance(value, torch.Tensor):
        if is_plain(value):
            yield value
    elif isinstance(value, list | tuple) and all(isinstance(item, str) for item in value):
        yield value
    elif isinstance(value, Mapping | list | tuple):
        for item in value.values() if isinstance(value, Mapping) else value:
            yield from _fields_of(item)
    elif isinstance(value, np.ndarray) and value.dtype.kind in "biuf":
        yield torch.from_numpy(value.copy())


def _checksum(content: object, start: int = 0) -> int:
    return zlib.crc32(repr(content).encode(), start)
