"""Tests that the miniature ImageNet's validation and training crops are disjoint, and that all forms are equal."""

from __future__ import annotations

import subprocess
from pathlib import Path

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from PIL import Image

from experiments.harness.corpora.miniature_imagenet import (
    ODD_FILES,
    draw_box,
    make_images,
    write_folders,
    write_shards,
)
from pushreduce.workloads import build_workload
from pushreduce.workloads.images.settings import ImageSettings
from pushreduce.workloads.settings import DataSettings

SCRIPT = Path(__file__).parents[3] / "scripts" / "get_miniature_imagenet.sh"


@given(width=st.integers(30, 1000), height=st.integers(10, 1000), seed=st.integers(0, 2**32))
def test_validation_crops_are_of_other_regions(width: int, height: int, seed: int) -> None:
    rng = np.random.default_rng(seed)
    seen_in = np.zeros((2, width), dtype=bool)
    for for_validation in (False, True) * 20:
        left, top, right, bottom = draw_box((width, height), for_validation=for_validation, rng=rng)
        assert 0 <= left < right <= width
        assert 0 <= top < bottom <= height
        seen_in[int(for_validation), left:right] = True
    assert not seen_in.all(axis=0).any()


def test_all_forms_hold_the_same(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    photographs = [tmp_path / f"{colour}.png" for colour in ("red", "green", "blue")]
    for path in photographs:
        pixels = np.random.default_rng(len(path.name)).integers(0, 256, size=(90, 300, 3), dtype=np.uint8)
        Image.blend(Image.fromarray(pixels), Image.new("RGB", (300, 90), path.stem), 0.5).save(path)
    images = list(make_images(photographs, num_train=8, num_validation=4))
    write_folders(images, tmp_path / "folders")
    write_folders(images, tmp_path / "flat", flat_validation=True)
    write_shards(images, tmp_path / "shards")
    assert (tmp_path / "folders" / "train" / "n90000000" / "n90000000_7.JPEG").is_file()

    found = []
    for form in ("folders", "flat", "shards"):
        settings = DataSettings(
            dataset="webdataset" if form == "shards" else "imagefolder",
            data_dir=str(tmp_path / form),
            skip_corrupt=True,
        )
        workload = build_workload(settings, ImageSettings(image_size=16), seed=0, rank=0, size=1)
        batches = list(workload.validation_batches())
        found.append(
            sorted(
                (int(label), image.numpy().tobytes())
                for batch in batches
                for image, label in zip(batch.inputs, batch.targets, strict=True)
            )
        )
        next(workload.train_batches())
        assert workload.num_skipped == len({"cut off", "empty"} & ODD_FILES.keys()) == 2
    assert found[0] == found[1] == found[2]
    assert [label for label, _ in found[0]] == [0] * 4 + [1] * 4 + [2] * 4


@pytest.mark.parametrize(
    ("target", "message"),
    [
        ("a file", "a file exists and is not empty"),
        ("a file/below", "cannot write to a file"),
        ("a directory", "a directory exists and is not empty"),
    ],
)
def test_a_target_that_cannot_be_one_is_refused_in_one_line(
    target: str, message: str, tmp_path: Path
) -> None:
    (tmp_path / "a file").touch()
    (tmp_path / "a directory").mkdir()
    (tmp_path / "a directory" / "something").touch()
    before = sorted(tmp_path.rglob("*"))
    ended = subprocess.run([SCRIPT, target], cwd=tmp_path, capture_output=True, text=True)
    assert ended.returncode == 2
    assert ended.stderr == f"get_miniature_imagenet.sh: {message}: name another directory\n"
    assert sorted(tmp_path.rglob("*")) == before
