"""If a step has work for only one rank, the job gives exactly one machine's model, and sends no gradients."""

import pytest
import torch
from divided_training import DividedTraining
from torch import nn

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


def weights_of_one_machine():
    model, optimizer = new_training()
    for batch in BATCHES:
        backward(model, batch)
        optimizer.step()
        optimizer.zero_grad()
    return model.weight


def weights_of_three_ranks(algorithm, settings, noise):
    def body(ranks):
        model, plain = new_training()
        training = DividedTraining(model, plain, ranks, 1, algorithm, **settings)
        divider = training.divider
        divided = DividedPasses(divider, [])
        divided.policy = SplitPolicy(divider, Layout(), None, [], "accumulation")
        for step, batch in enumerate(BATCHES):
            drawn = divider.of_rank_0([batch], begins_epoch=False)
            divided.policy.review(drawn, None, global_step=step + 1, begins_epoch=False, is_last=False)
            with divided.accumulating(drawn, step) as row_slices:
                for row_slice in row_slices:
                    with divided.computing(row_slice):
                        backward(model, row_slice.inputs() + noise * ranks.rank)
            training.update()
            if step == 20:
                training.finish()
        training.end()
        return model.weight.detach().clone()

    return SimulatedCluster(3).run(body)


@pytest.mark.slow_except("equal hosts-auto-*", "other host differs-allreduce-*")
@pytest.mark.parametrize(("algorithm", "settings"), [("allreduce", {"compression": "4bit"}), ("auto", {})])
@pytest.mark.parametrize("noise", [0.0, 1.0], ids=["equal hosts", "other host differs"])
def test_all_ranks_end_with_exactly_one_machines_weights(algorithm, settings, noise, capfd):
    for weight in weights_of_three_ranks(algorithm, settings, noise):
        assert torch.equal(weight, weights_of_one_machine())
    said = capfd.readouterr().err
    assert "only 1 of the 3 processes can do useful work" in said.splitlines()[0]
    assert "bits" not in said


@pytest.mark.slow
def test_a_forecast_is_not_chosen_and_the_ranks_go_on_averaging_their_equal_gradients(capfd):
    for weight in weights_of_three_ranks("forecast", {}, noise=0.0):
        torch.testing.assert_close(weight, weights_of_one_machine())
    said = capfd.readouterr().err
    assert "only 1 of the 3 processes can do useful work" in said.splitlines()[0]
    assert "forecast chose" not in said


def test_a_step_that_one_rank_skips_after_an_overflow_changes_nothing_for_the_others():
    def body(ranks):
        model, plain = new_training()
        training = DividedTraining(model, plain, ranks, 1)
        training.divider.repeat_everywhere()
        num_skipped = 0
        for step, batch in enumerate(BATCHES):
            rows = batch * torch.inf if (ranks.rank, step) == (1, 3) else batch
            training.divider.accumulate(1, lambda _, rows=rows: backward(model, rows), factor=ranks.size)
            if model.weight.grad.isfinite().all():
                plain.step()
            else:
                num_skipped += 1
            plain.zero_grad()
        training.end()
        return model.weight.detach(), num_skipped

    weights, nums_skipped = zip(*SimulatedCluster(2).run(body), strict=True)
    assert nums_skipped == (0, 1)
    assert all(torch.equal(weight, weights_of_one_machine()) for weight in weights)
