"""An evaluation, a checkpoint or a resume sends nothing that all ranks have already."""

from __future__ import annotations

import copy
from contextlib import contextmanager

import numpy as np
import pytest
import torch
from choices_of_auto import NOT_WHITENED, WHITENED
from test_compressed_algorithms import DILOCO, build, new_model, train, vector

from pushreduce.algorithms.worker.optimizer_broadcast import broadcast_optimizer_state
from pushreduce.communication.simulated.communicator import SimulatedCluster

LASGD = ("lasgd", {"compression": "2bit:hadamard"})
NUM_ELEMENTS = len(vector(new_model()))


@contextmanager
def uncompressed_elements(communicator):
    """Yields a list of the sizes of the averages and broadcasts in the block that are not compressed."""
    sizes, average, broadcast = [], communicator.average_async, communicator.broadcast
    communicator.average_async = lambda each, *a, **k: (sizes.append(each.numel()), average(each, *a, **k))[1]
    communicator.broadcast = lambda each, name: (sizes.append(each.numel()), broadcast(each, name))[1]
    yield sizes
    del communicator.average_async, communicator.broadcast


@pytest.mark.parametrize(
    ("name", "options"),
    [
        LASGD,
        ("localsgd", {"local_steps": 3}),
        ("localsgd", {**DILOCO, "compression": "2bit"}),
        (
            "localsgd",
            {**DILOCO, "compression": "4bit", "outer": "isoloco", "staleness": 1, "num_fragments": 2},
        ),
    ],
)
def test_a_drain_without_steps_sends_no_weights_but_agrees_on_a_stop(ranks, name, options):
    def body(communicator):
        algorithm = build(communicator, name, options)
        train(algorithm, range(5))
        weights, num_bytes = vector(algorithm.model), algorithm.stats.bytes_sent
        if communicator.rank == communicator.size - 1:
            algorithm.request_stop()
        with uncompressed_elements(communicator) as sizes, algorithm.consensus():
            assert np.array_equal(vector(algorithm.model), weights)
        assert algorithm.progress.stop_requested
        if communicator.size > 1:
            assert algorithm.stats.bytes_sent == num_bytes
            assert sum(sizes) < 10
        algorithm.withdraw_stop()
        samples = algorithm.progress.samples
        train(algorithm, range(communicator.rank == 0))  # Only one rank has anything to send.
        assert algorithm.progress.samples == samples + 1
        assert not np.array_equal(vector(algorithm.model), weights)
        algorithm.close()

    ranks.run(body)


@pytest.mark.slow_except("*0-9-whitened", "*2-11-not whitened")
@pytest.mark.parametrize("candidate", [WHITENED, NOT_WHITENED], ids=["whitened", "not whitened"])
@pytest.mark.parametrize(("steps_by_rank", "num_rounds"), [((6, 6), 9), ((6, 8), 11), ((8, 0), 11)])
def test_a_drain_of_auto_s_rule_sends_the_last_step_of_each_fragment_once(
    candidate, steps_by_rank, num_rounds
):
    def body(communicator):
        algorithm = build(communicator, "localsgd", candidate.settings)
        train(algorithm, range(steps_by_rank[communicator.rank]))
        return algorithm.stats.messages, vector(algorithm.model).tolist()

    first, second = SimulatedCluster(2).run(body)
    assert first == second
    assert first[0] == num_rounds


def test_a_drain_without_steps_still_averages_weights_that_differ():
    def body(communicator):
        algorithm = build(communicator, "localsgd", {"compression": "2bit"})
        train(algorithm, range(3))
        for values in (1.0 + communicator.rank, 3.0):
            algorithm.parameters.buffers[0].fill_(values)
            algorithm.finish()
            yield set(vector(algorithm.model))

    assert SimulatedCluster(2).run(lambda each: list(body(each))) == [[{1.5}, {3.0}]] * 2


def test_compressed_lasgd_never_sends_the_whole_model():
    def body(communicator):
        algorithm = build(communicator, *LASGD)
        with uncompressed_elements(communicator) as sizes:
            for first in (0, 4):
                train(algorithm, range(first, first + 4))
                with algorithm.consensus():
                    pass
        assert max(sizes) < 10

    SimulatedCluster(3).run(body)


