"""Tests that all supported ImageNet layouts yield the same images and classes."""

from __future__ import annotations

import io
import json
import shutil
import tarfile
from collections.abc import Callable
from itertools import islice
from pathlib import Path

import numpy as np
import pytest
import torch
from PIL import Image
from scipy.io import savemat
from torchvision.datasets.folder import pil_loader

from pushreduce.communication.simulated.communicator import SimulatedCluster
from pushreduce.research.training.model import check_model_files
from pushreduce.workloads import build_workload
from pushreduce.workloads.images.encoded import decode
from pushreduce.workloads.images.settings import ImageSettings
from pushreduce.workloads.images.shards import ShardFiles, read_index
from pushreduce.workloads.images.validation_labels import read_validation_labels
from pushreduce.workloads.interface import Workload
from pushreduce.workloads.same_data import open_same_data
from pushreduce.workloads.settings import DataSettings

CLASSES = ("n01440764", "n01443537", "n02084071")
ROTATED = 6  # An EXIF orientation value.


@pytest.fixture
def folders(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Writes four training and three validation images per class. The latter are named like the official ones."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    rng = np.random.default_rng(0)
    numbers = iter(rng.permutation(9) + 1)
    root = tmp_path / "folders"
    for label in CLASSES:
        for split, names in (
            ("train", [f"{label}_{i}" for i in range(4)]),
            ("val", [f"ILSVRC2012_val_{next(numbers):08}" for _ in range(3)]),
        ):
            (root / split / label).mkdir(parents=True)
            for name in names:
                pixels = rng.integers(0, 256, size=(20, 24, 3), dtype=np.uint8)
                Image.fromarray(pixels).save(root / split / label / f"{name}.JPEG", "JPEG")
    return root


def open_data(
    directory: Path, dataset: str = "imagefolder", *, rank: int = 0, size: int = 1, **options
) -> Workload:
    settings = DataSettings(dataset=dataset, data_dir=str(directory), **options)
    return build_workload(settings, ImageSettings(image_size=16), seed=0, rank=rank, size=size)


def validation_set(workload: Workload) -> dict[bytes, int]:
    return {
        image.numpy().tobytes(): int(label)
        for batch in workload.validation_batches()
        for image, label in zip(batch.inputs, batch.targets, strict=True)
    }


def flatten(root: Path) -> dict[str, str]:
    """Moves the validation images out of their class directories and returns their classes, ordered by image name."""
    of_image = {
        path.stem: path.parent.name for path in sorted(root.glob("val/*/*"), key=lambda path: path.name)
    }
    for path in root.glob("val/*/*"):
        path.rename(root / "val" / path.name)
    for label in CLASSES:
        (root / "val" / label).rmdir()
    return of_image


def write_kit(root: Path, of_image: dict[str, str], *, do_compression: bool = False) -> None:
    """Writes a development kit, which numbers classes from 1 in its own order and includes classes without images."""
    folder = root / "ILSVRC2012_devkit_t12" / "data"
    folder.mkdir(parents=True)
    order = [CLASSES[2], CLASSES[0], CLASSES[1], "n00001740"]
    synsets = np.array(
        [(i, name, "some words", 0 if i < 4 else 3) for i, name in enumerate(order, start=1)],
        dtype=[("ILSVRC2012_ID", "O"), ("WNID", "O"), ("words", "O"), ("num_children", "O")],
    )
    savemat(folder / "meta.mat", {"synsets": synsets[:, None]}, do_compression=do_compression)
    lines = [str(order.index(label) + 1) for label in of_image.values()]
    (folder / "ILSVRC2012_validation_ground_truth.txt").write_text("\n".join(lines) + "\n")


def write_compressed_kit(root: Path, of_image: dict[str, str]) -> None:
    write_kit(root, of_image, do_compression=True)


def write_kaggle(root: Path, of_image: dict[str, str]) -> None:
    lines = [f"{name},{label} 12 3 40 50 {label} 1 2 3 4 " for name, label in reversed(of_image.items())]
    (root / "LOC_val_solution.csv").write_text("\n".join(["ImageId,PredictionString", *lines]) + "\n")


def write_caffe(root: Path, of_image: dict[str, str]) -> None:
    lines = [f"{name}.JPEG {CLASSES.index(label)}" for name, label in of_image.items()]
    (root / "val.txt").write_text("\n".join(lines) + "\n")


@pytest.mark.parametrize("write", [write_kit, write_compressed_kit, write_kaggle, write_caffe])
def test_a_flat_validation_directory_takes_its_classes_from_the_label_file(
    folders: Path, write: Callable[[Path, dict[str, str]], None]
) -> None:
    (folders / "val" / "stray.JPEG").touch()
    expected = validation_set(open_data(folders))
    (folders / "val" / "stray.JPEG").unlink()
    assert sorted(expected.values()) == [0, 0, 0, 1, 1, 1, 2, 2, 2]
    of_image = flatten(folders)
    with pytest.raises(ValueError, match=r"\A[^\n]*no labels[^\n]*LOC_val_solution.csv[^\n]*\Z"):
        open_data(folders)
    write(folders, of_image)
    assert validation_set(open_data(folders)) == expected
    (folders / "val" / "ILSVRC2012_val_00000009.JPEG").rename(
        folders / "val" / "ILSVRC2012_val_00000010.JPEG"
    )
    with pytest.raises(ValueError, match=r"\A[^\n]*no class for [^\n]*_00000010.JPEG[^\n]*\Z"):
        open_data(folders)


@pytest.mark.parametrize("write", [write_kit, write_compressed_kit, write_kaggle, write_caffe])
def test_labels_damaged_anywhere_are_refused_in_one_line(
    folders: Path, write: Callable[[Path, dict[str, str]], None]
) -> None:
    write(folders, flatten(folders))
    images = sorted((folders / "val").iterdir())

    def read() -> list[int] | str:
        try:
            return read_validation_labels([folders], images, CLASSES).tolist()
        except ValueError as error:
            return str(error)

    expected = read()
    for path in [*folders.glob("*.*"), *folders.glob("*/data/*")]:
        content = path.read_bytes()
        for length in range(0, len(content), 7):
            path.write_bytes(content[:length])
            found = read()
            if found != expected:
                assert isinstance(found, str)
                assert "\n" not in found
                # The class name may be truncated.
                assert path.name in found or "has no directory in train" in found
        for place in range(0, len(content), 3):
            path.write_bytes(
                content[:place] + bytes([content[place] ^ 1 << place % 8]) + content[place + 1 :]
            )
            found = read()  # A flipped bit may produce another valid number.
            assert isinstance(found, list) or "\n" not in found
        path.write_bytes(content)


def test_kaggles_archive_is_read_as_it_is_unpacked(folders: Path, tmp_path: Path) -> None:
    expected = validation_set(open_data(folders))
    write_kaggle(folders, flatten(folders))
    archive = tmp_path / "kaggle"
    (archive / "ILSVRC" / "Data").mkdir(parents=True)
    (folders / "LOC_val_solution.csv").rename(archive / "LOC_val_solution.csv")
    folders.rename(archive / "ILSVRC" / "Data" / "CLS-LOC")
    assert validation_set(open_data(archive)) == expected


def as_tiny_imagenet(root: Path) -> Path:
    """Rearranges the images as in tiny-imagenet-200.zip, and returns the file with the validation labels."""
    of_image = flatten(root)
    for folder in (root / "val", *root.glob("train/*")):
        (folder / "images").mkdir()
        for path in list(folder.glob("*.JPEG")):
            path.rename(folder / "images" / path.name)
    for label in CLASSES:
        (root / "train" / label / f"{label}_boxes.txt").write_text(f"{label}_0.JPEG\t1\t2\t9\t8\n")
    shutil.copytree(root / "val", root / "test")
    (root / "wnids.txt").write_text("\n".join(reversed(CLASSES)))
    (root / "words.txt").write_text(f"{CLASSES[0]}\ttench\n")
    path = root / "val" / "val_annotations.txt"
    path.write_text(
        "".join(f"{name}.JPEG\t{label}\t1\t2\t9\t8\n" for name, label in reversed(of_image.items()))
    )
    return path


@pytest.mark.parametrize(("separator", "ending"), [("\t", "\n"), ("  ", "\r\n\r\n#\r\n")])
def test_tiny_imagenet_is_read_as_it_is_unpacked(folders: Path, separator: str, ending: str) -> None:
    expected = validation_set(open_data(folders))
    path = as_tiny_imagenet(folders)
    path.write_text(path.read_text().replace("\t", separator).replace("\n", ending))
    workload = open_data(folders)
    assert validation_set(workload) == expected
    assert workload.num_train_samples == 12
    assert not (workload.data_warnings)
    assert not (workload.unused_data)


def test_tiny_imagenet_without_its_labels_is_refused(folders: Path) -> None:
    path = as_tiny_imagenet(folders)
    path.write_text("val_0.JPEG\n")
    with pytest.raises(ValueError, match=r"val_annotations\.txt, line 1, does not start with"):
        open_data(folders)
    path.unlink()
    with pytest.raises(ValueError, match=r"no labels .*val_annotations\.txt"):
        open_data(folders)


def test_labels_that_do_not_fit_the_classes_are_refused(folders: Path) -> None:
    of_image = flatten(folders)
    write_caffe(folders, of_image)
    shutil.rmtree(folders / "train" / CLASSES[1])
    with pytest.raises(ValueError, match="has 3 classes but train has 2 directories"):
        open_data(folders)
    (folders / "val.txt").unlink()
    write_kit(folders, of_image)
    with pytest.raises(ValueError, match=f"is of class {CLASSES[1]}, which has no directory in train"):
        open_data(folders)
    (folders / "ILSVRC2012_devkit_t12" / "data" / "meta.mat").unlink()
    with pytest.raises(ValueError, match=r"needs the development kit's meta\.mat"):
        open_data(folders)


def test_a_saved_model_is_refused_after_a_class_is_renamed(folders: Path, tmp_path: Path) -> None:
    """Renaming a class keeps the number of classes, so the shapes of the weights would not reveal it."""
    for name, content in open_data(folders).files_of_model().items():
        (tmp_path / name).write_bytes(content)
    check_model_files(open_data(folders), tmp_path)
    for split in ("train", "val"):
        (folders / split / CLASSES[0]).rename(folders / split / "zebra")
    with pytest.raises(ValueError, match=r"classes\.txt does not match the current imagefolder data"):
        check_model_files(open_data(folders), tmp_path)


def write_shards(folders: Path, directory: Path, form: str = "cls", name: str = "imagenet") -> None:
    """Writes two shards per split, in an order that mixes the classes."""
    directory.mkdir()
    for split in ("train", "val"):
        paths = sorted(folders.glob(f"{split}/*/*"), key=lambda path: path.name[::-1])
        for number in range(2):
            with tarfile.open(directory / f"{name}-{split}-{number:06}.tar", "w") as shard:
                for path in paths[number::2]:
                    label = CLASSES.index(path.parent.name)
                    label_file = {"cls": str(label), "json": json.dumps({"label": label, "width": 24})}[form]
                    for extension, content in (("jpg", path.read_bytes()), (form, label_file.encode())):
                        member = tarfile.TarInfo(f"{path.stem}.{extension}")
                        # A fractional time adds an extended header.
                        member.size, member.mtime = len(content), 1.5
                        shard.addfile(member, io.BytesIO(content))


@pytest.mark.parametrize(("form", "name"), [("cls", "imagenet"), ("json", "retrieval")])
def test_shards_and_directories_yield_the_same_images(
    folders: Path, tmp_path: Path, form: str, name: str
) -> None:
    write_shards(folders, tmp_path / "shards", form, name)
    expected = validation_set(open_data(folders))
    assert validation_set(open_data(tmp_path / "shards", "webdataset")) == expected
    assert len(list((tmp_path / "cache").rglob("*.npz"))) == 2
    parts = [
        validation_set(open_data(tmp_path / "shards", "webdataset", rank=rank, size=2)) for rank in (0, 1)
    ]
    assert parts[0].keys().isdisjoint(parts[1])
    assert parts[0] | parts[1] == expected


def test_a_pass_over_shards_covers_every_image_once_and_resumes_exactly(
    folders: Path, tmp_path: Path
) -> None:
    write_shards(folders, tmp_path / "shards")
    workloads = [
        open_data(tmp_path / "shards", "webdataset", rank=rank, size=2, batch_size_per_rank=3)
        for rank in (0, 1)
    ]
    own = [w._train._files for w in workloads]  # type: ignore[attr-defined]
    names = [files.name(row) for files in own for row in range(6)]
    assert len(set(names)) == 12
    assert names[0].startswith(f"{tmp_path}/shards/imagenet-train-000000.tar: n0")
    batches = workloads[1].train_batches()
    whole = list(islice(batches, 4))
    again = workloads[1].train_batches()
    again.load_state_dict({"position": 6})
    for batch, expected in zip(islice(again, 2), whole[2:], strict=True):
        assert torch.equal(batch.inputs, expected.inputs)
        assert torch.equal(batch.targets, expected.targets)


def test_shards_that_are_damaged_or_without_classes_are_named(folders: Path, tmp_path: Path) -> None:
    with pytest.raises(ValueError, match=r"\A[^\n]*no shards \*train\*\.tar[^\n]*\Z"):
        open_data(folders, "webdataset")
    corrupt = sorted(folders.glob("train/*/*"))[5]
    corrupt.write_bytes(corrupt.read_bytes()[:300])
    write_shards(folders, tmp_path / "shards")
    match = rf"\A[^\n]*tar: {corrupt.stem}\.jpg is not a readable image[^\n]*--skip-corrupt\Z"
    with pytest.raises(ValueError, match=match):
        next(open_data(tmp_path / "shards", "webdataset").train_batches())
    workload = open_data(tmp_path / "shards", "webdataset", skip_corrupt=True)
    assert next(workload.train_batches()).num_samples == 12
    assert workload.num_skipped == 1

    shard = tmp_path / "shards" / "imagenet-val-000001.tar"
    shard.write_bytes(shard.read_bytes()[:3000])
    with pytest.raises(ValueError, match=r"\A[^\n]*val-000001.tar is not a complete tar file[^\n]*\Z"):
        open_data(tmp_path / "shards", "webdataset")
    with tarfile.open(shard, "w") as archive:
        archive.add(corrupt, "n0.jpg")
    with pytest.raises(ValueError, match=r"\A[^\n]*val-000001.tar: n0 has no \.cls[^\n]*\Z"):
        open_data(tmp_path / "shards", "webdataset")


def test_what_other_systems_add_to_a_directory_is_ignored(folders: Path) -> None:
    clean = open_data(folders)
    expected = (clean.describe_data(), validation_set(clean))
    image = next(folders.glob("train/*/*"))
    for parent in (folders / "train", folders / "val", image.parent):
        for name in ("._a.JPEG", ".DS_Store", "Thumbs.db", "__MACOSX/a/._b.jpg", ".ipynb_checkpoints/c.jpg"):
            (parent / name).parent.mkdir(exist_ok=True, parents=True)
            (parent / name).write_bytes(b"\0\5\26\7")
    (folders / "val").rename(folders / "Validation")
    (folders / "train").rename(folders / "Train")
    workload = open_data(folders)
    assert (workload.describe_data(), validation_set(workload)) == expected
    assert not (workload.data_warnings)
    assert not (workload.unused_data)


@pytest.mark.parametrize(
    "name",
    [
        f"{CLASSES[0]}/photo.HEIC",
        f"{CLASSES[0]}/scan.pdf",
        f"{CLASSES[0]}/photo",
        "unsorted.jpg",
        "further_class.tar",
    ],
)
def test_images_that_would_be_left_out_need_an_option(folders: Path, name: str) -> None:
    def open_checked(**options: bool) -> None:
        SimulatedCluster(1).run(lambda ranks: open_same_data(ranks, lambda: open_data(folders), **options))

    labels = "metadata.jsonl", "labels.tsv", f"{CLASSES[0]}/boxes.xml"
    for harmless in ("README", "unpack.sh", f"{CLASSES[0]}.tar", *labels):
        (folders / "train" / harmless).touch()
    open_checked()
    (folders / "train" / name).touch()
    with pytest.raises(ValueError, match=f"{name} would not be used .*--allow-unused-data"):
        open_checked()
    open_checked(allows_unused=True)


def test_classes_match_however_their_accents_are_spelled(folders: Path) -> None:
    """With a separate accent the class sorts first, and with a joined one it sorts last."""
    expected = validation_set(open_data(folders))
    (folders / "train" / CLASSES[0]).rename(folders / "train" / "e\u0301")
    (folders / "val" / CLASSES[0]).rename(folders / "val" / "\u00e9")
    assert validation_set(open_data(folders)) == expected


@pytest.mark.parametrize("write", [write_kit, write_kaggle, write_caffe])
@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_labels_saved_on_windows_are_read_alike(folders: Path, write, encoding: str) -> None:
    expected = validation_set(open_data(folders))
    write(folders, flatten(folders))
    (folders / "val" / "._ILSVRC2012_val_00000001.JPEG").touch()
    (path,) = [*folders.rglob("*.txt"), *folders.glob("*.csv")]
    text = path.read_text().replace(",", ";") + "\n"
    if write is write_caffe:
        text = text.replace("ILSVRC", "C:\\My images\\ILSVRC")
    path.unlink()
    path.with_name(path.name.upper()).write_text(text, encoding, newline="\r\n")
    assert validation_set(open_data(folders)) == expected


@pytest.mark.parametrize(
    ("line", "message"),
    [("a.JPEG -1", "line 10, is not of the form"), ("a.JPEG 0\na.JPEG 1", "gives 'a' both the class")],
)
def test_ambiguous_labels_are_refused(folders: Path, line: str, message: str) -> None:
    write_caffe(folders, flatten(folders))
    (folders / "val.txt").write_text((folders / "val.txt").read_text() + line)
    with pytest.raises(ValueError, match=message):
        open_data(folders)


def samples_in(members: dict[str, bytes], path: Path) -> list[tuple[bytes, int]]:
    """Writes a shard, and returns the images and labels that are read from it."""
    with tarfile.open(path, "w") as shard:
        for name, content in members.items():
            member = tarfile.TarInfo(name)
            member.size = len(content)
            shard.addfile(member, io.BytesIO(content))
    index = read_index([path])
    return [(ShardFiles([path], index).read(row), label) for row, label in enumerate(index.labels)]


def test_shards_may_have_other_members_and_spellings(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    members = {
        **{"__meta__": b"", "__meta__/preview.jpg": b"", "README": b"", "README.md": b"", "info.json": b"{}"},
        **{"._a.jpg": b"", "a.jpg": b"A", "._a.cls": b"", "a.cls": b"007"},
        **{"x/.DS_Store": b"", "x/b.JPG": b"B", "x/._b.CLS": b"", "x/b.CLS": "1\r\n".encode("utf-16")},
        **{"c.input.png": b"C", "c.output.cls": b" +2 "},
        **{"d.tif": b"D", "e.jpg": b"E", "d.json": b'{"label": "03"}', "e.cls": b"4"},
        **{"home/.cache/images/f.jpg": b"F", "home/.cache/images/f.cls": b"5"},
    }
    expected = [(b"A", 7), (b"B", 1), (b"C", 2), (b"D", 3), (b"E", 4), (b"F", 5)]
    assert samples_in(members, tmp_path / "0.tar") == expected
    more = {
        "__background__/g.jpg": b"G",
        "__background__/g.cls": b"6",
        ".thumbnails/a.png": b"",
        "a.json": b'{"label": 7}',
    }
    assert samples_in(members | more, tmp_path / "3.tar") == [*expected, (b"G", 6)]
    with pytest.raises(ValueError, match="g has no image"):
        samples_in(members | {"g.cls": b"1"}, tmp_path / "1.tar")
    with pytest.raises(ValueError, match=r"g has no \.cls"):
        samples_in(members | {"g.jpg": b"G", "g.cls": b"cat"}, tmp_path / "2.tar")


def test_files_next_to_the_shards_are_ignored_or_refused(folders: Path, tmp_path: Path) -> None:
    shards = tmp_path / "shards"
    write_shards(folders, shards)
    expected = open_data(shards, "webdataset").describe_data()
    (shards / "imagenet-val-000001.tar").rename(shards / "imagenet-val-000001.TAR")
    for name in ("._imagenet-train-000000.tar", "imagenet-train-000000.tar.gz"):
        (shards / name).write_bytes(b"\0\5\26\7")
    assert open_data(shards, "webdataset").describe_data() == expected
    (shards / "imagenet-train-000002.tgz").touch()
    with pytest.raises(ValueError, match=r"imagenet-train-000002\.tgz\): decompress them"):
        open_data(shards, "webdataset")


@pytest.mark.parametrize("kind", ["grey", "cmyk", "rotated", "png named JPEG"])
def test_odd_files_are_decoded_as_torchvision_does(tmp_path: Path, kind: str) -> None:
    colours = np.random.default_rng(0).integers(0, 256, size=(20, 24, 3), dtype=np.uint8)
    image, path = Image.fromarray(colours), tmp_path / "n01440764_1.JPEG"
    if kind == "rotated":
        exif = Image.Exif()
        exif[0x0112] = ROTATED
        image.save(path, "JPEG", exif=exif)
    elif kind == "png named JPEG":
        image.save(path, "PNG")
    else:
        image.convert({"grey": "L", "cmyk": "CMYK"}[kind]).save(path, "JPEG")
    decoded = decode(path.read_bytes())
    assert decoded.size == (24, 20)
    np.testing.assert_array_equal(np.asarray(decoded), np.asarray(pil_loader(str(path))))
