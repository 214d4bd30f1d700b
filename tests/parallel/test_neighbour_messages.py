"""Tests a plug-in's own messages and graphs, and the examples that use them against their equations."""

from __future__ import annotations

import copy
import re
import runpy
import sys
from pathlib import Path

import least_squares
import numpy as np
import pytest
import torch
from steps import train
from test_own_graphs import CHAIN, START, on_ranks, worker

from pushreduce import GraphSettings, NeighbourAveraging
from pushreduce.algorithms.dpsgd.algorithm import DPSGD
from pushreduce.algorithms.dpsgd.settings import DPSGDSettings
from pushreduce.communication.simulated.cluster.model import ClusterModel
from pushreduce.communication.simulated.cluster.transport import simulated_cluster
from pushreduce.communication.simulated.communicator import SimulatedCluster

ROOT = Path(__file__).parents[2]
CHOCO, RELAY = (
    runpy.run_path(str(ROOT / f"examples/own_algorithm/{name}.py")) for name in ("choco_sgd", "relay_sum")
)
DTYPES = torch.float64, torch.bfloat16, torch.int32, torch.bool, torch.uint8, torch.complex64


def message(sender, receiver, number):
    """Returns up to three tensors. Some are empty, and some are several times as long as a slot."""
    random = np.random.default_rng([sender, receiver, number])
    shapes = [(), (0,), (3, 5), (7,), (3001,)]
    values = (random.integers(2, size=shapes[random.integers(5)]) for _ in range(random.integers(4)))
    return [torch.tensor(each).to(DTYPES[random.integers(6)]).t() for each in values]


class Talker(NeighbourAveraging):
    """Checks its neighbours' messages on a random directed graph, which has more edges than slots from round 4 on."""

    needs_doubly_stochastic = False
    num_bytes = 0

    def mixing_matrix(self, number):
        size = self.communicator.size
        if number < 4:
            return np.roll(np.eye(size), number, axis=0)
        random = np.random.default_rng(number)
        return random.random((size, size)) * (random.random((size, size)) < 0.8)

    def take_round(self, gradient):
        rank, number = self.communicator.rank, self.round_number
        matrix = self.mixing_matrix(number)
        others = [other for other in range(len(matrix)) if other != rank]
        assert self.in_neighbours == {j: matrix[rank, j] for j in others if matrix[rank, j]}
        assert self.out_neighbours == {j: matrix[j, rank] for j in others if matrix[j, rank]}
        assert self.own_weight == matrix[rank, rank]
        expected = {j: message(j, rank, number) for j in self.in_neighbours}
        messages = {j: tensors for j in self.out_neighbours if (tensors := message(rank, j, number))}
        torch.testing.assert_close(self.exchange_with_neighbours(messages), expected, rtol=0, atol=0)
        self.num_bytes += sum(tensor.nbytes for tensors in messages.values() for tensor in tensors)


def talk(communicator):
    algorithm = worker(Talker, communicator)
    train(algorithm, range(10 + communicator.rank), seconds=1e-4)
    algorithm.finish()
    state = algorithm.state_dict()
    algorithm.close()
    resumed = worker(Talker, communicator)
    resumed.load_state_dict(state)
    train(resumed, range(3))
    resumed.finish()
    resumed.close()
    assert algorithm.stats.bytes_sent == algorithm.num_bytes
    overhead = algorithm.stats.bytes_on_wire - algorithm.num_bytes
    assert 0 <= overhead <= 0.1 * algorithm.num_bytes + 400 * algorithm.stats.messages
    return algorithm.num_bytes + resumed.num_bytes, resumed.round_number + 1, resumed.model_sizes[0]


def test_each_neighbour_gets_its_own_tensors_and_they_are_counted(ranks):
    sent, num_rounds, payloads = zip(*ranks.run(talk), strict=True)
    if ranks.size > 1:
        assert payloads == pytest.approx([np.mean(sent) / num_rounds[0] / START.nbytes] * ranks.size)


@pytest.mark.real
@pytest.mark.parametrize("slot_model_sizes", [1, 4000])
def test_the_same_holds_for_puts_between_hosts(ranks, monkeypatch, slot_model_sizes):
    if "mpi4py.MPI" not in sys.modules:
        pytest.skip("only MPI has one-sided puts")
    from pushreduce.communication.mpi.rma.push_sum_window import PushSumWindow

    monkeypatch.setitem(PushSumWindow.__init__.__kwdefaults__, "in_place", False)
    monkeypatch.setattr(Talker, "mixed_model_sizes", slot_model_sizes)
    ranks.run(talk)


@pytest.mark.parametrize("seed", range(3))
def test_no_order_of_arrivals_loses_a_part(seed):
    SimulatedCluster(5, seed=seed, jitter=10.0).run(talk)


@pytest.mark.parametrize(
    ("messages", "cause"),
    [({7: []}, "out_neighbours"), ({1: torch.ones(2)}, "no list of dense"), ({1: [0.5]}, "no list of dense")],
)
def test_a_wrong_message_is_refused(messages, cause):
    def body(communicator):
        algorithm = worker(RELAY["RelaySum"], communicator)
        if communicator.rank == 0:
            with pytest.raises(ValueError, match=cause):
                algorithm.exchange_with_neighbours(messages)

    on_ranks(body, 2)


