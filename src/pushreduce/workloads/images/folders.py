"""Image directories in the ImageNet layout: train/CLASS/*, and val/CLASS/* or else val[/images]/* with a label file."""

from __future__ import annotations

import os
import unicodedata
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path

import numpy as np
from torchvision.datasets import ImageFolder
from torchvision.datasets.folder import IMG_EXTENSIONS

from pushreduce.settings.error_text import listed_up_to
from pushreduce.workloads.components.data_file import entries_of, find_entry, is_system_file, may_be_data
from pushreduce.workloads.images.dataset import ImageDataset
from pushreduce.workloads.images.encoded import image_dataset
from pushreduce.workloads.images.settings import ImageSettings
from pushreduce.workloads.images.validation_labels import read_validation_labels
from pushreduce.workloads.settings import DataSettings

_KAGGLE = Path("ILSVRC", "Data", "CLS-LOC")
"""The directory that contains train and val in the archive of Kaggle's ImageNet competition."""
_LABEL_SUFFIXES = (".txt", ".csv", ".tsv", ".xlsx", ".json", ".jsonl", ".xml", ".xmp", ".md", ".mat")
"""Labels and descriptions often lie next to the images, and are no samples."""


class FolderFiles:
    """The image files under a directory.

    The names are stored in one array, because a million Python strings would take 100 MB in every process.
    """

    def __init__(self, folder: Path, names: np.ndarray) -> None:
        self._folder = folder
        self._names = names

    @staticmethod
    def from_paths(folder: Path, paths: Iterable[str | Path]) -> FolderFiles:
        """Returns the collection of the files at `paths`, which must all be under `folder`."""
        prefix_length = len(os.fsencode(folder)) + 1
        return FolderFiles(folder, np.array([os.fsencode(path)[prefix_length:] for path in paths]))

    def read(self, row: int) -> bytes:
        with open(self.name(row), "rb") as file:
            return file.read()

    def size(self, row: int) -> int:
        return os.path.getsize(self.name(row))

    def name(self, row: int) -> str:
        return os.path.join(self._folder, os.fsdecode(self._names[row].item()))

    def select(self, rows: np.ndarray) -> FolderFiles:
        return FolderFiles(self._folder, self._names[rows])


def open_image_folder(settings: DataSettings, own: ImageSettings, _seed: int) -> ImageDataset:
    """Opens an ImageNet-style directory. The classes are the subdirectories of train, in alphabetical order."""
    directory = Path(settings.data_dir or "data/imagefolder")
    root = directory / _KAGGLE if (directory / _KAGGLE).is_dir() else directory
    train_folder = _find_split(root, "train")
    unused: list[Path] = []
    train = _Scan(train_folder, unused)
    classes: list[str] = list(train.classes)
    folder = _find_split(root, "val", "validation", "valid")
    if flat := _unsorted_images(folder, classes):
        labels = read_validation_labels((directory, root, folder), flat, classes)
        paths: Iterable[str | Path] = flat
        parent = flat[0].parent
        others = {*entries_of(folder), *entries_of(parent)} - {parent, *flat}
        unused += sorted(others)
    else:
        validation = _Scan(folder, unused)
        labels = _match_classes(classes, validation.classes, root)[validation.targets]
        paths = (path for path, _ in validation.samples)
    dataset = image_dataset(
        settings,
        own,
        (
            FolderFiles.from_paths(train_folder, (path for path, _ in train.samples)),
            np.array(train.targets, dtype=np.int64),
        ),
        (FolderFiles.from_paths(folder, paths), labels),
        classes,
    )
    if not (lost := list(filter(_may_hold_images, unused))):
        return dataset
    problem = (
        f"{lost[0]} would not be used ({len(lost):,} in all): unpack archives, convert images to one of "
        f"*{', *'.join(IMG_EXTENSIONS)}, and put each into the directory of its class"
    )
    return replace(dataset, unused_data=(problem,))


def _may_hold_images(path: Path) -> bool:
    if path.is_dir():
        return bool(_images_in(path))
    return path.suffix.lower() not in _LABEL_SUFFIXES and may_be_data(path)


def _find_split(root: Path, *names: str) -> Path:
    folder = find_entry(root, *names)
    if folder is None or not folder.is_dir():
        raise ValueError(
            f"no directory {root / names[0]}; --data-dir must contain train and val, each with one subdirectory "
            "per class"
        )
    return folder


def _unsorted_images(folder: Path, classes: list[str]) -> list[Path]:
    """Returns the validation images if they are not in class directories. Tiny ImageNet has them in val/images."""
    if (folder / classes[0]).is_dir():
        return []
    inner = find_entry(folder, "images")
    if inner is not None and inner.is_dir() and inner.name not in classes:
        return _images_in(inner) or _images_in(folder)
    return _images_in(folder)


def _images_in(folder: Path) -> list[Path]:
    return [path for path in entries_of(folder) if path.suffix.lower() in IMG_EXTENSIONS]


def _match_classes(train: list[str], validation: list[str], root: Path) -> np.ndarray:
    """Returns the index in `train` of each class in `validation`, int64. macOS may spell accents differently."""
    if train == validation:
        return np.arange(len(train), dtype=np.int64)
    train, validation = (
        [unicodedata.normalize("NFC", name) for name in names] for names in (train, validation)
    )
    if different := sorted(set(train) ^ set(validation)):
        raise ValueError(
            f"train and val in {root} must contain the same classes; only one of them has "
            + listed_up_to(5, different)
        )
    return np.array([train.index(name) for name in validation], dtype=np.int64)


class _Scan(ImageFolder):
    """torchvision's list of the images under a directory, without system files. Other files are added to `unused`."""

    def __init__(self, folder: Path, unused: list[Path]) -> None:
        self._unused = unused
        self._prefix_length = len(str(folder)) + 1
        try:
            super().__init__(str(folder), is_valid_file=self._is_image)
        except FileNotFoundError as error:  # There is no class, or a class has no image.
            reason = str(error).splitlines()[0]
            raise ValueError(
                f"{folder}: {reason.rstrip('. ')}; give each class a directory of images "
                f"(*{', *'.join(IMG_EXTENSIONS)}), and remove empty directories"
            ) from error

    def find_classes(self, directory: str) -> tuple[list[str], dict[str, int]]:
        entries = entries_of(Path(directory))
        self._unused += filter(Path.is_file, entries)
        classes = sorted(path.name for path in entries if path.is_dir())
        if not classes:
            raise FileNotFoundError("it has no class directories")
        return classes, {name: number for number, name in enumerate(classes)}

    def _is_image(self, path: str) -> bool:
        if any(map(is_system_file, path[self._prefix_length :].split(os.sep))):
            return False
        is_image = path.lower().endswith(IMG_EXTENSIONS)
        if not is_image and not path.lower().endswith(_LABEL_SUFFIXES):
            self._unused.append(Path(path))
        return is_image
