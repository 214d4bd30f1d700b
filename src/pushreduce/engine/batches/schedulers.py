"""Keeps a script's learning-rate schedulers at the position that they would have on one machine."""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Collection, Iterable
from statistics import median_low
from typing import Any

from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from pushreduce import torch_private

_NUM_RECENT_CALLS = 5


def position_of(scheduler: Any) -> int:
    """Returns how often a scheduler has been advanced."""
    if hasattr(scheduler, "last_epoch"):
        return int(scheduler.last_epoch)
    return max(map(position_of, torch_private.schedulers_in(scheduler)), default=0)


def advance_to(scheduler: Any, position: int) -> None:
    for _ in range(position_of(scheduler), position):
        scheduler.step()


def schedulers_of(optimizers: Collection[Optimizer], objects: Iterable[object]) -> dict[str, LRScheduler]:
    """Returns the outermost schedulers that count their calls, under names that are the same on all ranks."""
    found = [
        each
        for each in objects
        if issubclass(type(each), LRScheduler) and getattr(each, "optimizer", None) in optimizers
    ]
    inner = [each for outer in found for each in torch_private.schedulers_in(outer)]
    wanted: list[Any] = [
        each for each in found if each not in inner and not isinstance(each, ReduceLROnPlateau)
    ]
    counts = Counter(map(type, wanted))
    return {type(each).__name__: each for each in wanted if counts[type(each)] == 1}


class JobScheduler:
    """A scheduler for ranks that take unequal steps. Its other attributes are those of the script's scheduler.

    A call of `step()` inside the loop over the batches moves it to where one machine's would be after the samples of
    all ranks. A scheduler that is advanced only between epochs, or with arguments, is left to the script.

    Args:
        own_batches: Returns the batches that this rank has got, or None outside the loop over them.
        steps_of_job: Takes the batches of a step, and returns the steps that one machine would have taken by now.
    """

    def __init__(
        self, scheduler: Any, own_batches: Callable[[], int | None], steps_of_job: Callable[[int], int]
    ) -> None:
        self._scheduler = scheduler
        self._own_batches = own_batches
        self._steps_of_job = steps_of_job
        self._batches_at_call = 0
        self._batches_by_call: deque[int] = deque(maxlen=_NUM_RECENT_CALLS)

    def step(self, *arguments: Any, **keywords: Any) -> None:
        if (count := self._own_batches()) is not None:
            self._batches_by_call.append(max(count - self._batches_at_call, 1))
            self._batches_at_call = count
        if arguments or keywords or not self._batches_by_call:
            self._scheduler.step(*arguments, **keywords)
        else:
            advance_to(self._scheduler, self._steps_of_job(median_low(self._batches_by_call)))

    def __getattr__(self, name: str) -> Any:
        return getattr(vars(self).get("_scheduler"), name)
