"""The warning of a slow rank: who is named, what it costs, and that it comes once."""

from __future__ import annotations

import logging
from dataclasses import replace

import pytest
from small_loop import SETTINGS, build

from pushreduce.communication.simulated.communicator import SimulatedCluster
from pushreduce.training.reporting.straggler import Pace, StragglerDetector, describe_straggler
from pushreduce.training.settings.emulation import EmulationSettings
from pushreduce.training.settings.training import TrainingSettings


def pace(step_seconds: float, share_blocked: float = 0.0, num_steps: int = 100) -> Pace:
    own = num_steps * step_seconds
    return Pace("node", num_steps, own, own * share_blocked / (1 - share_blocked))


def test_the_slowest_is_named_with_what_the_others_wait() -> None:
    warning = describe_straggler([pace(0.1, 0.75), pace(0.1, 0.75), pace(0.4), pace(0.2, 0.5)])
    assert "rank 2 on node works 400.0 ms" in warning
    assert "others 100.0 ms; they wait for 67 % " in warning


@pytest.mark.parametrize(
    "paces",
    [
        [pace(0.1), pace(0.14)],  # less than half as much again
        [pace(0.01), pace(0.02)],  # a second in all
        [pace(0.1, 0.9), pace(0.1)],  # waiting is nobody's slowness
        [pace(0.1), pace(0.1, num_steps=900)],  # nor is going ahead
        [pace(0.0, num_steps=0), pace(0.0, num_steps=0)],
    ],
)
def test_what_comes_and_goes_is_no_reason_to_warn(paces) -> None:
    assert describe_straggler(paces) == ""


@pytest.mark.parametrize(("slow_step", "warns"), [(0, False), (1, True)])
def test_a_long_first_step_is_no_reason_to_warn(slow_step: int, warns: bool) -> None:
    def body(communicator) -> str:
        watch = StragglerDetector(communicator)
        for step in range(10):
            is_slow = communicator.rank == 0 and step == slow_step
            facts = {"loading_seconds": 0.1, "local_update_seconds": 0.0, "blocked_seconds": 0.0}
            watch.add({**facts, "compute_seconds": 30.0 if is_slow else 0.1})
        return watch.look()

    assert [bool(warning) for warning in SimulatedCluster(2).run(body)] == [warns, warns]


@pytest.mark.parametrize(("algorithm", "waits"), [("allreduce", "50 %"), ("adpsgd", "0 %")])
def test_a_run_warns_once_and_only_the_bound_ones_wait(algorithm, waits, tmp_path, caplog) -> None:
    settings = replace(
        SETTINGS,
        algorithm=algorithm,
        training=TrainingSettings(epochs=3.0),
        emulation=EmulationSettings(emulated_step_seconds=1.0, emulated_rank_slowness=(1.0, 1.0, 2.0, 1.0)),
    )
    with caplog.at_level(logging.WARNING, "pushreduce"):
        SimulatedCluster(4).run(lambda communicator: build(settings, communicator, tmp_path).run())
    (warning,) = [each for each in caplog.messages if "works" in each]
    assert "rank 2 on" in warning
    assert "works 2000.0 ms on a step, the others 1000.0 ms" in warning
    assert f"they wait for {waits}" in warning
