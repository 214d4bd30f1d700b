"""The image classification workload, which all image data sets share.

The data sets themselves are in `arrays.py` (in memory), `folders.py` and `shards.py` (both built on `encoded.py`) and
`synthetic.py`.
"""

from __future__ import annotations

import os
import unicodedata
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import islice
from pkgutil import resolve_name

import numpy as np
import torch
from torch import Tensor, nn

from pushreduce.workloads import partition
from pushreduce.workloads.batches import (
    Batch,
    InterleavedOrder,
    SampleStream,
    Source,
    TrainBatches,
    load_batches,
    requests_in_order,
)
from pushreduce.workloads.components.fingerprint import fingerprint
from pushreduce.workloads.components.loss import cross_entropy
from pushreduce.workloads.images import SPEC, models
from pushreduce.workloads.images.dataset import ImageDataset
from pushreduce.workloads.images.settings import ImageSettings
from pushreduce.workloads.interface import ImageSamples, WholeStream, Workload
from pushreduce.workloads.settings import DataSettings

_IMAGES_PER_DIGEST = 64
_DATASETS = {
    "digits": "arrays:open_digits",
    "fashion-mnist": "arrays:open_fashion_mnist",
    "cifar10": "arrays:open_cifar10",
    "imagefolder": "folders:open_image_folder",
    "webdataset": "shards:open_shards",
    "synthetic": "synthetic:open_synthetic",
}
"""The function that opens each data set. It is imported on first use, because importing torchvision takes seconds."""


def partition_images(
    settings: DataSettings, own: ImageSettings, *, seed: int, size: int
) -> Callable[[int], ImageClassification]:
    """Opens the data set, partitions it over `size` ranks and returns a function that builds one rank's workload.

    Raises:
        ValueError: For the reasons listed in `build_workload`.
    """
    assert settings.model is not None  # The default model has already been filled in.
    models.check_model_name(settings.model)
    dataset = open_images(settings, own, seed)
    shards, batch_size = partition_dataset(settings, dataset, seed=seed, size=size)
    return lambda rank: ImageClassification(settings, own, dataset, shards, batch_size, seed=seed, rank=rank)


def open_images(settings: DataSettings, own: ImageSettings, seed: int) -> ImageDataset:
    """Opens one of the built-in image data sets."""
    open_dataset = resolve_name(f"pushreduce.workloads.images.{_DATASETS[settings.dataset]}")
    dataset: ImageDataset = open_dataset(settings, own, seed)
    return dataset


def partition_dataset(
    settings: DataSettings, dataset: ImageDataset, *, seed: int, size: int
) -> tuple[list[np.ndarray], int]:
    """Returns the indices of each rank's training samples, and the batch size per rank."""
    labels = dataset.train.labels
    shard_sizes = partition.compute_shard_sizes(len(labels), size, settings.shard_proportions)
    batch_size = partition.resolve_batch_size(settings.batch_size_per_rank, shard_sizes)
    if settings.shards == "dirichlet":
        shards = partition.partition_dirichlet(labels, shard_sizes, settings.dirichlet_alpha, seed)
    else:
        shards = partition.partition_iid(shard_sizes, seed)
    return shards, batch_size


