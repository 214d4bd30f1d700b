"""The trace of a training run, replayed by the independent oracle: for every algorithm on a simulated cluster.

Real ranks, a process each, are in `tests/end_to_end/test_replay.py`.
"""

from __future__ import annotations

from pathlib import Path

import pytest
from small_loop import build

from pushreduce import algorithms
from pushreduce.cli import replay
from pushreduce.communication.simulated.communicator import SimulatedCluster
from pushreduce.training.settings.command_line import parse

COMMON = (
    "--trace --dtype float64 --epochs 1 --shard-proportions 1 2 --dataset synthetic --image-size 8 "
    "--num-synthetic-samples 400 --batch-size-per-rank 8 --model mlp"
)
OPTIONS = {  # of algorithms whose defaults leave out much
    "dpsgd": "--mixing after --correction d2",
    "localsgd": "--local-steps 4 --delay-steps 4 --num-fragments 3 --outer nesterov --averaged-steps 3",
    "pipesgd": "--pipeline-steps 2 --sent-rank 4",
}


@pytest.mark.parametrize("name", [spec.name for spec in algorithms.specs().values() if spec.oracle])
def test_the_oracle_reaches_the_parameters_of_the_run(
    name: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    settings = parse(["--algorithm", name, *COMMON.split(), *OPTIONS.get(name, "").split()])

    def body(communicator) -> bool:
        def take_time() -> None:  # asked after every step
            communicator.clock.sleep(0.01 * (1 + communicator.rank))

        return build(settings, communicator, tmp_path, stop_signal=take_time).run()

    assert all(SimulatedCluster(2, jitter=3.0).run(body))
    assert replay.main([str(tmp_path / "run")]) == 0, capsys.readouterr().out
