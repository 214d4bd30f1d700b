"""A recipe's warm-up may be longer than a run on little data."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest
from small_loop import SETTINGS, build

from pushreduce.communication.simulated.communicator import SimulatedCluster
from pushreduce.training.console import about_warm_up


@pytest.mark.parametrize(("warmup_steps", "is_told"), [(50, False), (51, True)])
def test_a_run_that_ends_in_its_warm_up_says_so(tmp_path: Path, warmup_steps: int, is_told: bool) -> None:
    settings = replace(SETTINGS, optimizer=replace(SETTINGS.optimizer, warmup_steps=warmup_steps))
    (lines,) = SimulatedCluster(1).run(
        lambda communicator: about_warm_up(build(settings, communicator, tmp_path))
    )
    assert any("lower --warmup-steps" in line for line in lines) == is_told
