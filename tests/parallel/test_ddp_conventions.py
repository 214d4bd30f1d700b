"""Tests the attributes by which scripts control DDP, and what they do around `clip_grad_norm_`."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from perceptron import SETTINGS, final, loss, network, train, values, with_settings
from torch import nn

from pushreduce.communication.simulated.communicator import SimulatedCluster
from pushreduce.optimizer.optimizer import DistributedOptimizer


def wrap(communicator, model, **settings):
    return DistributedOptimizer(
        torch.optim.AdamW(model.parameters()), model, communicator=communicator, **settings
    )


def with_expert(rank):
    """Returns a network whose last part has its own size and values on each rank."""
    model = network()
    model[3] = nn.Sequential(*(nn.Linear(16, 16) for _ in range(rank + 1)))
    model._ddp_params_and_buffers_to_ignore = [f"3.{name}" for name in model[3].state_dict()]
    return model


@pytest.mark.slow_except("sgd-0", "allreduce")
@with_settings()
def test_rank_local_parameters_take_exactly_their_own_updates(settings):
    def body(communicator):
        model, twin = with_expert(communicator.rank), with_expert(communicator.rank)[3]
        optimizer, of_twin = wrap(communicator, model, **settings), torch.optim.AdamW(twin.parameters())
        for step in range(3 + communicator.rank):
            optimizer.zero_grad()
            loss(model, communicator.rank, step).backward()
            for own, other in zip(model[3].parameters(), twin.parameters(), strict=True):
                other.grad = own.grad.clone()
            optimizer.step()
            of_twin.step()
        *shared, expert = final(model, optimizer)
        np.testing.assert_allclose(expert, values(twin), atol=1e-7)
        return shared

    results = SimulatedCluster(3, ranks_per_host=2).run(body)
    assert results == results[:1] * 3


def test_a_rank_keeps_the_optimizer_state_of_its_own_parameters():
    def body(communicator):
        model = with_expert(communicator.rank)
        inner = torch.optim.AdamW(model.parameters())
        loss(model, communicator.rank, 0).backward()
        inner.step()
        before = inner.state[model[3][0].bias]["exp_avg"].clone()
        DistributedOptimizer(inner, model, communicator=communicator).finish()
        assert torch.equal(inner.state[model[3][0].bias]["exp_avg"], before)
        return inner.state[model[0][0].bias]["exp_avg"]

    assert torch.equal(*SimulatedCluster(2).run(body))


def test_parameters_that_are_listed_too_late_are_refused():
    def body(communicator):
        optimizer = wrap(communicator, model := network())
        model._ddp_params_and_buffers_to_ignore = ["3.0.bias"]
        with pytest.raises(ValueError, match="before you wrap"):
            train(model, optimizer, [0])

    SimulatedCluster(2).run(body)


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("_ddp_params_and_buffers_to_ignore", ["count"]),
        ("broadcast_buffers", False),
        ("forward_sync_buffers", False),
    ],
)
def test_buffers_that_are_not_to_be_broadcast_stay_local(name, value):
    def body(communicator):
        model = network()
        model.register_buffer("count", torch.tensor(communicator.rank))
        optimizer = wrap(communicator, model, algorithm="allreduce")
        setattr(model, name, value)
        for step in range(3):
            model.count += communicator.rank
            train(model, optimizer, [step])
        optimizer.finish()
        return int(model.count)

    with pytest.warns(UserWarning, match="replaced by that of rank 0"):
        assert SimulatedCluster(2).run(body) == [0, 3]


@pytest.mark.real
def test_require_backward_grad_sync_sends_one_model_per_step(ranks):
    def body(communicator):
        optimizer = wrap(communicator, model := network(), algorithm="allreduce")
        for number in range(6):
            model.require_backward_grad_sync = number == 5
            loss(model, communicator.rank, number).backward()
        gradient = model[0][0].bias.grad.tolist()
        optimizer.step()
        final(model, optimizer)
        return gradient, optimizer.algorithm.stats.bytes_sent

    results = ranks.run(body)
    assert results == [(results[0][0], 4 * len(values(network())) * (ranks.size > 1))] * ranks.size


@pytest.mark.parametrize(("index", "through_data"), [(0, False), (0, True), (-1, False)])
def test_a_nan_that_only_one_rank_removes_from_the_mean_stops_all(index, through_data):
    def body(communicator):
        model = nn.Linear(4096, 1, bias=False)
        optimizer = wrap(communicator, model, algorithm="allreduce")
        model.weight.grad = torch.ones(1, 4096)
        model.weight.grad[0, index] = torch.nan
        optimizer.synchronize()
        if communicator.rank == 0:
            (model.weight.grad.data if through_data else model.weight.grad).nan_to_num_()
        with pytest.raises(FloatingPointError, match="not finite"):
            optimizer.step()

    SimulatedCluster(2).run(body)


def test_a_rank_does_not_wait_forever_for_one_that_has_removed_a_nan_unnoticed():
    def body(communicator):
        optimizer = wrap(communicator, model := nn.Linear(4096, 1, bias=False), algorithm="allreduce")
        model.weight.grad = 1 / torch.arange(-4095.0, 1)[None]
        optimizer.synchronize()
        if communicator.rank == 0:
            model.weight.grad.data[0, -1] = 0
        optimizer.step()
        optimizer.finish()

    with pytest.raises(FloatingPointError, match="other ranks have gone on"):
        SimulatedCluster(2).run(body)


@with_settings(["compressed", "sgd-0", "powersgd"])
@pytest.mark.parametrize("through_data", [False, True])
def test_scaling_after_a_deferred_clip_is_reported(settings, through_data):
    def body(communicator):
        optimizer = wrap(communicator, model := network(), **settings)

        def step(limit):
            loss(model, communicator.rank, 0).backward()
            nn.utils.clip_grad_norm_(model.parameters(), limit)
            for each in model.parameters():
                (each.grad.data if through_data else each.grad).div_(4)
            optimizer.step()

        step(0.1)
        optimizer.finish()

    with pytest.warns(UserWarning, match="before you clip"):
        SimulatedCluster(2).run(body)


@pytest.mark.parametrize("name", ["compressed", "sgd-0"])
def test_a_step_that_one_rank_omits_after_a_deferred_clip_is_reported(name):
    def body(communicator):
        optimizer = wrap(communicator, model := network(), **SETTINGS[name])
        for step in range(4):
            optimizer.zero_grad()
            (loss(model, communicator.rank, step) / (step != 1 or communicator.rank == 0)).backward()
            if nn.utils.clip_grad_norm_(model.parameters(), 1.0).isfinite():
                optimizer.step()
        return final(model, optimizer)

    with pytest.warns(UserWarning, match="rank 1 did not call step.*skip_non_finite=True"):
        first, second = SimulatedCluster(2).run(body)
    assert first == second
