"""Tests collective calls, writes, loads and evaluations between and inside a script's steps, under every algorithm."""

from __future__ import annotations

import copy
import random

import least_squares
import numpy as np
import pytest
import torch
from least_squares import vector
from slow_cases import slow, slow_except
from variants import FORECAST, MOVES_THE_MEAN, ONE_PER_FAMILY, TIMING_DEPENDENT, keywords, trials

import pushreduce
from pushreduce import algorithms
from pushreduce.algorithms.lasgd.settings import LASGDSettings
from pushreduce.algorithms.worker.coordinator import coordinator_of
from pushreduce.communication.simulated.communicator import SimulatedCluster
from pushreduce.optimizer.optimizer import DistributedOptimizer

RATE = 0.02
POINTS = ("before forward", "before backward", "between backward passes", "before step", "after step")
LOCAL_ACTIONS = ("state_dict", "swap")
COLLECTIVE_ACTIONS = ("mean", "mean of a tensor")
DRAINING_ACTIONS = ("consensus", "finish")
every_algorithm = pytest.mark.parametrize("trial", trials())


def build(communicator, trial, rate=RATE, **arguments):
    model = least_squares.model()
    inner = torch.optim.SGD(model.parameters(), lr=rate, **arguments)
    return model, DistributedOptimizer(
        inner, model, trial[0].name, communicator=communicator, **keywords(trial)
    )


def train(communicator, model, optimizer, steps):
    for step in steps:
        optimizer.zero_grad()
        least_squares.backward(model, communicator.rank, step)
        optimizer.step()


def consensus_of(model, optimizer):
    with optimizer.consensus():
        weights = vector(model)
    optimizer.close()
    return weights


def run_with_actions(trial, size, seed, actions):
    """Returns each rank's consensus model and the sum of its gradients. `actions` maps (step, point) to an action."""

    def body(communicator):
        model, optimizer = build(communicator, trial)
        pauses, total = random.Random(seed * 100 + communicator.rank), 0.0

        def act(step, point):
            action = actions.get((step, point))
            weights, gradient = vector(model), copy.deepcopy(model.weight.grad)
            if action == "mean":
                assert pushreduce.mean(communicator.rank, communicator=communicator) == (size - 1) / 2
            elif action == "mean of a tensor":
                assert pushreduce.mean(torch.ones(200), communicator=communicator).sum() == 200
            elif action == "state_dict" and communicator.rank == 0:
                optimizer.state_dict()
            elif action == "swap" and communicator.rank == 0:
                backup = model.weight.data.clone()
                model.weight.data.zero_()
                model.weight.data.copy_(backup)
            elif action == "consensus":
                with optimizer.consensus():
                    assert len({each.tobytes() for each in communicator.allgather(vector(model))}) == 1
            elif action == "finish":
                optimizer.finish()
            torch.testing.assert_close(model.weight.grad, gradient, rtol=0, atol=0)
            assert action in DRAINING_ACTIONS or np.array_equal(vector(model), weights)

        for step in range(16):
            optimizer.zero_grad()
            act(step, "before forward")
            loss = least_squares.loss(model, communicator.rank, step)
            act(step, "before backward")
            loss.backward()
            optimizer.synchronize()  # simulated ranks cannot do this at the end of backward()
            act(step, "between backward passes")
            least_squares.backward(model, communicator.rank, 100 + step)
            optimizer.synchronize()
            communicator.clock.sleep(pauses.choice([0.0, 1e-4, 1e-3]) * (1 + 2 * communicator.rank))
            act(step, "before step")
            total = total + model.weight.grad.numpy().ravel()
            optimizer.step()
            act(step, "after step")
        return consensus_of(model, optimizer), total

    return SimulatedCluster(size, seed=seed, jitter=3.0).run(body)


def draw_actions(seed, kinds):
    draw = random.Random(seed)
    actions = {
        (draw.randrange(16), draw.choice(POINTS)): draw.choice(kinds) for _ in range(draw.randint(2, 14))
    }
    # A drain changes the weights, which autograd refuses between a forward and a backward pass.
    return {key: each for key, each in actions.items() if key[1] != POINTS[1] or each not in DRAINING_ACTIONS}


