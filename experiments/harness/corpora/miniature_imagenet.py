"""Builds a miniature ImageNet from real photographs: 40 classes, 4000 training and 1000 validation images.

Each class is one photograph, and its images are crops at several scales. Validation crops come from the middle third
of the photograph and training crops from the outer thirds, so a model must learn how the scene looks. Names,
directories and sizes follow ImageNet, and so do the troublesome files (`ODD_FILES`).
scripts/get_miniature_imagenet.sh downloads the photographs and runs this module.
"""

from __future__ import annotations

import argparse
import io
import shutil
import tarfile
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

import numpy as np
from PIL import Image

from pushreduce.cli.entry import clean_exit

_SCIKIT_LEARN = "scikit-learn"
_BACKGROUNDS = "usr/share/backgrounds"
PHOTOGRAPHS = {
    "lomiri-wallpapers-16.04": [
        f"{_BACKGROUNDS}/{name}.jpg"
        for name in (
            "Bridge_by_Sander_Klootwijk Dragonfly_by_Bolly Picture_0B_by_freespace Picture_1A_by_freespace "
            "Wine_by_Jakkub_Mede aitzgorri_by_Aitzol_Berasategi free_by_Peter_Nerlich friends_by_Aitzol_Berasategi "
            "greentock_by_Peter_Nerlich life_by_Aitzol_Berasategi picosdeeuropa_by_Aitzol_Berasategi "
            "seeding_by_Clements_Engelhardt sunset_by_Aitzol_Berasategi"
        ).split()
    ],
    "mate-backgrounds": [
        f"{_BACKGROUNDS}/mate/nature/{name}.jpg"
        for name in (
            "Aqua Blinds Dune FreshFlower Garden GreenMeadow LadyBird RainDrops Storm TwoWings Wood YellowFlower"
        ).split()
    ],
    "python3-skimage": [
        f"usr/lib/python3/dist-packages/skimage/data/{name}"
        for name in (
            "astronaut.png brick.png camera.png chelsea.png coffee.png coins.png grass.png gravel.png "
            "hubble_deep_field.jpg ihc.png moon.png motorcycle_left.png rocket.jpg"
        ).split()
    ],
    _SCIKIT_LEARN: ["china.jpg", "flower.jpg"],
}
"""The photographs in each Debian package. Those of scikit-learn come from the Python environment."""

_LARGEST_SIDE = 900  # Photographs are shrunk to this, so crops have up to 300 pixels.
_SMALLEST_CROP = 0.4  # A fraction of the width of one third.
_NUM_SHARDS = {"train": 8, "val": 2}


class LabelledFile(NamedTuple):
    split: str
    """Either "train" or "val"."""
    label: int
    class_name: str
    name: str
    """The file name without its extension."""
    content: bytes


def draw_box(
    size: tuple[int, int], *, for_validation: bool, rng: np.random.Generator
) -> tuple[int, int, int, int]:
    """Returns a random crop (left, top, right, bottom) in the middle or an outer third of `size` (width, height)."""
    third, height = size[0] // 3, size[1]
    first = 1 if for_validation else 2 * int(rng.integers(2))
    crop_width = int(third * rng.uniform(_SMALLEST_CROP, 1))
    crop_height = min(height, int(crop_width * np.exp(rng.uniform(np.log(3 / 4), np.log(4 / 3)))))
    left = first * third + int(rng.integers(third - crop_width + 1))
    top = int(rng.integers(height - crop_height + 1))
    return left, top, left + crop_width, top + crop_height


def make_images(photographs: Sequence[Path], num_train: int, num_validation: int) -> Iterator[LabelledFile]:
    """Yields the images of every photograph, deterministically.

    Args:
        photographs: one file per class, each more than a few pixels wide.
        num_train, num_validation: images per class. The first training images of the first class are `ODD_FILES`.
    """
    numbers = np.random.default_rng(0).permutation(len(photographs) * num_validation) + 1
    for label, path in enumerate(photographs):
        rng = np.random.default_rng([1, label])
        class_name = f"n{90_000_000 + label}"  # WordNet's format, but no real WordNet ID.
        with Image.open(path) as photograph:
            photograph.thumbnail((_LARGEST_SIDE, _LARGEST_SIDE))
            image = photograph.convert("L" if photograph.mode in ("L", "I") else "RGB")
        for i in range(num_train):
            crop = image.crop(draw_box(image.size, for_validation=False, rng=rng))
            save = list(ODD_FILES.values())[i] if label == 0 and i < len(ODD_FILES) else _as_jpeg
            yield LabelledFile("train", label, class_name, f"{class_name}_{i}", save(crop))
        for i in range(num_validation):
            crop = image.crop(draw_box(image.size, for_validation=True, rng=rng))
            name = f"ILSVRC2012_val_{numbers[label * num_validation + i]:08}"
            yield LabelledFile("val", label, class_name, name, _as_jpeg(crop))


def _as_jpeg(image: Image.Image, **options: object) -> bytes:
    content = io.BytesIO()
    image.save(content, "JPEG", quality=90, **options)
    return content.getvalue()


