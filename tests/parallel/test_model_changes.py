"""If a model or optimizer is changed after the algorithm was built, the next step fails and names the change."""

from __future__ import annotations

import pytest
import torch
from torch import nn

from pushreduce.algorithms.allreduce.algorithm import AllReduceSGD
from pushreduce.algorithms.lasgd.algorithm import LASGD
from pushreduce.algorithms.sgp.algorithm import SGP
from pushreduce.communication.simulated.communicator import SimulatedCluster


def unfreeze(model, optimizer):
    model.first.weight.requires_grad_(True)


def replace_layer(model, optimizer):
    model.last = nn.Linear(3, 1)
    optimizer.add_param_group({"params": model.last.parameters()})


def to_double(model, optimizer):
    model.double()


def to_half(model, optimizer):
    model.half()


def clone(model, optimizer):
    model.last.weight.data = model.last.weight.data.clone()


def forget(model, optimizer):
    del optimizer.param_groups[0]["params"][-1]


CHANGES = {
    unfreeze: "'first.weight' has been unfrozen",
    replace_layer: "'last.weight' has been added to the optimizer",
    to_double: r"'first.bias' is no longer a view.*\.half\(\)",
    to_half: r"'first.bias' is no longer a view.*\.half\(\)",
    clone: "'last.weight' is no longer a view",
    forget: "'last.bias' has been removed",
}


def build(algorithm, communicator):
    model = nn.Sequential()
    model.add_module("first", nn.Linear(2, 3))
    model.add_module("last", nn.Linear(3, 1))
    model.first.weight.requires_grad_(False)
    return algorithm(model, torch.optim.SGD(model.parameters(), lr=0.1), communicator)


def step(algorithm):
    algorithm.optimizer.zero_grad()
    dtype = algorithm.model.last.weight.dtype
    algorithm.model(torch.ones(4, 2, dtype=dtype)).square().mean().backward()
    algorithm.step(4)


@pytest.mark.parametrize("change", CHANGES, ids=lambda change: change.__name__)
@pytest.mark.parametrize("algorithm", [AllReduceSGD, LASGD, SGP])
def test_a_change_is_refused_at_the_next_step(ranks, algorithm, change):
    """The change is made on all ranks, as in a user's own loop."""

    def body(communicator):
        made = build(algorithm, communicator)
        step(made)
        made.finish()
        change(made.model, made.optimizer)
        with pytest.raises(ValueError, match=CHANGES[change]):
            made.step(4)
        made.close()
        return True

    assert all(ranks.run(body))


@pytest.mark.parametrize("algorithm", [AllReduceSGD, LASGD, SGP])
def test_a_change_on_one_rank_ends_all(algorithm):
    def body(communicator):
        made = build(algorithm, communicator)
        for number in range(3):
            if number == communicator.rank == 1:
                clone(made.model, made.optimizer)
            step(made)
        made.finish()

    with pytest.raises(ValueError, match=r"'last\.weight' is no longer") as caught:
        SimulatedCluster(3).run(body)
    assert "rank 1" in " ".join(caught.value.__notes__)


@pytest.mark.parametrize("algorithm", [AllReduceSGD, LASGD, SGP])
def test_a_layer_may_be_frozen_and_the_algorithm_rebuilt(ranks, algorithm):
    def body(communicator):
        made = build(algorithm, communicator)
        made.model.last.bias.requires_grad_(False)  # It is still sent.
        step(made)
        made.finish()
        made.close()
        unfreeze(made.model, made.optimizer)
        again = algorithm(made.model, made.optimizer, communicator)
        step(again)
        again.finish()
        again.close()
        return True

    assert all(ranks.run(body))


def test_a_parameter_outside_the_model_is_refused():
    model = nn.Linear(2, 1)
    optimizer = torch.optim.SGD([*model.parameters(), nn.Parameter(torch.ones(3))], lr=0.1)
    with pytest.raises(ValueError, match=r"shape \(3,\).* not a parameter of the model"):
        SimulatedCluster(2).run(lambda c: LASGD(model, optimizer, c))
