"""A learning rate that differs between ranks, as under a schedule that follows a rank's own loss, is reported once."""

from __future__ import annotations

import least_squares
import pytest
import torch
from slow_cases import slow_except
from variants import ONE_PER_FAMILY, UNBOUNDED_STALENESS, trials

from pushreduce.algorithms.components.averaged_gradients import Contributions
from pushreduce.algorithms.worker.worker import build_algorithm


def train(communicator, trial, rate_of_step, num_steps=100):
    model = least_squares.model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    spec, settings = trial
    algorithm = build_algorithm(spec.name, model, optimizer, communicator, settings)
    for step in range(num_steps):
        optimizer.param_groups[0]["lr"] = rate_of_step(communicator.rank, step)
        optimizer.zero_grad()
        least_squares.backward(model, communicator.rank, step)
        communicator.clock.sleep(1e-4)
        algorithm.step(5)
    algorithm.finish()
    algorithm.close()
    return communicator.rank


def warnings_of(ranks, caplog, trial, rate_of_step):
    """Returns the warnings of all simulated ranks, or those of this real rank."""
    caplog.clear()
    ranks.run(lambda c: train(c, trial, rate_of_step))
    return [record.getMessage() for record in caplog.records if "learning rate" in record.getMessage()]


@pytest.mark.slow_except("*-lasgd-0")
@pytest.mark.parametrize("trial", slow_except(trials(), *ONE_PER_FAMILY))
def test_a_persistently_different_learning_rate_is_reported_once_on_its_rank(ranks, trial, caplog):
    bad_rank = ranks.size - 1
    told = warnings_of(
        ranks, caplog, trial, lambda rank, step: 0.001 if rank == bad_rank and step >= 10 else 0.01
    )
    if ranks.size == 1:
        assert told == []
        return
    assert len({message.split(" ")[1] for message in told}) == len(told)  # once per rank
    if not ranks.real:
        mean = (0.01 * bad_rank + 0.001) / ranks.size
        expected = (
            f"rank {bad_rank} trains at a learning rate of 0.001, but the mean of all ranks is {mean:.6g}"
        )
        assert any(message.startswith(expected) for message in told)


@pytest.mark.slow
@pytest.mark.parametrize("trial", trials(but=("allreduce",)))  # Its ranks are always at the same step.
def test_ranks_at_different_steps_of_one_schedule_cause_no_warning(ranks, trial, caplog):
    """Each rank divides its learning rate by ten at a different step, as a rank that is ahead does so earlier."""
    if ranks.real and trial[1] in UNBOUNDED_STALENESS:
        pytest.skip("on a busy machine a rank may be a whole stage of the schedule ahead")
    assert warnings_of(ranks, caplog, trial, lambda rank, step: 0.01 * 0.1 ** ((step + 3 * rank) // 30)) == []


def test_the_learning_rate_is_restored_after_an_update_that_fails():
    parameters = list(least_squares.model().parameters())
    optimizer = torch.optim.SGD(parameters, lr=0.01)
    contributions = Contributions(parameters, optimizer)
    told = torch.tensor([1.0, 0.5, 1.0])  # a gradient flag, the mean learning rate, and the samples

    def fail():
        raise FloatingPointError(optimizer.param_groups[0]["lr"])

    with pytest.raises(FloatingPointError, match=r"^0\.5$"), contributions.at_mean_rates(told):
        fail()
    assert optimizer.param_groups[0]["lr"] == 0.01
