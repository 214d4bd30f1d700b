"""The optimizers that scripts wrap, and the mistakes that `DistributedOptimizer` must name."""

from __future__ import annotations

import copy
import logging
import pickle
from contextlib import nullcontext

import least_squares
import numpy as np
import pytest
import torch
from torch import nn
from variants import FORECAST, keywords, trials

import pushreduce
from pushreduce.communication.interface.errors import CoordinationError, UsageError
from pushreduce.communication.simulated.communicator import SimulatedCluster
from pushreduce.optimizer.optimizer import DistributedOptimizer

every_algorithm = pytest.mark.parametrize("trial", trials())


def wrap(communicator, trial, optimizer, model):
    return DistributedOptimizer(optimizer, model, trial[0].name, communicator=communicator, **keywords(trial))


def with_sgd(communicator, name="lasgd", **settings):
    model = least_squares.model()
    inner = torch.optim.SGD(model.parameters(), lr=0.02)
    return model, DistributedOptimizer(inner, model, name, communicator=communicator, **settings)


def train(communicator, model, optimizer, steps):
    for step in steps:
        optimizer.zero_grad()
        least_squares.backward(model, communicator.rank, step)
        optimizer.step()


class OwnCopy(torch.optim.Optimizer):
    """Plain SGD on a copy of the weights, which it keeps in its state, in an attribute, or not at all."""

    def __init__(self, parameters, place):
        super().__init__(parameters, {"lr": 0.02})
        self.place, self.hidden = place, {}

    @torch.no_grad()
    def step(self, closure=None):
        for parameter in self.param_groups[0]["params"]:
            store = {"state": self.state[parameter], "attribute": self.hidden, "nowhere": {}}[self.place]
            own = store.setdefault("copy", parameter.detach().clone())
            parameter.copy_(own.sub_(parameter.grad, alpha=self.param_groups[0]["lr"]))

    def first_step(self):
        self.step()

    def describe(self):
        return f"kept in {self.place}"


@pytest.mark.slow_except("state-lasgd-0")
@pytest.mark.parametrize("trial", trials(timing_independent=True, but=(FORECAST,)))
@pytest.mark.parametrize("place", ["state", "nowhere"])
def test_an_optimizer_with_its_own_weights_trains_as_one_without(trial, place):
    def body(communicator, make):
        model = least_squares.model()
        optimizer = wrap(communicator, trial, make(model.parameters()), model)
        train(communicator, model, optimizer, range(12))
        with optimizer.consensus():
            return least_squares.vector(model)

    ours = SimulatedCluster(3).run(lambda c: body(c, lambda parameters: OwnCopy(parameters, place)))
    plain = SimulatedCluster(3).run(
        lambda c: body(c, lambda parameters: torch.optim.SGD(parameters, lr=0.02))
    )
    np.testing.assert_allclose(ours, plain, rtol=1e-9, atol=1e-12)


def test_a_hidden_copy_of_the_weights_is_refused():
    def body(communicator):
        model = least_squares.model()
        optimizer = DistributedOptimizer(
            OwnCopy(model.parameters(), "attribute"), model, communicator=communicator
        )
        train(communicator, model, optimizer, range(3))

    with pytest.raises(UsageError, match="OwnCopy overwrites the parameters from its own copy"):
        SimulatedCluster(2).run(body)


def test_a_fixed_anchor_in_the_state_stays_where_it_is():
    class Anchored(torch.optim.SGD):
        def step(self):
            for parameter in self.param_groups[0]["params"]:
                self.state[parameter].setdefault("anchor", parameter.detach().clone())
            super().step()

    def body(communicator):
        model = least_squares.model()
        optimizer = DistributedOptimizer(
            Anchored(model.parameters(), lr=0.01), model, communicator=communicator
        )
        train(communicator, model, optimizer, range(8))
        optimizer.finish()
        assert torch.equal(optimizer.state[model.weight]["anchor"], least_squares.model().weight)

    SimulatedCluster(2).run(body)


def test_a_second_wrapper_of_the_same_parameters_replaces_the_first(ranks):
    def body(communicator):
        model, first = with_sgd(communicator, "allreduce")
        train(communicator, model, first, range(3))
        first.finish()
        second = DistributedOptimizer(first.wrapped, model, "localsgd", communicator=communicator)
        train(communicator, model, second, range(3))
        gradient = model.weight.grad.numpy().tobytes()
        first.finish()
        with second.consensus():
            weights = least_squares.vector(model).tobytes()
        second.close()
        return gradient, weights

    gradients, weights = zip(*ranks.run(body), strict=True)
    assert (len(set(gradients)), len(set(weights))) == (ranks.size, 1)


