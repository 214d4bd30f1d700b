"""Tests scripts that unfreeze layers, add layers or change their optimizer's groups during training."""

from __future__ import annotations

import copy

import numpy as np
import pytest
import torch
from perceptron import SETTINGS, final, loss, network, train, values, with_settings
from torch import nn

from pushreduce.algorithms.auto.choice import Chooser
from pushreduce.communication.simulated.communicator import SimulatedCluster
from pushreduce.compression.link_probe import Link
from pushreduce.optimizer.optimizer import DistributedOptimizer


def plain(has_all=False):
    model = network()
    model[0].requires_grad_(False)
    return model, torch.optim.SGD((model if has_all else model[1:]).parameters(), 0.02, momentum=0.5)


def build(communicator, settings, has_all=False):
    model, inner = plain(has_all)
    return model, DistributedOptimizer(inner, model, communicator=communicator, **settings)


def unfreeze(model, optimizer):
    model[0].requires_grad_()


def swap(model, optimizer):
    model.requires_grad_(False)[0].requires_grad_()


def add_group(model, optimizer):
    optimizer.add_param_group({"params": model[0].requires_grad_().parameters(), "lr": 0.01})


def extend_group(model, optimizer):
    optimizer.param_groups[0]["params"] += model[0].requires_grad_().parameters()


def split_group(model, optimizer):
    optimizer.add_param_group({"params": [optimizer.param_groups[0]["params"].pop()], "lr": 0.1})


def replace_head(model, optimizer):
    model[3] = network()[0]
    optimizer.add_param_group({"params": model[3].parameters()})


@pytest.mark.slow_except("*-unfreeze", "*-add_group")
@pytest.mark.parametrize("change", [unfreeze, swap, add_group, extend_group, split_group, replace_head])
def test_allreduce_equals_one_process(ranks, change):
    has_all = change in (unfreeze, swap)

    def body(communicator):
        model, optimizer = build(communicator, SETTINGS["allreduce"], has_all)
        train(model, optimizer, range(2), limit=0.1)
        change(model, optimizer)
        train(model, optimizer, range(2, 4), limit=0.1)
        return final(model, optimizer)

    model, optimizer = plain(has_all)
    for step in range(4):
        if step == 2:
            change(model, optimizer)
        optimizer.zero_grad()
        (sum(loss(model, rank, step) for rank in range(ranks.size)) / ranks.size).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 0.1)
        optimizer.step()
    for weights in ranks.run(body):
        np.testing.assert_allclose(weights, [values(each) for each in model], atol=2e-7)


@pytest.mark.slow_except("*-allreduce")
@with_settings()
def test_ranks_with_unequal_epochs_train_new_parameters_together(ranks, settings):
    if ranks.real and "worker" in settings:
        pytest.skip("the real ranks are not connected as hosts")

    def body(communicator):
        model, optimizer = build(communicator, settings)
        train(model, optimizer, range(3 + communicator.rank))
        add_group(model, optimizer.wrapped)
        torch.manual_seed(communicator.rank)
        optimizer.add_param_group({"params": model.append(nn.Linear(16, 16))[4].parameters()})
        train(model, optimizer, range(4 - communicator.rank))
        return final(model, optimizer), optimizer.algorithm.progress.samples

    results = ranks.run(body, ranks_per_host=2)
    assert results == [(results[0][0], 7 * ranks.size)] * ranks.size
    assert not np.allclose(results[0][0][0], values(network()[0]), atol=1e-5)


@with_settings(["adam-0", "slow adam-1", "sgd-0", "compressed", "powersgd"])
def test_the_weights_and_state_of_the_old_parameters_survive(settings):
    def kept(model, optimizer):
        optimizer.finish()
        state = optimizer.algorithm.state_dict()
        residuals = [each for part in [state, *state.get("slots", [])] for each in part["rests"].values()]
        parts = residuals, optimizer.algorithm.common_state().values(), model.parameters(), model.buffers()
        return [sum(each.double().abs().sum().item() for each in part) for part in parts]

    def body(communicator):
        model, inner = plain()
        model.register_buffer("cache", torch.ones(1), persistent=False)
        optimizer = DistributedOptimizer(inner, model, communicator=communicator, **settings)
        model.cache = torch.ones(communicator.rank + 1)
        train(model, optimizer, range(6))
        before = kept(model, optimizer)
        add_group(model, optimizer)
        assert before[0] > 0
        assert kept(model, optimizer) == pytest.approx(before)
        assert len(optimizer.algorithm.parameters.parameters) == 8

    SimulatedCluster(2).run(body)


