"""A sharded model keeps no 16-bit copies of its weights between the forward and the backward pass."""

import pytest
import torch
from torch import nn
from torch.multiprocessing.reductions import StorageWeakRef
from torch.utils._python_dispatch import TorchDispatchMode

from pushreduce import torch_private
from pushreduce.research.training.compute.autocast import autocast
from pushreduce.research.training.compute.recasting import cast_weights_twice

WEIGHT_SHAPES = {(6, 3, 3, 3), (24, 24)}


class CopiesOfWeights(TorchDispatchMode):
    def __init__(self):
        super().__init__()
        self.storages = []

    def __torch_dispatch__(self, operator, types, arguments=(), keywords=None):
        result = operator(*arguments, **(keywords or {}))
        if operator is torch.ops.aten._to_copy.default and tuple(result.shape) in WEIGHT_SHAPES:
            self.storages.append(StorageWeakRef(result.untyped_storage()))
        return result


@pytest.mark.parametrize("has_instructions", [True, False])
def test_no_cast_stays_alive_and_the_gradients_are_the_same(has_instructions, monkeypatch):
    monkeypatch.setattr(torch_private, "cpu_supports", lambda _: has_instructions)

    def run(recasts):
        torch.manual_seed(0)
        layers = (each for _ in range(11) for each in (nn.Linear(24, 24), nn.LayerNorm(24)))
        model = nn.Sequential(nn.Conv2d(3, 6, 3), nn.Flatten(), *layers)
        if recasts:
            cast_weights_twice(model)
        with autocast(torch.device("cpu"), "bfloat16"):
            with CopiesOfWeights() as copies:
                loss = model(torch.randn(5, 3, 4, 4, requires_grad=True)).float().pow(3).sum()
            num_alive = sum(not each.expired() for each in copies.storages)
        loss.backward()
        return num_alive, [each.grad for each in model.parameters()]

    (before, expected), (after, gradients) = run(recasts=False), run(recasts=True)
    assert before >= 12
    assert after == 0
    torch.testing.assert_close(gradients, expected, rtol=0, atol=0)
    assert torch.is_autocast_cache_enabled()
