"""Every rank runs the first micro-batch of each epoch of a Lightning fit with accumulation."""

from unittest.mock import MagicMock

import pytest
import torch

from pushreduce.integrations.lightning_steps.steps import DividedSteps


@pytest.mark.parametrize("mixes_devices", [False, True])
def test_dropout_on_a_cpu_leaves_the_order_of_the_data_as_on_a_gpu(mixes_devices, monkeypatch):
    division = MagicMock()
    division.divider.is_repeated_everywhere = False
    division.divider.ranks.mixes_devices = mixes_devices
    steps = DividedSteps(MagicMock(), MagicMock())
    monkeypatch.setattr(steps, "_current_division", lambda: division)
    before = torch.get_rng_state()
    steps._run(lambda *_: torch.rand(4), MagicMock(), 0, {})
    # Among equal devices the draws stay, as on one machine.
    assert torch.equal(torch.get_rng_state(), before) == mixes_devices


def test_only_the_first_micro_batch_of_each_epoch_is_not_held(monkeypatch):
    division = MagicMock()
    division.divider.is_repeated_everywhere = False
    steps = DividedSteps(MagicMock(), MagicMock())
    monkeypatch.setattr(steps, "_current_division", lambda: division)
    computed = []
    for batch_idx in (0, 1, 0, 1):
        steps._run(lambda _, index, __: computed.append(index), MagicMock(), batch_idx, {})
    assert computed == [0, 0]


@pytest.mark.parametrize("has_hook", [False, True])
def test_a_step_pre_hook_is_named_because_it_now_follows_the_passes(has_hook, monkeypatch):
    division = MagicMock()
    division.optimizer.wrapped = torch.optim.SGD([torch.ones(1, requires_grad=True)], 0.1)
    if has_hook:
        division.optimizer.wrapped.register_step_pre_hook(lambda *_: None)
    trainer = MagicMock()
    trainer.precision_plugin.scaler = None
    steps = DividedSteps(MagicMock(), trainer)
    monkeypatch.setattr(steps, "_current_division", lambda: division)
    steps._optimizer_step(MagicMock(), division.optimizer, MagicMock())
    assert division.divider.note_difference.called == has_hook
