"""Starts jobs whose ranks form several hosts, and compares runs that shard the model with runs that do not."""

from __future__ import annotations

from pathlib import Path

import pytest
import run_files
import torch
from launch import ROOT, TRAIN, launched, python, run_command

PROGRAMS = Path(__file__).parent / "sharded"
SCENARIOS = str(PROGRAMS / "scenarios.py")
ENVIRONMENT = {"PYTHONPATH": str(ROOT / "src")}
STREAMING = (
    "--algorithm localsgd --local-steps 4 --num-fragments 2 --staleness 2 --outer whitened --compression 4bit"
)
# The ranks have different numbers of validation batches, and the learning rate does not depend on the run's length.
DIGITS = "--dtype float64 --batch-size-per-rank 40 --schedule constant --warmup-epochs 0"


def command_on(hosts: str, *program: str) -> list[str]:
    """Returns the command for hosts with these numbers of ranks, such as "2,1"."""
    num_ranks = sum(map(int, hosts.split(",")))
    return launched(num_ranks, python(str(PROGRAMS / "as_hosts.py"), hosts, *program), "torchrun")


def succeed(command: list[str], cwd: Path) -> str:
    done = run_command(command, cwd=cwd, env=ENVIRONMENT, timeout_seconds=280)
    assert done.exit_code == 0, done.output
    return done.output


def train(hosts: str, options: str, cwd: Path) -> str:
    return succeed(command_on(hosts, str(TRAIN), *options.split()), cwd)


def distance(first: dict[str, torch.Tensor], second: dict[str, torch.Tensor]) -> float:
    assert list(first) == list(second)
    assert all(type(each) is torch.Tensor for each in (*first.values(), *second.values()))
    assert [each.shape for each in first.values()] == [each.shape for each in second.values()]
    return max(float((first[name] - second[name]).abs().max()) for name in first)


def compare_runs(hosts: str, options: str, cwd: Path, tolerance: float = 1e-9) -> None:
    # A sharded run always drains to evaluate.
    worker = "" if "allreduce" in options else "--worker host"
    train(hosts, f"{options} --run-dir plain {worker} --drain-to-evaluate", cwd)
    assert "Warning" not in train(hosts, f"{options} --run-dir sharded --fsdp", cwd)
    found = distance(run_files.model(cwd / "plain"), run_files.model(cwd / "sharded"))
    print(f"largest difference: {found:.1e}")
    assert found < tolerance
    plain, sharded = (run_files.last_evaluation(cwd / name) for name in ("plain", "sharded"))
    for key in (
        "samples",
        "validation_loss",
        "consensus_distance",
        "consensus_distance_updates",
        "headline_by_rank",
    ):
        assert sharded[key] == pytest.approx(plain[key], rel=1e3 * tolerance), key
