"""Tests which options a requeued Slurm job repeats if they have their values after "="."""

from __future__ import annotations

import pytest
from test_slurm import start  # noqa: F401


@pytest.mark.parametrize(
    ("options", "repeated"),
    [
        ("--backend=mpi --seed 1", "--backend=mpi"),
        ("--model=net.py --dataset=data.py", "--model=net.py --dataset=data.py"),
        ("--model=resnet50 --dataset=data.py", "--dataset=data.py"),
    ],
)
def test_an_option_with_its_value_does_not_take_the_next_word(start, tmp_path, options, repeated):  # noqa: F811
    (tmp_path / "a").mkdir()
    (tmp_path / "a/settings.yaml").touch()
    assert start("--run-dir", "a", *options.split(), restarts=1) == 0
    assert (tmp_path / "command").read_text() == f"--run-dir a --resume --no-trace {repeated}\n"
