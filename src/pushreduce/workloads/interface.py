"""The interface between the training loop and a workload: batches, a loss, validation metrics and example outputs."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from pushreduce.workloads.batches import Batch, TrainBatches
from pushreduce.workloads.components.fingerprint import fingerprint
from pushreduce.workloads.workload_spec import Metric

_GOLDEN_RATIO = (1 + 5**0.5) / 2
"""The number whose multiples decide which rows a rank gets.

The fractions of its multiples are spread evenly. Unlike a random order, they are the same in every NumPy.
"""
_COMMON_ROWS_OF_JOB, _MIN_COMMON_ROWS = 2048, 32
"""The ranks compare their models on as many rows as each has of the validation set, or on more if that is cheap."""


class ImageSamples(NamedTuple):
    """A few validation images with the model's predictions, for display."""

    title: str
    captions: list[str]
    """One caption per image."""
    images: Tensor
    """The images, float32 [N, C, H, W] with values in [0, 1]."""


class TextSamples(NamedTuple):
    """A table of a few validation texts with the model's outputs, for display."""

    title: str
    headings: tuple[str, ...]
    rows: Sequence[tuple[str, ...]]
    """One row per sample, with plain text for each heading."""


Samples = ImageSamples | TextSamples


class WholeStream(NamedTuple):
    """The training batches of a job with a single rank, which the ranks of a larger job can share out."""

    batches: TrainBatches
    samples_per_batch: float
    """The number of samples in a batch, or their mean number if the batches differ."""


