"""Image directories in the ImageNet layout: train/CLASS/*, and either val/CLASS/* or val/* with a label file."""

from __future__ import annotations

import os
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import numpy as np
from torchvision.datasets import ImageFolder
from torchvision.datasets.folder import IMG_EXTENSIONS

from pushreduce.workloads.images.dataset import ImageDataset
from pushreduce.workloads.images.encoded import image_dataset
from pushreduce.workloads.images.settings import ImageSettings
from pushreduce.workloads.images.validation_labels import read_validation_labels
from pushreduce.workloads.settings import DataSettings

_KAGGLE = Path("ILSVRC", "Data", "CLS-LOC")
"""The directory that contains train and val in the archive of Kaggle's ImageNet competition."""


class FolderFiles:
    """The image files under a directory.

    The names are stored in one array, because a million Python strings would take 100 MB in every process.
    """

    def __init__(self, folder: Path, names: np.ndarray) -> None:
        self._folder = os.fsencode(folder)
        self._names = names

    @staticmethod
    def from_paths(folder: Path, paths: Iterable[str | Path]) -> FolderFiles:
        """Returns the collection of the files at `paths`, which must all be under `folder`."""
        prefix_length = len(os.fsencode(folder)) + 1
        return FolderFiles(folder, np.array([os.fsencode(path)[prefix_length:] for path in paths]))

    def read(self, row: int) -> bytes:
        with open(self._path(row), "rb") as file:
            return file.read()

    def name(self, row: int) -> str:
        return os.fsdecode(self._path(row))

    def select(self, rows: np.ndarray) -> FolderFiles:
        return FolderFiles(Path(os.fsdecode(self._folder)), self._names[rows])

    def _path(self, row: int) -> bytes:
        return os.path.join(self._folder, self._names[row].item())


def open_image_folder(settings: DataSettings, own: ImageSettings, _seed: int) -> ImageDataset:
    """Opens an ImageNet-style directory. The classes are the subdirectories of train, in alphabetical order."""
    directory = Path(settings.data_dir or "data/imagefolder")
    root = directory / _KAGGLE if (directory / _KAGGLE).is_dir() else directory
    train = _scan(root / "train")
    classes: list[str] = list(train.classes)
    flat: list[Path] = []
    if not (root / "val" / classes[0]).is_dir():
        flat = sorted(path for path in root.glob("val/*") if path.suffix.lower() in IMG_EXTENSIONS)
    if flat:
        labels = read_validation_labels((directory, root, root / "val"), flat, classes)
        paths: Iterable[str | Path] = flat
    else:
        validation = _scan(root / "val")
        if classes != validation.classes:
            different = sorted(set(classes) ^ set(validation.classes))
            raise ValueError(
                f"train and val in {root} must contain the same classes; only one of them has "
                + ", ".join(different[:5])
                + (f" and {len(different) - 5} more" if len(different) > 5 else "")
            )
        labels = np.array(validation.targets, dtype=np.int64)
        paths = (path for path, _ in validation.samples)
    return image_dataset(
        settings,
        own,
        (
            FolderFiles.from_paths(root / "train", (path for path, _ in train.samples)),
            np.array(train.targets, dtype=np.int64),
        ),
        (FolderFiles.from_paths(root / "val", paths), labels),
        classes,
    )


def _scan(folder: Path) -> Any:
    if not folder.is_dir():
        raise ValueError(
            f"no directory {folder}; --data-dir must contain train and val, each with one subdirectory per class"
        )
    try:
        return ImageFolder(str(folder))
    except FileNotFoundError as error:  # There is no class, or a class has no image.
        reason = str(error).splitlines()[0]
        raise ValueError(
            f"{reason.rstrip('. ')}; give each class a directory of images, and remove empty directories"
        ) from error
