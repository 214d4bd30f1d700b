"""Each term of a loss gets its own weight, even if a loader draws ahead and hides the part or a skipped step."""

import pytest
import torch
from torch import nn
from torch.nn import functional

from pushreduce import DistributedOptimizer, DividedBatchSampler
from pushreduce.communication.simulated.communicator import SimulatedCluster

INPUTS = torch.randn(160, 8, generator=torch.Generator().manual_seed(0))
LABELS = torch.where(torch.arange(160) % 16 < 13, INPUTS[:, :3].argmax(1), -100)


def loss_of(model, rows):
    outputs = model(INPUTS[rows])
    of_labels = functional.cross_entropy(outputs[:, :3], LABELS[rows])
    return of_labels + functional.mse_loss(outputs[:, 3:], INPUTS[rows, :2])


@pytest.mark.parametrize("size", [2, 4])
def test_the_steps_have_the_gradients_of_whole_batches(size):
    def body(ranks):
        model = nn.Sequential(nn.Linear(8, 8), nn.Linear(8, 5))
        plain = torch.optim.SGD(model.parameters(), 1e-7)  # Only the terms' weights matter then.
        applied = []
        plain.register_step_pre_hook(lambda *_: applied.append(model[0].weight.grad))
        optimizer = DistributedOptimizer(plain, model, "allreduce", divide_batches=True, communicator=ranks)
        # The whole epoch is drawn before its first step.
        parts = list(DividedBatchSampler(INPUTS, 16, optimizer, shuffle=False))
        for rows in parts:
            optimizer.zero_grad()
            loss_of(model, rows).backward()
            optimizer.step(num_samples=len(rows))
        optimizer.finish()
        optimizer.close()
        for step, gradient in enumerate(applied):
            (wanted,) = torch.autograd.grad(loss_of(model, slice(16 * step, 16 * step + 16)), model[0].weight)
            torch.testing.assert_close(gradient, wanted)
        return len(applied)

    assert SimulatedCluster(size).run(body) == [10] * size


def test_a_missed_step_that_shows_only_in_the_next_pass_keeps_the_terms_apart():
    def body(ranks):
        model = nn.Sequential(nn.Linear(8, 8), nn.Linear(8, 5))
        plain = torch.optim.SGD(model.parameters(), 1e-7)
        applied = []
        plain.register_step_pre_hook(lambda *_: applied.append(model[0].weight.grad))
        optimizer = DistributedOptimizer(plain, model, "allreduce", communicator=ranks)
        # Rank 1 seems to accumulate as usual when it skips the short step after batch 6.
        last_batches = [1, 3, 5, 7] if ranks.rank == 1 else [1, 3, 5, 6, 7]
        for index, rows in enumerate(optimizer.prepare(torch.utils.data.DataLoader(range(128), 16))):
            loss_of(model, rows).backward()
            if index in last_batches:
                optimizer.step()
                optimizer.zero_grad()
        optimizer.finish()
        optimizer.close()
        (wanted,) = torch.autograd.grad(loss_of(model, slice(112, 128)), model[0].weight)
        torch.testing.assert_close(applied[-1], wanted)

    SimulatedCluster(2).run(body)
