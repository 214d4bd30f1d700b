"""Programs that extend commit 0a30a58 through names that have changed since still give the right results."""

from __future__ import annotations

import runpy
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import torch
from launch import ROOT, environment
from stored import RELEASE_NAMES, RELEASES
from torch import nn

from pushreduce import algorithms
from pushreduce.algorithms.lasgd.page import LASGD
from pushreduce.algorithms.parts.weight_averaging import WeightAveraging
from pushreduce.communication.virtual.communicator import SimulatedCluster


def train(algorithm_class: type, settings: object) -> list[torch.Tensor]:
    """Returns the weights of three ranks that take six steps, of which rank 1 skips one."""

    def body(communicator):
        model = nn.Linear(3, 1, bias=False)
        nn.init.ones_(model.weight)
        algorithm = algorithm_class(
            model, torch.optim.SGD(model.parameters(), lr=0.1), communicator, settings
        )
        for step in range(6):
            model.zero_grad()
            model(torch.full((3,), communicator.rank / 2)).square().backward()
            algorithm.leave_out() if (communicator.rank, step) == (1, 2) else algorithm.step(1)
        algorithm.finish()
        return model.weight.detach().clone()

    return SimulatedCluster(3).run(body)


def test_the_released_example_of_a_new_algorithm_equals_the_current_one() -> None:
    old = runpy.run_path(str(RELEASES / "0a30a58" / "toy.py"))
    new = runpy.run_path(str(ROOT / "tests" / "end_to_end" / "toy.py"))
    expected = train(new["make_implementation"](), new["ToySettings"](2, 0.5))
    assert not torch.equal(expected[0], torch.ones(1, 3))
    torch.testing.assert_close(
        train(old["make_page"](), old["ToySettings"](2, 0.5)), expected, rtol=0, atol=0
    )
    for release in RELEASE_NAMES[2:]:
        later = runpy.run_path(str(RELEASES / release / "toy.py"))
        weights = train(later["make_implementation"](), later["ToySettings"](2, 0.5))
        torch.testing.assert_close(weights, expected, rtol=0, atol=0)
    assert old["ROOM"].implementation == old["ROOM"].page
    assert old["ROOM"].cost_model == old["ROOM"].timing


def test_a_method_that_is_overridden_under_its_old_name_is_called() -> None:
    calls = []

    class Counting(LASGD):
        def _go_on(self) -> None:
            calls.append(self.communicator.rank)
            super()._go_on()

    torch.testing.assert_close(train(Counting, None), train(LASGD, None), rtol=0, atol=0)
    assert sorted(calls) == [0] * 6 + [1] * 6 + [2] * 6
    assert issubclass(Counting, WeightAveraging)


def test_a_mixin_can_override_a_method_under_its_old_name() -> None:
    calls = []

    class Counting:
        def leave_out(self) -> None:
            calls.append("leave_out")
            LASGD.leave_out(self)

        def _go_on(self) -> None:
            calls.append("_go_on")
            super()._go_on()

    class Mixed(Counting, LASGD):
        pass

    torch.testing.assert_close(train(Mixed, None), train(LASGD, None), rtol=0, atol=0)
    assert (calls.count("leave_out"), calls.count("_go_on")) == (1, 18)


def test_a_renamed_static_method_can_be_called_on_its_class() -> None:
    from pushreduce.workloads.images.folders import FolderFiles

    assert FolderFiles.of_paths(Path("/images"), ["/images/a", "/images/b"]).name(1) == "/images/b"


def test_a_dataclass_can_be_copied_with_an_old_field_name() -> None:
    copy = replace(algorithms.room("sgp"), page="mine:SGP")
    assert (copy.name, copy.implementation) == ("sgp", "mine:SGP")


def test_attributes_that_moved_to_the_updater_still_take_effect() -> None:
    def body(communicator):
        model = nn.Linear(1, 1, bias=False)
        nn.init.zeros_(model.weight)
        algorithm = LASGD(model, torch.optim.SGD(model.parameters(), lr=1.0), communicator)
        algorithm.max_grad_norm = 0.5
        model.weight.grad = torch.full((1, 1), 8.0)
        algorithm.step(1)
        algorithm.finish()
        return model.weight.item(), algorithm.leaves_out_non_finite

    ((weight, leaves_out_non_finite),) = SimulatedCluster(1).run(body)
    assert abs(weight + 0.5) < 1e-6
    assert leaves_out_non_finite is False


def test_a_function_survives_the_import_of_the_old_module_with_its_name() -> None:
    from pushreduce.algorithms.room import AlgorithmRoom

    assert isinstance(algorithms.room("sgp"), AlgorithmRoom)


def test_an_old_module_wins_over_a_new_package_with_its_name() -> None:
    from pushreduce.communication.real import startup

    assert callable(startup.connect)


def test_a_module_that_moved_to_the_experiments_still_runs(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "pushreduce.programs.miniature_imagenet", "--help"]
    variables = environment({"PYTHONPATH": str(ROOT / "src")})
    done = subprocess.run(command, cwd=tmp_path, env=variables, capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stderr
    assert "--form" in done.stdout
