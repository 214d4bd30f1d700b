"""Image files that are decoded on every access and given the standard ImageNet transforms.

This module handles decoding, augmentation and damaged files. A `Files` object supplies the bytes, from directories
(`folders.py`) or tar shards (`shards.py`). The module imports torchvision, so it is imported only when such a data set
is opened.
"""

from __future__ import annotations

import math
import struct
import warnings
import zlib
from io import BytesIO
from typing import Protocol

import numpy as np
import torch
from PIL import Image, UnidentifiedImageError
from torch import Tensor
from torchvision.transforms import v2

from pushreduce.workloads.batches import Batch, Loaded, Request
from pushreduce.workloads.components.fingerprint import MAX_COMPARED_BYTES, fingerprint, spread_rows
from pushreduce.workloads.images.dataset import ImageDataset, ImageSplit, Normalisation, seeded_transforms
from pushreduce.workloads.images.settings import ImageSettings
from pushreduce.workloads.settings import DataSettings

_IMAGENET = Normalisation((0.485, 0.456, 0.406), (0.229, 0.224, 0.225))
_RESIZE_TO_CROP = 256 / 224
_MAX_COMPARED_FILES = 2**16
_DECODING_ERRORS = (
    SyntaxError,
    ValueError,
    EOFError,
    IndexError,
    struct.error,
    zlib.error,
    Image.DecompressionBombError,
)
"""The exceptions that Pillow raises for damaged files, in addition to an OSError without an errno."""

# Damaged EXIF data leaves the pixels intact. ImageNet has such files, and a warning for each would flood the log.
warnings.filterwarnings("ignore", message=r"(?i).*(exif|truncated file read|metadata)", category=UserWarning)


class Files(Protocol):
    """Encoded images, addressed by index. It must be picklable and small, because every loader process gets a copy."""

    def read(self, row: int) -> bytes:
        """Returns the content of the file, or raises OSError."""

    def size(self, row: int) -> int:
        """Returns the size of the file in bytes without opening it, or raises OSError."""

    def name(self, row: int) -> str:
        """Returns the location of the file, for use in messages."""

    def select(self, rows: np.ndarray) -> Files:
        """Returns a collection of only these files."""


