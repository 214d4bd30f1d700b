"""Counts the passes over the weights and the fresh memory that a step takes in a CPU's training thread."""

import traceback
from collections import Counter

import pytest
import torch
from torch import nn
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from pushreduce import DistributedOptimizer
from pushreduce.algorithms.base.finite import sum_of
from pushreduce.communication.simulated.communicator import SimulatedCluster

NUM_MATRICES, SIDE = 4, 256
NUM_WEIGHTS = NUM_MATRICES * SIDE * SIDE


class Passes(TorchDispatchMode):
    """Counts each operator's elements, and the elements of new tensors, in units of the model.

    It leaves out indexing, which only reads samples, and the averages, which a real rank computes in the background.
    """

    def __init__(self):
        super().__init__()
        self.by_operator = Counter()
        self.fresh = 0.0

    def __torch_dispatch__(self, operator, types, arguments=(), keywords=None):
        result = operator(*arguments, **(keywords or {}))
        if operator.is_view or operator is torch.ops.aten.index.Tensor or is_in_average():
            return result
        if not operator._schema.is_mutable:
            self.fresh += share_of(result)
        if arguments and "empty" not in operator.__name__:
            self.by_operator[operator.overloadpacket.__name__] += share_of(arguments[0])
        return result


def is_in_average():
    codes = (frame.f_code for frame, _ in traceback.walk_stack(None))
    return any(
        code.co_filename.endswith(("exchange.py", "compressed_average.py")) or code.co_name == "average_async"
        for code in codes
    )


def share_of(value):
    sizes = [leaf.numel() for leaf in tree_leaves(value) if torch.is_tensor(leaf)]
    return sum(size for size in sizes if size >= SIDE * SIDE) / NUM_WEIGHTS


def count(num_steps, algorithm, **settings):
    def body(ranks):
        model = nn.ParameterList(torch.ones(SIDE, SIDE) for _ in range(NUM_MATRICES))
        plain = torch.optim.AdamW(model.parameters(), fused=True)
        optimizer = DistributedOptimizer(plain, model, algorithm, communicator=ranks, **settings)
        for parameter in model:
            parameter.grad = torch.ones_like(parameter)
        for _ in range(num_steps):
            optimizer.step(num_samples=1)
        optimizer.finish()

    with Passes() as passes:
        SimulatedCluster(2).run(body)
    return passes


@pytest.mark.slow_except("none-12")
@pytest.mark.parametrize(("compression", "num_passes"), [("bfloat16", 15), ("none", 12)])
def test_a_forecast_makes_few_passes_and_takes_no_fresh_memory(compression, num_passes):
    before, after = (count(steps, "pipesgd", forecast=True, compression=compression) for steps in (3, 4))
    of_two_ranks = after.by_operator - before.by_operator
    assert of_two_ranks.total() / 2 == num_passes, of_two_ranks
    assert after.fresh == before.fresh


def test_the_check_of_gradients_is_one_pass_without_the_slow_maximum_norm():
    gradients = list(torch.ones(NUM_MATRICES, SIDE, SIDE))
    with Passes() as passes:
        assert sum_of(gradients) == NUM_WEIGHTS
    assert +passes.by_operator == {"sum": 1}
