"""Tests SGP, D-PSGD and plug-ins on irregular graphs, and the call that averages with the neighbours."""

from __future__ import annotations

import copy
import runpy
from pathlib import Path

import least_squares
import numpy as np
import pytest
import torch
from steps import build, train

from pushreduce import GraphSettings, NeighbourAveraging, algorithms
from pushreduce.algorithms.dpsgd.algorithm import DPSGD
from pushreduce.algorithms.dpsgd.settings import DPSGDSettings
from pushreduce.algorithms.families.gossip import Gossip
from pushreduce.algorithms.oracles.global_view import SGD
from pushreduce.communication.interface.topology import FixedGraph
from pushreduce.communication.simulated.communicator import SimulatedCluster

EXAMPLE = Path(__file__).parents[2] / "examples" / "own_algorithm" / "gradient_tracking.py"
GradientTracking = runpy.run_path(str(EXAMPLE))["GradientTracking"]
FILES = {
    "irregular": "0 1\n1 2\n1 3\n2 3\n",
    "weighted": "0 1 0.1\n1 2 0.5\n1 3 0.2\n2 3 0.3\n",
    "directed": "# directed\n0 1\n0 2\n1 2\n2 3\n3 0\n3 2\n",
    "directed-weighted": "# directed\n0 1 0.2\n0 2 0.4\n1 2 0.5\n2 3 0.3\n3 0 0.1\n3 2 0.6\n",
    "balanced": "# directed\n0 1 0.2\n0 2 0.1\n1 2 0.2\n2 3 0.3\n3 0 0.3\n",
}
CHAIN = np.array([[2, 1, 0, 0], [1, 1, 1, 0], [0, 1, 1, 1], [0, 0, 1, 2]]) / 3
START = least_squares.vector(least_squares.model())


@pytest.fixture(autouse=True)
def files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name, text in FILES.items():
        Path(name).write_text(text)


def on_ranks(body, size=4):
    return SimulatedCluster(size, seed=1, jitter=3.0).run(body)


def worker(kind, communicator, settings=None, lr=0.05, **shared):
    model = least_squares.model()
    return kind(model, torch.optim.SGD(model.parameters(), lr=lr), communicator, settings, **shared)


def difference_from_oracle(name, **values):
    spec = algorithms.spec(name)
    settings = spec.settings(**values)

    def body(communicator):
        events = []
        algorithm = build(communicator, (spec, settings), {"lr": 0.02}, recorder=events.append)
        train(algorithm, range(6 + communicator.rank), seconds=1e-4)
        algorithm.finish()
        return events, least_squares.vector(algorithm.model)

    events, ends = zip(*on_ranks(body), strict=True)
    rule = SGD(0.0, False, np.zeros_like(START), None)
    expected = algorithms.load(spec.oracle)(START, events, least_squares.gradient, rule, settings, seed=0)
    return np.abs(np.array(ends) - expected).max()


@pytest.mark.slow_except("synchronous-irregular", "overlapped-directed-weighted")
@pytest.mark.parametrize("graph", [*FILES, "star"])
@pytest.mark.parametrize(
    "values",
    [{}, {"tau": 1}, {"tau": 1, "send_ahead": True}, {"tau": 2, "slot_patience_seconds": 0.0}],
    ids=["synchronous", "overlapped", "ahead", "impatient"],
)
def test_sgp_equals_its_oracle(graph, values):
    assert difference_from_oracle("sgp", graph=graph, **values) < 1e-12


@pytest.mark.slow_except("*'irregular'*", "*'weighted', 'mixing'*")
@pytest.mark.parametrize(
    "values",
    [
        *(
            {"graph": graph}
            for graph in ("irregular", "weighted", "balanced", "star", "exponential", "random")
        ),
        {"graph": "balanced", "mixing": "after"},
        {"graph": "weighted", "mixing": "after", "correction": "d2"},
    ],
    ids=str,
)
def test_dpsgd_equals_its_oracle(values):
    assert difference_from_oracle("dpsgd", **values) < 1e-12


