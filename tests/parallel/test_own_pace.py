"""Workers of unequal speeds: their updates, their waiting, and how they share the data."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from types import SimpleNamespace

import least_squares
import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader
from variants import keywords_of

import pushreduce
from pushreduce.algorithms.auto.choice import Chooser
from pushreduce.algorithms.localsgd import oracle
from pushreduce.algorithms.localsgd.settings import LocalSGDSettings
from pushreduce.algorithms.oracles import global_view
from pushreduce.algorithms.worker.worker import build_algorithm
from pushreduce.communication.runtime.devices.host_memory import HostMemory
from pushreduce.communication.simulated.communicator import SimulatedCluster, SimulatedHost

OWN = LocalSGDSettings(local_steps=2, num_fragments=1, delay_steps=1, outer="whitened", pace="own")
PLAIN = replace(OWN, outer="nesterov", low_memory=True, outer_momentum=0.0)
FLEET = (1.0, 2.0, 4.0, 4.0)


def network():
    torch.manual_seed(0)
    return torch.nn.Sequential(*(torch.nn.Linear(4, 4) for _ in range(3))).double()


def wrap(communicator, settings=OWN, worker="process"):
    model = network()
    inner = torch.optim.SGD(model.parameters(), 0.01)
    keywords = (
        {"algorithm": "auto", "pace": "own"}
        if settings == "auto"
        else {"algorithm": "localsgd", **keywords_of(settings)}
    )
    return model, pushreduce.DistributedOptimizer(
        inner, model, communicator=communicator, worker=worker, **keywords
    )


def step(model, optimizer, seconds):
    optimizer.zero_grad()
    model(torch.ones(4, dtype=torch.float64)).square().sum().backward()
    optimizer.communicator.clock.sleep(seconds)
    optimizer.step()


def weights(model):
    return torch.nn.utils.parameters_to_vector(model.parameters()).tolist()


@pytest.mark.parametrize(
    "settings", [OWN, replace(PLAIN, compression="4bit", max_staleness=2, local_steps=3, delay_steps=2)]
)
def test_unequal_workers_equal_the_oracle(ranks, settings):
    def body(communicator):
        events, model = [], least_squares.model()
        optimizer = torch.optim.SGD(model.parameters(), 0.02)
        algorithm = build_algorithm(
            "localsgd", model, optimizer, communicator, settings, recorder=events.append
        )
        for number in range(24 // (1 + communicator.rank)):
            optimizer.zero_grad()
            least_squares.backward(model, communicator.rank, number)
            communicator.clock.sleep(1e-3 * (1 + communicator.rank))
            algorithm.step(5)
            if number == 3:
                algorithm.finish()
        algorithm.finish()
        algorithm.close()
        return least_squares.vector(model), events

    results, traces = zip(*ranks.run(body), strict=True)
    first = least_squares.vector(least_squares.model())
    expected = oracle.replay(first, traces, least_squares.gradient, global_view.SGD(), settings, seed=0)
    np.testing.assert_allclose(results, expected, rtol=1e-9, atol=1e-11)


@pytest.mark.parametrize("compression", ["none", "bfloat16"])
@pytest.mark.parametrize("num_ranks", [3, 5])
def test_the_update_is_a_mean_gradient_that_favours_fast_hosts_times_the_most_steps(num_ranks, compression):
    """Hosts have two ranks, but the last has one. Rank r has the gradient r + 1, and host h takes 3 - h steps."""

    def body(communicator):
        model = torch.nn.Linear(1, 1, bias=False).double()
        torch.nn.init.zeros_(model.weight)
        settings = replace(PLAIN, local_steps=10, compression=compression)
        optimizer = torch.optim.SGD(model.parameters(), 1.0)
        algorithm = build_algorithm("localsgd", model, optimizer, communicator, settings, worker="host")
        for _ in range(3 - communicator.rank // 2):
            model.weight.grad = torch.full_like(model.weight, communicator.rank + 1)
            algorithm.step(1)
        algorithm.finish()
        return model.weight.item()

    gradients = [rank + 1 for rank in range(num_ranks) for _ in range((3 - rank // 2) ** 2)]
    tolerance = 1e-6 if compression == "none" else 1e-2
    expected = pytest.approx([-3 * np.mean(gradients)] * num_ranks, rel=tolerance)
    assert SimulatedCluster(num_ranks, ranks_per_host=2).run(body) == expected


def run_for(seconds, step_seconds, average_seconds, settings=OWN):
    """Returns each rank's optimizer after that much time, with its steps and the share of the time spent waiting."""

    def body(communicator):
        model, optimizer = wrap(communicator, settings)
        start, num_steps = communicator.clock.now(), 0
        while communicator.clock.now() < start + seconds:
            step(model, optimizer, step_seconds[communicator.rank])
            num_steps += 1
        estimate, blocked = optimizer.global_samples, optimizer.algorithm.stats.blocked_seconds
        optimizer.finish()
        return num_steps, blocked / seconds, estimate, optimizer

    return zip(*SimulatedCluster(len(step_seconds), average_seconds=average_seconds).run(body), strict=True)


