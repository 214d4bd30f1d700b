"""An error of torch in a simulated rank is an exception, however the scheduler has come to resume that rank."""

import operator
from functools import partial, reduce
from itertools import product

import pytest
import torch

from pushreduce.communication.simulated.scheduler import Scheduler

CALLERS = [
    lambda call: call(),
    operator.call,
    lambda call: sorted([0], key=lambda _: call()),
    lambda call: max([0], key=lambda _: call()),
    lambda call: reduce(lambda *_: call(), [0, 0]),
]
"""Each leaves other frames on the C stack."""


def test_recording_the_stack_for_an_error_does_not_crash():
    scheduler = Scheduler(1, seed=0)

    def body():
        for outer, inner in product(CALLERS, repeat=2):
            scheduler.at(scheduler.now + 1, lambda: outer(lambda: inner(partial(scheduler.wake, 0))))  # noqa: B023
            scheduler.wait(str)
            with pytest.raises(RuntimeError, match="must match the size"):
                torch.zeros(2) + torch.zeros(3)

    scheduler.run([body])
