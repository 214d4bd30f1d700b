"""Compares SGP with the weights that its authors' code gave.

sgp_authors_weights.json holds each of four ranks' weights in the 40th forward pass of the job below, computed by
facebookresearch/stochastic_gradient_push at e682064 on gloo.
"""

from __future__ import annotations

import json
from pathlib import Path

import pytest
import torch
from torch import nn

from pushreduce.algorithms.sgp.algorithm import SGP
from pushreduce.algorithms.sgp.settings import SGPSettings
from pushreduce.communication.simulated.communicator import SimulatedCluster

THEIRS = json.loads(Path(__file__).with_name("sgp_authors_weights.json").read_text())
DECAY = {"momentum": 0.9, "nesterov": True, "weight_decay": 1e-4}
OVERLAP = SGPSettings(tau=1, send_ahead=True)
CASES = {
    "sync decay": (SGPSettings(), DECAY),
    "two-peers decay": (SGPSettings(graph="n-peer-exponential", num_peers=2), DECAY),
    "alternating decay": (SGPSettings(graph="alternating-exponential"), DECAY),
    "overlap plain": (OVERLAP, {}),
    # Their optimizer decays the numerator x, which is half of the model while a message is in flight.
    "overlap decay": (OVERLAP, DECAY | {"weight_decay": 5e-5}),
}


def check_weights(cluster, case):
    settings, options = CASES[case]

    def body(communicator):
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 1))
        optimizer = torch.optim.SGD(model.parameters(), 0.05, **options)
        algorithm = SGP(model, optimizer, communicator, settings)
        generator = torch.Generator().manual_seed(communicator.rank + 1)
        for _ in range(39):
            inputs = torch.randn(8, 6, generator=generator)
            targets = inputs[:, :3].sum(1, keepdim=True).sin()
            optimizer.zero_grad()
            nn.functional.mse_loss(model(inputs), targets).backward()
            algorithm.step(len(inputs))
        weights = nn.utils.parameters_to_vector(model.parameters()).tolist()
        algorithm.finish()
        algorithm.close()
        return weights

    torch.testing.assert_close(torch.tensor(cluster.run(body)), torch.tensor(THEIRS[case]), rtol=0, atol=3e-6)


@pytest.mark.slow_except("overlap decay")
@pytest.mark.parametrize("case", THEIRS)
def test_simulated_ranks_reach_the_authors_weights(case):
    check_weights(SimulatedCluster(4, jitter=10.0), case)


@pytest.mark.slow
@pytest.mark.parametrize("case", THEIRS)
def test_real_ranks_reach_the_authors_weights(ranks, case):
    if not ranks.real or ranks.size != 4:
        pytest.skip("needs four real ranks")
    check_weights(ranks, case)
