"""The straggler warning names the slow rank, says how long the others wait, and appears only once."""

from __future__ import annotations

import logging
from dataclasses import replace

import pytest
from small_loop import SETTINGS, build

from pushreduce.communication.simulated.communicator import SimulatedCluster
from pushreduce.research.training.reporting.straggler import Pace, PaceMeter, describe_straggler
from pushreduce.research.training.settings.training import EmulationSettings, TrainingSettings


def pace(step_seconds: float, share_blocked: float = 0.0, num_steps: int = 100) -> Pace:
    own = num_steps * step_seconds
    return Pace("node", num_steps, own, own * share_blocked / (1 - share_blocked))


def test_the_warning_names_the_slowest_rank_and_the_waiting_time() -> None:
    warning = describe_straggler([pace(0.1, 0.75), pace(0.1, 0.75), pace(0.4), pace(0.2, 0.5)])
    assert "rank 2 on node takes 400.0 ms" in warning
    assert "other ranks take 100.0 ms and spend 67 % of their time waiting" in warning


@pytest.mark.parametrize(
    "paces",
    [
        [pace(0.1), pace(0.14)],  # less than 1.5 times as slow
        [pace(0.01), pace(0.02)],  # only one extra second in total
        [pace(0.1, 0.9), pace(0.1)],  # waiting does not make a rank slow
        [pace(0.1), pace(0.1, num_steps=900)],  # taking more steps does not either
        [pace(0.0, num_steps=0), pace(0.0, num_steps=0)],
    ],
)
def test_small_differences_give_no_warning(paces) -> None:
    assert describe_straggler(paces) == ""


@pytest.mark.parametrize(("slow_step", "warns"), [(0, False), (1, True)])
def test_a_long_first_step_is_no_reason_to_warn(slow_step: int, warns: bool) -> None:
    def body(communicator) -> Pace:
        watch = PaceMeter(communicator)
        for step in range(10):
            is_slow = communicator.rank == 0 and step == slow_step
            facts = {"loading_seconds": 0.1, "local_update_seconds": 0.0, "blocked_seconds": 0.0}
            watch.add({**facts, "compute_seconds": 30.0 if is_slow else 0.1})
        return watch.read()

    assert bool(describe_straggler(SimulatedCluster(2).run(body))) == warns


@pytest.mark.slow_except("allreduce-*")
@pytest.mark.parametrize(("algorithm", "waits"), [("allreduce", "50 %"), ("adpsgd", "0 %")])
def test_a_run_warns_once_and_only_synchronised_ranks_wait(algorithm, waits, tmp_path, caplog) -> None:
    settings = replace(
        SETTINGS,
        algorithm=algorithm,
        training=TrainingSettings(epochs=3.0),
        emulation=EmulationSettings(emulated_step_seconds=1.0, emulated_rank_slowness=(1.0, 1.0, 2.0, 1.0)),
    )
    with caplog.at_level(logging.WARNING, "pushreduce"):
        SimulatedCluster(4).run(lambda communicator: build(settings, communicator, tmp_path).run())
    (warning,) = [each for each in caplog.messages if "ms per step" in each]
    assert "rank 2 on" in warning
    assert "takes 2000.0 ms per step, while the other ranks take 1000.0 ms" in warning
    assert f"and spend {waits}" in warning
