"""Runs the commands with a copy of `examples/own_algorithm/bmuf.py` that is outside the checkout."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest
import torch
from launch import PUSHREDUCE, ROOT, TRAIN, launched, python, run, run_command

OPTIONS = "--algorithm bmuf.py --block-steps 4 --block-lr 0.8 --schedule constant --model mlp".split()
SCRIPT = """
import torch, pushreduce, bmuf
from pushreduce import algorithms

algorithms.register(bmuf.SPEC)
pushreduce.init()
model = torch.nn.Linear(1, 1, bias=False)
torch.nn.init.zeros_(model.weight)
optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
optimizer = pushreduce.DistributedOptimizer(
    optimizer, model, algorithm="bmuf", block_steps=2, block_momentum=0.25, block_lr=0.5
)
for _ in range(4):
    optimizer.zero_grad()
    model(torch.tensor([1.0 + 2 * pushreduce.rank()])).backward()
    optimizer.step()
with optimizer.consensus():
    print(f"W = {model.weight.item()};")
"""


@pytest.fixture
def cwd(tmp_path: Path) -> Path:
    shutil.copy(ROOT / "examples" / "own_algorithm" / "bmuf.py", tmp_path)
    return tmp_path


def succeed(command: str, *arguments: str, cwd: Path) -> str:
    finished = run_command(python(str(PUSHREDUCE), command, *arguments), cwd=cwd)
    assert finished.exit_code == 0, finished.output
    return finished.output


def test_a_script_gets_the_result_of_the_equations(cwd: Path) -> None:
    """The gradients are 1 and 3, so G = -4 in both blocks. D is -2, and then 0.25 * -2 - 2."""
    (cwd / "script.py").write_text(SCRIPT)
    finished = run_command(launched(2, python("script.py"), "torchrun"), cwd=cwd)
    assert finished.exit_code == 0, finished.output
    assert finished.output.count("W = -4.5;") == 2


@pytest.mark.slow
def test_a_simulated_run_equals_its_oracle_and_is_compared_without_the_file(cwd: Path) -> None:
    options = "--epochs 2 --dtype float64 --trace --run-dir run".split()
    succeed("simulate", "--num-workers", "3", "--", *OPTIONS, *options, cwd=cwd)
    assert "equal to" in succeed("replay", "run", "--algorithm", "bmuf.py", cwd=cwd)
    (cwd / "bmuf.py").unlink()
    assert "blocks" in succeed("compare", "run", cwd=cwd)


@pytest.mark.slow
def test_a_resumed_run_ends_with_the_weights_of_an_uninterrupted_one(cwd: Path) -> None:
    resume = "--run-dir parts --resume --epochs 2".split()
    for options in (
        [*OPTIONS, "--run-dir", "whole", "--epochs", "2", "--checkpoint-every-epochs", "1"],
        [*OPTIONS, "--run-dir", "parts", "--epochs", "1"],
        [*resume, "--algorithm", "bmuf.py"],
    ):
        finished = run(2, options, cwd=cwd, launcher="horovodrun")
        assert finished.exit_code == 0, finished.output
    assert f"--algorithm bmuf.py --run-dir {cwd}/parts --resume" in finished.output
    whole, parts = (torch.load(cwd / name / "model.pt") for name in ("whole", "parts"))
    torch.testing.assert_close(parts, whole, rtol=0, atol=0)
    refused = run(2, resume, cwd=cwd)
    assert refused.exit_code == 2
    (line,) = refused.error_lines
    assert "--algorithm FILE.py" in line


@pytest.mark.slow
@pytest.mark.parametrize(
    ("other", "message"),
    [("absent.py", "copy the file to every host"), ("edited.py", "checksum of the file")],
)
def test_all_ranks_stop_if_one_lacks_the_same_file(cwd: Path, other: str, message: str) -> None:
    (cwd / "edited.py").write_text((cwd / "bmuf.py").read_text().replace("w.add_", "w.sub_"))
    first, second = (python(str(TRAIN), "--algorithm", file) for file in ("bmuf.py", other))
    finished = run_command(["mpirun", "-np", "1", *first, ":", "-np", "1", *second], cwd=cwd)
    assert finished.exit_code == 2, finished.output
    (line,) = finished.error_lines
    assert message in line


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", ["sgp", "dpsgd"])
def test_a_run_on_a_graph_from_a_file_equals_its_oracle(cwd: Path, algorithm: str) -> None:
    (cwd / "edges").write_text("0 1 0.2\n1 2 0.5\n")
    options = (
        f"--algorithm {algorithm} --graph edges --model mlp --epochs 1 --dtype float64 --trace --run-dir run"
    )
    finished = run(3, options.split(), cwd=cwd, launcher="mpirun")
    assert finished.exit_code == 0, finished.output
    assert "equal to" in succeed("replay", "run", cwd=cwd)


@pytest.mark.slow
def test_gradient_tracking_resumes_only_on_the_same_graph(cwd: Path) -> None:
    (cwd / "edges").write_text("0 1\n1 2\n")
    algorithm = ["--algorithm", str(ROOT / "examples" / "own_algorithm" / "gradient_tracking.py")]
    start = "--graph edges --model mlp --schedule constant --warmup-epochs 0"
    for options in (
        f"{start} --run-dir parts --epochs 1",
        "--run-dir parts --resume --epochs 2",
    ):
        finished = run(3, [*algorithm, *options.split()], cwd=cwd, launcher="horovodrun")
        assert finished.exit_code == 0, finished.output
        assert "undirected, with 3 nodes, 2 edges and a spectral gap of 0.3333" in finished.output
    (cwd / "edges").write_text("0 1\n0 2\n")
    refused = run(3, [*algorithm, *"--run-dir parts --resume --epochs 3".split()], cwd=cwd)
    assert refused.exit_code == 2
    (line,) = refused.error_lines
    assert "has changed since the run began" in line


@pytest.mark.slow
@pytest.mark.parametrize(("other", "message"), [("0 1 0.25\n", "--graph-checksum"), ("0 1\n", "has 2 nodes")])
def test_all_ranks_stop_if_the_graph_does_not_fit(cwd: Path, other: str, message: str) -> None:
    (cwd / "host").mkdir()
    (cwd / "edges").write_text("0 1\n")
    (cwd / "host" / "edges").write_text(other)
    train = python(str(TRAIN), "--algorithm", "dpsgd", "--graph", "edges")
    command = ["mpirun", "-np", "1", *train, ":", "-np", "2", "-wdir", str(cwd / "host"), *train]
    finished = run_command(command, cwd=cwd)
    assert finished.exit_code == 2, finished.output
    (line,) = finished.error_lines
    assert message in line