def test_the_oracles_notice_wrong_weights(monkeypatch):
    monkeypatch.setattr(FixedGraph, "_default_share", lambda *_: 0.25)
    assert difference_from_oracle("dpsgd", graph="irregular") > 1e-4
    with pytest.raises(ValueError, match="the share with 2 receivers is 1/3"):
        difference_from_oracle("sgp", graph="irregular")


@pytest.mark.parametrize(("kind", "settings"), [(DPSGD, DPSGDSettings), (GradientTracking, GraphSettings)])
@pytest.mark.parametrize(
    ("graphs", "message"),
    [
        (["irregular"], "4 nodes, but the number of workers is 1"),
        (["irregular"] * 3, "4 nodes, but the number of workers is 3"),
        (["directed"] * 4, "needs doubly stochastic weights"),
        (["irregular"] * 3 + ["weighted"], "differs between the hosts"),
        (["irregular"] * 3 + ["absent"], "no readable file"),
    ],
)
def test_all_ranks_refuse_a_graph_that_does_not_fit(kind, settings, graphs, message):
    def body(communicator):
        with pytest.raises(ValueError, match=message):
            worker(kind, communicator, settings(graph=graphs[communicator.rank]))

    on_ranks(body, len(graphs))


def test_a_worker_knows_the_payload_and_memory_of_its_graph():
    sizes = on_ranks(
        lambda communicator: worker(DPSGD, communicator, DPSGDSettings(graph="star")).model_sizes
    )
    assert sizes == [(1.5, 9.0)] * 4  # x, and two rounds of three slots and a buffer


@pytest.mark.slow
def test_only_gradient_tracking_reaches_the_optimum_of_a_quadratic():
    """Worker i has the loss (i + 1) (x - i)^2 / 2, so the mean loss is least at x = 2."""

    def distance(kind, settings):
        def body(communicator):
            algorithm = worker(kind, communicator, settings)
            (x,) = algorithm.parameters.parameters
            for _ in range(120):
                x.grad = (communicator.rank + 1) * (x.detach() - communicator.rank)
                algorithm.step(1)
            algorithm.finish()
            return float((x.detach() - 2).abs().max())

        return max(on_ranks(body))

    assert distance(GradientTracking, GraphSettings(graph="irregular")) < 1e-4
    assert distance(DPSGD, DPSGDSettings(graph="irregular")) > 0.1


@pytest.mark.parametrize("is_resumed", [False, True])
def test_gradient_tracking_equals_its_equations_with_unequal_steps(is_resumed):
    """Rank 0 has no step before the first `finish()`, and every rank skips its step 4."""
    parts = [[range(2 * rank), range(10, 15 - rank)] for rank in range(4)]

    def body(communicator):
        algorithm = worker(GradientTracking, communicator, GraphSettings(graph="chain"))
        for steps in parts[communicator.rank]:
            train(algorithm, steps, seconds=1e-4, left_out=[4])
            algorithm.finish()
            if is_resumed:
                weights, state = copy.deepcopy((algorithm.model.state_dict(), algorithm.state_dict()))
                del state["sent_bytes"]  # 0.8.0 has not saved it.
                algorithm.close()
                algorithm = worker(GradientTracking, communicator, GraphSettings(graph="chain"))
                algorithm.model.load_state_dict(weights)
                algorithm.load_state_dict(state)
        with algorithm.consensus():
            mean = least_squares.vector(algorithm.model)
        return least_squares.vector(algorithm.model), mean

    x = np.tile(START, (4, 1))
    y, previous = np.zeros_like(x), np.zeros_like(x)
    for step in [*range(6), *range(10, 15)]:
        for rank, (first, second) in enumerate(parts):
            if step != 4 and step in (*first, *second):
                g = least_squares.gradient(rank, step, x[rank])
                y[rank] += g - previous[rank]
                previous[rank] = g
                x[rank] -= 0.05 * y[rank]
        x, y = CHAIN @ x, CHAIN @ y
    for expected, (own, mean) in zip(x, on_ranks(body), strict=True):
        np.testing.assert_allclose(own, expected, atol=1e-13)
        np.testing.assert_allclose(mean, x.mean(axis=0), atol=1e-13)


