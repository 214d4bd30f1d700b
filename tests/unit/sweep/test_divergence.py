"""Tests that a diverged run says so to the commands that read it."""

import pytest

from pushreduce.communication.simulated.cluster.model import ClusterModel
from pushreduce.communication.simulated.communicator import Aborted
from pushreduce.research.simulation.simulated_run import train_simulated
from pushreduce.research.training.reporting.summary import read_summary
from pushreduce.research.training.settings.command_line import parse


def test_a_diverged_run_is_not_advised_to_resume(tmp_path):
    settings = parse(["--model", "mlp", "--learning-rate", "1e6", "--run-dir", str(tmp_path / "run")])
    with pytest.raises(Aborted):
        train_simulated(settings, ClusterModel(2, 1e9, latency_seconds=1e-3, step_seconds=0.1))
    with pytest.raises(ValueError, match="has diverged") as caught:
        read_summary(tmp_path / "run")
    assert "--resume" not in str(caught.value)
