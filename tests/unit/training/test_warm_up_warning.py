"""A recipe's warm-up may be longer than a run on little data."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest
from small_loop import SETTINGS, build

from pushreduce.communication.simulated.communicator import SimulatedCluster
from pushreduce.research.training.learning_checks import warm_up_warnings


@pytest.mark.parametrize(("warmup_steps", "has_warning"), [(50, False), (51, True)])
def test_a_run_that_ends_in_its_warm_up_says_so(tmp_path: Path, warmup_steps: int, has_warning: bool) -> None:
    settings = replace(SETTINGS, optimizer=replace(SETTINGS.optimizer, warmup_steps=warmup_steps))
    (lines,) = SimulatedCluster(1).run(
        lambda communicator: warm_up_warnings(build(settings, communicator, tmp_path))
    )
    assert any("lower --warmup-steps" in line for line in lines) == has_warning
