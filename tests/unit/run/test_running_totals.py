"""The sums behind `train_loss` and `num_tokens`, which a restart must keep although no rank has all of them."""

from types import SimpleNamespace

import pytest
import torch

from pushreduce.run.trainers.totals import RunningTotals, Totals


class Ranks:
    """Stands in for the communicator of one of several ranks, and for its side channel."""

    def __init__(self, size, messages):
        self.size, self._messages, self._num_calls = size, messages, 0

    def open_side_channel(self):
        return self

    def gather_async(self, header):
        (parts := self._messages.setdefault(self._num_calls, [])).append(header)
        self._num_calls += 1
        return SimpleNamespace(done=lambda: len(parts) == self.size, result=lambda: parts)


def trainer_at(step, **attributes):
    state = SimpleNamespace(global_step=step)
    return SimpleNamespace(state=state, _total_loss_scalar=0.0, _total_train_tokens=0, **attributes)


def test_the_totals_include_all_ranks_and_continue_without_a_lost_one():
    trainer, messages = trainer_at(0), {}
    first, second = (RunningTotals(trainer, Ranks(2, messages), None) for _ in range(2))
    trainer.state.global_step = 1
    first.note_step(torch.tensor(0.0), 0)
    second.note_step(torch.tensor(6.0), 10)
    trainer.state.global_step = 2
    first.note_step(torch.tensor(1.0), 4)
    assert first.at(2, patience_seconds=0) == (2, 6, 20)
    second.note_step(torch.tensor(9.0), 15)
    assert [first.at(step, patience_seconds=0) for step in (1, 2)] == [(1, 3, 10), (2, 5, 19)]


@pytest.mark.parametrize(("attributes", "divisor"), [({"_initial_global_step": 4}, 2), ({}, 6)])
def test_a_restarted_trainer_reports_the_mean_over_all_steps(attributes, divisor):
    trainer = trainer_at(4, **attributes)
    totals = RunningTotals(trainer, Ranks(1, {}), Totals(4, 20.0, 70))
    assert trainer._total_train_tokens == 70
    trainer.state.global_step, trainer._total_loss_scalar = 6, 3.0
    for _ in range(2):
        totals.include_earlier_steps(unlogged_loss=1.0)
    assert (trainer._total_loss_scalar + 1.0) / divisor == pytest.approx(24 / 6)
