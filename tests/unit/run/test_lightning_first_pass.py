"""Every rank runs the first micro-batch of each epoch of a Lightning fit with accumulation."""

from types import SimpleNamespace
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


@pytest.mark.parametrize("is_wrapped", [False, True])
@pytest.mark.parametrize("has_hook", [False, True])
def test_a_step_pre_hook_is_named_if_it_follows_the_passes(has_hook, is_wrapped, monkeypatch):
    plain = torch.optim.SGD([torch.ones(1, requires_grad=True)], 0.1)
    if has_hook:
        plain.register_step_pre_hook(lambda *_: None)
    division = MagicMock()
    division.synchroniser = SimpleNamespace(wrapped=plain) if is_wrapped else SimpleNamespace(optimizer=plain)
    trainer = MagicMock()
    trainer.precision_plugin.scaler = None
    steps = DividedSteps(MagicMock(), trainer)
    monkeypatch.setattr(steps, "_current_division", lambda: division)
    steps._optimizer_step(MagicMock(), division.optimizer, MagicMock())
    # A plain optimizer runs the passes in its closure, after its hooks, as on one machine.
    assert division.divider.notices.note_difference.called == (has_hook and is_wrapped)