@pytest.mark.parametrize(
    ("matrix", "cause"),
    [
        (lambda self, number: np.eye(2), "4 by 4"),
        (lambda self, number: np.tril(np.ones((4, 4))), "does not sum to 1"),
        (lambda self, number: torch.eye(4)[torch.randperm(4)], "seeded"),
        (lambda self, number: np.roll(np.eye(4), self.communicator.rank, 0), "differs between the workers"),
    ],
)
def test_all_ranks_refuse_a_wrong_matrix(matrix, cause):
    kind = type("Wrong", (NeighbourAveraging,), {"mixing_matrix": matrix, "take_round": None})

    def body(communicator):
        with pytest.raises(ValueError, match=cause):
            worker(kind, communicator)

    on_ranks(body)


def test_the_manuals_changing_graph_reaches_the_mean():
    block = re.search(
        r"tested: mixing_matrix -->\n```python\n(.*?)```", (ROOT / "docs/extending.md").read_text(), re.S
    )
    exec(block[1], names := {"numpy": np})

    class Pairs(NeighbourAveraging):
        mixing_matrix = names["mixing_matrix"]
        take_round = None

    def body(communicator):
        algorithm, value = worker(Pairs, communicator), torch.tensor(float(communicator.rank))
        for _ in range(40):
            algorithm.average_with_neighbours(value)
        return value.item()

    assert on_ranks(body, 5) == pytest.approx([2] * 5, abs=1e-3)


def weights_after_resuming(kind, settings):
    def body(communicator):
        algorithm = worker(kind, communicator, settings)
        train(algorithm, range(5), seconds=1e-4)
        algorithm.finish()
        weights, state = copy.deepcopy((algorithm.model.state_dict(), algorithm.state_dict()))
        algorithm.close()
        algorithm = worker(kind, communicator, settings)
        algorithm.model.load_state_dict(weights)
        algorithm.load_state_dict(state)
        train(algorithm, range(5, 12), seconds=1e-4)
        algorithm.finish()
        return least_squares.vector(algorithm.model)

    return on_ranks(body)


def after_local_steps(x, step):
    return x - 0.05 * np.array([least_squares.gradient(rank, step, x[rank]) for rank in range(4)])


def test_choco_sgd_equals_its_equations():
    x = np.tile(START, (4, 1))
    public = np.zeros_like(x)
    for step in range(12):
        x = after_local_steps(x, step)
        for own, known in zip(x, public, strict=True):
            largest = np.argsort(np.abs(own - known))[-2:]
            known[largest] = own[largest]
        x += 0.3 * (CHAIN @ public - public)
    settings = CHOCO["ChocoSettings"](graph="chain", kept_fraction=2 / len(START), consensus_rate=0.3)
    np.testing.assert_allclose(weights_after_resuming(CHOCO["ChocoSGD"], settings), x, atol=1e-13)


def test_choco_sgd_is_charged_for_its_values_and_indices():
    def costs(kind, settings):
        def body(communicator):
            model = torch.nn.Linear(500, 400)
            algorithm = kind(model, torch.optim.SGD(model.parameters()), communicator, settings)
            began_at = communicator.clock.now()
            for _ in range(3):
                model(torch.ones(500)).sum().backward()
                algorithm.step(1)
            algorithm.finish()
            return (
                algorithm.stats.bytes_on_wire,
                communicator.clock.now() - began_at,
            )  # The time is simulated.

        cluster = ClusterModel(num_hosts=4, step_seconds=0.01, link_bits_per_second=1e6, latency_seconds=1e-5)
        return np.array(simulated_cluster(cluster).run(body)[0])

    shares = costs(CHOCO["ChocoSGD"], CHOCO["ChocoSettings"]()) / costs(DPSGD, DPSGDSettings(mixing="after"))
    assert shares == pytest.approx([0.02, 0.02], rel=0.15)


def test_relay_sum_takes_the_mean_of_weights_that_are_as_old_as_they_are_far():
    x, history = np.tile(START, (4, 1)), []
    for step in range(12):
        history.append(after_local_steps(x, step))
        for i in range(4):
            ages = {j: max(abs(i - j) - 1, 0) for j in range(4)}
            x[i] = np.mean([history[step - age][j] for j, age in ages.items() if age <= step], axis=0)
    np.testing.assert_allclose(
        weights_after_resuming(RELAY["RelaySum"], RELAY["RelaySettings"]()), x, atol=1e-13
    )


@pytest.mark.parametrize(
    ("kind", "graph", "cause"),
    [
        (RELAY["RelaySum"], "undirected-ring", "undirected tree"),
        (CHOCO["ChocoSGD"], "exponential", "fixed graph"),
    ],
)
def test_an_example_refuses_a_graph_on_which_it_would_be_wrong(kind, graph, cause):
    def body(communicator):
        with pytest.raises(ValueError, match=cause):
            worker(kind, communicator, GraphSettings(graph=graph))

    on_ranks(body)


def test_only_relay_sum_reaches_the_optimum_of_heterogeneous_quadratics_on_a_chain():
    """Worker i has the loss (i + 1) (x - i)^2 / 2, so the mean loss is least at x = 2."""

    def distance(kind, settings):
        def body(communicator):
            algorithm = worker(kind, communicator, settings, lr=0.1)
            (x,) = algorithm.parameters.parameters
            for _ in range(80):
                x.grad = (communicator.rank + 1) * (x.detach() - communicator.rank)
                algorithm.step(1)
            algorithm.finish()
            return float((x.detach() - 2).abs().max())

        return max(on_ranks(body))

    assert distance(RELAY["RelaySum"], RELAY["RelaySettings"]()) < 1e-4
    assert distance(DPSGD, DPSGDSettings(graph="chain")) > 0.1
