"""`Stats.bytes_on_wire` against the traffic that each algorithm's description implies."""

from __future__ import annotations

import pytest
import torch

from pushreduce import algorithms
from pushreduce.algorithms.base.algorithm import Algorithm
from pushreduce.algorithms.worker.host_worker import HostWorker
from pushreduce.algorithms.worker.worker import build_algorithm
from pushreduce.communication.simulated.communicator import SimulatedCluster
from pushreduce.optimizer.keywords import settings_of

WIDTH, NUM_STEPS = 256, 8
MODEL_BYTES = 4 * WIDTH**2
STEP_SECONDS = 0.01
"""Far longer than a simulated message. In a still longer step, ranks that have finished would form countless groups."""


def ring(n):
    return 2 * (n - 1) / n


CASES = [
    ("allreduce", {}, ring),
    ("allreduce", {"compression": "bfloat16"}, lambda n: ring(n) / 2),
    ("allreduce", {"compression": "2bit"}, lambda n: ring(n) * 2.125 / 32),
    ("allreduce", {"compression": "lowrank:16"}, lambda n: ring(n) * 2 * 16 / WIDTH),
    # A kept value has a position of 12 bits and a level of 4, and every rank gets every message.
    ("allreduce", {"compression": "topk:0.125"}, lambda n: (n - 1) * 0.125 * 16 / 32),
    ("lasgd", {"tau_max": 1}, ring),
    ("localsgd", {"local_steps": 4}, lambda n: ring(n) / 4),
    ("pipesgd", {}, ring),
    ("powersgd", {"compression_rank": 16}, lambda n: ring(n) * (1 + 2 * 16 / WIDTH)),
    ("powersgd", {"compression_rank": 16, "residual": "feedback"}, lambda n: ring(n) * 2 * 16 / WIDTH),
    ("sgp", {}, lambda n: 1),
    ("sgp", {"compression": "bfloat16"}, lambda n: 1 / 2),
    ("sgp", {"allreduce_warmup_steps": 1000}, ring),
    ("dpsgd", {}, lambda n: min(2, n - 1)),
    # The active half of the workers read and write a partner's model.
    ("adpsgd", {"staleness": 0}, lambda n: 2 * (n // 2) / n),
    # A pair's leader reads the other's model, and then replaces it, which reads it once more.
    ("preduce", {"staleness": 0}, lambda n: 3 / 2),
    # A worker reads and writes the whole vector, apart from the shard that it holds itself.
    ("easgd", {"communication_period": 4}, lambda n: 2 * (1 - 1 / n) / 4),
    ("easgd", {"communication_period": 4, "centre_update": "synchronous"}, lambda n: ring(n) / 4),
    ("parameter-server", {"staleness": 0}, lambda n: 2 * (1 - 1 / n)),
    ("parameter-server", {"staleness": 0, "servers": 1}, lambda n: 2 * (n - 1) / n),
]
"""Each has the model sizes that the mean worker of n sends in a step."""


def new_model():
    model = torch.nn.Linear(WIDTH, WIDTH, bias=False)
    return model, torch.optim.SGD(model.parameters(), lr=0.01)


def build(communicator, name, options):
    return build_algorithm(name, *new_model(), communicator, settings_of(name, options))


def train(algorithm):
    """Takes some steps, and returns the model sizes that this rank has sent per step."""
    before = algorithm.stats.bytes_on_wire
    for _ in range(NUM_STEPS):
        algorithm.optimizer.zero_grad()
        algorithm.model(torch.randn(2, WIDTH)).square().mean().backward()
        algorithm.communicator.clock.sleep(0.0 if algorithm.communicator.is_real else STEP_SECONDS)
        algorithm.step(2)
    return (algorithm.stats.bytes_on_wire - before) / NUM_STEPS / MODEL_BYTES


def steady_traffic(algorithm):
    """Leaves out the first steps and `finish()`, whose messages differ from the others."""
    train(algorithm)
    model_sizes = train(algorithm)
    algorithm.finish()
    algorithm.close()
    return model_sizes


def test_every_algorithm_has_a_formula():
    assert {name for name, *_ in CASES} == set(algorithms.specs())


@pytest.mark.parametrize("size", [pytest.param(1, marks=pytest.mark.slow), 4])
@pytest.mark.parametrize(
    ("name", "options", "formula"), CASES, ids=[f"{name}-{options}" for name, options, _ in CASES]
)
def test_the_mean_worker_sends_what_the_formula_says(name, options, formula, size):
    by_rank = SimulatedCluster(size).run(lambda each: steady_traffic(build(each, name, options)))
    assert sum(by_rank) / size == pytest.approx(formula(size) if size > 1 else 0, rel=0.01)


@pytest.mark.slow_except("n3-*")
@pytest.mark.parametrize(
    ("name", "options", "formula"),
    [pytest.param(*CASES[index], id=CASES[index][0]) for index in (0, 4, 10, 18)],
)
def test_every_backend_counts_averages_mailboxes_and_vectors(ranks, name, options, formula):
    def body(communicator):
        if name == "parameter-server" and not communicator.has_locked_vectors:
            return
        size = communicator.size
        by_rank = communicator.allgather(steady_traffic(build(communicator, name, options)))
        assert sum(by_rank) / size == pytest.approx(formula(size) if size > 1 else 0, rel=0.01)

    ranks.run(body)


@pytest.mark.parametrize(("num_hosts", "of_host"), [(1, 0), (3, ring(3))])
def test_a_host_s_leader_counts_the_traffic_between_hosts(num_hosts, of_host):
    def body(communicator):
        model, optimizer = new_model()

        def among_hosts(leaders):
            return build_algorithm("lasgd", model, optimizer, leaders, None)

        return steady_traffic(HostWorker(model, optimizer, communicator, among_hosts))

    by_rank = SimulatedCluster(2 * num_hosts, ranks_per_host=2).run(body)
    assert by_rank == pytest.approx([of_host, 0] * num_hosts, rel=0.01)


@pytest.mark.parametrize("name", ["lasgd", "sgp"])
def test_the_consensus_model_does_not_count(name):
    def body(communicator, evaluates):
        algorithm = build(communicator, name, {})
        train(algorithm)
        algorithm.finish()
        if evaluates:
            with algorithm.consensus_after_finish():
                pass
        train(algorithm)
        algorithm.finish()
        return algorithm.stats.bytes_on_wire

    cluster = SimulatedCluster(3)
    assert cluster.run(lambda each: body(each, True)) == cluster.run(lambda each: body(each, False))


def test_a_plug_in_is_counted_without_doing_anything():
    class AveragesTwice(Algorithm):
        def _step(self, num_samples):
            for name in ("weights", "consensus"):
                self.communicator.average(self.model.weight.detach(), self._name(name))

        def _finish(self):
            yield from ()

    by_rank = SimulatedCluster(3).run(lambda each: steady_traffic(AveragesTwice(*new_model(), each)))
    assert by_rank == pytest.approx([2 * ring(3)] * 3, rel=1e-5)
