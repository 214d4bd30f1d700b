"""The module `pushreduce.workloads.image_files` of commit fa42fe1, which read images by their paths."""

from __future__ import annotations

import os
from pathlib import Path

import numpy as np
from PIL import Image

from pushreduce.workloads.images.encoded import CorruptImageError, EncodedImages, decode
from pushreduce.workloads.images.folders import FolderFiles


class ImageFiles(EncodedImages):
    """Images that are read from `paths` at every use."""

    def __init__(self, paths: list[str], labels: np.ndarray, image_size: int, *, skip_corrupt: bool) -> None:
        files = FolderFiles(Path(), np.array([os.fsencode(os.path.abspath(path)) for path in paths]))
        super().__init__(files, labels, image_size, skip_corrupt=skip_corrupt)


def read_image(path: str) -> Image.Image:
    """Returns the image in a file as RGB.

    Raises:
        CorruptImageError: the file is not a complete image.
        OSError: the file cannot be read.
    """
    try:
        return decode(Path(path).read_bytes())
    except CorruptImageError as error:
        raise CorruptImageError(f"{path} is not a readable image ({error})") from error
