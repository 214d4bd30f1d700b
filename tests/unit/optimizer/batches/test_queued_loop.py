"""`prepare` for ranks that take unequal steps: with `join`, and at their own pace."""

import copy
from itertools import chain

import pytest
import torch
from slow_cases import slow
from torch import nn
from torch.utils.data import DataLoader

from experiments.slow_links.host_network import SimulatedHosts
from pushreduce import DistributedOptimizer
from pushreduce.algorithms.worker.membership import host
from pushreduce.communication.simulated.communicator import SimulatedCluster

pytestmark = pytest.mark.filterwarnings(
    r"error::UserWarning:pushreduce\.optimizer\.(batches|guards.schedule).*"
)

ROWS, EPOCHS = range(320), 4
INPUTS = torch.randn(len(ROWS), 4, generator=torch.Generator().manual_seed(0))


@pytest.fixture
def on_hosts(monkeypatch):
    def run(script, labels="ab", seed=0):
        world = SimulatedHosts(list(labels), list(labels[:2]), seed=seed)
        monkeypatch.setattr(host, "connect", lambda _: world.hosts[world.scheduler.running_rank()])
        return world.run(script)

    return run


def train(ranks, sleep, *, loader=None, passes=1, epochs=range(EPOCHS), saved=None, keywords=None):
    """Returns the batches, each step's progress and share of the rate, and the final state."""
    model = nn.Linear(4, 4)
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    loader = DataLoader(ROWS, **loader or {"batch_size": 16, "shuffle": True})
    scheduler = torch.optim.lr_scheduler.PolynomialLR(optimizer, EPOCHS * len(loader) // passes)
    optimizer = DistributedOptimizer(
        optimizer, model, "auto", communicator=ranks, **keywords or {"join": "a,b"}
    )
    loader, scheduler = optimizer.prepare(loader, scheduler, epochs=EPOCHS)
    parts, batches, rates = (model, optimizer, scheduler), [], []
    for part, state in zip(parts, copy.deepcopy(saved) or (), strict=False):
        part.load_state_dict(state)
    next(iter(loader))
    for _ in epochs:
        for rows in loader:
            (model(INPUTS[rows]) - INPUTS[rows]).square().mean().backward()
            sleep(len(rows) / 16)
            batches.append(rows.tolist())
            if len(batches) % passes == 0:
                optimizer.step()
                rates.append(
                    (optimizer.global_samples / (EPOCHS * len(ROWS)), 100 * scheduler.get_last_lr()[0])
                )
                optimizer.zero_grad()
                scheduler.step()
    optimizer.finish()
    state = copy.deepcopy([each.state_dict() for each in parts])
    optimizer.close()
    return batches, rates, state


def assert_one_machines_job(results):
    batches, rates, _ = zip(*results, strict=True)
    assert sorted(chain(*chain(*batches))) == sorted(EPOCHS * [*ROWS])
    # A step of the slow host takes up to a tenth of the job, and the progress is an estimate.
    assert max(abs(1 - min(done, 1) - rate) for own in rates for done, rate in own[1:]) < 0.2


@pytest.mark.parametrize(
    "keywords",
    [
        {},
        slow({"passes": 2}),
        slow({"loader": {"batch_size": 16, "num_workers": 1}}),
        slow({"loader": {"batch_sampler": [list(ROWS[first::20]) for first in range(20)]}}),
    ],
)
def test_hosts_that_join_use_each_sample_once_and_follow_the_schedule(on_hosts, keywords):
    def script(ranks, network):
        network.sleep(20.0 * (network.label == "c"))
        return train(
            ranks, lambda share: network.sleep(share * (3 if network.label == "b" else 1)), **keywords
        )

    assert_one_machines_job(results := on_hosts(script, "abc"))
    batches, _, states = zip(*results, strict=True)
    fast, slower, late = (sum(map(len, each)) for each in batches)
    assert fast > slower
    assert late
    assert all(torch.equal(states[0][0]["weight"], each[0]["weight"]) for each in states)
    if groups := keywords.get("loader", {}).get("batch_sampler"):
        assert all(each in groups for each in chain(*batches))


@pytest.mark.slow
@pytest.mark.parametrize("first_epoch", [0, 2])
def test_resumed_hosts_complete_the_run_from_any_epoch_of_their_loop(on_hosts, first_epoch):
    saved = on_hosts(lambda ranks, network: train(ranks, network.sleep, epochs=range(2)))[0][2]
    rest = range(first_epoch, EPOCHS)
    results = on_hosts(lambda ranks, network: train(ranks, network.sleep, epochs=rest, saved=saved), seed=1)
    assert [state[1]["pushreduce"]["samples"] for *_, state in results] == [EPOCHS * len(ROWS)] * 2


@pytest.mark.slow
def test_a_late_hosts_epochs_are_not_empty_and_its_scheduler_counts_those_of_the_job(on_hosts):
    def script(ranks, network):
        network.sleep(45.0 * (network.label == "c"))
        model = nn.Linear(4, 4)
        plain = torch.optim.AdamW(model.parameters())
        optimizer = DistributedOptimizer(plain, model, "auto", join="a,b", communicator=ranks)
        scheduler = torch.optim.lr_scheduler.ExponentialLR(plain, 0.5)
        loader, scheduler = optimizer.prepare(DataLoader(INPUTS, 16), scheduler, epochs=8)
        positions = {}
        for epoch in range(8):
            for inputs in loader:
                optimizer.zero_grad()
                model(inputs).square().mean().backward()
                network.sleep(len(inputs) / 16)
                optimizer.step()
                positions[epoch] = scheduler.last_epoch
            scheduler.step()
        optimizer.finish()
        optimizer.close()
        return list(positions.values())

    first, _, late = on_hosts(script, "abc")
    assert first == list(range(8))
    assert late in ([0, 4, 4, 4, 4, 5, 6, 7], [0, 4, 4, 4, 5, 5, 6, 7])  # The job's epoch ends about then.


def test_fixed_ranks_at_their_own_pace_do_the_same():
    def body(ranks):
        return train(ranks, lambda _: ranks.clock.sleep(1 + 2 * ranks.rank), keywords={"pace": "own"})

    assert_one_machines_job(results := SimulatedCluster(2).run(body))
    assert len(results[0][0]) > len(results[1][0])


def test_a_host_that_joins_needs_the_number_of_epochs(on_hosts):
    def script(ranks, _):
        model = nn.Linear(1, 1)
        plain = torch.optim.SGD(model.parameters())
        optimizer = DistributedOptimizer(plain, model, "auto", join="a,b", communicator=ranks)
        with pytest.raises(ValueError, match="pass epochs=N"):
            optimizer.prepare(DataLoader(ROWS, 16))
        optimizer.close()

    on_hosts(script)
