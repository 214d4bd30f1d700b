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
from pushreduce.settings.text_file import encoding_of
from pushreduce.workloads.components.data_file import entries_of, is_system_file, plain_name
from pushreduce.workloads.images.dataset import ImageDataset
from pushreduce.workloads.images.encoded import image_dataset
from pushreduce.workloads.images.settings import ImageSettings
from pushreduce.workloads.settings import DataSettings

_IMAGE_EXTENSIONS = ("jpg", "jpeg", "png", "webp")
_RARER_IMAGE_EXTENSIONS = ("bmp", "gif", "jfif", "pgm", "ppm", "tif", "tiff")
_METADATA = re.compile(r"(\./)?__[^/]*__($|/)")
"""Matches the members that the webdataset library reserves for metadata, such as __meta__."""
_INDEX_VERSION = 3
"""The version of a cached index, which goes into its name. Raise it when the rules for reading a shard change."""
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

    def size(self, row: int) -> int:
        return int(self._index.sizes[row])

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
    train = read_index(train_paths)
    validation = read_index(validation_paths)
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
    """Returns the shards of a split. Raises ValueError if there is none, or one exists only in compressed form."""
    found = []
    for path in entries_of(directory):
        name = path.name.lower()
        if path.is_dir():
            found += entries_of(path) if name.startswith(split) else []
        # The last match in a name decides the split. For example, retrieval-train-0000.tar is a training shard.
        elif name.rfind(split) == max(0, *map(name.rfind, ("train", "val"))):
            found.append(path)
    paths = sorted(path for path in found if path.suffix.lower() == ".tar")
    unpacked = (
        (path, path.with_suffix(".tar") if path.suffix.lower() == ".tgz" else plain_name(path))
        for path in found
    )
    compressed = [path for path, plain in unpacked if plain.suffix.lower() == ".tar" and not plain.exists()]
    if not paths:
        raise ValueError(
            f"no shards *{split}*.tar in {directory}; set --data-dir to the directory that contains the uncompressed "
            "train-*.tar and val-*.tar"
        )
    if compressed:
        raise ValueError(
            f"compressed shards cannot be read ({len(compressed):,}, such as {compressed[0]}): decompress them, or "
            "move them away to train without them"
        )
    return paths


def read_index(paths: Sequence[Path]) -> Index:
    """Returns the index of these shards, in their order. It is built on first use and stored in the user's cache.

    Raises:
        ValueError: A shard is damaged or contains an image without a label.
    """
    state = [(str(path.resolve()), path.stat().st_size, path.stat().st_mtime_ns) for path in paths]
    name = hashlib.sha256(json.dumps([_INDEX_VERSION, state]).encode()).hexdigest()[:24]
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
            members = [member for member in archive if _is_data(member)]
            with path.open("rb") as file:
                # A tar file that was truncated between two members lacks the closing block of zeros.
                file.seek(archive.offset)
                if file.read(_HEADER_BYTES) != bytes(_HEADER_BYTES):
                    raise tarfile.ReadError("it is truncated")
            yield from _pair_images_with_labels(path, archive, members)
    except tarfile.TarError as error:
        raise ValueError(f"{path} is not a complete tar file ({error}): download it again") from error


def _is_data(member: tarfile.TarInfo) -> bool:
    return member.isfile() and not is_system_file(member.name.rpartition("/")[2])


def _may_be_unpaired(key: str) -> bool:
    """Returns whether a key is in a directory of metadata or of a tool, such as __meta__ or .thumbnails.

    An image with a label is a sample even there, because a class may be named __background__.
    """
    # The directories further up only say where the shard's author kept the files, which may be ~/.cache.
    return _METADATA.match(key) is not None or any(map(is_system_file, key.split("/")[-2:-1]))


def _pair_images_with_labels(
    path: Path, archive: tarfile.TarFile, members: Sequence[tarfile.TarInfo]
) -> Iterator[tuple[int, int, int]]:
    """Yields what `_samples` does. Members that are neither images nor labels, such as a README, are ignored."""
    # Unless it is told to sort them, tar separates the files of a sample.
    unpaired: dict[str, list[tarfile.TarInfo]] = {}
    paired: set[str] = set()
    for key, adjacent in groupby(members, lambda member: _split_name(member.name)[0]):
        files = [*unpaired.pop(key, []), *adjacent]
        image = _find_image(files)
        label = _find_label(archive, files)
        if image is None or label is None:
            unpaired[key] = files
        else:
            paired.add(key)
            yield image.offset_data, image.size, label
    for key, files in unpaired.items():
        if _may_be_unpaired(key):
            continue
        if _find_image(files) is not None:
            missing = "no .cls or .json file with a non-negative integer label"
        elif key not in paired and _find_label(archive, files) is not None:
            missing = f"no image ({', '.join(_IMAGE_EXTENSIONS)}), or several that could be meant"
        else:
            continue
        raise ValueError(f"{path}: {key} has {missing}: create the shard again")


def _find_image(files: Sequence[tarfile.TarInfo]) -> tarfile.TarInfo | None:
    """Returns a sample's KEY.jpg or the like, or else its only other image, such as KEY.tif or KEY.input.png."""
    if usual := [member for member in files if _split_name(member.name)[1] in _IMAGE_EXTENSIONS]:
        return usual[-1]
    others = [
        member for member in files if _last_extension(member) in _IMAGE_EXTENSIONS + _RARER_IMAGE_EXTENSIONS
    ]
    return others[0] if len(others) == 1 else None


def _find_label(archive: tarfile.TarFile, files: Sequence[tarfile.TarInfo]) -> int | None:
    """Returns the first label in a sample's KEY.cls or KEY.json, or else that in its only KEY.NAME.cls."""
    usual = [member for member in files if _split_name(member.name)[1] in ("cls", "json")]
    others = [member for member in files if _split_name(member.name)[1].endswith(".cls")]
    for member in usual + (others if len(others) == 1 else []):
        content = archive.extractfile(member)
        assert content is not None
        if (label := _read_label(content.read())) is not None:
            return label
    return None


def _last_extension(member: tarfile.TarInfo) -> str:
    return _split_name(member.name)[1].rpartition(".")[2]


def _split_name(name: str) -> tuple[str, str]:
    """Splits a member's name into the sample key and the extension at the first dot, as WebDataset does."""
    match = re.fullmatch(r"((?:.*/)?[^./]*)\.?([^/]*)", name)
    assert match is not None
    return match[1], match[2].lower()


def _read_label(content: bytes) -> int | None:
    """Returns the label in a .cls file (a number) or a .json file, or None if there is no valid label."""
    try:
        text = content.decode(encoding_of(content))
        value = json.loads(text).get("label") if text.lstrip().startswith("{") else text
        # Like the webdataset library, this uses int(), which unlike JSON accepts 007.
        label = int(value) if isinstance(value, str) else value
    except ValueError, RecursionError:
        return None
    return label if isinstance(label, int) and 0 <= label < _MAX_CLASSES else None
