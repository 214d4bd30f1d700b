"""If a step has work for only one rank, the job gives exactly one machine's model, and sends no gradients."""

import pytest
import torch
from torch import nn

from pushreduce import DistributedOptimizer
from pushreduce.communication.simulated.communicator import SimulatedCluster
from pushreduce.gradients.passes import DividedPasses
from pushreduce.gradients.splitting.policy import SplitPolicy
from pushreduce.gradients.splitting.rows import Layout

BATCHES = torch.randn(40, 1, 64, generator=torch.Generator().manual_seed(0))


def new_training():
    model = nn.Linear(64, 128, bias=False)
    nn.init.constant_(model.weight, 0.1)
    return model, torch.optim.Adam(model.parameters(), 0.05)


def backward(model, rows):
    (model(rows) - torch.arange(128)).square().mean().backward()


@pytest.mark.slow_except("equal hosts-auto-*", "other host differs-allreduce-*")
@pytest.mark.parametrize(
    ("algorithm", "settings"), [("allreduce", {"compression": "4bit"}), ("auto", {}), ("forecast", {})]
)
@pytest.mark.parametrize("noise", [0.0, 1.0], ids=["equal hosts", "other host differs"])
def test_all_ranks_end_with_exactly_one_machines_weights(algorithm, settings, noise, capfd):
    def body(ranks):
        model, plain = new_training()
        optimizer = DistributedOptimizer(
            plain, model, algorithm, communicator=ranks, divide_batches=True, **settings
        )
        divider = optimizer.batches.divide_micro_batches(1)
        divided = DividedPasses(divider, [])
        divided.policy = SplitPolicy(divider, Layout(), None, [], "accumulation")
        for step, batch in enumerate(BATCHES):
            drawn = divider.of_rank_0([batch], begins_epoch=False)
            divided.policy.review(drawn, None, global_step=step + 1, begins_epoch=False, is_last=False)
            with divided.accumulating(drawn, step) as row_slices:
                for row_slice in row_slices:
                    with divided.computing(row_slice):
                        backward(model, row_slice.inputs() + noise * ranks.rank)
            optimizer.step()
            optimizer.zero_grad()
            if step == 20:
                optimizer.finish()
        optimizer.finish()
        optimizer.close()
        return model.weight.detach().clone()

    alone, optimizer = new_training()
    for batch in BATCHES:
        backward(alone, batch)
        optimizer.step()
        optimizer.zero_grad()
    for weight in SimulatedCluster(3).run(body):
        assert torch.equal(weight, alone.weight)
    said = capfd.readouterr().err
    assert "only 1 of the 3 processes can do useful work" in said.splitlines()[0]
    assert "bits" not in said


def test_all_ranks_see_the_overflow_of_one():
    def body(ranks):
        model, plain = new_training()
        optimizer = DistributedOptimizer(plain, model, "allreduce", communicator=ranks, divide_batches=True)
        divider = optimizer.batches.divide_micro_batches(1)
        divider.repeat_everywhere()
        divider.accumulate(1, lambda _: backward(model, BATCHES[0] / ranks.rank), factor=ranks.size)
        is_finite = bool(model.weight.grad.isfinite().all())
        optimizer.zero_grad()
        optimizer.close()
        return is_finite

    assert not any(SimulatedCluster(2).run(body))
