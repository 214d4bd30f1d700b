"""The documented programs of the promised releases run unchanged on two real ranks, except for `WITH_PREPARE`."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
import torch
from launch import ROOT, launched, python, run_command
from stopped_jobs import on_real_hosts
from stored import PROMISED, RELEASES

WITH_PREPARE = ("plain_loop.py", "with_accelerate.py")
"""The programs that call `prepare` under `auto`, which the changelog has withdrawn."""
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
        timeout_seconds=280,
    )
    assert finished.exit_code == 0, finished.output
    for program in programs:
        assert finished.output.count(f"finished {program}") == 2, finished.output
    return finished.output


def stored_as(name: str) -> pytest.MarkDecorator:
    """Runs a test with the programs of all releases whose names match this pattern."""
    paths = sorted(RELEASES.glob(f"*/programs/{name}"))
    return pytest.mark.parametrize("program", paths, ids=lambda path: f"{path.parents[1].name}-{path.stem}")


@pytest.mark.slow
@stored_as("documented_script.py")
def test_programs_that_use_an_algorithm_directly(program: Path, tmp_path: Path) -> None:
    output = run_in_one_launch([program], tmp_path)
    (percent,) = re.findall(r"consensus of 2 workers: ([\d.]+) % (?:right|accuracy)", output)
    assert float(percent) > 95


@pytest.mark.slow
@pytest.mark.parametrize("name", WITH_PREPARE)
@pytest.mark.parametrize("release", PROMISED)
def test_a_program_with_prepare_and_auto_gets_the_new_lines(release: str, name: str, tmp_path: Path) -> None:
    program = python(str(RELEASES / release / "programs" / name))
    finished = run_command(launched(2, program), cwd=tmp_path, env={"PYTHONPATH": str(ROOT / "src")})
    assert finished.exit_code != 0
    assert "step = pushreduce.DividedStep(model, optimizer)" in finished.output


def with_local_steps(program: Path, folder: Path) -> Path:
    """Returns a copy of a program that keeps `prepare` by naming an algorithm with local steps."""
    (path := folder / program.name).write_text(program.read_text().replace('"auto"', '"streaming"'))
    return path


@pytest.mark.slow
@stored_as("plain_loop.py")
def test_the_examples_and_the_programs_for_trainers(program: Path, tmp_path: Path) -> None:
    others = sorted(set(program.parent.glob("*.py")) - {program, *program.parent.glob("documented_*")})
    programs = [
        with_local_steps(each, tmp_path) if each.name in WITH_PREPARE else each for each in [program, *others]
    ]
    output = run_in_one_launch(programs, tmp_path)
    assert float(re.findall(r"held-out images is ([\d.]+)%", output)[0]) > 85
    assert float(re.findall(r"([\d.]+) % right", output)[0]) > 90
    assert float(re.findall(r"rate [\d.]+, loss ([\d.]+)", output)[0]) < 0.2
    assert list(tmp_path.glob("lightning_module.py.work/runs/**/*.ckpt"))
    assert list(tmp_path.glob("with_transformers.py.work/checkpoints/*/model.safetensors"))


@pytest.mark.slow
@stored_as("documented_sharding.py")
def test_the_program_that_shards_its_model(program: Path, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    on_real_hosts("2,2", program)  # On unequal hosts, the changelog tells its "auto" to become "streaming".
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(64, 128), torch.nn.ReLU(), torch.nn.Linear(128, 10))
    inputs = torch.randn(1024, 64)

    def loss() -> float:
        return torch.nn.functional.cross_entropy(model(inputs), inputs[:, :10].argmax(1)).item()

    before = loss()
    model.load_state_dict(torch.load("model.pt"))
    assert loss() < before - 0.05
