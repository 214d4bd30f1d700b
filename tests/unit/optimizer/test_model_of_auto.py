"""`auto` in a script on simulated links: equal weights, a cheap start, and the fastest host as the last resort."""

import re
from copy import deepcopy

import pytest
import torch
from divided_training import DividedTraining
from prepared_job import BATCH_SIZE, INPUTS, NUM_WEIGHTS, WIDTH, Job
from slow_cases import slow
from torch import nn

from pushreduce import DistributedOptimizer, DividedBatchSampler
from pushreduce.algorithms.auto.choice import Chooser
from pushreduce.communication.simulated.communicator import SimulatedCluster
from pushreduce.optimizer.guards.worker import GuardedWorker
from pushreduce.optimizer.resuming.part import for_other_hosts


@pytest.mark.parametrize(
    ("bits", "num_hosts", "limit", "line"),
    [
        (1e5, 2, 1e-4, "not rounded, so you get one machine's steps"),
        (5, 2, 0.1, r"travel in [2-4] bits, so you get nearly one machine's steps"),
        slow(0.3, 2, 0.1, "the steps wait for the link .* --algorithm streaming"),
        slow(5, 4, 0.1, r"travel in [2-4] bits"),
    ],
)
def test_all_ranks_keep_equal_weights_without_a_measurement_or_a_rebuild(
    bits, num_hosts, limit, line, monkeypatch, capsys
):
    monkeypatch.delattr(Chooser, "measure")
    monkeypatch.setattr(GuardedWorker, "rebuild", None)
    job = Job("auto", lambda _: bits, num_steps=30)
    _, apart = job.compared_on(num_hosts)
    assert job.names == ["allreduce"]
    assert job.had_equal_weights
    assert apart < limit
    assert re.search(line, capsys.readouterr().err)


def test_the_ranks_of_a_single_host_average_exactly(capsys):
    job = Job("auto", lambda _: 1, num_steps=6)
    _, apart = job.compared_on(2, ranks_per_host=2)
    assert apart < 1e-4
    assert "the ranks of a single host average exactly, so you get" in capsys.readouterr().err


def test_a_state_holds_no_choice_and_loads_without_a_word(capsys):
    first = Job("auto", lambda _: 5, num_steps=4)
    first.on(2)
    assert "chosen" not in first.saved["pushreduce"]
    second = Job("auto", lambda _: 5, num_steps=4, state=first.saved)
    second.on(2)
    assert second.saved["pushreduce"]["samples"] == 8 * BATCH_SIZE
    assert "loaded state" not in capsys.readouterr().err


def test_a_forecast_that_run_restarts_under_auto_continues_synchronously_and_says_so(capsys):
    first = Job("forecast", lambda _: 5, num_steps=7)
    first.on(2)
    state = deepcopy(first.saved) | {"pushreduce": for_other_hosts(first.saved["pushreduce"])}
    second = Job("auto", lambda _: 5, num_steps=3, state=state)
    second.on(2)
    assert second.names == ["allreduce"]
    assert re.search(
        "auto now waits for the mean gradient .* the algorithm forecast", capsys.readouterr().err
    )


def train_divided(bits, row_seconds, num_steps, optimizer_class=torch.optim.AdamW):
    """Returns each rank's last algorithm, micro-batches in the last step, and weights. A batch has 16 micro-batches."""
    link = {"step": 0}

    def body(ranks):
        torch.manual_seed(0)
        model = nn.Linear(16, 2 * WIDTH, bias=False)
        plain = optimizer_class(model.parameters())
        training = DividedTraining(model, plain, ranks, 16, "auto")
        own = []

        def run(index):
            own.append(index)
            ranks.clock.sleep(row_seconds[ranks.rank])
            model(INPUTS[index]).square().mean().backward()

        for link["step"] in range(num_steps):
            own.clear()
            training.hand_over_if_due()
            training.divider.accumulate(16, run)
            training.update()
        training.finish()
        return training.name, len(own), model.weight.detach()

    cluster = SimulatedCluster(2, average_seconds=lambda size, _: 8 * size / NUM_WEIGHTS / bits(link["step"]))
    return zip(*cluster.run(body), strict=True)


@pytest.mark.parametrize(
    ("row_seconds", "parts"), [((0.1, 0.2), (16, 0)), slow((0.2, 0.1), (0, 16))], ids=["first", "second"]
)
@pytest.mark.filterwarnings("error:.*cannot be restored")
def test_the_fastest_host_trains_alone_if_the_hosts_together_are_slower(row_seconds, parts, capsys):
    names, counts, weights = train_divided(lambda _: 1, row_seconds, num_steps=30)
    assert (names, counts) == (("localsgd",) * 2, parts)
    assert torch.equal(*weights)
    output = capsys.readouterr().err
    assert re.search(r"from step \d+ on, you get nearly the same model as one machine's", output)
    assert f"1.60 s on that of rank {parts.index(16)}, which therefore computes every batch alone" in output


class Unknown(torch.optim.Optimizer):
    def __init__(self, parameters):
        super().__init__(parameters, {"lr": 1e-3})

    def step(self):
        pass


@pytest.mark.parametrize(
    ("bits", "row_seconds", "num_steps", "optimizer_class"),
    [
        (lambda _: 2000, (1e-5, 1e-5), 100, torch.optim.AdamW),
        slow(lambda step: 1 if 80 < step < 95 else 50, (0.1, 0.1), 110, torch.optim.AdamW),
        slow(lambda _: 1, (0.1, 0.1), 30, Unknown),
    ],
    ids=["tiny-steps", "passing-congestion", "unknown-optimizer"],
)
def test_the_hosts_otherwise_stay_together(bits, row_seconds, num_steps, optimizer_class):
    names, counts, _ = train_divided(bits, row_seconds, num_steps, optimizer_class)
    assert (names, counts) == (("allreduce",) * 2, (8, 8))


@pytest.mark.parametrize("algorithm", ["auto", "allreduce", "forecast"])
def test_a_loop_with_a_sampler_is_told_what_sees_only_a_part_of_its_batch(algorithm, capsys):
    def train(ranks):
        model = nn.Sequential(nn.Linear(16, 4), nn.BatchNorm1d(4))
        optimizer = DistributedOptimizer(
            torch.optim.SGD(model.parameters(), 0.1),
            model,
            algorithm,
            communicator=ranks,
            divide_batches=True,
        )
        for rows in DividedBatchSampler(range(6 * BATCH_SIZE), BATCH_SIZE, optimizer):
            ranks.clock.sleep(1.0)
            optimizer.zero_grad()
            model(INPUTS[rows]).sin().mean().backward()
            optimizer.step(num_samples=len(rows))
        optimizer.finish()

    SimulatedCluster(2, ranks_per_host=1).run(train)
    output = capsys.readouterr().err
    assert "the same model" not in output
    assert output.count("BatchNorm normalises each rank's part") == output.count("by its num_samples") == 1