@pytest.mark.slow_except("1-lasgd-0", "1-sgp-1")
@every_algorithm
@pytest.mark.parametrize("seed", [1, slow(2), slow(3)])
def test_random_actions_at_random_points_change_no_more_than_a_drain(trial, seed):
    size = 2 + seed % 3
    drains = draw_actions(seed + 50, DRAINING_ACTIONS) if seed % 2 else {}
    actions = draw_actions(seed, LOCAL_ACTIONS + COLLECTIVE_ACTIONS) | drains
    results = run_with_actions(trial, size, seed, actions)
    for weights, _ in results:
        np.testing.assert_array_equal(weights, results[0][0])
    if trial[1] not in TIMING_DEPENDENT:
        np.testing.assert_allclose(
            results[0][0], run_with_actions(trial, size, seed, drains)[0][0], rtol=1e-13
        )
    elif trial[1] not in MOVES_THE_MEAN:  # every gradient has counted exactly once
        expected = vector(least_squares.model()) - RATE * sum(total for _, total in results) / size
        np.testing.assert_allclose(results[0][0], expected, rtol=1e-10, atol=1e-12)


@pytest.mark.slow_except("0")
@pytest.mark.parametrize("seed", range(5))
def test_a_rank_that_waits_in_a_mean_keeps_averaging_with_a_slower_one(seed):
    def body(communicator):
        model, optimizer = build(communicator, (algorithms.spec("lasgd"), LASGDSettings(tau_max=4)))
        for step in range(40):
            communicator.clock.sleep(1e-5 if communicator.rank == 0 else 1e-2)
            train(communicator, model, optimizer, [step])
        pushreduce.mean(0.0, communicator=communicator)
        is_in_flight, stats = optimizer.algorithm.is_in_flight, optimizer.algorithm.stats
        optimizer.finish()
        return is_in_flight, max(stats.distributions["steps_per_allreduce"]), stats.messages

    for is_in_flight, most_steps, num_messages in SimulatedCluster(2, seed=seed).run(body):
        assert is_in_flight
        assert most_steps <= 5  # tau_max, plus one step if the rank was waited for
        assert num_messages > 10


@pytest.mark.slow_except("lasgd-0")
@pytest.mark.parametrize(
    "trial",
    slow_except([each for each in trials() if each.id.endswith("-0")], "lasgd-0", "sgp-0", "adpsgd-0"),
)
def test_ranks_that_only_wait_answer_those_that_drain(trial):
    """A rank that drains may need the counters of one that no other rank has overtaken yet."""

    def body(communicator, seed):
        model, optimizer = build(communicator, trial)
        pauses = random.Random(seed * 10 + communicator.rank)
        for step in range(2 + communicator.rank):
            communicator.clock.sleep(pauses.choice([0.0, 1e-4, 1e-2]))
            train(communicator, model, optimizer, [step])
        pushreduce.mean(1.0, communicator=communicator)
        return consensus_of(model, optimizer)

    for seed in range(6):
        cluster = SimulatedCluster(4, seed=seed, jitter=3.0, average_seconds=lambda *_: 3e-3)
        first, *others = cluster.run(lambda communicator, seed=seed: body(communicator, seed))
        np.testing.assert_array_equal(others, [first] * 3)


@pytest.mark.slow_except("allreduce-0", "lasgd-0")
@every_algorithm
def test_a_mean_between_forward_and_backward_after_unequal_steps(trial):
    """Rank 0 is ahead. The others drain to let it pass, which must not change its weights under autograd."""

    def body(communicator):
        model, optimizer = build(communicator, trial)
        train(communicator, model, optimizer, range(6 if communicator.rank == 0 else 2))
        optimizer.zero_grad()
        weights, loss = vector(model), model.weight.square().sum()
        pushreduce.mean(1.0, communicator=communicator)
        if communicator.rank == 0:
            loss.backward()
            np.testing.assert_array_equal(model.weight.grad[0], 2 * weights)
            optimizer.step()
        return consensus_of(model, optimizer)

    first, *others = SimulatedCluster(3).run(body)
    np.testing.assert_array_equal(others, [first] * 2)


