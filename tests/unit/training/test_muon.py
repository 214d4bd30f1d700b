"""`--optimizer muon` is torch's Muon for hidden matrices and AdamW for the rest, under every algorithm."""

from __future__ import annotations

import copy
from dataclasses import replace

import pytest
import torch
from slow_cases import slow_except
from small_loop import SETTINGS, train
from torch import nn

from pushreduce import algorithms
from pushreduce.communication.simulated.communicator import SimulatedCluster
from pushreduce.research.training.reporting.metrics import read_records
from pushreduce.research.training.schedule import build_optimizer
from pushreduce.research.training.settings.command_line import parse
from pushreduce.research.training.settings.optimizer import OptimizerSettings

MUON = OptimizerSettings(optimizer="muon", base_lr=0.01, reference_batch_size=16, schedule="constant")


def test_it_equals_the_two_optimizers_of_torch():
    torch.manual_seed(0)
    ours = nn.Sequential(nn.Embedding(9, 4), nn.Linear(4, 6), nn.Linear(6, 9))
    theirs = copy.deepcopy(ours)
    settings = replace(MUON, weight_decay=0.1, decay_norms_and_biases=False, muon_momentum=0.8)
    embedding, hidden, output = theirs
    groups = [
        {"params": [embedding.weight, output.weight]},
        {"params": [hidden.bias, output.bias], "weight_decay": 0},
    ]
    optimizers = [
        build_optimizer(settings, ours),
        torch.optim.Muon([hidden.weight], 0.01, 0.1, momentum=0.8, adjust_lr_fn="match_rms_adamw"),
        torch.optim.AdamW(groups, 0.01, weight_decay=0.1),
    ]
    for _ in range(3):
        for model in (ours, theirs):
            model.zero_grad()
            model(torch.arange(9)).square().sum().backward()
        for optimizer in optimizers:
            optimizer.step()
    torch.testing.assert_close(ours.state_dict(), theirs.state_dict(), rtol=0, atol=0)


def test_what_cannot_work_is_refused():
    with pytest.raises(ValueError, match="this model has none"):
        build_optimizer(MUON, nn.Sequential(nn.Conv2d(1, 2, 3), nn.Linear(2, 2)))
    with pytest.raises(ValueError, match="cannot replay"):
        parse(["--optimizer", "muon", "--trace"])


@pytest.mark.slow_except("lasgd")
@pytest.mark.parametrize("algorithm", slow_except(algorithms.specs(), "allreduce", "lasgd"))
def test_every_algorithm_lowers_the_loss_and_resumes(algorithm, tmp_path):
    settings = replace(SETTINGS, algorithm=algorithm, optimizer=MUON, run_dir=str(tmp_path))
    train(SimulatedCluster(2), settings)
    longer = replace(settings, resume=True, training=replace(settings.training, epochs=2.0))
    (has_ended, loop), _ = train(SimulatedCluster(2), longer)
    assert has_ended
    steps = {int(state["step"]) for state in loop.optimizer.state.values() if "step" in state}
    assert steps == {loop.num_steps}
    losses = [each["loss"] for each in read_records(loop.run_directory.metrics(0)) if "loss" in each]
    assert sum(losses[-10:]) < 0.8 * sum(losses[:10])
