"""Data sets of small images that are kept in memory: digits, Fashion-MNIST, CIFAR-10."""

from __future__ import annotations

import copy
import fcntl
import math
import tarfile
from collections.abc import Callable
from contextlib import suppress
from http.client import HTTPException
from importlib.util import find_spec
from pathlib import Path

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional

from pushreduce.workloads.batches import Batch, Loaded, Request
from pushreduce.workloads.components.data_file import find_entry, open_bytes
from pushreduce.workloads.components.fingerprint import fingerprint, spread_rows
from pushreduce.workloads.images.dataset import ImageDataset, ImageSplit, Normalisation
from pushreduce.workloads.images.settings import ImageSettings
from pushreduce.workloads.settings import DataSettings

_DEBIAN_FASHION_MNIST = Path("/usr/share/datasets/fashion-mnist")
_FASHION_CLASSES = [
    "T-shirt",
    "trouser",
    "pullover",
    "dress",
    "coat",
    "sandal",
    "shirt",
    "sneaker",
    "bag",
    "boot",
]
_IDX_OF_UINT8 = 0x0800
_CIFAR10_PADDING = 4


class ImageArrays(ImageSplit):
    """In-memory images, uint8 [N, C, H, W], that are normalised batch by batch. `white` is the largest pixel value."""

    def __init__(
        self,
        images: np.ndarray,
        labels: np.ndarray,
        normalisation: Normalisation,
        *,
        white: int = 255,
        crop_padding: int | None = None,
    ) -> None:
        """Wraps the arrays without copying the images.

        If `crop_padding` is given, training images are randomly shifted by up to that many pixels and mirrored.
        """
        assert images.dtype == np.uint8
        self.labels = labels.astype(np.int64)
        self._images = torch.from_numpy(images)
        self._normalisation = normalisation
        self._white = white
        self._crop_padding = crop_padding

    def select(self, rows: np.ndarray) -> ImageArrays:
        selected = copy.copy(self)
        selected._images = torch.from_numpy(self._images.numpy()[rows])
        selected.labels = self.labels[rows]
        return selected

    def fingerprint(self) -> str:
        return fingerprint(self.labels, self._images.numpy()[spread_rows(len(self))])

    def digest_of(self, rows: np.ndarray) -> str:
        return fingerprint(rows, self._images.numpy()[rows])

    def __getitem__(self, request: Request) -> Loaded:
        images = self._images[torch.from_numpy(request.rows)]
        if self._crop_padding is not None and request.words is not None:
            images = crop_and_flip(images, self._crop_padding, request.words)
        inputs = self._normalisation.apply(images.float().div_(self._white))
        return Loaded(Batch(inputs, torch.from_numpy(self.labels[request.rows])))


def crop_and_flip(images: Tensor, padding: int, words: np.ndarray) -> Tensor:
    """Applies the standard CIFAR augmentation: black padding, a random crop to the original size and a random flip.

    Args:
        images: The images, uint8 [N, C, H, W].
        padding: The number of pixels to add on each side.
        words: Random numbers, uint64 [N, 3 or more], that choose each image's row offset, column offset and flip.
    """
    num_images, _, height, width = images.shape
    padded = functional.pad(images, (padding, padding, padding, padding))
    offsets = torch.from_numpy((words[:, :2] % np.uint64(2 * padding + 1)).astype(np.int64))
    mirrored = torch.from_numpy((words[:, 2] % np.uint64(2)).astype(bool))
    rows = offsets[:, :1] + torch.arange(height)
    columns = offsets[:, 1:] + torch.arange(width)
    columns = torch.where(mirrored[:, None], columns.flip(1), columns)
    cropped = padded[torch.arange(num_images)[:, None, None], :, rows[:, :, None], columns[:, None, :]]
    return cropped.permute(0, 3, 1, 2)


def open_digits(_settings: DataSettings, _own: ImageSettings, _seed: int) -> ImageDataset:
    """Opens scikit-learn's 1,797 handwritten 8x8 digits. Every fifth image of each class is used for validation."""
    # `sklearn.datasets.load_digits` reads the same file, but importing it takes every rank a second and 100 MB.
    package = find_spec("sklearn")
    if package is None or package.origin is None:
        raise ValueError(
            "the digits come with scikit-learn, which is not installed: run pip install scikit-learn"
        )
    rows = np.loadtxt(Path(package.origin).parent / "datasets/data/digits.csv.gz", np.uint8, delimiter=",")
    images = rows[:, :-1].reshape(-1, 1, 8, 8)
    labels = rows[:, -1]
    is_validation = np.zeros(len(labels), dtype=bool)
    for label in range(10):
        is_validation[np.flatnonzero(labels == label)[::5]] = True
    normalisation = Normalisation((0.3053,), (0.3760,))
    return ImageDataset(
        train=ImageArrays(images[~is_validation], labels[~is_validation], normalisation, white=16),
        validation=ImageArrays(images[is_validation], labels[is_validation], normalisation, white=16),
        image_shape=(1, 8, 8),
        class_names=[str(label) for label in range(10)],
        normalisation=normalisation,
    )