@pytest.mark.slow_except("*-in flight-lasgd-0", "*-inside consensus-localsgd-3")
@pytest.mark.parametrize("trial", slow_except(trials(), *ONE_PER_FAMILY))
@pytest.mark.filterwarnings("ignore:parameters were changed inside consensus")
@pytest.mark.parametrize("when", ["at the start", "in flight", "in flight, by .data", "inside consensus"])
def test_loaded_weights_take_effect(ranks, trial, when):
    loaded = torch.full((1, least_squares.NUM_FEATURES), 30.0, dtype=torch.float64)

    def body(communicator):
        model, optimizer = build(communicator, trial, rate=1e-6)
        train(communicator, model, optimizer, range(0 if when == "at the start" else 5))
        if when == "in flight":
            model.load_state_dict({"weight": loaded})
        elif when == "inside consensus":
            with optimizer.consensus():
                model.load_state_dict({"weight": loaded})
        else:
            model.weight.data.copy_(loaded)
        if when != "in flight, by .data":
            with optimizer.consensus():
                np.testing.assert_allclose(vector(model), 30.0, rtol=1e-14)
        for step in range(10):
            train(communicator, model, optimizer, [step])
            np.testing.assert_allclose(vector(model), 30.0, rtol=1e-2)
        return consensus_of(model, optimizer)

    np.testing.assert_allclose(ranks.run(body), 30.0, rtol=1e-3)


@pytest.mark.slow_except("localsgd")
@pytest.mark.parametrize("name", ["lasgd", "localsgd", "sgp"])
def test_a_load_on_rank_0_during_training_leaves_the_ranks_in_step(name):
    """The ranks' optima are 2 and 4. A rank that trained its last steps alone would pull the result away from 3."""

    def body(communicator):
        model, optimizer = build(communicator, (algorithms.spec(name), None), rate=0.2)
        for step in range(100):
            if step == 10 and communicator.rank == 0:
                communicator.clock.sleep(1.0)
                model.load_state_dict({"weight": torch.zeros_like(model.weight)})
            model.weight.grad = model.weight.detach() - (2 + 2 * communicator.rank)
            optimizer.step()
        return consensus_of(model, optimizer)

    with pytest.warns(UserWarning, match="only some ranks have loaded weights"):
        np.testing.assert_allclose(SimulatedCluster(2).run(body), 3.0, rtol=1e-6)


def test_similar_weights_that_only_one_rank_loads_are_not_averaged_in():
    def body(communicator):
        model, optimizer = build(communicator, (algorithms.spec("allreduce"), None), rate=0.2)
        model.weight.grad = -torch.ones_like(model.weight)
        optimizer.step()
        if communicator.rank == 0:
            model.load_state_dict({"weight": 1.01 * model.weight.detach()})
        return consensus_of(model, optimizer)

    with pytest.raises(ValueError, match=r"'weight' differs between ranks .* equally on all ranks"):
        SimulatedCluster(2).run(body)


@pytest.mark.slow_except(
    "allreduce-0", "lasgd-0", "sgp-1", "localsgd-3", "pipesgd-0", "easgd-0", "parameter-server-0"
)
@every_algorithm
@pytest.mark.filterwarnings("ignore:only some ranks have loaded")
def test_weights_that_only_rank_0_loads_reach_all_or_are_refused(trial):
    def body(communicator):
        model, optimizer = build(communicator, trial, rate=1e-6)
        if communicator.rank == 0:
            model.weight.data.fill_(30.0)
        train(communicator, model, optimizer, range(12))
        return consensus_of(model, optimizer)

    if trial[0].name in ("allreduce", "pipesgd", "powersgd"):
        with pytest.raises(ValueError, match=r"'weight' differs between ranks .* equally on all ranks"):
            SimulatedCluster(3).run(body)
    else:
        np.testing.assert_allclose(SimulatedCluster(3).run(body), 30.0, rtol=1e-3)


@pytest.mark.slow_except("by assignment-lasgd-0")
@pytest.mark.parametrize("trial", slow_except(trials(but=(FORECAST,)), *ONE_PER_FAMILY))
@pytest.mark.parametrize("how", ["in place", "by assignment"])
def test_a_clamp_holds(trial, how):
    def body(communicator):
        model, optimizer = build(communicator, trial, rate=0.01)
        for _ in range(60):
            model.weight.grad = -torch.ones_like(model.weight)
            communicator.clock.sleep(1e-2)
            optimizer.step()
            if how == "in place":
                model.weight.data.clamp_(max=1.0)
            else:
                model.weight.data = model.weight.data.clamp(max=1.0)
        return consensus_of(model, optimizer)

    for weights in SimulatedCluster(3).run(body):
        assert 0.9 < weights.max() < 1.1  # it began at 1, and would end at 1.6


