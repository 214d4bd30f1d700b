"""The self-test's scripts fail under two real agents if pushreduce has a fault that changes the model."""

from __future__ import annotations

import os
import re
from types import SimpleNamespace

import pytest
import torch
from warm_scripts import warm_interpreter

from pushreduce.self_test import processes, scripts

pytestmark = [pytest.mark.slow, pytest.mark.timeout(700), pytest.mark.usefixtures("warm_workers")]

FAULTY_SCRIPT = """
import runpy
from pushreduce.algorithms.pipesgd.algorithm import PipeSGD
from pushreduce.algorithms.pipesgd.forecast import Forecast
{fault}
runpy.run_module("pushreduce.self_test.{module}", run_name="__main__")
"""
FAULTS = {
    "no_forecast": "Forecast._step = lambda self: None",
    "forecast_too_far": "Forecast._step = lambda self, step=Forecast._step: (step(self), step(self))",
    # Each rank keeps the step with its own gradient, and never applies the mean.
    "ranks_apart": (
        "def step_alone(self, memory, has_gradients):\n"
        "    for group in self._optimizer.param_groups:\n"
        "        for weight in (each for each in group['params'] if each.grad is not None):\n"
        "            weight.data.sub_(weight.grad.sign(), alpha=group['lr'])\n"
        "Forecast.make = step_alone\n"
        "PipeSGD._local_update = lambda self: None"
    ),
}


@pytest.mark.parametrize(
    ("fault", "module"),
    [
        # Both scripts train the same model, so a wrong forecast has the same effect in both.
        ("no_forecast", "ddp_script"),
        ("forecast_too_far", "trainer_script"),
        ("ranks_apart", "ddp_script"),
        ("ranks_apart", "trainer_script"),
    ],
)
def test_a_fault_fails_the_check(monkeypatch, tmp_path, fault, module) -> None:
    (script,) = (each for each in scripts.SCRIPTS if each.module == module)
    (package := tmp_path / "faulty").mkdir()
    (package / f"{script.module}.py").write_text(
        FAULTY_SCRIPT.format(fault=FAULTS[fault], module=script.module)
    )
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    monkeypatch.setattr(scripts, "__package__", package.name)
    monkeypatch.setattr(processes, "sys", SimpleNamespace(executable=warm_interpreter(tmp_path)))
    result = scripts.check_script(script, torch.device("cpu"))
    assert result.verdict == "FAILED"
    if (fault, script.module) == ("ranks_apart", "trainer_script"):
        assert "differs between ranks" in result.detail  # The job itself notices that, and ends.
        return
    found = re.search(r"difference (\S+), limit (\S+)$", result.detail)
    assert found, result.detail
    assert float(found[1]) > float(found[2])