def open_fashion_mnist(settings: DataSettings, _own: ImageSettings, _seed: int) -> ImageDataset:
    """Opens Fashion-MNIST (60,000 + 10,000 images of clothing, 28x28) from its four idx files, gzipped or not.

    The files may be in `data_dir` or in the subdirectory that torchvision creates there. If `data_dir` is not set, the
    directory of the Debian package dataset-fashion-mnist is searched as well.
    """
    directory = Path(settings.data_dir or "data/fashion-mnist")
    folders = [directory, directory / "FashionMNIST" / "raw"]
    if settings.data_dir is None:
        folders.append(_DEBIAN_FASHION_MNIST)
    if not settings.download:
        return _read_fashion_mnist(folders)

    def download() -> None:
        from torchvision.datasets import FashionMNIST

        FashionMNIST(str(directory), download=True)  # It fetches the files of both splits.

    return _read_or_download("Fashion-MNIST", directory, lambda: _read_fashion_mnist(folders), download)


def _read_fashion_mnist(folders: list[Path]) -> ImageDataset:
    normalisation = Normalisation((0.2860,), (0.3530,))
    splits = []
    for prefix in ("train", "t10k"):
        images = read_idx(_find_fashion_mnist(f"{prefix}-images-idx3-ubyte", folders))
        labels = read_idx(_find_fashion_mnist(f"{prefix}-labels-idx1-ubyte", folders))
        if images.shape != (len(labels), 28, 28) or not len(labels) or labels.max() > 9:
            raise ValueError(
                f"the {prefix} images and labels of Fashion-MNIST in {folders[0]} do not match; download them again"
            )
        splits.append(ImageArrays(images[:, None], labels, normalisation))
    train, validation = splits
    return ImageDataset(train, validation, (1, 28, 28), _FASHION_CLASSES, normalisation)


def open_cifar10(settings: DataSettings, _own: ImageSettings, _seed: int) -> ImageDataset:
    """Opens CIFAR-10 (50,000 + 10,000 colour images, 32x32) as torchvision stores it. Training images are augmented."""
    from torchvision.datasets import CIFAR10

    directory = Path(settings.data_dir or "data/cifar10")
    if not settings.download:
        return _read_cifar10(directory)
    return _read_or_download(
        "CIFAR-10",
        directory,
        lambda: _read_cifar10(directory),
        lambda: CIFAR10(str(directory), download=True),
    )


def _read_cifar10(directory: Path) -> ImageDataset:
    from torchvision.datasets import CIFAR10

    try:
        # The files are pickles, so it matters that torchvision opens only files whose MD5 checksum it knows.
        train, validation = (CIFAR10(str(directory), train=is_train) for is_train in (True, False))
    except RuntimeError as error:
        raise ValueError(
            f"no complete CIFAR-10 in {directory}; add --download, or set --data-dir to the directory "
            "that contains cifar-10-batches-py"
        ) from error
    normalisation = Normalisation((0.4914, 0.4822, 0.4465), (0.2470, 0.2435, 0.2616))
    train_split, validation_split = (
        ImageArrays(
            split.data.transpose(0, 3, 1, 2),
            np.asarray(split.targets),
            normalisation,
            crop_padding=_CIFAR10_PADDING,
        )
        for split in (train, validation)
    )
    return ImageDataset(train_split, validation_split, (3, 32, 32), list(train.classes), normalisation)


def read_idx(path: Path) -> np.ndarray:
    """Reads a uint8 array from a file in MNIST's idx format, which may be compressed.

    Raises:
        ValueError: The file is damaged or has another format.
    """
    with open_bytes(path) as file:
        content = file.read()
    # The file is big-endian. It holds the element type, the number of dimensions, their sizes and the elements.
    magic = int.from_bytes(content[:4], "big")
    num_dimensions = magic & 0xFF
    header_size = 4 + 4 * num_dimensions
    shape = np.frombuffer(content[4:header_size], dtype=">u4") if len(content) >= header_size else None
    if (
        magic - num_dimensions != _IDX_OF_UINT8
        or shape is None
        or len(content) - header_size != math.prod(shape.tolist())
    ):
        raise ValueError(f"{path} is damaged or not an idx file; download it again")
    elements = np.frombuffer(content, dtype=np.uint8, offset=header_size)
    return elements.reshape(shape.tolist()).copy()  # torch needs a writable array.


def _find_fashion_mnist(name: str, folders: list[Path]) -> Path:
    for folder in folders:
        # Some archivers unpack the files under the name that is stored inside them, which has a dot.
        path = find_entry(folder, f"{name}.gz", name, name.replace("-idx", ".idx"))
        if path is not None and path.is_file():
            return path
    raise ValueError(
        f"no {name}.gz of Fashion-MNIST in {folders[0]}; add --download, or set --data-dir to the directory that "
        f"contains it (the Debian package dataset-fashion-mnist installs it in {_DEBIAN_FASHION_MNIST})"
    )


def _read_or_download(
    name: str, directory: Path, read: Callable[[], ImageDataset], download: Callable[[], object]
) -> ImageDataset:
    """Reads a data set, and downloads it first if it is missing or incomplete.

    Of the ranks that share a disk, one downloads while the others wait. A host that has the data needs neither
    internet access nor a writable directory.
    """
    with suppress(ValueError):  # The read after the download reports whatever is still wrong.
        return read()
    try:
        directory.mkdir(parents=True, exist_ok=True)
        with open(directory / ".download.lock", "w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            download()  # torchvision does nothing if another rank has completed the files meanwhile.
    except (OSError, RuntimeError, EOFError, HTTPException, tarfile.TarError) as error:
        reason = " ".join(str(error).split()) or type(error).__name__
        raise ValueError(
            f"{name} could not be downloaded to {directory} ({reason}); "
            "copy it there from a machine with internet access"
        ) from error
    return read()