@pytest.mark.slow_except("lasgd-0", "sgp-1", "localsgd-3")
@every_algorithm
def test_a_small_write_after_training_is_in_the_consensus_model(trial):
    def body(communicator):
        model, optimizer = build(communicator, trial)
        train(communicator, model, optimizer, range(5))
        optimizer.finish()
        with optimizer.consensus():
            before = vector(model)
        model.weight.data[0, 0] += 1e-4
        return consensus_of(model, optimizer)[0] - before[0]

    changes = SimulatedCluster(3).run(body)
    if trial[1] in MOVES_THE_MEAN:  # the consensus model was not the mean of the workers
        assert np.all(np.abs(changes) > 0)
    else:
        np.testing.assert_allclose(changes, 1e-4, rtol=1e-6)


def test_large_writes_of_one_rank_in_every_step_are_local_updates():
    def body(communicator):
        model, optimizer = build(communicator, (algorithms.spec("localsgd"), None), rate=0.01)
        for _ in range(20):
            model.weight.grad = torch.full_like(model.weight, 1.0 + communicator.rank)
            optimizer.step()
            model.weight.data -= 1.0 if communicator.rank == 0 else 0.01
        return consensus_of(model, optimizer)

    expected = vector(least_squares.model()) - 20 * (0.015 + 0.505)
    np.testing.assert_allclose(SimulatedCluster(2).run(body), [expected] * 2)


@pytest.mark.slow_except("sgp-1", "easgd-0")
@pytest.mark.parametrize("trial", [each for each in trials() if each.values[0][1] in TIMING_DEPENDENT])
def test_weights_that_are_swapped_in_for_an_evaluation_reach_no_other_rank(trial):
    def body(communicator):
        model, optimizer = build(communicator, trial)
        for step in range(12):
            communicator.clock.sleep(1e-2 * communicator.rank)
            train(communicator, model, optimizer, [step])
            assert np.abs(vector(model)).max() < 3
        backup = copy.deepcopy(model.state_dict())
        model.load_state_dict({"weight": torch.full_like(model.weight, 100.0)})
        pushreduce.mean(0.0, communicator=communicator)
        model.load_state_dict(backup)
        train(communicator, model, optimizer, range(2))
        return np.abs(vector(model)).max(), consensus_of(model, optimizer)

    assert all(largest < 3 for largest, _ in SimulatedCluster(2).run(body))


@pytest.mark.parametrize("logs", [False, True])
def test_a_mean_before_the_step_after_unequal_numbers_of_backward_passes(logs):
    def body(communicator):
        model, optimizer = build(communicator, (algorithms.spec("allreduce"), None), rate=1.0)
        for _ in range(1 + communicator.rank):
            (model.weight.sum() * (1 + 9 * communicator.rank)).backward()
            optimizer.synchronize()
        if logs:
            pushreduce.mean(0.0, communicator=communicator)
        optimizer.step()
        return consensus_of(model, optimizer)

    np.testing.assert_allclose(SimulatedCluster(2).run(body), [vector(least_squares.model()) - 10.5] * 2)


def test_a_mask_on_the_gradients_holds_when_ranks_have_different_numbers_of_samples():
    def body(communicator):
        model, optimizer = build(communicator, (algorithms.spec("allreduce"), None))
        for step in range(3):
            optimizer.zero_grad()
            least_squares.backward(model, communicator.rank, step)
            optimizer.synchronize()
            model.weight.grad.data[0, 0] = 0.0
            optimizer.step(num_samples=1 + communicator.rank)
        return consensus_of(model, optimizer)[0]

    assert SimulatedCluster(2).run(body) == [-1.0, -1.0]


@pytest.mark.slow_except("lasgd-0")
@every_algorithm
def test_all_ranks_resume_from_what_rank_0_saved_at_any_time(trial):
    def body(communicator, is_drained):
        model, optimizer = build(communicator, trial, momentum=0.9)
        train(communicator, model, optimizer, range(6))
        if is_drained:
            optimizer.finish()
        saved = copy.deepcopy([model.state_dict(), optimizer.state_dict()])
        model_state, state = coordinator_of(communicator).all_gather_object("broadcast", saved)[0]
        train(communicator, model, optimizer, range(3))
        optimizer.load_state_dict(copy.deepcopy(state))
        model.load_state_dict(model_state)
        with optimizer.consensus():
            torch.testing.assert_close(model.state_dict(), model_state, rtol=1e-14, atol=1e-14)
            torch.testing.assert_close(optimizer.state_dict()["state"], state["state"], rtol=0, atol=0)
        train(communicator, model, optimizer, range(3))
        return consensus_of(model, optimizer)

    for is_drained in (False, True):
        first, *others = SimulatedCluster(3).run(lambda c, is_drained=is_drained: body(c, is_drained))
        np.testing.assert_array_equal(others, [first] * 2)