@pytest.mark.slow_except("True-wrap change load-adam-0")
@with_settings(["allreduce", "adam-0", "sgd-0", "muon-0", "compressed", "sgp"], short=["adam-0"])
@pytest.mark.parametrize("order", ["wrap change load", "change wrap load", "wrap load change"])
@pytest.mark.parametrize("is_saved_before", [False, True])
def test_a_resumed_run_continues_like_the_original(settings, order, is_saved_before):
    def body(communicator):
        model, optimizer = build(communicator, settings, has_all=True)
        train(model, optimizer, range(3))
        if not is_saved_before:
            unfreeze(model, optimizer)
            train(model, optimizer, range(3))
        optimizer.finish()
        saved = copy.deepcopy([model.state_dict(), optimizer.state_dict()])
        if is_saved_before and order.startswith("change") and settings["algorithm"] == "pipesgd":
            optimizer.finish()  # The resumed run lacks the drain of unfreezing. Two drains end in the same slot.
        unfreeze(model, optimizer)
        train(model, optimizer, range(3))
        expected = final(model, optimizer)
        model, optimizer = plain(has_all=True)
        for action in order.split():
            if action == "wrap":
                optimizer = DistributedOptimizer(optimizer, model, communicator=communicator, **settings)
            elif action == "change":
                unfreeze(model, optimizer)
            else:
                model.load_state_dict(saved[0])
                optimizer.load_state_dict(saved[1])
        train(model, optimizer, range(3))
        np.testing.assert_allclose(final(model, optimizer), expected, atol=1e-6)

    SimulatedCluster(2).run(body)


@pytest.mark.parametrize("message", ["different parameters", "after unfreezing"])
def test_changes_that_cannot_be_followed_stop_all_ranks(message):
    def body(communicator):
        model, optimizer = build(communicator, SETTINGS["lasgd"], has_all=True)
        train(model, optimizer, range(2))
        if message == "different parameters":
            list(model.parameters())[communicator.rank].requires_grad_()
        elif communicator.rank == 0:
            unfreeze(model, optimizer)
        with pytest.raises((ValueError, RuntimeError), match=message):
            train(model, optimizer, range(2)) or optimizer.finish()

    SimulatedCluster(2).run(body)


@pytest.mark.parametrize("is_list", [False, True])
def test_one_of_two_optimizers_gains_a_group(is_list):
    def body(communicator):
        model = network()
        model[0].requires_grad_(False)
        inner = [torch.optim.AdamW(each.parameters()) for each in (model[1], model[2:])]
        optimizers = [
            DistributedOptimizer(each, model, "pipesgd", communicator=communicator)
            for each in ([inner] if is_list else inner)
        ]
        for step in range(5):
            if step == 2:
                add_group(model, inner[0] if is_list else inner[1])
            model.zero_grad()
            loss(model, communicator.rank, step).backward()
            for each in optimizers:
                each.step()
        assert model[0][0].weight in optimizers[-1].state
        return final(model, optimizers[0])

    first, second = SimulatedCluster(2).run(body)
    assert first == second


@pytest.mark.slow
def test_streaming_chooses_again_for_the_larger_model_and_resumes_with_that_choice(monkeypatch):
    choose, link = Chooser.choose, Link(0.0, 0.1)
    monkeypatch.setattr(
        Chooser, "choose", lambda self, name, _, others: choose(self, name, [1.0, 1.0], others)
    )
    monkeypatch.setattr("pushreduce.algorithms.auto.choice.measure_link_in", lambda *_: link)

    def wrap(communicator):
        model = network().requires_grad_(False)
        model[3][0].bias.requires_grad_()
        return model, DistributedOptimizer(
            torch.optim.AdamW(model.parameters()), model, "streaming", communicator=communicator
        )

    def body(communicator):
        model, optimizer = wrap(communicator)
        train(model, optimizer, range(6))
        assert optimizer.algorithm.settings.local_steps == 4
        train(model.requires_grad_(), optimizer, range(8))
        assert optimizer.algorithm.settings.local_steps > 4
        optimizer.finish()
        saved = copy.deepcopy([model.state_dict(), optimizer.state_dict()])
        train(model, optimizer, range(3))
        expected = final(model, optimizer)
        for unfreezes_first in (True, False):
            model, optimizer = wrap(communicator)
            (model.requires_grad_() if unfreezes_first else model).load_state_dict(saved[0])
            optimizer.load_state_dict(copy.deepcopy(saved[1]))
            train(model.requires_grad_(), optimizer, range(3))
            assert final(model, optimizer) == expected

    SimulatedCluster(2).run(body)
