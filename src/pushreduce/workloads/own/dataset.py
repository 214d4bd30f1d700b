"""Opens the torch data sets of a user's file, and reads their batches in a way that can be repeated."""

from __future__ import annotations

import copy
import inspect
from collections.abc import Sized
from typing import Any

import cloudpickle
import numpy as np
import torch
from torch import Tensor
from torch.utils.data import IterableDataset, Subset, TensorDataset, default_collate

from pushreduce.settings.user_file import explaining
from pushreduce.workloads.batches import Batch, Loaded, Request, load_batches, requests_in_order
from pushreduce.workloads.components.fingerprint import MAX_COMPARED_BYTES, fingerprint, spread_rows
from pushreduce.workloads.components.seeding import seeded_globally
from pushreduce.workloads.images.dataset import ImageDataset, ImageSplit, Normalisation
from pushreduce.workloads.own import files
from pushreduce.workloads.settings import DataSettings

_MAX_CLASSES = 1_000_000
_SAMPLES_PER_READ = 64


def open_own_data(settings: DataSettings, train_set: Any, validation_set: Any) -> ImageDataset:
    """Returns a reader for the result of `build_datasets`. It has no classes unless each target is one integer.

    Raises:
        ValueError: The file has a mistake.
    """
    file = settings.dataset
    train = OwnSplit(train_set, file)
    validation = OwnSplit(validation_set, file)
    if train.has_classes != validation.has_classes:
        raise ValueError(f"only one data set of {file} has integer labels: give both the same kind of target")
    num_classes = int(max(train.labels.max(), validation.labels.max())) + 1 if train.has_classes else 0
    if min(train.labels.min(), validation.labels.min()) < 0 or num_classes > _MAX_CLASSES:
        raise ValueError(
            f"{file} has labels outside 0 to {_MAX_CLASSES - 1}: number the classes from 0, or make the targets floats "
            "if they are not classes"
        )
    if settings.shards == "dirichlet" and not train.has_classes:
        raise ValueError(
            f"--shards dirichlet needs classes, but the targets of {file} are not single integers: remove that option, "
            "and define build_shards() for skewed shards"
        )
    if settings.num_loader_workers:
        train.prepare_for_loaders()
        validation.prepare_for_loaders()
    warning = (
        f"warning: the samples of {file} differ each time they are read, so the run cannot be repeated or resumed "
        "exactly: draw from the global generator of torch, NumPy or Python"
    )
    inputs = validation.probe.inputs
    low = float(inputs.min())
    span = float(inputs.max()) - low or 1.0
    return ImageDataset(
        train,
        validation,
        tuple(inputs.shape[1:]),
        [str(label) for label in range(num_classes)],
        Normalisation((-low / span,), (1 / span,)),  # Undoing it brings images into [0, 1] for display.
        warnings=() if train.is_repeatable and validation.is_repeatable else (warning,),
    )


def build_datasets(file: str, data_dir: str | None) -> tuple[Any, ...] | list[Any]:
    """Returns the file's training set and validation set, or raises ValueError."""
    with seeded_globally(files.DATA_SEED):
        built = files.call(file, "build_datasets", **({} if data_dir is None else {"data_dir": data_dir}))
    if data_dir and "data_dir" not in inspect.signature(files.module_of(file).build_datasets).parameters:
        raise ValueError(
            f"build_datasets() of {file} has no parameter data_dir: add it, or remove --data-dir"
        )
    if not isinstance(built, tuple | list) or len(built) != 2:
        raise ValueError(
            f"build_datasets() of {file} must return two data sets: for training and for validation"
        )
    for dataset in built:
        is_indexed = isinstance(dataset, Sized) and hasattr(dataset, "__getitem__")
        if not is_indexed or isinstance(dataset, IterableDataset):
            raise ValueError(
                f"build_datasets() of {file} returns a {type(dataset).__name__}, which cannot be cut into shards: "
                "return data sets with __len__ and __getitem__"
            )
    return built