def test_each_worker_computes_nearly_all_the_time_and_knows_the_global_progress():
    steps, blocked, estimates, optimizers = run_for(200, FLEET, lambda *_: 0.3)
    assert max(blocked) < 0.03
    assert steps == pytest.approx([200 / each for each in FLEET], rel=0.03)
    assert {each.global_samples for each in optimizers} == {sum(steps)}
    assert estimates == pytest.approx([sum(steps)] * 4, rel=0.03)


@pytest.mark.slow
def test_nearly_equal_workers_stay_in_step_so_that_rounds_keep_their_length():
    settings = replace(OWN, num_fragments=2)
    steps, _, _, optimizers = run_for(200, (1.0, 1.02), lambda *_: 0.9, settings)
    assert optimizers[0].algorithm.stats.messages >= 0.97 * max(steps)


def test_a_worker_computes_through_an_outage_up_to_its_largest_staleness():
    is_down = []

    def body(communicator):
        model, optimizer = wrap(communicator, replace(OWN, num_fragments=2, max_staleness=20))
        for _ in range(10):
            step(model, optimizer, 1.0)
        is_down.append(True)
        start, num_steps = communicator.clock.now(), 0
        while communicator.clock.now() < start + 100:
            step(model, optimizer, 1.0)
            num_steps += 1
        optimizer.finish()
        return num_steps

    counts = SimulatedCluster(2, average_seconds=lambda *_: 300.0 if is_down else 0.1).run(body)
    assert all(20 <= each <= 21 for each in counts)


@pytest.mark.slow
@pytest.mark.parametrize("compression", [pytest.param("none", marks=pytest.mark.slow), "4bit"])
def test_a_barrier_after_equally_many_steps_neither_hangs_nor_changes_the_weights(compression):
    def body(communicator):
        settings = replace(OWN, num_fragments=2, max_staleness=5, compression=compression)
        model, optimizer = wrap(communicator, settings)
        for _ in range(2):
            for _ in range(30):
                step(model, optimizer, FLEET[2 * communicator.rank])
            before = weights(model)
            pushreduce.mean(1.0, communicator=communicator)
            assert weights(model) == before
        optimizer.finish()
        return weights(model), optimizer.global_samples

    first, second = SimulatedCluster(2).run(body)
    assert first == second
    assert first[1] == 120


