"""The self-test's checks of `run` give all processes one device, and judge the weights of every host.

`tests/end_to_end/test_self_test_of_run.py` starts the agents.
"""

from __future__ import annotations

import math

import pytest
import torch

from pushreduce.self_test import scripts
from pushreduce.self_test.script_model import Model


@pytest.mark.parametrize(
    ("device", "given", "expected"),
    [
        ("cpu", "0,1", ""),
        ("cuda:0", None, "0"),
        ("cuda:0", "3,2", "3"),
        ("cuda:0", "GPU-ab, GPU-cd", "GPU-ab"),
    ],
)
def test_all_processes_see_only_the_checked_device(monkeypatch, tmp_path, device, given, expected) -> None:
    monkeypatch.setattr("os.environ", {"CUDA_VISIBLE_DEVICES": given} if given else {})
    programs = scripts._programs(scripts.SCRIPTS[0], torch.device(device), tmp_path, [1, 2])
    assert [program.variables["CUDA_VISIBLE_DEVICES"] for program in programs] == [expected] * 3
    assert {program.arguments[-1] for program in programs} == {torch.device(device).type}


def test_a_script_is_skipped_without_its_packages(monkeypatch) -> None:
    monkeypatch.setattr(scripts, "find_spec", lambda name: None)
    result = scripts.check_script(scripts.SCRIPTS[1], torch.device("cpu"))
    assert result == ("skipped", "it needs transformers and accelerate")


@pytest.mark.parametrize(
    ("part", "change", "middle", "verdict"),
    [
        ("network", 1.01, 1.0, "ok"),
        ("network", 1.1, 1.0, "FAILED"),
        ("linear", 1.1, 1.0, "FAILED"),
        ("linear", math.nan, 1.0, "FAILED"),
        ("network", 1.0, 0.0, "FAILED"),
    ],
)
def test_the_second_host_needs_the_right_weights_and_its_own_forecast(
    tmp_path, part, change, middle, verdict
) -> None:
    initial = Model().weights()
    trained = {name: weights + 1.0 for name, weights in initial.items()}
    alone, first, second = folders = [tmp_path / name for name in ("alone", "first", "second")]
    for folder in folders:
        folder.mkdir()
        torch.save(trained, folder / "end.pt")
        torch.save(initial, folder / "middle.pt")
    torch.save(trained | {part: initial[part] + change}, second / "end.pt")
    torch.save({"linear": initial["linear"] + middle}, second / "middle.pt")
    assert scripts._judge(alone, [first, second]).verdict == verdict
