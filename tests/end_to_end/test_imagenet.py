"""Tests that ResNet-50 trains on files in ImageNet's layout, with the default loader processes."""

from __future__ import annotations

import json
from pathlib import Path

import numpy as np
import pytest
from launch import run
from PIL import Image
from run_files import losses

from experiments.harness.corpora.miniature_imagenet import make_images, write_folders


@pytest.mark.slow
def test_resnet50_trains_on_files(tmp_path: Path) -> None:
    photographs = []
    for colour in ("red", "blue"):
        pixels = np.random.default_rng(0).integers(0, 256, size=(90, 300, 3), dtype=np.uint8)
        photographs.append(tmp_path / f"{colour}.png")
        Image.blend(Image.fromarray(pixels), Image.new("RGB", (300, 90), colour), 0.5).save(photographs[-1])
    write_folders(make_images(photographs, num_train=16, num_validation=2), tmp_path / "data")
    options = "--dataset imagefolder --data-dir data --model resnet50 --image-size 32 --batch-size-per-rank 4"
    finished = run(2, [*options.split(), "--skip-corrupt", "--epochs", "1", "--run-dir", "run"], cwd=tmp_path)
    assert finished.exit_code == 0, finished.output
    assert "skipped 2 corrupt files" in finished.output
    assert np.isfinite(list(losses(tmp_path / "run").values())).all()
    summary = json.loads((tmp_path / "run" / "summary.json").read_text())
    assert summary["loading_ms_mean"] > 0