def test_a_waiting_rank_loses_none_of_its_steps():
    """Only the fast rank has a gradient, in a new direction at each step. Each step must arrive in the result."""

    def body(communicator):
        model = torch.nn.Linear(1, 60, bias=False).double()
        torch.nn.init.zeros_(model.weight)
        keywords = keywords_of(replace(PLAIN, num_fragments=2, max_staleness=5))
        inner = torch.optim.SGD(model.parameters(), 1.0)
        optimizer = pushreduce.DistributedOptimizer(
            inner, model, "localsgd", communicator=communicator, **keywords
        )
        for number in range(30):
            model.weight.grad = torch.zeros_like(model.weight)
            model.weight.grad[[number, 30 + number]] = float(communicator.rank == 0)
            communicator.clock.sleep(FLEET[2 * communicator.rank])
            optimizer.step()
        pushreduce.mean(1.0, communicator=communicator)
        optimizer.finish()
        return weights(model)

    assert all(-1.0001 <= each <= -0.3 for each in SimulatedCluster(2).run(body)[0])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("settings", "ranks_per_host", "accumulation", "evaluates"),
    [
        (OWN, 2, 1, True),
        ("auto", 1, 1, True),
        *(
            pytest.param(*each, marks=pytest.mark.slow)
            for each in [(OWN, 1, 1, True), (OWN, 1, 7, False), ("auto", 2, 2, False)]
        ),
    ],
)
def test_every_sample_is_used_once_per_epoch_while_the_speeds_change(
    settings, ranks_per_host, accumulation, evaluates
):
    num_samples, num_ranks = (
        150 * accumulation * ranks_per_host + 1,
        2 * ranks_per_host + (ranks_per_host > 1),
    )

    def body(communicator):
        worker = "host" if ranks_per_host > 1 else "process"
        model, optimizer = wrap(communicator, settings, worker)
        sampler = pushreduce.SharedBatchSampler(range(num_samples), 2, optimizer)
        is_first, used = communicator.rank < ranks_per_host, []
        for epoch in range(4):
            used.append([])
            for number, batch in enumerate(DataLoader(range(num_samples), batch_sampler=sampler)):
                used[-1] += batch.tolist()
                if (number + 1) % accumulation == 0:
                    step(model, optimizer, 1.0 if is_first == (epoch < 2) else 4.0)
            if evaluates:
                with optimizer.consensus():
                    pass
        optimizer.finish()
        return used

    by_rank = SimulatedCluster(num_ranks, ranks_per_host=ranks_per_host, jitter=1.0).run(body)
    for epoch in zip(*by_rank, strict=True):
        assert Counter(each for own in epoch for each in own) == Counter(range(num_samples))
    first, last = ([len(each) for each in by_rank[rank]] for rank in (0, -1))
    assert first[1] > 2.5 * last[1]
    assert last[3] > 2 * first[3]


def test_with_equal_steps_the_ranks_take_turns(ranks):
    def body(communicator):
        _, optimizer = wrap(communicator, replace(OWN, pace="equal"))
        sampler = pushreduce.SharedBatchSampler(range(41), 1, optimizer, shuffle=False)
        epochs = [[each for (each,) in sampler] for _ in range(2)]
        optimizer.close()
        return epochs

    for rank, (first, second) in enumerate(ranks.run(body)):
        assert [*first, *(41 + each for each in second)] == list(range(rank, 82, ranks.size))


def test_a_resumed_sampler_continues_with_the_order_of_its_epoch():
    def epochs(first_epoch):
        def body(communicator):
            sampler = pushreduce.SharedBatchSampler(
                range(9), 9, wrap(communicator)[1], first_epoch=first_epoch
            )
            return [list(sampler) for _ in range(2)]

        return SimulatedCluster(1).run(body)[0]

    assert epochs(0)[0] != epochs(0)[1] == epochs(1)[0]


def test_mistakes_with_the_sampler_are_refused_on_all_ranks():
    def body(communicator):
        _, optimizer = wrap(communicator)
        with pytest.raises(ValueError, match="give all ranks the whole data set"):
            pushreduce.SharedBatchSampler(range(10 + communicator.rank), 2, optimizer)
        with pytest.raises(ValueError, match="batch_size=0"):
            pushreduce.SharedBatchSampler(range(10), 0, optimizer)
        with pytest.raises(ValueError, match="wrap the optimizer first"):
            pushreduce.SharedBatchSampler(range(10), 2, optimizer.wrapped)
        sampler = pushreduce.SharedBatchSampler(range(10), 2, optimizer)
        with optimizer.consensus(), pytest.raises(ValueError, match="use another loader"):
            list(sampler)
        with pytest.raises(ValueError, match="has a SharedBatchSampler already"):
            pushreduce.SharedBatchSampler(range(10), 2, optimizer)

    SimulatedCluster(2).run(body)


@pytest.mark.parametrize(
    ("slowness", "pace", "is_told"), [(3.0, "equal", True), (1.1, "equal", False), (3.0, "own", False)]
)
def test_a_script_with_equal_steps_is_told_once_what_they_cost(slowness, pace, is_told, capfd):
    def body(communicator):
        model, optimizer = wrap(communicator, replace(OWN, pace=pace))
        for _ in range(3):
            for _ in range(4):
                step(model, optimizer, slowness if communicator.rank else 1.0)
            optimizer.finish()

    SimulatedCluster(2).run(body)
    notice = (
        "rank 1 takes 3 s per step and rank 0 takes 1 s, so equal steps waste 50 % of the ranks' capacity"
    )
    said = capfd.readouterr().err
    assert (said.count(notice), said.count("equal steps")) == (is_told, is_told)


