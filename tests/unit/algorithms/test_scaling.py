"""The scaled outer step, against one process with all batches and against its oracle."""

import numpy as np
import pytest
import torch
from slow_cases import slow
from torch import nn
from torch.nn.utils import parameters_to_vector

from pushreduce.algorithms.localsgd.oracle import replay
from pushreduce.algorithms.oracles.global_view import Adam
from pushreduce.algorithms.streaming.scaling import StepRules
from pushreduce.algorithms.worker.worker import build_algorithm
from pushreduce.communication.simulated.communicator import SimulatedCluster
from pushreduce.optimizer.keywords import settings_of

SCALED = {"outer": "scaled", "local_steps": 4, "num_fragments": 2, "staleness": 1}
FIRST = np.random.default_rng(0).standard_normal(1040)


def noise(rank, step):
    return np.random.default_rng([1, rank, step]).standard_normal(len(FIRST))


def train(num_workers, gradient, new_optimizer, num_steps=lambda rank: 40, **options):
    """Returns each worker's last weights and events."""

    def body(ranks):
        model = nn.Linear(64, 16).double()
        nn.utils.vector_to_parameters(torch.tensor(FIRST), model.parameters())
        events = []
        settings = settings_of("localsgd", SCALED | options)
        optimizer = new_optimizer(model.parameters())
        algorithm = build_algorithm("localsgd", model, optimizer, ranks, settings, recorder=events.append)
        for step in range(num_steps(ranks.rank)):
            optimizer.zero_grad()
            weights = parameters_to_vector(model.parameters())
            weights.backward(torch.tensor(gradient(ranks.rank, step, weights.detach().numpy())))
            algorithm.step(1)
        algorithm.finish()
        return parameters_to_vector(model.parameters()).detach().numpy(), events

    return tuple(zip(*SimulatedCluster(num_workers).run(body), strict=True))


def changes(signal, new_optimizer):
    """Returns those of four workers, and of one process with their mean gradients."""
    weights = torch.tensor(FIRST, requires_grad=True)
    optimizer = new_optimizer([weights])
    for step in range(40):
        weights.grad = torch.tensor(signal + np.mean([noise(rank, step) for rank in range(4)], axis=0))
        optimizer.step()
    finals, _ = train(4, lambda rank, step, _: signal + noise(rank, step), new_optimizer)
    return finals[0] - FIRST, weights.detach().numpy() - FIRST


@pytest.mark.slow
@pytest.mark.parametrize("signal", [0.0, slow(0.3), slow(1.0), 30.0])
def test_adam_moves_as_far_as_with_the_mean_gradient(signal):
    together, alone = changes(signal, torch.optim.Adam)
    assert np.linalg.norm(together) == pytest.approx(np.linalg.norm(alone), rel=0.15)


@pytest.mark.slow
def test_sgd_gets_the_plain_mean():
    np.testing.assert_allclose(*changes(0.1, lambda each: torch.optim.SGD(each, momentum=0.9)), atol=1e-12)


@pytest.mark.slow
def test_weight_decay_is_not_scaled():
    together, alone = changes(0.0, lambda each: torch.optim.AdamW(each, weight_decay=0.1))
    assert together @ FIRST == pytest.approx(alone @ FIRST, rel=0.05)


@pytest.mark.parametrize(
    "options", [{}, {"compression": "2bit:hadamard"}, slow({"compression": "4bit", "pace": "own"})], ids=str
)
def test_adam_equals_the_oracle(options):
    def gradient(rank, step, x):
        return 0.3 * x + noise(rank, step)

    finals, traces = train(
        3,
        gradient,
        lambda each: torch.optim.AdamW(each, 0.01, weight_decay=0.1),
        lambda rank: 9 + 3 * rank,
        **options,
    )
    settings = settings_of("localsgd", SCALED | options)
    expected = replay(FIRST, traces, gradient, Adam(weight_decay=0.1, decoupled=True), settings, seed=0)
    np.testing.assert_allclose(finals, expected, rtol=0, atol=1e-9)


@pytest.mark.parametrize(("num_outputs", "scaled"), [(50, [True, False]), (8, [False, True])])
def test_the_matrix_that_scores_the_tokens_is_not_scaled(num_outputs, scaled):
    model = nn.Sequential(nn.Embedding(50, 8), nn.Linear(8, num_outputs, bias=False))
    rules = StepRules(model, torch.optim.Adam(model.parameters())).of(list(model.parameters()))
    assert [each.noise_factor > 0 for each in rules] == scaled