class Workload(ABC):
    """One rank's shard of a data set, together with the model that is trained on it."""

    name: str
    metrics: tuple[Metric, ...]
    """The metrics of the workload's `WorkloadSpec`, possibly with their `definition` filled in."""
    model_metrics: tuple[Metric, ...] = ()
    """Those of the `metrics` that `measure_model` computes, in place of `measure`."""
    sample_noun: str
    """The plural noun for the samples, as in the workload's `WorkloadSpec`."""
    num_train_samples: int
    """The number of training samples of all ranks together."""
    num_validation_samples: int
    """The number of validation samples of all ranks together."""
    shard_sizes: list[int]
    """The number of training samples of each rank."""
    min_scored_train_samples = 0
    """The least number of training samples on which the consensus model is scored, if there are that many."""
    shards_are_for: Sequence[int] | None = None
    """The worker of each rank, if the shards were built for these workers and suit no others."""
    class_counts: Mapping[int, np.ndarray] | None = None
    """If the shards are non-IID, their `partition.count_classes`, which a run shows at its start."""
    reshuffles_shards: bool | None = None
    """Whether the ranks get other samples in every epoch, or None if they cannot. A run may turn it on at its start."""
    batch_size_per_rank: int
    """The number of samples in a training batch. It is an upper bound if samples come in groups, as tokens do."""
    min_batch_size_per_rank: int | None = None
    """If it is set, a run on many ranks may lower `batch_size_per_rank` this far before it asks for any batch."""
    data_warnings: Sequence[str] = ()
    """What the user should know about the data, such as files that are not used. Each warning is one line."""
    unused_data: Sequence[str] = ()
    """The parts that the user probably means to train on, but that are left out. Each line has a cause and a remedy."""
    exports: bool = False
    """Whether the final model is also saved with `export`."""
    can_shard: bool = True
    """Whether `--fsdp` works. `loss` and `score` must then use the weights only by calling the model, and each layer in
    a list of modules must use its own only in its `forward`.
    """
    is_full_fine_tuning: bool = False
    """Whether the workload trains all weights of a pretrained model."""
    is_pretrained: bool = False
    """Whether a new run shows `preview` and the validation loss before it trains."""
    validation_shares: Sequence[int] = ()
    """If it is set, the ranks' parts of the validation set should have these proportions. See `validation_rows`."""
    _scores_common_rows = False
    ways_to_save_memory: Sequence[str] = ()
    """The workload's own options that would let a job fit into a smaller GPU."""

    @property
    @abstractmethod
    def num_skipped(self) -> int:
        """The number of corrupt files that this rank has skipped so far."""

    @abstractmethod
    def build_model(self) -> nn.Module:
        """Builds a model on the CPU for `place`, initialised from torch's global generator, which the caller seeds.

        Raises:
            ValueError: The model does not fit the data.
        """

    def place(self, model: nn.Module, device: torch.device, dtype: torch.dtype) -> nn.Module:
        """Moves a new model to its device and gives it the run's dtype. It may refuse that with a ValueError."""
        return model.to(device, dtype)

    def build_on(self, device: torch.device, dtype: torch.dtype, precision: str) -> nn.Module:
        """Builds and places a model whose passes will run in `precision`, which is a value of --autocast."""
        return self.place(self.build_model(), device, dtype)

    def preview(self) -> list[str]:
        """Returns lines that let the user check how the data has been understood."""
        return []

    def largest_batch(self) -> Batch | None:
        """Returns a training batch that needs the most memory, or None if all need about the same."""
        return None

    def files_of_model(self) -> dict[str, bytes]:
        """Returns the files that must be stored next to a saved model, such as its vocabulary, as contents by name."""
        return {}

    def export(self, model: nn.Module, directory: Path) -> None:
        """Writes the final model into an empty directory, in another library's format. See `exports`."""
        raise NotImplementedError

    def describe_data(self) -> dict[str, int | str]:
        """Returns facts about the whole data set, which must be equal on all ranks, by the noun that names them.

        They must not depend on the rank or on where a host keeps the data.
        """
        return {
            **{
                f"checksum of {name}": fingerprint(content) for name, content in self.files_of_model().items()
            },
            f"number of training {self.sample_noun}": self.num_train_samples,
            f"number of validation {self.sample_noun}": self.num_validation_samples,
        }

    def checksum_of_part(self, part: int, num_parts: int) -> int:
        """Returns a checksum of one of `num_parts` parts of the samples, if `describe_data` does not cover them all.

        The sum over all parts must not depend on `num_parts`, because the ranks of each host divide the work.
        """
        return 0

    @abstractmethod
    def train_batches(self) -> TrainBatches:
        """Returns this rank's endless iterator of training batches, starting at the first sample."""

    def whole_stream(self) -> WholeStream | None:
        """Returns the batches of the whole training set, or None if a rank can read only its own shard."""
        return None

    def keep_only_shard(self) -> None:
        """Frees the memory that only `whole_stream` needs. That method is not called afterwards."""

    @abstractmethod
    def validation_batches(self) -> Iterator[Batch]:
        """Yields this rank's part of the validation set once, in a fixed order.

        The parts of all ranks are disjoint and cover the set. Without `validation_shares`, their sizes differ by at
        most one sample, or one group of samples such as a sentence. No sample is repeated, so some ranks may get none.
        """

    def validation_rows(self, num_rows: int, rank: int) -> np.ndarray:
        """Returns a rank's part of so many validation rows. It is spread over the set, which may be sorted by class."""
        shares = self.validation_shares
        if self._scores_common_rows:
            # A slow rank would keep the others waiting, so the smallest part counts.
            part = num_rows * min(shares, default=1) // (sum(shares) or len(self.shard_sizes))
            cheap = _COMMON_ROWS_OF_JOB // len(self.shard_sizes) if len(set(shares)) < 2 else 0
            return _spread_rows(num_rows, 0, max(part, cheap, _MIN_COMMON_ROWS))
        if len(set(shares)) < 2:
            return np.arange(rank, num_rows, len(self.shard_sizes))
        first, end = (num_rows * sum(shares[:end]) // sum(shares) for end in (rank, rank + 1))
        return _spread_rows(num_rows, first, end)

    def common_validation_batches(self) -> Iterator[Batch]:
        """Yields validation samples that are the same on all ranks, on which their own models can be compared."""
        self._scores_common_rows = True
        try:
            yield from self.validation_batches()
        finally:
            self._scores_common_rows = False

    def scored_train_batches(self) -> Iterator[Batch]:
        """Yields the samples of this rank's shard on which the consensus model is scored, without augmentation.

        A workload for which that would be too slow yields none. See `scored_train_rows`.
        """
        return iter(())

    def scored_train_rows(self, rank: int) -> np.ndarray:
        """Returns rows of a rank's shard. Those of all ranks together are about as many as the validation samples."""
        shares = self.validation_shares or self.shard_sizes
        total = max(self.num_validation_samples, self.min_scored_train_samples)
        count = -(-total * shares[rank] // sum(shares))
        return _spread_rows(self.shard_sizes[rank], 0, count)

    @abstractmethod
    def loss(self, model: nn.Module, batch: Batch) -> Tensor:
        """Returns the mean loss over the batch's samples, as a scalar on which `backward()` can be called."""

    @abstractmethod
    def score(self, model: nn.Module, batch: Batch) -> dict[str, float]:
        """Returns sums over the batch, which the caller adds up over batches and ranks and passes to `measure`.

        The keys are the same for every batch. No autograd graph is kept, and the caller must call `model.eval()`.
        """

    @abstractmethod
    def measure(self, sums: Mapping[str, float]) -> dict[str, float]:
        """Computes `validation_loss` and every metric from the totals of `score`, or returns {} without samples."""

    def measure_model(self, model: nn.Module) -> dict[str, float]:
        """Computes the `model_metrics` of a whole model. Only rank 0 calls it, and it may raise a ValueError."""
        return {}

    @abstractmethod
    def samples(self, model: nn.Module, batch: Batch, num_samples: int) -> Samples | None:
        """Returns the first samples of a batch with the model's outputs, or None if there is nothing to display."""


def _spread_rows(num_rows: int, first: int, end: int) -> np.ndarray:
    """Returns a range of an order of the rows in which every range is spread evenly over all of them."""
    return np.sort(np.argsort(np.arange(num_rows) * _GOLDEN_RATIO % 1.0)[first:end])
