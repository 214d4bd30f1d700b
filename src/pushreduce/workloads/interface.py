"""What the training loop knows of a workload: batches, a loss, what is measured, samples to look at."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from torch import Tensor, nn

from pushreduce.workloads.batches import Batch, TrainBatches
from pushreduce.workloads.metric import Metric


class ImageSamples(NamedTuple):
    """Some validation images and what a model makes of them, to be looked at."""

    title: str
    captions: list[str]
    """One an image."""
    images: Tensor
    """float32 [N, C, H, W] in 0..1, as many as captions."""


class TextSamples(NamedTuple):
    """Some validation texts and what a model makes of them, to be read: a table."""

    title: str
    headings: tuple[str, ...]
    rows: Sequence[tuple[str, ...]]
    """One a sample, with a plain text below every heading."""


Samples = ImageSamples | TextSamples


class Workload(ABC):
    """One rank's share of a data set, with the model that is trained on it."""

    name: str
    metrics: tuple[Metric, ...]
    """As its room declares them; a definition may be added."""
    sample_noun: str
    """Likewise."""
    num_train_samples: int
    """Of all ranks together."""
    num_validation_samples: int
    """Of all ranks together."""
    shard_sizes: list[int]
    """Training samples of every rank."""
    batch_size_per_rank: int
    """Samples of a training batch; at most, where they come in wholes of several, as a sentence's tokens do."""

    @property
    @abstractmethod
    def num_skipped(self) -> int:
        """Corrupt files that this rank has met and skipped so far."""

    @abstractmethod
    def build_model(self) -> nn.Module:
        """A new float32 model on the CPU, initialised from torch's global generator, which the caller seeds.

        Raises:
            ValueError: the model does not fit the data.
        """

    def files_of_model(self) -> dict[str, bytes]:
        """Name -> content of what a saved model means nothing without, such as a vocabulary: kept beside it."""
        return {}

    @abstractmethod
    def train_batches(self) -> TrainBatches:
        """This rank's endless training batches from the first sample on."""

    @abstractmethod
    def validation_batches(self) -> Iterator[Batch]:
        """This rank's part of the validation set, once, in a fixed order.

        The parts are disjoint, differ by at most one sample (or whole of several), and make up the set: none is there
        twice, so with more ranks than samples a rank has no batch.
        """

    @abstractmethod
    def loss(self, model: nn.Module, batch: Batch) -> Tensor:
        """The mean loss of the batch's samples, a scalar that `backward()` can start from."""

    @abstractmethod
    def score(self, model: nn.Module, batch: Batch) -> dict[str, float]:
        """Sums over the batch, which are added up over batches and ranks for `measure`; always the same names.

        Keeps no graph, and leaves `model.eval()` to the caller.
        """

    @abstractmethod
    def measure(self, sums: Mapping[str, float]) -> dict[str, float]:
        """`validation_loss` and the value of every metric by its name, from sums of `score`; empty: of no sample."""

    @abstractmethod
    def samples(self, model: nn.Module, batch: Batch, num_samples: int) -> Samples | None:
        """The first samples of a batch with what the model makes of them; None: there is nothing to look at."""
