"""Averages in bfloat16 and float16 send fewer bytes, and error feedback preserves the rounding error.

The shared tests cover everything else through `variants.EXTRA_SETTINGS`.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn

from pushreduce.algorithms.allreduce.settings import AllReduceSettings
from pushreduce.algorithms.lasgd.settings import LASGDSettings
from pushreduce.algorithms.localsgd.settings import LocalSGDSettings
from pushreduce.algorithms.worker.worker import build_algorithm
from pushreduce.communication.interface.communicator import Communicator

RATE, NUM_WEIGHTS, NUM_STEPS = 0.5, 100, 24
SETTINGS = {
    "allreduce": AllReduceSettings(),
    "lasgd": LASGDSettings(tau_max=2),
    "localsgd": LocalSGDSettings(local_steps=3, delay_steps=2, num_fragments=2),
}


def run(communicator: Communicator, name: str, compression: str) -> dict[str, Any]:
    """Takes steps along random gradients, at a random pace."""
    random = np.random.default_rng(communicator.rank)
    model = nn.Linear(NUM_WEIGHTS, 1, bias=False, dtype=torch.float64)
    nn.init.normal_(model.weight, generator=torch.Generator().manual_seed(0))
    expected = model.weight.detach().numpy().copy()
    chosen = replace(SETTINGS[name], compression=compression)
    algorithm = build_algorithm(name, model, torch.optim.SGD(model.parameters(), RATE), communicator, chosen)
    for _ in range(NUM_STEPS):
        gradient = random.standard_normal((1, NUM_WEIGHTS))
        expected -= RATE * gradient
        algorithm.optimizer.zero_grad()
        (model.weight * torch.from_numpy(gradient)).sum().backward()
        communicator.clock.sleep(random.exponential(1e-4))
        algorithm.step(1)
    bytes_per_message = algorithm.stats.bytes_sent / algorithm.stats.messages
    algorithm.finish()
    kept = sum(rest.numpy() for rest in algorithm.state_dict().get("rests", {}).values())
    algorithm.close()
    own = model.weight.detach().numpy()
    return {"expected": expected, "own": own, "kept": kept, "bytes_per_message": bytes_per_message}


@pytest.mark.slow_except("*-lasgd-bfloat16", "*-localsgd-float16")
@pytest.mark.parametrize("compression", ["bfloat16", "float16"])
@pytest.mark.parametrize("name", SETTINGS)
def test_less_is_sent_and_nothing_is_lost(ranks, name, compression):
    if ranks.size == 1:
        pytest.skip("one rank rounds nothing")
    results = ranks.run(lambda communicator: run(communicator, name, compression))
    num_fragments = getattr(SETTINGS[name], "num_fragments", 1)
    for result in results:
        np.testing.assert_allclose(result["own"], results[0]["own"], atol=1e-14)
        # The parameters are float64, so a quarter is sent, apart from the first message and the control counters.
        assert result["bytes_per_message"] < 0.5 * 8 * NUM_WEIGHTS / num_fragments
    moved = np.mean([result["own"] - RATE * result["kept"] for result in results], axis=0)
    expected = np.mean([result["expected"] for result in results], axis=0)
    np.testing.assert_allclose(moved, expected, atol=1e-13)


def test_a_change_that_overflows_float16_fails_and_names_the_remedy(ranks):
    if ranks.size == 1:
        pytest.skip("one rank sends nothing")

    def body(communicator):
        model = nn.Linear(NUM_WEIGHTS, 1, bias=False)
        optimizer = torch.optim.SGD(model.parameters(), 1.0)
        settings = LASGDSettings(compression="float16")
        algorithm = build_algorithm("lasgd", model, optimizer, communicator, settings)

        def take_steps():
            for _ in range(4):
                model.weight.grad = torch.full_like(model.weight, 1e5)
                algorithm.step(1)

        with pytest.raises(FloatingPointError, match="choose bfloat16"):
            take_steps()
        algorithm.close()

    ranks.run(body)