def test_other_attributes_are_forwarded_and_copies_are_refused():
    def body(communicator):
        model = least_squares.model()
        inner = OwnCopy(model.parameters(), "state")
        optimizer = DistributedOptimizer(inner, model, communicator=communicator)
        optimizer.place = "nowhere"
        assert optimizer.describe() == inner.describe() == "kept in nowhere"
        assert not hasattr(optimizer, "missing")
        with pytest.raises(UsageError, match=r"first_step\(\) would update this rank's weights without"):
            optimizer.first_step()
        for clone in (copy.deepcopy, pickle.dumps):
            with pytest.raises(TypeError, match=r"cannot be copied or pickled.*state_dict\(\)"):
                clone(optimizer)

    SimulatedCluster(2).run(body)


def test_a_step_of_the_inner_optimizer_is_refused():
    def body(communicator):
        model, optimizer = with_sgd(communicator)
        train(communicator, model, optimizer.wrapped, range(2))

    with pytest.raises(ValueError, match=r"SGD.step\(\) was called directly"):
        SimulatedCluster(2).run(body)


@pytest.mark.parametrize("rate", [0.1, 0.0])
def test_updates_by_hand_are_refused_and_a_long_accumulation_is_not(rate):
    def body(communicator):
        model = nn.Linear(2, 1)
        plain = torch.optim.SGD(model.parameters())
        optimizer = DistributedOptimizer(plain, model, "localsgd", communicator=communicator)
        for _ in range(25):
            model.zero_grad()
            model(torch.ones(2)).sum().backward()
            for each in model.parameters():
                each.data = each.data - rate * each.grad
        optimizer.close()

    with pytest.raises(ValueError, match="has not called step") if rate else nullcontext():
        SimulatedCluster(2).run(body)


def test_sparse_adam_equals_one_process():
    def train_on(rows_of_step, wrap):
        torch.manual_seed(0)
        model = nn.Embedding(6, 2, sparse=True).double()
        optimizer = wrap(torch.optim.SparseAdam(model.parameters(), lr=0.1), model)
        for step in range(4):
            optimizer.zero_grad()
            model(torch.tensor(rows_of_step(step))).square().mean().backward()
            optimizer.step()
        return model.weight.detach().numpy()

    def body(communicator):
        return train_on(
            lambda step: [step + communicator.rank],
            lambda inner, model: DistributedOptimizer(inner, model, "allreduce", communicator=communicator),
        )

    with pytest.warns(UserWarning, match="sparse gradients are averaged as dense"):
        ours = SimulatedCluster(2).run(body)
    np.testing.assert_allclose(ours, [train_on(lambda step: [step, step + 1], lambda inner, _: inner)] * 2)


def two_layers():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(least_squares.NUM_FEATURES, 4), nn.Linear(4, 1)).double()


@pytest.mark.slow_except("n3-lasgd")
@pytest.mark.parametrize("name", ["allreduce", "lasgd", "sgp", "localsgd"])
def test_several_optimizers_on_one_model_equal_one_with_groups(ranks, name):
    def body(communicator, form):
        model = two_layers()
        groups = [
            {"params": model[0].parameters(), "lr": 0.01},
            {"params": model[1].parameters(), "lr": 0.03},
        ]
        parts = (
            [[torch.optim.Adam(groups)]] if form == "groups" else [[torch.optim.Adam([g]) for g in groups]]
        )
        if form == "each wrapped":
            parts = parts[0]
        optimizers = [DistributedOptimizer(each, model, name, communicator=communicator) for each in parts]
        for step in range(10):
            model.zero_grad()
            model(
                torch.from_numpy(least_squares.batch(communicator.rank, step)[0])
            ).square().mean().backward()
            for optimizer in optimizers:
                optimizer.step()
        with optimizers[-1].consensus():
            weights = nn.utils.parameters_to_vector(model.parameters()).detach().numpy()
        for optimizer in optimizers:
            optimizer.close()
        return weights

    expected = ranks.run(lambda c: body(c, "groups"))
    for form in ("a list", "each wrapped"):
        np.testing.assert_allclose(ranks.run(lambda c, form=form: body(c, form)), expected, rtol=1e-10)


def test_a_parameter_that_no_wrapped_optimizer_trains_is_reported():
    def body(communicator):
        model = two_layers()
        optimizer = DistributedOptimizer(
            torch.optim.SGD(model[0].parameters()), model, communicator=communicator
        )
        model(torch.ones(least_squares.NUM_FEATURES).double()).backward()
        optimizer.step()
        optimizer.finish()

    with pytest.warns(
        UserWarning, match=r"'1.weight' requires a gradient but is in no wrapped optimizer \(2 in"
    ):
        SimulatedCluster(2).run(body)