class OwnSplit(ImageSplit):
    """A torch data set of (input, target) pairs. Its `labels` are all 0 unless it `has_classes`.

    The global generators are seeded for each batch, so its augmentation depends only on its place in the stream.

    Raises:
        ValueError: The data set is empty, or its samples cannot be read.
    """

    def __init__(self, dataset: Any, file: str) -> None:
        self._file = file
        self._pickled = b""
        with explaining(f"a data set of {file} cannot be used", file):
            self._rows = np.arange(len(dataset))
            if not len(self._rows):
                raise ValueError("it is empty")
            while type(dataset) is Subset:  # What it wraps may have its labels at hand.
                self._rows, dataset = np.asarray(dataset.indices)[self._rows], dataset.dataset
        self._dataset = dataset
        rows = spread_rows(len(self._rows))
        self.probe, again = (self._read(Request(rows, None)) for _ in range(2))
        """A few samples from all over the set."""
        self.is_repeatable = _checksum(self.probe) == _checksum(again)
        self.has_classes = _are_labels(self.probe.targets)
        self.labels = self._find_labels(rows) if self.has_classes else np.zeros_like(self._rows)

    def _find_labels(self, probed_rows: np.ndarray) -> np.ndarray:
        """Returns all labels. Only if the data set does not list them, as torchvision's do, every sample is read."""
        dataset = self._dataset
        listed = dataset.tensors[1] if type(dataset) is TensorDataset else getattr(dataset, "targets", None)
        if listed is not None and getattr(dataset, "target_transform", None) is None:
            labels = np.asarray(listed)
            is_whole = labels.shape == (len(dataset),)
            if is_whole and np.array_equal(labels[self._rows[probed_rows]], self.probe.targets.numpy()):
                return labels[self._rows].astype(np.int64)
        batches = load_batches(self, requests_in_order(len(self._rows), _SAMPLES_PER_READ), 0, set())
        return np.concatenate([batch.targets.numpy() for batch in batches])

    def fingerprint(self) -> str:
        return fingerprint(self.labels, _checksum(self.probe).encode() if self.is_repeatable else b"")

    def digest_of(self, rows: np.ndarray) -> str:
        """Returns a hash of these samples, unless they vary or the whole split is too large to be read."""
        num_bytes = len(self) * (self.probe.inputs[0].nbytes + self.probe.targets[0].nbytes)
        if not self.is_repeatable or num_bytes > MAX_COMPARED_BYTES:
            return super().digest_of(rows)
        return fingerprint(rows, _checksum(self._read(Request(rows, None))).encode())

    def select(self, rows: np.ndarray) -> OwnSplit:
        """Returns a split of these samples. It shares the user's data set, which cannot be cut."""
        selected = copy.copy(self)
        selected._dataset = self._dataset  # A copy lacks it, as a pickle does.
        selected._rows, selected.labels = self._rows[rows], self.labels[rows]
        return selected

    def __getitem__(self, request: Request) -> Loaded:
        try:
            return Loaded(self._read(request))
        except ValueError as error:
            return Loaded(self.probe, error=str(error))

    def _read(self, request: Request) -> Batch:
        rows = self._rows[request.rows]
        with explaining(f"a sample of {self._file} cannot be read", self._file):
            if self._dataset is None:  # This is the first batch of a loader process.
                self._dataset = cloudpickle.loads(self._pickled)
            if type(self._dataset) is TensorDataset:
                pair = self._dataset[torch.from_numpy(rows)]
            else:
                with seeded_globally(int(rows[0] if request.words is None else request.words[0, 0])):
                    pair = default_collate([self._dataset[row] for row in rows.tolist()])
            if not isinstance(pair, tuple | list) or len(pair) != 2 or not all(map(torch.is_tensor, pair)):
                raise TypeError("it must be a pair (input, target) of tensors, arrays or numbers")
        inputs, targets = (tensor.detach() for tensor in pair)
        return Batch(inputs, targets.long() if _are_labels(targets) else targets)

    def prepare_for_loaders(self) -> None:
        """Pickles the data set with the code of its classes and lambdas, which a loader process could not import."""
        cloudpickle.register_pickle_by_value(files.module_of(self._file))
        with explaining(
            f"a data set of {self._file} cannot be sent to the processes of --num-loader-workers"
        ):
            self._pickled = cloudpickle.dumps(self._dataset)

    def __getstate__(self) -> dict[str, Any]:
        return {**vars(self), "_dataset": None}


def _are_labels(targets: Tensor) -> bool:
    return targets.dim() == 1 and not targets.is_floating_point() and targets.dtype != torch.bool


def _checksum(batch: Batch) -> str:
    return fingerprint(*(tensor.double().numpy() for tensor in (batch.inputs, batch.targets)))