@pytest.mark.parametrize("num_steps", [0, 3])
@pytest.mark.parametrize("spread", [0.0, 1.0])
def test_compressed_lasgd_does_not_quantise_weights_that_were_loaded(num_steps, spread):
    def body(communicator):
        algorithm = build(communicator, *LASGD)
        loaded = torch.linspace(-5, 5, NUM_ELEMENTS, dtype=torch.float64)
        algorithm.parameters.copy_from(loaded * (1 + spread * communicator.rank))
        algorithm.optimizer.param_groups[0]["lr"] = 0.0
        train(algorithm, range(num_steps))
        np.testing.assert_allclose(vector(algorithm.model), loaded * (1 + spread / 2), atol=1e-12)

    SimulatedCluster(2).run(body)


@pytest.mark.parametrize("saved_with", ["2bit", "lowrank:2"])
@pytest.mark.parametrize("resumed_with", ["none", "bfloat16"])
def test_lasgd_resumes_without_losing_its_residual(saved_with, resumed_with):
    def body(communicator):
        first, second = (
            build(communicator, "lasgd", {"compression": each}) for each in (saved_with, resumed_with)
        )
        train(first, range(4))
        state = copy.deepcopy(first.state_dict())
        residuals = [
            state["rests"].get(index, torch.zeros_like(each)).flatten()
            for index, each in enumerate(first.model.parameters())
        ]
        assert torch.cat(residuals).any()
        second.model.load_state_dict(first.model.state_dict())
        second.load_state_dict(state)
        second.finish()
        return vector(first.model) + torch.cat(residuals).detach().numpy(), vector(second.model)

    totals, (resumed, _) = zip(*SimulatedCluster(2).run(body), strict=True)
    np.testing.assert_allclose(resumed, np.mean(totals, axis=0), atol=1e-12)


@pytest.mark.slow_except("2bit:hadamard")
@pytest.mark.parametrize("compression", ["2bit:hadamard", "topk:0.03", "lowrank:2"])
def test_a_layer_that_is_frozen_after_a_drain_of_lasgd_keeps_its_bits(compression):
    def body(communicator):
        algorithm = build(communicator, "lasgd", {"compression": compression})
        train(algorithm, range(4))
        frozen, other = algorithm.model
        before = frozen.weight.clone(), other.weight.clone()
        for _ in range(2):
            for _ in range(3):
                algorithm.optimizer.zero_grad()
                (other.weight.square().sum() * (1 + communicator.rank)).backward()
                algorithm.step(1)
            algorithm.finish()
        assert (frozen.weight.equal(before[0]), other.weight.equal(before[1])) == (True, False)

    SimulatedCluster(3).run(body)


@pytest.mark.parametrize(("saved_with", "resumed_with"), [("bfloat16", "2bit"), ("2bit", "lowrank:2")])
def test_lasgd_resumes_in_another_coarse_format(saved_with, resumed_with):
    def body(communicator):
        first, second = (
            build(communicator, "lasgd", {"compression": each}) for each in (saved_with, resumed_with)
        )
        train(first, range(4))
        second.model.load_state_dict(first.model.state_dict())
        second.load_state_dict(first.state_dict())
        train(second, range(3))
        with uncompressed_elements(communicator) as sizes:
            train(second, range(3))
        assert max(sizes) < NUM_ELEMENTS / 2

    SimulatedCluster(2).run(body)


@pytest.mark.parametrize("are_equal", [True, False])
def test_an_optimizer_state_is_sent_only_if_it_differs(are_equal):
    def body(communicator):
        model = new_model()
        optimizer = torch.optim.Adam(model.parameters(), 0.1 * (1 + communicator.rank))
        for each in model.parameters():
            each.grad = torch.full_like(each, 1.0 if are_equal else 1.0 + communicator.rank)
        optimizer.step()
        with uncompressed_elements(communicator) as sizes:
            broadcast_optimizer_state(communicator, optimizer, always=False)
        assert bool(sizes) != are_equal
        return optimizer.state_dict()["state"], optimizer.param_groups[0]["lr"]

    first, second = SimulatedCluster(2).run(body)
    assert len(second[0]) == 4
    torch.testing.assert_close(second, first, rtol=0, atol=0)