@pytest.mark.parametrize("name", ["allreduce", "lasgd"])
def test_all_ranks_begin_with_the_optimizer_state_of_rank_0(ranks, name):
    def body(communicator):
        model = least_squares.model()
        inner = torch.optim.Adam(model.parameters(), lr=0.1)
        if communicator.rank == 0:
            train(communicator, model, inner, range(3))
            inner.param_groups[0]["lr"] = 0.05
        before = copy.deepcopy(inner.state_dict())
        DistributedOptimizer(inner, model, name, communicator=communicator).close()
        return before, inner.state_dict()

    results = ranks.run(body)
    for _, after in results:
        torch.testing.assert_close(after["state"], results[0][0]["state"], rtol=0, atol=0)
        assert after["param_groups"] == results[0][0]["param_groups"]


@pytest.mark.slow_except("*-allreduce")
@pytest.mark.parametrize("name", ["allreduce", "pipesgd", "powersgd"])
def test_clip_grad_norm_clips_the_mean_where_gradients_are_averaged(ranks, name):
    def body(communicator, **settings):
        model, optimizer = with_sgd(communicator, name, **settings)
        for step in range(8):
            optimizer.zero_grad()
            least_squares.backward(model, communicator.rank, step)
            if not settings:
                nn.utils.clip_grad_norm_(model.parameters(), 0.5)
            optimizer.step()
        optimizer.finish()
        optimizer.close()
        return least_squares.vector(model)

    np.testing.assert_array_equal(ranks.run(body), ranks.run(lambda c: body(c, max_grad_norm=0.5)))


def test_a_small_drift_is_reported_and_consensus_removes_it(caplog):
    def body(communicator):
        model, optimizer = with_sgd(communicator, "allreduce")
        model.weight.data += 1e-3 * communicator.rank
        train(communicator, model, optimizer, range(8))
        with optimizer.consensus():
            return least_squares.vector(model)

    with caplog.at_level(logging.WARNING):
        np.testing.assert_array_equal(*SimulatedCluster(2).run(body))
    assert caplog.text.count("'weight' differs between ranks") == 1


@pytest.mark.slow_except("mean-lasgd-0", "finish-allreduce-0", "finish-sgp-0")
@every_algorithm
@pytest.mark.parametrize("call", ["finish", "mean"])
def test_a_call_on_one_rank_is_named(trial, call):
    def body(communicator):
        model = least_squares.model()
        optimizer = wrap(communicator, trial, torch.optim.SGD(model.parameters(), lr=0.02), model)
        train(communicator, model, optimizer, range(3))
        if communicator.rank == 0:
            optimizer.finish() if call == "finish" else pushreduce.mean(1.0, communicator=communicator)
        train(communicator, model, optimizer, range(5))
        with optimizer.consensus():
            pass

    with pytest.raises(
        CoordinationError, match=rf"rank 0: {call}\(\).* at test_user_opt.*; rank 1: consensus\(\)"
    ):
        SimulatedCluster(3).run(body)


def test_a_call_on_one_rank_inside_consensus_is_named():
    def body(communicator):
        model, optimizer = with_sgd(communicator)
        with optimizer.consensus():
            if communicator.rank == 0:
                pushreduce.mean(1.0, communicator=communicator)
        train(communicator, model, optimizer, range(5))

    with pytest.raises(CoordinationError, match=r"rank 0 waits in mean.* another rank has left consensus"):
        SimulatedCluster(2).run(body)


class FSDPModule(nn.Linear):
    pass


class DeepSpeedEngine(nn.Linear):
    pass


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda rank: FSDPModule(2, 2), "uses FSDP"),
        (lambda rank: DeepSpeedEngine(2, 2), "uses DeepSpeed"),
        (lambda rank: nn.Linear(2, 2 + rank), "models or optimizers differ"),
    ],
)
def test_models_that_cannot_be_synchronised_are_refused(make, message):
    def body(communicator):
        model = make(communicator.rank)
        with pytest.raises(UsageError, match=message):
            DistributedOptimizer(torch.optim.SGD(model.parameters()), model, communicator=communicator)

    SimulatedCluster(2).run(body)


def test_a_state_of_a_later_release_is_refused():
    def body(communicator):
        _, optimizer = with_sgd(communicator)
        state = optimizer.state_dict()
        state["pushreduce"]["format"] += 1
        with pytest.raises(ValueError, match=r"has format 4.*upgrade pushreduce"):
            optimizer.load_state_dict(state)

    SimulatedCluster(1).run(body)
