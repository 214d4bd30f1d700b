"""Algorithms with coarse compression, on a model that has several blocks and matrices."""

from __future__ import annotations

import copy

import numpy as np
import pytest
import torch
from choices_of_auto import CHOICES
from torch import nn
from torch.nn.utils import parameters_to_vector

from pushreduce import algorithms
from pushreduce.algorithms.oracles.global_view import SGD
from pushreduce.algorithms.worker.worker import build_algorithm
from pushreduce.communication.simulated.communicator import SimulatedCluster
from pushreduce.optimizer.keywords import settings_of

DILOCO = {"local_steps": 2, "outer": "nesterov", "outer_lr": 0.7, "outer_momentum": 0.9}
CASES = [
    ("allreduce", {"compression": "2bit"}),
    ("allreduce", {"compression": "lowrank:2"}),
    ("lasgd", {"compression": "2bit:hadamard", "gradient_point": 0.7}),
    ("lasgd", {"compression": "lowrank:2"}),
    ("localsgd", {"compression": "1bit", "local_steps": 3}),
    ("localsgd", {"compression": "4bit", "local_steps": 2, "outer": "slowmo"}),
    ("localsgd", {"compression": "topk:0.03", **DILOCO}),
    ("localsgd", {"compression": "lowrank:2", **DILOCO, "staleness": 1, "num_fragments": 2}),
    ("localsgd", {"compression": "lowrank:2", "local_steps": 5, "num_fragments": 5}),
    ("localsgd", {**DILOCO, "outer": "isoloco"}),
    ("localsgd", {"compression": "2bit:hadamard", **DILOCO, "outer": "isoloco", "allreduce_warmup_steps": 2}),
    ("localsgd", {"compression": "4bit", **DILOCO, "outer": "isoloco", "staleness": 2, "num_fragments": 2}),
    ("localsgd", {"compression": "lowrank:2", **DILOCO, "outer": "isoloco"}),
    (
        "localsgd",
        {"compression": "2bit", **DILOCO, "always_compress": True, "staleness": 2, "num_fragments": 2},
    ),
    ("localsgd", {"compression": "bfloat16", **DILOCO, "outer": "slowmo", "always_compress": True}),
    ("localsgd", {"compression": "topk:0.03", **DILOCO, "outer": "sparseloco"}),
    (
        "localsgd",
        {"compression": "topk:0.03", **DILOCO, "outer": "sparseloco", "staleness": 2, "num_fragments": 2},
    ),
    ("localsgd", {**DILOCO, "outer": "whitened", "num_fragments": 2}),
    (
        "localsgd",
        {"compression": "2bit", "local_steps": 4, "outer": "scaled", "staleness": 1, "num_fragments": 2},
    ),
    (
        "localsgd",
        {"compression": "2bit", "local_steps": 5, "outer": "whitened", "staleness": 2, "num_fragments": 5},
    ),
    ("localsgd", {"compression": "4bit", **DILOCO, "low_memory": True, "staleness": 1, "num_fragments": 2}),
    ("pipesgd", {"compression": "2bit", "staleness": 2}),
    ("pipesgd", {"compression": "2bit:hadamard", "look_ahead": 1.0, "damped_rank": 0}),
    ("pipesgd", {"staleness": 2, "look_ahead": 1.5}),
    ("pipesgd", {"compression": "8bit:hadamard"}),
    ("pipesgd", {"compression": "topk:0.03"}),
    ("pipesgd", {"compression": "lowrank:2"}),
]
each_case = pytest.mark.parametrize(("name", "options"), CASES, ids=str)


def new_model():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(30, 20), nn.Linear(20, 12)).double()


def vector(model):
    return parameters_to_vector(model.parameters()).detach().numpy().copy()


def gradient(rank, step, x):
    return x + np.random.default_rng([rank, step]).standard_normal(len(x))


def build(communicator, name, options, **shared):
    model = new_model()
    optimizer = torch.optim.SGD(model.parameters(), 0.05)
    return build_algorithm(name, model, optimizer, communicator, settings_of(name, options), seed=3, **shared)


def train(algorithm, steps):
    rank, parameters = algorithm.communicator.rank, list(algorithm.model.parameters())
    for step in steps:
        parts = torch.from_numpy(gradient(rank, step, vector(algorithm.model))).split(
            [p.numel() for p in parameters]
        )
        algorithm.optimizer.zero_grad()
        sum(parameter.flatten() @ part for parameter, part in zip(parameters, parts, strict=True)).backward()
        algorithm.step(1 + (rank + step) % 3)
    algorithm.finish()