def _rotated(image: Image.Image) -> bytes:
    exif = Image.Exif()
    exif[0x0112] = 6  # The EXIF orientation "rotate clockwise".
    return _as_jpeg(image.transpose(Image.Transpose.ROTATE_90), exif=exif)


def _as_png(image: Image.Image) -> bytes:
    content = io.BytesIO()
    image.save(content, "PNG")
    return content.getvalue()


ODD_FILES: dict[str, Callable[[Image.Image], bytes]] = {
    "grey": lambda image: _as_jpeg(image.convert("L")),
    "CMYK": lambda image: _as_jpeg(image.convert("CMYK")),
    "rotated by its metadata only": _rotated,
    "a PNG named .JPEG": _as_png,
    "cut off": lambda image: _as_jpeg(image)[:1000],
    "empty": lambda image: b"",
}
"""The kinds of file other than a colour JPEG, and the function that makes each."""


def write_folders(images: Iterable[LabelledFile], target: Path, *, flat_validation: bool = False) -> None:
    """Writes train/CLASS/* and val/CLASS/*. With `flat_validation`, it writes val/* and Kaggle's label file."""
    solution = ["ImageId,PredictionString"]
    for image in images:
        folder = target / image.split
        if image.split == "val" and flat_validation:
            solution.append(f"{image.name},{image.class_name} 0 0 1 1 ")
        else:
            folder /= image.class_name
        folder.mkdir(parents=True, exist_ok=True)
        (folder / f"{image.name}.JPEG").write_bytes(image.content)
    if flat_validation:
        (target / "LOC_val_solution.csv").write_text("\n".join(solution) + "\n")


def write_shards(images: Iterable[LabelledFile], target: Path) -> None:
    """Writes train-*.tar and val-*.tar, and distributes the images round-robin."""
    target.mkdir(parents=True, exist_ok=True)
    shards = {
        split: [tarfile.open(target / f"{split}-{i:04}.tar", "w") for i in range(number)]  # noqa: SIM115
        for split, number in _NUM_SHARDS.items()
    }
    for i, image in enumerate(images):
        shard = shards[image.split][i % _NUM_SHARDS[image.split]]
        for extension, content in (("jpg", image.content), ("cls", str(image.label).encode())):
            member = tarfile.TarInfo(f"{image.name}.{extension}")
            member.size = len(content)
            shard.addfile(member, io.BytesIO(content))
    for shard in (shard for of_split in shards.values() for shard in of_split):
        shard.close()


def _find_photographs(unpacked: Path) -> list[Path]:
    import sklearn.datasets

    folders = {package: unpacked / package for package in PHOTOGRAPHS}
    folders[_SCIKIT_LEARN] = Path(sklearn.datasets.__file__).parent / "images"
    paths = [folders[package] / name for package, names in PHOTOGRAPHS.items() for name in names]
    missing = [path for path in paths if not path.is_file()]
    if missing:
        raise ValueError(
            f"{missing[0]} is missing: run scripts/get_miniature_imagenet.sh, which unpacks the packages"
        )
    return paths


def _write_readme(photographs: Sequence[Path], unpacked: Path, target: Path) -> None:
    packages = [package for package, names in PHOTOGRAPHS.items() for _ in names]
    licences = target / "licences"
    licences.mkdir()
    for package in PHOTOGRAPHS:
        of_package = unpacked / package / "usr/share/doc" / package / "copyright"
        if package == _SCIKIT_LEARN:
            of_package = photographs[-1].parent / "README.txt"
        shutil.copyfile(of_package, licences / f"{package}.txt")
    lines = [
        "# A miniature ImageNet",
        "",
        "Crops of photographs that come with packages of Debian and with scikit-learn. Authors and licences are in",
        "`licences/`, by package: most photographs may be passed on under the terms of Creative Commons or the GPL.",
        "",
        "| class | photograph | package |",
        "|---|---|---|",
        *(
            f"| {label} | {path.name} | {package} |"
            for label, (path, package) in enumerate(zip(photographs, packages, strict=True))
        ),
        "",
        "The first images of class 0 are unusual files, as in ImageNet: " + ", ".join(ODD_FILES) + ".",
    ]
    (target / "README.md").write_text("\n".join(lines) + "\n")


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("unpacked", type=Path, help="directory with one unpacked package per subdirectory")
    parser.add_argument("target", type=Path, help="new directory for the images")
    parser.add_argument(
        "--form",
        choices=("folders", "flat", "shards"),
        default="folders",
        help="flat puts all validation images in one directory, and shards writes WebDataset files "
        "(default: %(default)s)",
    )
    arguments = parser.parse_args()
    with clean_exit("miniature_imagenet"):
        photographs = _find_photographs(arguments.unpacked)
        images = make_images(photographs, num_train=100, num_validation=25)
        if arguments.form == "shards":
            write_shards(images, arguments.target)
        else:
            write_folders(images, arguments.target, flat_validation=arguments.form == "flat")
        _write_readme(photographs, arguments.unpacked, arguments.target)


if __name__ == "__main__":
    main()
