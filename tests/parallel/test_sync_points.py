"""Ranks with independent loops evaluate and stop together, and raise an error if they reach different points."""

from __future__ import annotations

from unittest import mock

import least_squares
import numpy as np
import pytest
import torch
from slow_cases import slow_except
from variants import ONE_PER_FAMILY, keywords, trials

from pushreduce.integrations.sync_points import SyncPoints
from pushreduce.optimizer.optimizer import DistributedOptimizer


def build(communicator, name, settings):
    model = least_squares.model()
    inner = torch.optim.SGD(model.parameters(), lr=0.02)
    optimizer = DistributedOptimizer(inner, model, name, communicator=communicator, **settings)
    return model, optimizer, SyncPoints(communicator, [optimizer])


@pytest.mark.slow_except("*-allreduce-0", "*-lasgd-0")
@pytest.mark.parametrize("trial", slow_except(trials(), *ONE_PER_FAMILY))
def test_ranks_with_different_numbers_of_steps_meet_and_the_first_to_end_ends_all(ranks, trial):
    def body(communicator):
        model, optimizer, sync_points = build(communicator, trial[0].name, keywords(trial))
        seen, last = [], 3 + communicator.rank  # epochs that this rank would train
        for epoch in range(last):
            for step in range(2 + communicator.rank):
                optimizer.zero_grad()
                least_squares.backward(model, communicator.rank, 10 * epoch + step)
                optimizer.step()
            told = sync_points.all_gather_object("an evaluation", communicator.rank)
            if told is None:
                break
            assert told == list(range(communicator.size))
            sync_points.enter_consensus()
            seen.append(least_squares.vector(model))
            # Nothing is drained inside consensus().
            assert sync_points.all_gather_object("its result") is not None
            sync_points.leave_consensus()
        sync_points.end()
        sync_points.enter_consensus()
        consensus = least_squares.vector(model)
        sync_points.keep(model)
        own = least_squares.vector(model)
        optimizer.step()  # It starts from the weights that were kept.
        optimizer.finish()
        optimizer.close()
        return seen, consensus, own, sync_points.others_ended

    results = ranks.run(body)
    for seen, consensus, own, others_ended in results:
        assert len(seen) == 3
        np.testing.assert_array_equal(seen, results[0][0])
        assert np.array_equal(consensus, results[0][1])
        assert np.array_equal(own, consensus)
        assert not others_ended


def test_weights_that_rank_0_loaded_are_kept_on_all_ranks(ranks):
    def body(communicator):
        model, optimizer, sync_points = build(communicator, "sgp", {})
        least_squares.backward(model, communicator.rank, 0)
        optimizer.step()
        sync_points.end()
        sync_points.enter_consensus()
        if communicator.rank == 0:  # It loads its best checkpoint.
            model.load_state_dict({"weight": torch.full_like(model.weight, 7.0)})
        sync_points.keep(model)
        optimizer.finish()
        optimizer.close()
        return least_squares.vector(model)

    assert all((own == 7.0).all() for own in ranks.run(body))


@pytest.mark.parametrize("is_replaced", [False, True])
def test_a_frozen_base_model_is_sent_only_if_it_differs(ranks, is_replaced):
    def body(communicator):
        base = torch.nn.Linear(200, 200).requires_grad_(False)
        model, optimizer, sync_points = build(communicator, "sgp", {})
        torch.nn.init.constant_(base.weight, 1.0 + (is_replaced and communicator.rank == 0))
        sync_points.end()
        sync_points.enter_consensus()
        with mock.patch.object(communicator, "broadcast", wraps=communicator.broadcast) as broadcast:
            sync_points.keep(torch.nn.ModuleList([base, model]))
        optimizer.finish()
        optimizer.close()
        is_sent = any(call.args[0].nbytes >= base.weight.nbytes for call in broadcast.call_args_list)
        return is_sent, base.weight.mean().item()

    if ranks.size > 1:
        assert ranks.run(body) == [(is_replaced, 1.0 + is_replaced)] * ranks.size


def test_different_points_raise_an_error_instead_of_deadlocking(ranks):
    def body(communicator):
        _, _, sync_points = build(communicator, "lasgd", {})
        if communicator.size > 1:
            with pytest.raises(RuntimeError, match=r"rank 0: a checkpoint; rank 1: an evaluation.*intervals"):
                sync_points.all_gather_object("an evaluation" if communicator.rank else "a checkpoint")

    ranks.run(body)
