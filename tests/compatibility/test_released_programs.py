"""The documented programs of earlier releases run unchanged on two real ranks."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
from launch import ROOT, launched, python, run_command
from stored import RELEASES

RUN_ALL = """
import os, runpy, sys
import torch
for program in sys.argv[1:]:
    folder = os.path.basename(program) + ".work"
    os.makedirs(folder, exist_ok=True)
    os.chdir(folder)
    torch.manual_seed(0)
    runpy.run_path(program, run_name="__main__")
    os.chdir("..")
    print(f"finished {program}", flush=True)
"""


def run_in_one_launch(programs: list[Path], folder: Path) -> str:
    (folder / "run_all.py").write_text(RUN_ALL)
    finished = run_command(
        launched(2, python("run_all.py", *map(str, programs))),
        cwd=folder,
        env={"PYTHONPATH": str(ROOT / "src"), "HF_HUB_OFFLINE": "1"},
    )
    assert finished.exit_code == 0, finished.output
    for program in programs:
        assert finished.output.count(f"finished {program}") == 2, finished.output
    return finished.output


def test_programs_that_use_an_algorithm_directly(tmp_path: Path) -> None:
    for program in RELEASES.glob("*/programs/documented_script.py"):
        (percent,) = re.findall(
            r"consensus of 2 workers: ([\d.]+) % (?:right|accuracy)", run_in_one_launch([program], tmp_path)
        )
        assert float(percent) > 95


@pytest.mark.parametrize("release", [pytest.param("0a30a58", marks=pytest.mark.slow), "a5a8bcc"])
def test_programs_that_use_the_distributed_optimizer(release: str, tmp_path: Path) -> None:
    folder = RELEASES / release / "programs"
    programs = sorted(set(folder.glob("*.py")) - {folder / "documented_script.py"})
    assert len(programs) >= 4
    output = run_in_one_launch(programs, tmp_path)
    assert float(re.findall(r"([\d.]+) % (?:right|accuracy)", output)[0]) > 90
    assert float(re.findall(r"rate [\d.]+, loss ([\d.]+)", output)[0]) < 0.2
    assert list(tmp_path.glob("documented_lightning.py.work/checkpoints/*.ckpt"))
    assert list(tmp_path.glob("documented_transformers.py.work/checkpoints/*/model.safetensors"))
