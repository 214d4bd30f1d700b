"""Replays a traced run of every algorithm on a simulated cluster with the independent oracle.

Runs with one real process per rank are tested in `tests/end_to_end/test_replay_command.py`.
"""

from __future__ import annotations

from pathlib import Path

import pytest
from small_loop import build

from pushreduce import algorithms
from pushreduce.cli import replay
from pushreduce.communication.simulated.communicator import SimulatedCluster
from pushreduce.research.training.settings.command_line import parse

COMMON = (
    "--trace --dtype float64 --epochs 1 --shard-proportions 1 2 --dataset synthetic --image-size 8 "
    "--num-synthetic-samples 400 --batch-size-per-rank 8 --model mlp"
)
OPTIONS = {  # These options enable features that the defaults would leave untested.
    "dpsgd": "--mixing after --correction d2",
    "localsgd": "--local-steps 4 --staleness 4 --num-fragments 3 --outer nesterov --allreduce-warmup-steps 3",
    "pipesgd": "--staleness 2 --compression-rank 4",
}
NAMES = [  # tests/parallel compares every algorithm with its oracle, so a few suffice for the command.
    pytest.param(name, marks=() if name in (algorithms.DEFAULT, "localsgd") else pytest.mark.slow)
    for name, spec in algorithms.specs().items()
    if spec.oracle
]


@pytest.mark.parametrize("name", NAMES)
def test_the_oracle_reaches_the_parameters_of_the_run(
    name: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    settings = parse(["--algorithm", name, *COMMON.split(), *OPTIONS.get(name, "").split()])

    def body(communicator) -> bool:
        def take_time() -> None:  # The loop calls this after every step.
            communicator.clock.sleep(0.01 * (1 + communicator.rank))

        return build(settings, communicator, tmp_path, stop_signal=take_time).run()

    assert all(SimulatedCluster(2, jitter=3.0).run(body))
    assert replay.main([str(tmp_path / "run")]) == 0, capsys.readouterr().out
    if name == algorithms.DEFAULT:  # An editor on Windows has saved the text files again.
        for file in ("settings.yaml", "trace.rank0.jsonl", "trace.rank1.jsonl"):
            path = tmp_path / "run" / file
            path.write_text(path.read_text() + "\n", encoding="utf-16", newline="\r\n")
        assert replay.main([str(tmp_path / "run")]) == 0, capsys.readouterr()