def time_epochs(step_seconds, num_batches, num_epochs, ranks_per_host=1):
    """Returns the time of epochs that end with a drain, over the time that the steps alone would take."""

    def body(communicator):
        model, optimizer = wrap(
            communicator, replace(OWN, num_fragments=2), "host" if ranks_per_host > 1 else "process"
        )
        sampler = pushreduce.SharedBatchSampler(range(num_batches), 1, optimizer)
        for _ in range(num_epochs):
            for _ in sampler:
                step(model, optimizer, step_seconds[communicator.rank])
            optimizer.finish()
        return communicator.clock.now()

    seconds = max(SimulatedCluster(len(step_seconds), ranks_per_host=ranks_per_host, jitter=1.0).run(body))
    speed = ranks_per_host * sum(1 / np.reshape(step_seconds, (-1, ranks_per_host)).max(axis=1))
    return seconds / (num_epochs * num_batches / speed)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("step_seconds", "limit"), [((1.0,) * 4, 1.12), pytest.param(FLEET, 1.25, marks=pytest.mark.slow)]
)
def test_short_epochs_stay_balanced(step_seconds, limit):
    """An epoch may end with one step of the slowest rank, for which the others wait."""
    assert time_epochs(step_seconds, 40, 12) < limit


@pytest.mark.slow
def test_a_host_is_as_slow_as_its_slowest_rank():
    assert time_epochs((1.0, 1.0, 1.0, 4.0), 160, 2, ranks_per_host=2) < 1.15


def test_waiting_for_batches_leaves_accumulated_gradients_alone():
    def body(communicator):
        model = network()
        model.local = torch.nn.Parameter(torch.zeros((), dtype=torch.float64))
        model._ddp_params_and_buffers_to_ignore = ["local"]
        inner = torch.optim.SGD(model.parameters(), 1.0)
        optimizer = pushreduce.DistributedOptimizer(
            inner, model, "localsgd", communicator=communicator, **keywords_of(OWN)
        )
        for number, _ in enumerate(pushreduce.SharedBatchSampler(range(80), 1, optimizer), 1):
            model.local.backward()
            if number % 8 == 0:
                optimizer.step()
                optimizer.zero_grad()
        optimizer.finish()
        return model.local.item() + number // 8 * 8

    assert SimulatedCluster(2).run(body) == [0, 0]


def test_a_leaders_zeroed_gradients_stay_zero_while_its_host_trains_on():
    def body(communicator):
        model, optimizer = wrap(communicator, worker="host")
        for _ in range(1 + communicator.rank % 2):
            step(model, optimizer, 1.0)
        optimizer.zero_grad(set_to_none=False)
        optimizer.finish()
        return any(each.grad.any() for each in model.parameters())

    assert SimulatedCluster(4, ranks_per_host=2).run(body) == [False] * 4


@pytest.mark.slow
def test_a_state_of_hosts_resumes_when_other_ranks_lead_them():
    def first_part(communicator):
        model, optimizer = wrap(communicator, "auto")
        for _ in range(8):
            step(model, optimizer, 1.0)
        optimizer.finish()
        assert optimizer.algorithm.worker_of_rank == [0, 0, 1, 1]
        return model.state_dict(), optimizer.state_dict()

    def second_part(communicator):
        model, optimizer = wrap(communicator, "auto")
        for each, state in zip((model, optimizer), saved[communicator.rank], strict=True):
            each.load_state_dict(state)
        step(model, optimizer, 1.0)
        optimizer.finish()
        return optimizer.global_samples

    saved = SimulatedCluster(4, ranks_per_host=2).run(first_part)
    assert SimulatedCluster(4, ranks_per_host=3).run(second_part) == [36] * 4


def test_without_enough_shared_memory_streaming_keeps_ranks_as_workers_and_says_why(monkeypatch):
    monkeypatch.setattr(SimulatedHost, "obstacle_to_averages", HostMemory.obstacle_to_averages)
    monkeypatch.setattr("shutil.disk_usage", lambda _: SimpleNamespace(free=100))

    def body(communicator):
        model = network()
        return Chooser(communicator, model, torch.optim.SGD(model.parameters()), pace="own").choose(
            "streaming", [1.0] * communicator.size
        )

    choice = SimulatedCluster(4, ranks_per_host=2).run(body)[0]
    assert "worker" not in choice.candidate.settings
    assert "instead of one per host, because a host's /dev/shm has less than" in choice.reason
