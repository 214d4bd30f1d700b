"""Launches a program of `programs/` once per launcher and number of ranks, and compares what its scenarios returned."""

from __future__ import annotations

import ast
from pathlib import Path

import pytest
import torch
from launch import ROOT, launched, python, run_command
from slow_cases import slow, slow_except

PROGRAMS = Path(__file__).parent / "programs"
TIMEOUT_SECONDS = 900.0
LAUNCHES = {"torch-2": ("torchrun", 2), "mpi-2": ("mpirun", 2), "mpi-3": ("mpirun", 3)}
COMPARED = ["torch-2", "mpi-3"]
"""The launches that run the comparisons with DDP. Each backend gets one, because they take the most time."""


def scenarios(program: str, decorator: str) -> list[str]:
    """Returns the names of the program's functions that have the given decorator, without importing the program."""
    tree = ast.parse((PROGRAMS / program).read_text())
    return [
        node.name
        for node in tree.body
        if isinstance(node, ast.FunctionDef) and decorator in map(ast.unparse, node.decorator_list)
    ]


def run(program: str, launcher: str, num_ranks: int, folder: Path, chosen: list[str]) -> list[dict]:
    """Runs the program, and returns the results that each rank saved."""
    finished = run_command(
        launched(num_ranks, python(str(PROGRAMS / program), *chosen), launcher),
        cwd=folder,
        timeout_seconds=TIMEOUT_SECONDS,
        env={"PYTHONPATH": f"{ROOT / 'src'}:{ROOT / 'tests/unit/support'}", "HF_HUB_OFFLINE": "1"},
    )
    assert finished.exit_code == 0, finished.output
    return [torch.load(folder / f"rank{rank}.pt", weights_only=False) for rank in range(num_ranks)]


def assert_equal_up_to_rounding(ours, theirs, where: str, tolerance: float = 2e-5) -> None:
    """Compares nested results. A dictionary may set a wider tolerance for itself under the key "tolerance"."""
    if isinstance(theirs, dict):
        assert ours.keys() == theirs.keys(), where
        for key in theirs:
            assert_equal_up_to_rounding(
                ours[key], theirs[key], f"{where}[{key!r}]", theirs.get("tolerance", tolerance)
            )
    elif isinstance(theirs, list | tuple):
        assert len(ours) == len(theirs), where
        for index, pair in enumerate(zip(ours, theirs, strict=True)):
            assert_equal_up_to_rounding(*pair, f"{where}[{index}]", tolerance)
    elif isinstance(theirs, torch.Tensor | float):
        torch.testing.assert_close(
            ours, theirs, rtol=tolerance, atol=tolerance, equal_nan=True, msg=lambda text: f"{where}: {text}"
        )
    else:
        assert ours == theirs, where


def tests_of(program: str, *slow_scenarios: str):
    """Returns a fixture and two tests for a test module to bind. Scenarios without DDP run on 2 ranks only.

    A launch runs only the scenarios of the tests that are selected.
    """
    names = [scenarios(program, decorator) for decorator in ("compared", "only_pushreduce")]
    assert set(slow_scenarios) <= {*names[0], *names[1]}
    compared, only_ours = (
        [slow(name) if name in slow_scenarios else name for name in each] for each in names
    )

    @pytest.fixture(scope="module")
    def results(request, tmp_path_factory):
        launcher, num_ranks = LAUNCHES[request.param]
        cases = [item.callspec.params for item in request.session.items if item.path == request.path]
        chosen = [case["scenario"] for case in cases if case["results"] == request.param]
        return run(program, launcher, num_ranks, tmp_path_factory.mktemp("conformance"), chosen)

    @pytest.mark.timeout(TIMEOUT_SECONDS + 30)
    @pytest.mark.parametrize("scenario", compared)
    @pytest.mark.parametrize("results", slow_except(COMPARED, "torch-2"), indirect=True, scope="module")
    def test_equals_ddp(results, scenario):
        assert results[0]["ddp"][scenario], "the scenario returns nothing to compare"
        for rank, sides in enumerate(results):
            assert_equal_up_to_rounding(sides["pushreduce"][scenario], sides["ddp"][scenario], f"rank {rank}")

    @pytest.mark.timeout(TIMEOUT_SECONDS + 30)
    @pytest.mark.parametrize("scenario", only_ours)
    @pytest.mark.parametrize("results", ["torch-2", slow("mpi-2")], indirect=True, scope="module")
    def test_passes_its_own_checks(results, scenario):
        assert all(scenario in sides["pushreduce"] for sides in results)

    return results, test_equals_ddp, test_passes_its_own_checks