class EncodedImages(ImageSplit):
    """A split whose images are decoded on every access.

    Args:
        files: The encoded images.
        labels: The class of each image, int64 [num_images].
        image_size: The side length of the crop in pixels.
        skip_corrupt: Whether damaged files are skipped and counted instead of stopping the run.
    """

    def __init__(self, files: Files, labels: np.ndarray, image_size: int, *, skip_corrupt: bool) -> None:
        self.labels = labels
        self._files = files
        self._image_size = image_size
        self._skip_corrupt = skip_corrupt
        self._train_transform = v2.Compose(
            [v2.RandomResizedCrop(image_size), v2.RandomHorizontalFlip(), v2.PILToTensor()]
        )
        self._validation_transform = v2.Compose(
            [v2.Resize(round(image_size * _RESIZE_TO_CROP)), v2.CenterCrop(image_size), v2.PILToTensor()]
        )

    def select(self, rows: np.ndarray) -> EncodedImages:
        return EncodedImages(
            self._files.select(rows), self.labels[rows], self._image_size, skip_corrupt=self._skip_corrupt
        )

    def fingerprint(self) -> str:
        rows = spread_rows(len(self)).tolist()
        return fingerprint(self.labels, *(self._summary_of(row, math.inf) for row in rows))

    def digest_of(self, rows: np.ndarray) -> str:
        """Returns a hash of the small files' contents and of the others' sizes, since ImageNet takes hours to read.

        The size of a large compressed image tells it from nearly all others, and shows an interrupted copy. A huge
        split is sampled evenly, because even its sizes take minutes to read on a network file system.
        """
        rows = rows[rows % math.ceil(len(self) / _MAX_COMPARED_FILES) == 0]
        return fingerprint(
            rows, *(self._summary_of(row, MAX_COMPARED_BYTES / len(self)) for row in rows.tolist())
        )

    def _summary_of(self, row: int, max_bytes: float) -> bytes:
        try:
            size = self._files.size(row)
            return self._files.read(row) if size <= max_bytes else str(size).encode()
        except OSError:  # The rank that needs this image reports it by name.
            return b"unreadable"

    def __getitem__(self, request: Request) -> Loaded:
        images = []
        rows = []
        skipped = []
        for i, row in enumerate(request.rows.tolist()):
            # In training, a corrupt file is replaced by the next one in the shard, so that the positions of the other
            # samples do not shift.
            num_candidates = 1 if request.words is None else len(self)
            for candidate in ((row + k) % len(self) for k in range(num_candidates)):
                try:
                    image = decode(self._files.read(candidate))
                except CorruptImageError as error:
                    name = self._files.name(candidate)
                    if not self._skip_corrupt:
                        return self._failed(
                            f"{name} is not a readable image ({error}); repair or remove it, or skip such files "
                            "with --skip-corrupt"
                        )
                    skipped.append(name)
                    continue
                except OSError as error:
                    return self._failed(
                        f"{self._files.name(candidate)}: {error.strerror}; restore it, or remove it from the data set"
                    )
                images.append(self._transform(image, None if request.words is None else request.words[i, 0]))
                rows.append(candidate)
                break
            else:
                if request.words is not None:
                    return self._failed(
                        f"{self._files.name(row)} and all other images in this rank's shard are unreadable; "
                        "download the data set again"
                    )
        if not images:
            return Loaded(self._empty_batch(), tuple(skipped))
        inputs = _IMAGENET.apply(torch.stack(images).float().div_(255))
        return Loaded(Batch(inputs, torch.from_numpy(self.labels[rows])), tuple(skipped))

    def _transform(self, image: Image.Image, word: np.uint64 | None) -> Tensor:
        """Returns a uint8 crop [3, image_size, image_size]. It is the validation crop if `word` is None."""
        if word is None:
            return self._validation_transform(image)
        with seeded_transforms(word):
            return self._train_transform(image)

    def _failed(self, error: str) -> Loaded:
        return Loaded(self._empty_batch(), error=error)

    def _empty_batch(self) -> Batch:
        inputs = torch.empty(0, 3, self._image_size, self._image_size)
        return Batch(inputs, torch.empty(0, dtype=torch.int64))


class CorruptImageError(Exception):
    """The bytes are not a complete image. The message is one line."""


def decode(content: bytes) -> Image.Image:
    """Decodes an image to RGB, whatever its format, mode (greyscale, CMYK, palette, transparency) and metadata.

    Like torchvision's own loader, this ignores a rotation that is only recorded in the metadata.

    Raises:
        CorruptImageError: The content is not an image or is damaged.
    """
    if not content:
        raise CorruptImageError("empty file")
    try:
        with Image.open(BytesIO(content)) as image:
            if image.mode == "P" and "transparency" in image.info:
                return image.convert("RGBA").convert("RGB")
            return image.convert("RGB")
    except UnidentifiedImageError as error:
        raise CorruptImageError("unknown format") from error
    except (OSError, *_DECODING_ERRORS) as error:
        reason = str(error).splitlines()[0] if str(error) else type(error).__name__
        raise CorruptImageError(reason) from error


def image_dataset(
    settings: DataSettings,
    own: ImageSettings,
    train: tuple[Files, np.ndarray],
    validation: tuple[Files, np.ndarray],
    class_names: list[str],
) -> ImageDataset:
    """Builds a data set from two splits, each given as its files and their labels."""
    train_split, validation_split = (
        EncodedImages(files, labels, own.image_size, skip_corrupt=settings.skip_corrupt)
        for files, labels in (train, validation)
    )
    shape = (3, own.image_size, own.image_size)
    return ImageDataset(train_split, validation_split, shape, class_names, _IMAGENET)