@pytest.mark.slow_except(
    "allreduce-*",
    "lasgd-*lowrank*",
    "localsgd-*1bit*",
    "localsgd-*topk*",
    "localsgd-*isoloco*",
    "localsgd-*whitened*",
    "pipesgd-*look_ahead': 1.5*",
    "pipesgd-*topk*",
)
@each_case
def test_equals_its_oracle(name, options):
    compare_with_oracle(SimulatedCluster(3), name, options)


@pytest.mark.slow_except("n3-*lasgd*", "n3-*whitened*")
@pytest.mark.parametrize(
    "candidate", [each for family in CHOICES.values() for each in family], ids=lambda each: each.options
)
def test_a_candidate_of_auto_equals_its_oracle(ranks, candidate):
    compare_with_oracle(ranks, candidate.algorithm, candidate.settings)


def compare_with_oracle(cluster, name, options):
    """The ranks have different batch sizes and numbers of steps, and training continues after a `finish()`."""

    def body(communicator):
        events = []
        algorithm = build(communicator, name, options, recorder=events.append)
        train(algorithm, range(11))
        train(algorithm, range(11, 20 + 2 * communicator.rank))
        algorithm.close()
        return vector(algorithm.model), events

    finals, traces = zip(*cluster.run(body), strict=True)
    replay = algorithms.load(algorithms.spec(name).oracle)
    expected = replay(vector(new_model()), traces, gradient, SGD(), settings_of(name, options), seed=3)
    np.testing.assert_allclose(finals, expected, rtol=0, atol=1e-10)
    assert np.ptp(finals, axis=0).max() < 1e-14


@pytest.mark.slow_except("allreduce-*'2bit'*", "lasgd-*lowrank*", "localsgd-*2bit:hadamard*")
@each_case
def test_a_resumed_run_is_bitwise_equal(name, options):
    def body(communicator):
        first, resumed = (build(communicator, name, options) for _ in range(2))
        train(first, range(11))
        resumed.model.load_state_dict(first.model.state_dict())
        resumed.load_state_dict(copy.deepcopy(first.state_dict()))
        for algorithm in (first, resumed):
            train(algorithm, range(11, 22))
        assert np.array_equal(vector(first.model), vector(resumed.model))

    SimulatedCluster(2).run(body)


def test_low_memory_refuses_to_drop_a_saved_residual():
    def body(communicator):
        options = {"compression": "4bit", **DILOCO, "always_compress": True}
        first, second = (
            build(communicator, "localsgd", options | {"low_memory": each}) for each in (False, True)
        )
        train(first, range(3))
        with pytest.raises(ValueError, match="residuals that --low-memory would lose"):
            second.load_state_dict(first.state_dict())

    SimulatedCluster(2).run(body)


def test_pipesgd_carries_its_residual_to_other_settings_or_refuses():
    def total(algorithm):
        state = algorithm.state_dict()
        return state["rests"].get(0, torch.zeros(1)).flatten() + sum(
            each["rests"][0] / (each["weight"] or 1) for each in state["slots"]
        )

    def body(communicator):
        previous = build(communicator, "pipesgd", {"compression": "lowrank:2"})
        train(previous, range(4))
        for options in (
            {"compression": "2bit", "staleness": 2},
            {"compression": "topk:0.03"},
            {"compression": "1bit"},
        ):
            algorithm = build(communicator, "pipesgd", options)
            algorithm.load_state_dict(previous.state_dict())
            assert total(previous).any()
            torch.testing.assert_close(total(algorithm), total(previous), rtol=0, atol=1e-14)
            train(previous := algorithm, range(4))
        with pytest.raises(ValueError, match="resume with the run's own --compression,"):
            build(communicator, "pipesgd", {}).load_state_dict(previous.state_dict())

    SimulatedCluster(2).run(body)


def test_pipesgd_skips_a_gradient_that_is_not_finite_without_touching_its_residual():
    def run(communicator, overflows):
        algorithm = build(communicator, "pipesgd", {"compression": "2bit"}, skip_non_finite=True)
        train(algorithm, range(3))
        for parameter in algorithm.model.parameters():
            parameter.grad = torch.full_like(parameter, torch.inf if communicator.rank else 1.0)
        algorithm.step(1) if overflows or communicator.rank == 0 else algorithm.skip_step()
        train(algorithm, range(3, 6))
        return vector(algorithm.model)

    assert all(SimulatedCluster(2).run(lambda each: np.array_equal(run(each, True), run(each, False))))
