"""Labels for ImageNet validation images that are all in one directory, read from the accompanying label file.

Three formats are supported: the ground truth of the official development kit (which has its own class numbering),
Kaggle's `LOC_val_solution.csv` and Caffe's `val.txt`. Class names are those of the training directories, which are
WordNet IDs.
"""

from __future__ import annotations

import csv
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path

import numpy as np

from pushreduce.workloads.images.matlab_file import read_columns

_KIT = Path("ILSVRC2012_devkit_t12", "data")
_GROUND_TRUTH = "ILSVRC2012_validation_ground_truth.txt"


def read_validation_labels(
    directories: Sequence[Path], images: Sequence[Path], classes: Sequence[str]
) -> np.ndarray:
    """Returns the label of each image as an index into `classes`, int64 [num_images].

    Args:
        directories: The directories to search for a label file or the unpacked development kit.
        images: The paths of the validation images.
        classes: The names of the training directories, in alphabetical order.

    Raises:
        ValueError: There is no label file, or it does not match the images or the classes.
    """
    for directory in directories:
        for folder in (directory, directory / _KIT):
            if (folder / _GROUND_TRUTH).is_file():
                return _match(folder / _GROUND_TRUTH, _from_kit(folder, images), images, classes)
        if (directory / "LOC_val_solution.csv").is_file():
            path = directory / "LOC_val_solution.csv"
            return _match(path, _from_kaggle(path), images, classes)
        if (directory / "val.txt").is_file():
            path = directory / "val.txt"
            return _match(path, _from_caffe(path, classes), images, classes)
    raise ValueError(
        f"{images[0].parent} has no class subdirectories, and there are no labels for its images: put "
        f"LOC_val_solution.csv, val.txt or the unpacked {_KIT.parent} into {directories[0]}"
    )


def _match(
    path: Path, class_of_stem: Mapping[str, str], images: Sequence[Path], classes: Sequence[str]
) -> np.ndarray:
    numbers = {name: number for number, name in enumerate(classes)}
    labels = np.empty(len(images), dtype=np.int64)
    for i, image in enumerate(images):
        name = class_of_stem.get(image.stem)
        if name is None:
            raise ValueError(
                f"{path} has no class for {image}: remove the image, or download the labels again"
            )
        if name not in numbers:
            raise ValueError(
                f"{image} is of class {name}, which has no directory in train: add one, or remove the image"
            )
        labels[i] = numbers[name]
    return labels


@contextmanager
def _reporting_parse_errors(path: Path, form: str) -> Iterator[None]:
    """Turns any failure to parse `path`, which may be truncated or of another format, into a one-line ValueError."""
    try:
        yield
    except Exception as error:  # The type of the exception depends on where the file is damaged.
        if isinstance(error, OSError) and error.errno is not None:
            raise  # An error from the operating system explains itself.
        raise ValueError(f"{path} is damaged or does not contain {form}: download it again") from error


def _from_kit(folder: Path, images: Sequence[Path]) -> dict[str, str]:
    """Reads the development kit's ground truth, in which line i labels the image whose name ends in the number i."""
    path = folder / _GROUND_TRUTH
    meta = folder / "meta.mat"
    if not meta.is_file():
        raise ValueError(
            f"{path} needs the development kit's meta.mat to map its numbers to classes: put meta.mat next to it"
        )
    with _reporting_parse_errors(meta, "the class numbers and names"):
        numbers, words = read_columns(meta.read_bytes(), "synsets", ("ILSVRC2012_ID", "WNID"))
        names = {
            int(number.item()): "".join(map(chr, word)) for number, word in zip(numbers, words, strict=True)
        }
    with _reporting_parse_errors(path, "one number per line"):
        class_of_line = [names.get(int(line), f"number {line}") for line in path.read_text().split()]
    found = {}
    for image in images:
        number = re.search(r"_(\d+)$", image.stem)
        if number and 0 < int(number[1]) <= len(class_of_line):
            found[image.stem] = class_of_line[int(number[1]) - 1]
    return found


def _from_kaggle(path: Path) -> dict[str, str]:
    """Reads lines of the form `ImageId,PredictionString`. The second field holds one or more classes with boxes."""
    with (
        _reporting_parse_errors(path, "lines of the form ImageId,PredictionString"),
        path.open(newline="") as file,
    ):
        return {row["ImageId"]: row["PredictionString"].split()[0] for row in csv.DictReader(file)}


def _from_caffe(path: Path, classes: Sequence[str]) -> dict[str, str]:
    """Reads lines of the form `NAME.JPEG NUMBER`, where the classes are numbered from 0 in alphabetical order."""
    with _reporting_parse_errors(path, "lines of the form NAME.JPEG NUMBER"), path.open() as file:
        numbers = {Path(name).stem: int(number) for name, number in map(str.split, file)}
    if max(numbers.values(), default=-1) + 1 != len(classes):
        raise ValueError(
            f"{path} has {max(numbers.values(), default=-1) + 1} classes but train has {len(classes)} directories, "
            "so they cannot be matched: use LOC_val_solution.csv, which names the classes"
        )
    return {stem: classes[number] for stem, number in numbers.items()}
