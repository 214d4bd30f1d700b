"""The interface of an image data set: two splits that can be reduced to a rank's shard and read by index."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cache, cached_property

import numpy as np
import torch
from torch import Tensor

from pushreduce.workloads.batches import Loaded, Request
from pushreduce.workloads.components.fingerprint import fingerprint


class ImageSplit(ABC):
    """Labelled images. As a `Source`, it returns normalised float32 [batch, C, H, W] and int64 labels [batch]."""

    labels: np.ndarray
    """The class of each image, int64 [num_images]."""

    def __len__(self) -> int:
        return len(self.labels)

    def fingerprint(self) -> str:
        """Returns a hash of the labels. A split that is read from files also hashes a few of its images."""
        return fingerprint(self.labels)

    def digest_of(self, rows: np.ndarray) -> str:
        """Returns a hash by which hosts compare these images. Images that are generated need none."""
        return fingerprint(rows)

    @abstractmethod
    def select(self, rows: np.ndarray) -> ImageSplit:
        """Returns a split that contains only these images and keeps no others in memory."""

    @abstractmethod
    def __getitem__(self, request: Request) -> Loaded: ...


@dataclass(frozen=True)
class Normalisation:
    """A per-channel normalisation that maps a pixel value in [0, 1] to (pixel - mean) / std."""

    mean: tuple[float, ...]
    std: tuple[float, ...]

    def apply(self, images: Tensor) -> Tensor:
        """Returns normalised copies of the images, float32 [N, C, H, W]."""
        return (images - _by_channel(self.mean)).div_(_by_channel(self.std))

    def undo(self, images: Tensor) -> Tensor:
        """Inverts `apply` and returns new float32 images [N, C, H, W] with pixel values in [0, 1], up to rounding."""
        return images * _by_channel(self.std) + _by_channel(self.mean)


@dataclass(frozen=True)
class ImageDataset:
    train: ImageSplit
    validation: ImageSplit
    image_shape: tuple[int, ...]
    """The channels, height and width of the model's input. A user's own data may have any shape."""
    class_names: list[str]
    normalisation: Normalisation
    warnings: tuple[str, ...] = ()
    """What the user should know about the data, in one line each."""
    unused_data: tuple[str, ...] = ()
    """A line about the files that were found but are not used, if there are any."""

    @cached_property
    def fingerprints(self) -> tuple[str, str]:
        """The fingerprints of the training and the validation split."""
        return self.train.fingerprint(), self.validation.fingerprint()


@contextmanager
def seeded_transforms(word: np.uint64) -> Iterator[None]:
    """Seeds torchvision's random transforms with `word` for the duration of the context.

    The transforms draw from torch's global generator. The model uses that generator too, so its state is restored.
    """
    with torch.random.fork_rng(devices=[]):
        torch.default_generator.manual_seed(int(word) >> 1)  # The seed must fit a signed 64-bit integer.
        yield


@cache
def _by_channel(values: tuple[float, ...]) -> Tensor:
    return torch.tensor(values, dtype=torch.float32)[:, None, None]
