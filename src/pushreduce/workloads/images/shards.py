"""WebDataset shards: the tar files `train-*.tar` and `val-*.tar`, in which each image is stored next to its label.

Images are read by random access, through an index of their offsets that is built once. The webdataset library instead
streams whole shards through a shuffle buffer. There, a rank's next sample depends on everything that it has read
before, so a run can neither resume at an exact sample nor see each sample exactly once per pass.
"""

from __future__ import annotations

import fcntl
import hashlib
import json
import os
import re
import tarfile
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from itertools import groupby
from pathlib import Path
from typing import NamedTuple

import numpy as np

from pushreduce.settings.atomic_file import atomic_file
from pushreduce.workloads.images.dataset import ImageDataset
from pushreduce.workloads.images.encoded import image_dataset
from pushreduce.workloads.images.settings import ImageSettings
from pushreduce.workloads.settings import DataSettings

_IMAGE_EXTENSIONS = ("jpg", "jpeg", "png", "webp")
_NUM_THREADS = 8
_MAX_CLASSES = 10**6  # The model has one output for every class up to the largest label.
# The size in bytes of the tar header before each file's data. The header starts with the file's name.
_HEADER_BYTES = 512


class Index(NamedTuple):
    """The locations of the images in a list of shards. Each array has one entry per image."""

    shards: np.ndarray
    """The index of the tar file, int32."""
    offsets: np.ndarray
    """The offset of the image's first byte in the tar file, int64."""
    sizes: np.ndarray
    """The size in bytes, int64."""
    labels: np.ndarray
    """The class, int64."""


class ShardFiles:
    """The images that `index` locates in the tar files at `paths`."""

    def __init__(self, paths: Sequence[Path], index: Index) -> None:
        self._paths = paths
        self._index = index

    def read(self, row: int) -> bytes:
        return self._read(row, int(self._index.offsets[row]), int(self._index.sizes[row]))

    def name(self, row: int) -> str:
        header = self._read(row, int(self._index.offsets[row]) - _HEADER_BYTES, 100)
        return f"{self._paths[self._index.shards[row]]}: {os.fsdecode(header.partition(bytes(1))[0])}"

    def select(self, rows: np.ndarray) -> ShardFiles:
        return ShardFiles(self._paths, Index(*(column[rows] for column in self._index)))

    def _read(self, row: int, offset: int, size: int) -> bytes:
        with open(self._paths[self._index.shards[row]], "rb", buffering=0) as file:
            return os.pread(file.fileno(), size, offset)


def open_shards(settings: DataSettings, own: ImageSettings, _seed: int) -> ImageDataset:
    """Opens WebDataset shards. The classes are the integers from 0 to the largest training label."""
    directory = Path(settings.data_dir or "data/webdataset")
    train_paths, validation_paths = (_find(directory, split) for split in ("train", "val"))
    train, validation = read_index(train_paths), read_index(validation_paths)
    num_classes = int(train.labels.max()) + 1
    if int(validation.labels.max()) >= num_classes:
        raise ValueError(
            f"the validation shards in {directory} contain class {int(validation.labels.max())}, but the training "
            f"shards only go up to class {num_classes - 1}: check whether training shards are missing"
        )
    return image_dataset(
        settings,
        own,
        (ShardFiles(train_paths, train), train.labels),
        (ShardFiles(validation_paths, validation), validation.labels),
        [str(number) for number in range(num_classes)],
    )


def _find(directory: Path, split: str) -> list[Path]:
    # The last match in a name decides the split. For example, retrieval-train-0000.tar is a training shard.
    named = [
        path
        for path in directory.glob(f"*{split}*.tar")
        if path.name.rfind(split) == max(map(path.name.rfind, ("train", "val")))
    ]
    paths = sorted([*named, *directory.glob(f"{split}*/*.tar")])
    if not paths:
        raise ValueError(
            f"no shards *{split}*.tar in {directory}; set --data-dir to the directory that contains the uncompressed "
            "train-*.tar and val-*.tar"
        )
    return paths


