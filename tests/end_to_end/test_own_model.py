"""Trains a user's own model and data on real ranks."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest
import torch
from launch import ROOT, TRAIN, python, run, run_command

pytestmark = pytest.mark.slow

AUGMENTED = """
import random
import numpy as np, torch

class Noisy(torch.utils.data.Dataset):
    def __len__(self):
        return 256
    def __getitem__(self, index):
        return torch.randn(2) + np.random.normal() + random.random() + 4 * (index % 2), index % 2

def build_datasets():
    return torch.utils.data.random_split(Noisy(), [192, 64])
"""
FILES = ["--model", "moons.py", "--dataset", "my data.py"]


@pytest.fixture
def cwd(tmp_path: Path) -> Path:
    shutil.copy(ROOT / "examples" / "own_model" / "moons.py", tmp_path)
    (tmp_path / "my data.py").write_text(AUGMENTED)
    return tmp_path


def test_a_run_resumes_exactly_under_other_launchers_and_with_loaders(cwd: Path) -> None:
    options = [*FILES, *"--algorithm allreduce --schedule constant --shards dirichlet".split()]
    for launcher, words in (
        ("horovodrun", [*options, *"--run-dir whole --epochs 2".split()]),
        ("torchrun", [*options, *"--run-dir parts --epochs 1".split()]),
        ("mpirun", [*FILES, *"--run-dir parts --resume --epochs 2 --num-loader-workers 1".split()]),
    ):
        finished = run(2, words, cwd=cwd, launcher=launcher)
        assert finished.exit_code == 0, finished.output
    assert f"--model moons.py --dataset 'my data.py' --run-dir {cwd}/parts --resume" in finished.output
    whole, parts = (torch.load(cwd / name / "model.pt") for name in ("whole", "parts"))
    torch.testing.assert_close(parts, whole, rtol=0, atol=0)
    evaluated = run_command(python(str(TRAIN), *FILES, "--evaluate", "whole/model.pt"), cwd=cwd)
    assert evaluated.exit_code == 0, evaluated.output
    assert "on my data.py: top-1" in evaluated.output


@pytest.mark.parametrize(
    ("option", "message"),
    [("--model", "checksum of the file of --model"), ("--dataset", "checksum of the file of --dataset")],
)
def test_all_ranks_stop_if_their_copies_differ(cwd: Path, option: str, message: str) -> None:
    (cwd / "other").mkdir()
    (cwd / "other" / "moons.py").write_text((cwd / "moons.py").read_text().replace("ReLU", "Tanh"))
    rank = python(str(TRAIN), option, "moons.py")
    finished = run_command(["mpirun", "-np", "1", *rank, ":", "-np", "1", "-wdir", "other", *rank], cwd=cwd)
    assert finished.exit_code == 2, finished.output
    (line,) = finished.error_lines
    assert message in line


def test_a_mistake_in_the_file_ends_all_ranks_with_one_line(cwd: Path) -> None:
    (cwd / "broken.py").write_text("1 / 0")
    finished = run(2, ["--dataset", "broken.py"], cwd=cwd)
    assert finished.exit_code == 2, finished.output
    (line,) = finished.error_lines
    assert "ZeroDivisionError in line 1 of broken.py" in line
