"""A run that resumes on other ranks keeps its optimizer state, and does not return to the start of its data."""

from __future__ import annotations

from dataclasses import replace

import pytest
import torch
from small_loop import build, train
from test_shared_data import ONCE, settings_of, used  # noqa: F401

from pushreduce.communication.simulated.communicator import SimulatedCluster


@pytest.mark.slow_except("lasgd")
@pytest.mark.parametrize("algorithm", ["lasgd", "allreduce", "sgp", "localsgd"])
def test_all_ranks_take_an_earlier_ranks_optimizer_state(algorithm, tmp_path):
    settings = settings_of(f"--algorithm {algorithm} --optimizer adamw --epochs 1", tmp_path)
    (_, first), _ = train(SimulatedCluster(2), settings, stop_after=5)

    def resumed_state(communicator):
        loop = build(replace(settings, resume=True), communicator, tmp_path)
        loop._restore_run_state()
        return loop.optimizer.state_dict()["state"]

    for state in SimulatedCluster(3).run(resumed_state):
        torch.testing.assert_close(state, first.optimizer.state_dict()["state"], rtol=0, atol=0)


@pytest.mark.parametrize(
    "options", [("", "--global-batch-size 4"), ("--global-batch-size 4", "")], ids=["to", "from"]
)
def test_one_rank_keeps_its_place_when_the_global_batch_changes(options, used, tmp_path):  # noqa: F811
    before, after = (settings_of(f"--algorithm allreduce --epochs 1 {each}", tmp_path) for each in options)
    train(SimulatedCluster(1), before, stop_after=30)
    train(SimulatedCluster(1), replace(after, resume=True))
    assert used == ONCE


def test_a_return_to_the_earlier_ranks_does_not_repeat_their_first_samples(used, tmp_path):  # noqa: F811
    settings = settings_of("--algorithm allreduce --epochs 1", tmp_path)
    train(SimulatedCluster(2), settings, stop_after=10)
    train(SimulatedCluster(1), replace(settings, resume=True), stop_after=20)
    # The single rank has used unequal parts of the two shards, so one of them runs out shortly before the epoch's end.
    train(SimulatedCluster(2), replace(settings, resume=True), stop_after=50)
    assert len(used) == used.total() >= 4 * (2 * 10 + 10 + 2 * 30)


def test_other_ranks_do_not_take_unequal_shards_for_equal_ones(tmp_path, caplog):
    options = "--algorithm allreduce --epochs 1 --shard-proportions"
    train(SimulatedCluster(2), settings_of(f"{options} 1 3", tmp_path), stop_after=5)
    train(SimulatedCluster(3), replace(settings_of(f"{options} 1 1 2", tmp_path), resume=True), stop_after=7)
    assert "the rest of this epoch is drawn anew" in caplog.text