def test_an_overflow_of_a_scaled_gradient_does_not_reach_the_tracked_one():
    def body(communicator):
        scaler = torch.amp.GradScaler("cpu", init_scale=8.0)
        algorithm = worker(GradientTracking, communicator, lr=1.0, scaler=scaler)
        for factor in (1.0, np.inf, 1.0):
            algorithm.optimizer.zero_grad()
            scaler.scale(factor * algorithm.model.weight.sum()).backward()
            algorithm.step(1)
        algorithm.finish()
        return least_squares.vector(algorithm.model)

    np.testing.assert_allclose(on_ranks(body, 2), [START - 2] * 2, atol=1e-13)


class Mixer(NeighbourAveraging):
    """Averages other tensors than the model twice in every second round."""

    def set_up(self):
        self.tensors = [
            torch.full((2, 3), float(self.communicator.rank)).t(),
            torch.tensor(self.communicator.rank**2.0),
        ]

    def take_round(self, gradient):
        if self.round_number % 2:
            self.average_with_neighbours(*self.tensors)
            self.average_with_neighbours(self.tensors[0])


def test_any_tensors_are_averaged_and_counted(ranks):
    def body(communicator):
        algorithm = worker(Mixer, communicator, GraphSettings(graph="star"))
        train(algorithm, range(2))
        algorithm.finish()
        algorithm.close()
        return algorithm.tensors[0][2, 1].item(), algorithm.tensors[1].item(), algorithm.stats.bytes_sent

    n = ranks.size
    w = np.eye(n) * (1 - 1 / n)
    w[0] = w[:, 0] = 1 / n
    twice, once, sent = zip(*ranks.run(body), strict=True)
    np.testing.assert_allclose(twice, w @ w @ np.arange(n), rtol=1e-6)
    np.testing.assert_allclose(once, w @ np.arange(n) ** 2, rtol=1e-6)
    assert sent == tuple((7 + 6) * 8 * degree for degree in [n - 1, *[1] * (n - 1)])


def test_gossip_without_push_sum_takes_all_rounds_and_has_a_true_consensus(ranks):
    class Hermit(Gossip):
        is_drained = False

        def _take_round(self, num_samples):
            self._round += 1
            if num_samples:
                self._local_update()
            yield from ()

        def _drain(self, push_sum):
            self.is_drained = True
            yield from ()

    def body(communicator):
        algorithm = worker(Hermit, communicator)
        train(algorithm, range(3), left_out=[1])
        with algorithm.consensus():
            mean = least_squares.vector(algorithm.model)
        assert communicator.size == 1 or (algorithm._round == 2 and algorithm.is_drained)
        algorithm.close()
        return least_squares.vector(algorithm.model), mean

    own, means = zip(*ranks.run(body), strict=True)
    np.testing.assert_allclose(means, [np.mean(own, axis=0)] * ranks.size)


def test_a_plugins_gradient_is_in_the_order_of_the_weights():
    class Descending(NeighbourAveraging):
        def take_round(self, gradient):
            if gradient is not None:
                self.parameters.buffers[0].sub_(gradient)

    def body(communicator):
        model = torch.nn.Conv2d(3, 2, 3).to(memory_format=torch.channels_last)
        algorithm = Descending(model, torch.optim.SGD(model.parameters()), communicator, GraphSettings())
        model(torch.randn(1, 3, 5, 5)).sum().backward()
        expected = (model.weight - model.weight.grad).detach()
        algorithm.step(1)
        algorithm.finish()
        torch.testing.assert_close(model.weight.detach(), expected)

    SimulatedCluster(1).run(body)
