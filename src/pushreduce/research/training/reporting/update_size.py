"""Measures how far one step moves the mean of the workers' models. This is the unit of the consensus distance.

The raw consensus distance is hard to interpret, because it grows with the model's size and the learning rate. Divided
by the norm of one update, it says how many training steps the workers are from their mean.

The distance builds up over several steps, and the last step of a schedule that falls to 0 can be a hundred times as
small as those. The update is therefore scaled to the highest learning rate of the recent steps.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import accumulate, pairwise

import torch

from pushreduce.algorithms.base.algorithm import Algorithm

_MAX_SENT_ELEMENTS = 1 << 16
"""A larger update is estimated from this many random elements, because all of it could take minutes on a slow link."""
_MIN_SENT_ELEMENTS, _MAX_SENT_SHARE = 1 << 14, 1 / 32
"""The smallest size of a random sample, and the share of a model's elements that is sent above that size.

For a small model, `_MAX_SENT_ELEMENTS` would cost as much as several compressed steps.
"""
_NUM_RECENT_STEPS = 10


class UpdateSize:
    """Measures this rank's update.

    Args:
        algorithm: The algorithm whose optimizer takes the steps. Changes that the algorithm itself makes to the
            parameters are not part of the update.
    """

    def __init__(self, algorithm: Algorithm) -> None:
        self._algorithm = algorithm
        self._update: torch.Tensor | None = None
        self._recent_rates: deque[float] = deque(maxlen=_NUM_RECENT_STEPS)
        num_elements = algorithm.parameters.num_elements
        device = algorithm.parameters.device
        num_sent = min(max(round(_MAX_SENT_SHARE * num_elements), _MIN_SENT_ELEMENTS), _MAX_SENT_ELEMENTS)
        if num_elements > num_sent:
            generator = torch.Generator().manual_seed(0)
            chosen = torch.randint(num_elements, (num_sent,), generator=generator, device="cpu")
        else:
            chosen = torch.arange(num_elements, device="cpu")
        self._num_chosen = len(chosen)
        self._scale = math.sqrt(num_elements / len(chosen))
        ends = accumulate(map(len, algorithm.parameters.buffers), initial=0)
        self._chosen_by_buffer = [
            (chosen[(first <= chosen) & (chosen < end)] - first).to(device) for first, end in pairwise(ends)
        ]

    def add_rate(self, learning_rate: float) -> None:
        """Notes the learning rate of the step that begins. Call it for every step, measured or not."""
        self._recent_rates.append(learning_rate)

    @contextmanager
    def measuring(self) -> Iterator[None]:
        """Records the change that an optimizer step inside this context makes. A later step replaces an earlier one."""
        optimizer = self._algorithm.optimizer
        samples = []

        def before(*_: object) -> None:
            samples.append(self._sample())

        def after(*_: object) -> None:
            self._update = samples.pop().sub_(self._sample())
            if self._recent_rates and self._recent_rates[-1] > 0:
                self._update.mul_(max(self._recent_rates) / self._recent_rates[-1])

        with optimizer.register_step_pre_hook(before), optimizer.register_step_post_hook(after):
            yield

    def _sample(self) -> torch.Tensor:
        parameters = self._algorithm.parameters
        pairs = zip(parameters.buffers, self._chosen_by_buffer, strict=True)
        return torch.cat([buffer[chosen].to(parameters.payload_dtype) for buffer, chosen in pairs])

    def take_message(self) -> torch.Tensor:
        """Returns the vector whose mean over the ranks `mean_norm` needs, and forgets the measurement."""
        message = torch.zeros(
            self._num_chosen + 1, dtype=self._algorithm.parameters.payload_dtype, device="cpu"
        )
        if self._update is not None:
            message[:-1] = self._update * self._scale
            message[-1] = 1.0
        self._update = None
        return message


def mean_norm(mean: torch.Tensor) -> float | None:
    """Returns the L2 norm of the workers' mean update, or None if no rank has measured one.

    Ranks without a measurement are excluded from the mean. For example, if a host is one worker, only its first rank
    has a measurement.

    Args:
        mean: The mean of the ranks' results of `UpdateSize.take_message`.
    """
    share = float(mean[-1])
    return float(torch.linalg.vector_norm(mean[:-1], dtype=torch.float64)) / share if share else None
