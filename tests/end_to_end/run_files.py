"""Reads the files in run directories and creates input data for tests. `launch.py` starts the runs."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import torch
from PIL import Image

from pushreduce.research.training.reporting.metrics import read_records


def steps(run: Path, rank: int = 0) -> list[dict[str, Any]]:
    """Returns the records of a rank's steps."""
    return [record for record in read_records(run / f"metrics.rank{rank}.jsonl") if record["kind"] == "step"]


def losses(run: Path, rank: int = 0) -> dict[int, float]:
    """Returns a rank's losses by step."""
    return {record["step"]: record["loss"] for record in steps(run, rank)}


def last_evaluation(run: Path) -> dict[str, Any]:
    """Returns the record of the last evaluation."""
    records = read_records(run / "metrics.rank0.jsonl")
    return [record for record in records if record["kind"] == "evaluation"][-1]


def num_lines(path: Path) -> int:
    return path.read_bytes().count(b"\n") if path.exists() else 0


def model(run: Path) -> dict[str, torch.Tensor]:
    """Returns the final model's weights."""
    return torch.load(run / "model.pt", weights_only=True)


def checkpoints(run: Path) -> list[Path]:
    """Returns the complete checkpoints, oldest first, ignoring hidden directories."""
    return sorted(path for path in (run / "checkpoints").glob("*") if not path.name.startswith("."))


def all_files(directory: Path) -> dict[str, bytes]:
    """Returns the content of every file below `directory`."""
    return {
        str(path.relative_to(directory)): path.read_bytes()
        for path in sorted(directory.rglob("*"))
        if path.is_file()
    }


def make_image_folder(directory: Path, *, per_class: int = 24, side: int = 24) -> Path:
    """Writes images of a bright class and a dark class in ImageNet's directory layout."""
    rng = np.random.default_rng(0)
    for split, number in (("train", per_class), ("val", per_class // 4)):
        for name, level in (("bright", 190), ("dark", 60)):
            folder = directory / split / name
            folder.mkdir(parents=True)
            for index in range(number):
                pixels = rng.integers(level - 50, level + 50, size=(side, side, 3)).astype(np.uint8)
                Image.fromarray(pixels).save(folder / f"{index:03}.png")
    return directory