class ImageClassification(Workload):
    """One rank's shard of an image data set, together with a classifier.

    Args:
        settings: The data settings as the user gave them, so their batch size may be None.
        own: The image settings, which configure mixup and CutMix.
        dataset: The whole data set.
        shards: The indices of each rank's training samples, int64.
        batch_size: The batch size per rank.
        seed: The seed for the order and the augmentation of the samples.
        rank: The rank that this workload belongs to.
    """

    metrics = SPEC.metrics
    sample_noun = SPEC.sample_noun
    min_batch_size_per_rank = 8  # With fewer, the noise of local steps costs accuracy.

    def __init__(
        self,
        settings: DataSettings,
        own: ImageSettings,
        dataset: ImageDataset,
        shards: Sequence[np.ndarray],
        batch_size: int,
        *,
        seed: int,
        rank: int,
    ) -> None:
        self.name = settings.dataset
        self.num_train_samples = len(dataset.train)
        self.num_validation_samples = len(dataset.validation)
        self.shard_sizes = [len(shard) for shard in shards]
        self.reshuffles_shards = settings.shards == "reshuffled"
        if settings.shards == "dirichlet":
            self.class_counts = partition.count_classes(dataset.train.labels, shards)
        self.batch_size_per_rank = batch_size
        self.data_warnings = dataset.warnings
        self.unused_data = dataset.unused_data
        self._fingerprints = dataset.fingerprints
        self._train = dataset.train.select(shards[rank])
        self._whole = dataset.train
        self._validation = dataset.validation
        self._model = settings.model or SPEC.default_model
        self._label_smoothing = settings.label_smoothing
        self._mixing = {"mixup_alpha": own.mixup_alpha, "cutmix_alpha": own.cutmix_alpha}
        self._image_shape = dataset.image_shape
        self._class_names = dataset.class_names
        self._normalisation = dataset.normalisation
        uses_loaders = settings.dataset in SPEC.uses["num_loader_workers"]
        self._num_loader_workers = (settings.num_loader_workers or 0) if uses_loaders else 0
        self._seed = seed
        self._rank = rank
        self._skipped_files: set[str] = set()

    @property
    def num_skipped(self) -> int:
        return len(self._skipped_files)

    def build_model(self) -> nn.Module:
        return models.build_model(self._model, self._image_shape, len(self._class_names))

    def files_of_model(self) -> dict[str, bytes]:
        """Returns the class names of an image directory, which the model knows only by index and users may rename."""
        if self.name != "imagefolder":
            return {}
        return {"classes.txt": os.fsencode("".join(f"{name}\n" for name in self._class_names))}

    def describe_data(self) -> dict[str, int | str]:
        # A copy from macOS may spell the same names with separate accents.
        names = (os.fsencode(unicodedata.normalize("NFC", name)) for name in self._class_names)
        return {
            "number of classes": len(self._class_names),
            "checksum of the class names": fingerprint(*names),
            "number of training images": self.num_train_samples,
            "number of validation images": self.num_validation_samples,
            "checksum of the training images and labels": self._fingerprints[0],
            "checksum of the validation images and labels": self._fingerprints[1],
        }

    def checksum_of_part(self, part: int, num_parts: int) -> int:
        return sum(
            int(split.digest_of(request.rows), 16)
            for split in (self._whole, self._validation)
            for request in islice(requests_in_order(len(split), _IMAGES_PER_DIGEST), part, None, num_parts)
        )

    def train_batches(self) -> TrainBatches:
        if not self.reshuffles_shards:
            return self._batches_of(self._train, self._rank)
        whole = self.whole_stream().batches
        return whole.in_order(InterleavedOrder(whole.order, self._rank, len(self.shard_sizes)))

    def keep_only_shard(self) -> None:
        if not self.reshuffles_shards:
            self._whole = self._train

    def whole_stream(self) -> WholeStream:
        return WholeStream(self._batches_of(self._whole, 0), self.batch_size_per_rank)

    def _batches_of(self, source: Source, rank: int) -> TrainBatches:
        if any(self._mixing.values()):
            from pushreduce.workloads.images.mixing import MixedImages  # Importing torchvision takes seconds.

            source = MixedImages(source, len(self._class_names), **self._mixing)
        return TrainBatches(
            source,
            SampleStream(
                len(source),
                self.batch_size_per_rank,
                seed=self._seed,
                rank=rank,
                shard_sizes=self.shard_sizes,
            ),
            num_loader_workers=self._num_loader_workers,
            skipped_files=self._skipped_files,
        )

    def validation_batches(self) -> Iterator[Batch]:
        rows = self.validation_rows(len(self._validation), self._rank)
        requests = requests_in_order(rows, self.batch_size_per_rank)
        # Each corrupt file counts once, on the rank whose part has it.
        skipped = set() if self._scores_common_rows else self._skipped_files
        return load_batches(self._validation, requests, self._num_loader_workers, skipped)

    def scored_train_batches(self) -> Iterator[Batch]:
        requests = requests_in_order(self.scored_train_rows(self._rank), self.batch_size_per_rank)
        return load_batches(self._train, requests, self._num_loader_workers, self._skipped_files)

    def loss(self, model: nn.Module, batch: Batch) -> Tensor:
        return cross_entropy(model(batch.inputs), batch.targets, label_smoothing=self._label_smoothing)

    @torch.no_grad()
    def score(self, model: nn.Module, batch: Batch) -> dict[str, float]:
        logits = model(batch.inputs)
        return {
            "loss_sum": self._loss_sum(logits, batch.targets),
            "num_correct": float((logits.argmax(dim=1) == batch.targets).sum().item()),
            "num_samples": float(batch.num_samples),
        }

    def _loss_sum(self, outputs: Tensor, targets: Tensor) -> float:
        return cross_entropy(outputs, targets, reduction="sum").item()

    def measure(self, sums: Mapping[str, float]) -> dict[str, float]:
        num_samples = sums.get("num_samples", 0.0)
        if num_samples == 0:
            return {}
        return {
            "validation_loss": sums["loss_sum"] / num_samples,
            "top1_percent": 100.0 * sums["num_correct"] / num_samples,
        }

    @torch.no_grad()
    def samples(self, model: nn.Module, batch: Batch, num_samples: int) -> ImageSamples | None:
        inputs = batch.inputs[:num_samples]
        predicted = model(inputs).argmax(dim=1).tolist()
        names = dict(
            enumerate(self._class_names)
        )  # A user's model may have more outputs than there are classes.
        captions = [
            f"{names[true]}/{names.get(guess, guess)}"
            for true, guess in zip(batch.targets[:num_samples].tolist(), predicted, strict=True)
        ]
        images = self._normalisation.undo(inputs.float().cpu()).clamp(0, 1)
        return ImageSamples("true class and prediction", captions, images)
