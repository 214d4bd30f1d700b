"""States of `DistributedOptimizer` that earlier releases have stored are loaded whole, and training continues."""

from __future__ import annotations

import copy
import io
import lzma
import warnings
from typing import Any

import pytest
import torch
from optimizer_program import NUM_RANKS, build, train
from slow_cases import slow_except
from stored import RELEASE_NAMES, RELEASES, oldest_of_each

from pushreduce.algorithms.base.algorithm import migrate_algorithm_state
from pushreduce.communication.simulated.communicator import SimulatedCluster

KEYWORDS = {
    "sent_rank": "compression_rank",
    "matrix_rank": "compression_rank",
    "gradient_rest": "residual",
    "wire_dtype": "compression",
}
"""Today's names of the keywords with which some states were recorded."""
STATES = {
    (release, name): stored
    | {"options": {KEYWORDS.get(key, key): value for key, value in stored["options"].items()}}
    for release in RELEASE_NAMES
    for path in (RELEASES / release).glob("optimizer_states.pt.xz")
    for name, stored in torch.load(io.BytesIO(lzma.decompress(path.read_bytes()))).items()
}
every_state = pytest.mark.parametrize(
    "stored",
    slow_except(
        [pytest.param(stored, id="-".join(case)) for case, stored in STATES.items()],
        *oldest_of_each(STATES),
        # These keep another state than in the release before.
        "6c0e95e-auto",
        "6c0e95e-lasgd-4bit",
    ),
)


def assert_contains(actual: Any, expected: Any) -> None:
    """A later release may add keys, but it must keep every stored value."""
    if isinstance(expected, dict):
        for key, value in expected.items():
            is_empty = isinstance(value, dict) and not value
            assert_contains(actual.get(key) if is_empty else actual[key], value)
    elif isinstance(expected, list | tuple):
        for pair in zip(actual, expected, strict=True):
            assert_contains(*pair)
    elif isinstance(expected, torch.Tensor):
        torch.testing.assert_close(actual, expected)
    else:
        assert actual == expected


def load(communicator: Any, options: dict[str, Any], states: tuple[Any, Any]) -> tuple[torch.nn.Module, Any]:
    model, optimizer = build(communicator, options)
    model.load_state_dict(states[0])
    optimizer.load_state_dict(copy.deepcopy(states[1]))
    return model, optimizer


def assert_training_continues(model: torch.nn.Module, optimizer: Any, rank: int, samples: int) -> None:
    train(model, optimizer, rank)
    assert optimizer.algorithm.progress.samples == samples + NUM_RANKS * 6 * 4
    assert all(parameter.isfinite().all() for parameter in model.parameters())


def test_every_algorithm_of_the_second_release_is_stored() -> None:
    assert len({stored["options"]["algorithm"] for stored in STATES.values()}) >= 11


@every_state
def test_each_rank_loads_its_own_state(stored: dict[str, Any]) -> None:
    def run_rank(communicator: Any) -> None:
        _, state = states = stored["own"][communicator.rank]
        model, optimizer = load(communicator, stored["options"], states)
        saved_again = optimizer.state_dict()
        assert_contains(saved_again["state"], state["state"])
        assert_contains(saved_again["pushreduce"]["own"], migrate_algorithm_state(state["pushreduce"]["own"]))
        assert_training_continues(model, optimizer, communicator.rank, state["pushreduce"]["samples"])

    SimulatedCluster(NUM_RANKS).run(run_rank)


@pytest.mark.slow_except("6c0e95e-auto", "6c0e95e-lasgd-4bit")
@every_state
def test_all_ranks_load_the_consensus_state(stored: dict[str, Any]) -> None:
    weights, state = stored["consensus"]

    def run_rank(communicator: Any) -> None:
        model, optimizer = load(communicator, stored["options"], stored["consensus"])
        assert_contains(model.state_dict(), weights)
        assert_contains(optimizer.wrapped.state_dict()["state"], state["state"])
        assert_training_continues(model, optimizer, communicator.rank, state["pushreduce"]["samples"])

    SimulatedCluster(NUM_RANKS).run(run_rank)


@pytest.mark.parametrize("kind", ["own", "consensus"])
@pytest.mark.parametrize(("settings", "num_warnings"), [({}, NUM_RANKS), ({"damped_rank": 4}, 0)])
def test_a_state_of_pipe_sgd_does_not_lose_its_damping_silently(
    kind, settings, num_warnings, recwarn
) -> None:
    stored = next(each for each in STATES.values() if each["options"]["algorithm"] == "pipesgd")

    def run_rank(communicator: Any) -> None:
        states = stored["own"][communicator.rank] if kind == "own" else stored["consensus"]
        train(*load(communicator, stored["options"] | settings, states), communicator.rank)

    warnings.simplefilter("always")
    SimulatedCluster(NUM_RANKS).run(run_rank)
    assert sum("pass damped_rank=4 to keep it" in str(each.message) for each in recwarn) == num_warnings