def read_index(paths: Sequence[Path]) -> Index:
    """Returns the index of these shards, in their order. It is built on first use and stored in the user's cache.

    Raises:
        ValueError: A shard is damaged or contains an image without a label.
    """
    state = [(str(path.resolve()), path.stat().st_size, path.stat().st_mtime_ns) for path in paths]
    name = hashlib.sha256(json.dumps(state).encode()).hexdigest()[:24]
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "pushreduce")
    cached = cache / f"shards-{name}.npz"
    try:
        cache.mkdir(parents=True, exist_ok=True)
        with open(cache / ".lock", "w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)  # One rank per host builds the index while the others wait.
            if (table := _read_cached_index(cached)) is None:
                table = _make_index(paths)
                with atomic_file(cached) as file:
                    np.savez(file, index=table)
    except OSError as error:
        raise ValueError(
            f"{error.filename or cached}: {error.strerror}; the index of the shards is cached in {cache}, so set "
            "XDG_CACHE_HOME to another directory if that one is not writable"
        ) from error
    shards, offsets, sizes, labels = table
    return Index(shards.astype(np.int32), offsets, sizes, labels)


def _read_cached_index(path: Path) -> np.ndarray | None:
    """Returns the cached result of `_make_index`, or None if the file is missing or fails its checksums."""
    if not path.exists():
        return None
    try:
        with np.load(path) as cached:
            table: np.ndarray = cached["index"]
            return table
    except Exception as error:  # The type of the exception depends on where the file is damaged.
        if isinstance(error, OSError) and error.errno is not None:
            raise  # An error from the operating system explains itself.
        return None


def _make_index(paths: Sequence[Path]) -> np.ndarray:
    """Scans the shards and returns the fields of `Index` as one array, int64 [4, images]."""
    with ThreadPoolExecutor(_NUM_THREADS) as threads:  # A network file system serves many requests at once.
        per_shard = threads.map(lambda path: np.array(list(_samples(path)), dtype=np.int64), paths)
        tables = [
            np.insert(samples, 0, number, axis=1) for number, samples in enumerate(per_shard) if len(samples)
        ]
    if not tables:
        raise ValueError(f"{paths[0]} and the other shards contain no images: download them again")
    return np.concatenate(tables).T


def _samples(path: Path) -> Iterator[tuple[int, int, int]]:
    """Yields the offset, size and label of every image in a shard."""
    try:
        with tarfile.open(path, "r:") as archive:
            members = [member for member in _checked_members(archive) if member.isfile()]
            with path.open("rb") as file:
                # A tar file that was truncated between two members lacks the closing block of zeros.
                file.seek(archive.offset)
                if file.read(_HEADER_BYTES) != bytes(_HEADER_BYTES):
                    raise tarfile.ReadError("it is truncated")
            for key, files in groupby(members, lambda member: _split_name(member.name)[0]):
                image = label = None
                for member in files:
                    extension = _split_name(member.name)[1]
                    if extension in _IMAGE_EXTENSIONS:
                        image = member
                    elif extension in ("cls", "json") and label is None:
                        content = archive.extractfile(member)
                        assert content is not None
                        label = _read_label(content.read())
                if image is None or label is None:
                    missing = (
                        f"no image ({', '.join(_IMAGE_EXTENSIONS)})"
                        if image is None
                        else "no .cls or .json file with a non-negative integer label"
                    )
                    raise ValueError(f"{path}: {key} has {missing}: create the shard again")
                yield image.offset_data, image.size, label
    except tarfile.TarError as error:
        raise ValueError(f"{path} is not a complete tar file ({error}): download it again") from error


def _checked_members(archive: tarfile.TarFile) -> Iterator[tarfile.TarInfo]:
    """Yields the members and rejects negative sizes, which send Python before 3.11.14 into an endless loop."""
    for member in archive:
        if member.size < 0:
            raise tarfile.ReadError(f"{member.name} has a negative size")
        yield member


def _split_name(name: str) -> tuple[str, str]:
    """Splits a member's name into the sample key and the extension at the first dot, as WebDataset does."""
    match = re.fullmatch(r"((?:.*/)?[^./]*)\.?([^/]*)", name)
    assert match is not None
    return match[1], match[2].lower()


def _read_label(content: bytes) -> int | None:
    """Returns the label in a .cls file (a number) or a .json file, or None if there is no valid label."""
    try:
        value = json.loads(content)
    except (ValueError, RecursionError):
        return None
    if isinstance(value, dict):
        value = value.get("label")
    return value if isinstance(value, int) and 0 <= value < _MAX_CLASSES else None
