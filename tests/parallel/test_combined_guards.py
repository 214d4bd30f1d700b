"""Scripts that combine unfreezing, distributed checkpoints, rank-local tensors, clipping and copies of the weights."""

from __future__ import annotations

import copy

import pytest
import torch
import torch.distributed.checkpoint as dcp
from perceptron import SETTINGS, final, loss, network, train, with_settings
from torch import nn
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict

from pushreduce.communication.simulated.communicator import SimulatedCluster
from pushreduce.optimizer.optimizer import DistributedOptimizer
from pushreduce.optimizer.resuming import distributed_checkpoint, plain_optimizer

pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is")


@pytest.fixture(autouse=True)
def _patched_as_by_init():
    plain_optimizer.install()
    distributed_checkpoint.install()


def wrap(communicator, model, **settings):
    return DistributedOptimizer(
        torch.optim.AdamW(model.parameters()), model, communicator=communicator, **settings
    )


def count(warnings, text):
    return sum(text in str(each.message) for each in warnings)


def test_a_bare_copy_of_the_weights_is_averaged_or_reported():
    def body(communicator):
        optimizer = wrap(communicator, model := network(), algorithm="lasgd")
        initial = copy.deepcopy(model)
        train(model, optimizer, range(3))
        shadow = [each.detach().clone() for each in model.parameters()]
        ema_model, swa, other = map(copy.deepcopy, (model, model.state_dict(), model))
        with optimizer.consensus():
            return shadow, ema_model.state_dict(), swa, initial.state_dict(), other[0][0].weight

    with pytest.warns(UserWarning, match=r"consensus\(other\)") as seen:
        first, second = SimulatedCluster(2).run(body)
    assert count(seen, "holds a copy") == 2
    torch.testing.assert_close(first[:-1], second[:-1], rtol=0, atol=0)
    assert not torch.equal(first[-1], second[-1])


def test_all_ranks_report_scaling_after_a_clip_that_only_one_exceeds():
    def body(communicator):
        optimizer = wrap(communicator, model := network(), **SETTINGS["sgd-0"])
        for step in range(3):
            optimizer.zero_grad()
            (loss(model, communicator.rank, step) * 1e4**communicator.rank).backward()
            nn.utils.clip_grad_norm_(model.parameters(), 100.0)
            for each in model.parameters():
                each.grad /= 4
            optimizer.step()
        return final(model, optimizer)

    with pytest.warns(UserWarning, match="before you clip") as seen:
        first, second = SimulatedCluster(2).run(body)
    assert count(seen, "before you clip") == 2
    assert first == second


def test_slowmo_keeps_its_momentum_if_the_first_group_starts_to_train():
    def body(communicator, is_frozen):
        model = network()
        model[0].requires_grad_(not is_frozen)
        groups = [{"params": model[0].parameters(), "lr": 0.0}, {"params": model[1:].parameters()}]
        optimizer = DistributedOptimizer(
            torch.optim.SGD(groups, 0.05),
            model,
            "localsgd",
            outer="slowmo",
            local_steps=2,
            communicator=communicator,
        )
        train(model, optimizer, range(4))
        optimizer.finish()
        model[0].requires_grad_()
        optimizer.param_groups[0]["lr"] = 0.005
        train(model, optimizer, range(4, 8))
        return torch.tensor(final(model, optimizer))

    SimulatedCluster(2).run(lambda ranks: torch.testing.assert_close(body(ranks, True), body(ranks, False)))


@with_settings(["allreduce", "adam-0", "sgd-0", "lasgd"])
def test_a_distributed_checkpoint_from_after_unfreezing(settings, tmp_path):
    def body(communicator):
        def start(num_frozen_steps=0, unfreezes=True):
            (model := network())[0].requires_grad_(False)
            optimizer = wrap(communicator, model, **settings)
            train(model, optimizer, range(num_frozen_steps))
            model[0].requires_grad_(unfreezes)
            return model, optimizer

        def entries(run):
            return dict(zip(("model_state_dict", "optim_state_dict"), get_state_dict(*run), strict=True))

        def end(run):
            train(*run, range(6, 9))
            return final(*run)

        directory = tmp_path / str(communicator.rank)
        train(*(first := start(3)), range(3, 6))
        with first[1].consensus():
            dcp.save(entries(first), checkpoint_id=directory, no_dist=True)
            saved = copy.deepcopy([each.state_dict() for each in first])
        for each, state in zip(run := start(), saved, strict=True):
            each.load_state_dict(state)
        expected = end(run)
        dcp.load(state := entries(run := start()), checkpoint_id=directory, no_dist=True)
        set_state_dict(*run, **state)
        assert end(run) == expected
        dcp.load(entries(start(unfreezes=False)), checkpoint_id=directory, no_dist=True)

    with pytest.warns(UserWarning, match="unfreeze it before") as seen:
        SimulatedCluster(2).run(body)
    assert (count(seen, "unfreeze it before"), count(seen, "restored")) == (2, 0)


def test_rank_local_tensors_under_a_common_key_are_reported(monkeypatch):
    def body(communicator):
        (model := network())._ddp_params_and_buffers_to_ignore = ["3.0.weight"]
        return model, wrap(communicator, model, algorithm="lasgd")

    model, optimizer = SimulatedCluster(2).run(body)[1]
    monkeypatch.setattr(plain_optimizer, "keepers", {optimizer.state_keeper})

    def save():
        for key, is_alone in (("model", False), ("rank1", False), ("model", True)):
            dcp.DefaultSavePlanner().set_up_planner({key: model.state_dict()}, is_coordinator=is_alone)

    with pytest.warns(UserWarning, match="is rank-local") as seen:
        save()
    assert len(seen) == 1
