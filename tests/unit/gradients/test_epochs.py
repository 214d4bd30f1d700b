"""A loop that `epochs` resumes after an interruption ends with the weights of the uninterrupted loop."""

from contextlib import nullcontext
from copy import deepcopy
from itertools import batched

import pytest
import torch
from torch import nn

from pushreduce import DividedStep
from pushreduce.communication.simulated.communicator import SimulatedCluster
from pushreduce.gradients import epochs

BATCHES = list(torch.arange(6 * 4 * 3.0).view(6, 4, 3).sin())
NUM_EPOCHS = 3


class StoreInMemory:
    """Keeps the state of the last step that has been noted, as a process that is interrupted would save it."""

    def __init__(self):
        self._saved = None

    def open(self, model, mean, *_):
        self._model, self._optimizer = model, mean.optimizer
        return self

    def restore(self):
        if self._saved is None:
            return None
        weights, optimizer_state, snapshot = self._saved
        self._model.load_state_dict(weights)
        self._optimizer.load_state_dict(optimizer_state)
        return snapshot

    def watching(self):
        return nullcontext()

    def note(self, _step, snapshot, _share_done=None):
        self._saved = deepcopy((self._model.state_dict(), self._optimizer.state_dict(), snapshot))

    finish = note


def train(store, monkeypatch, before_epoch, accumulation, last_step=None):
    """Returns the final weights, or None if the loop is interrupted in the backward pass after `last_step`."""
    monkeypatch.setattr(epochs, "stores", [store.open])

    def body(ranks):
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(3, 3).requires_grad_(False), nn.Linear(3, 2))
        optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.5)
        scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
        step = DividedStep(model, optimizer, communicator=ranks)
        num_steps = 0
        try:
            for epoch, batches in step.epochs(BATCHES, NUM_EPOCHS, keep=[scheduler]):
                before_epoch(epoch, model, scheduler)
                for micro_batches in batched(batches, accumulation, strict=True):
                    if num_steps == last_step:
                        return None
                    optimizer.zero_grad()
                    step.accumulate(micro_batches, lambda rows: model(rows).square().mean())
                    optimizer.step()
                    num_steps += 1
            return model.state_dict()
        finally:
            step._synchroniser.close()

    return SimulatedCluster(1).run(body)[0]


def does_nothing(*_):
    pass


def lowers_rate(epoch, model, scheduler):
    if epoch:
        scheduler.step()


def unfreezes(epoch, model, scheduler):
    if epoch == 1:
        model.requires_grad_(True)


# A script's repeated lines call the scheduler before the new process has taken a step.
@pytest.mark.filterwarnings("ignore:Detected call of `lr_scheduler.step")
@pytest.mark.parametrize(
    ("before_epoch", "accumulation"),
    [(does_nothing, 3), (lowers_rate, 1), (unfreezes, 1)],
    ids=["accumulates", "lowers_rate", "unfreezes"],
)
def test_a_resumed_loop_ends_with_the_same_weights(before_epoch, accumulation, monkeypatch):
    expected = train(StoreInMemory(), monkeypatch, before_epoch, accumulation)
    steps_per_epoch = len(BATCHES) // accumulation
    # The loop is interrupted in the first and in the second step of the last epoch.
    for last_step in (2 * steps_per_epoch, 2 * steps_per_epoch + 1):
        store = StoreInMemory()
        assert train(store, monkeypatch, before_epoch, accumulation, last_step) is None
        resumed = train(store, monkeypatch, before_epoch, accumulation)
        torch.testing.assert_close(resumed, expected, rtol=0, atol=0)
