"""Measures how far one step moves the mean of the workers' models. This is the unit of the consensus distance.

The raw consensus distance is hard to interpret, because it grows with the model's size and the learning rate. Divided
by the norm of one update, it says how many training steps the workers are from their mean.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import contextmanager

import torch

from pushreduce.algorithms.base.algorithm import Algorithm

_MAX_SENT_ELEMENTS = 1 << 16
"""A larger update is estimated from this many random elements, because all of it could take minutes on a slow link."""


class UpdateSize:
    """Measures this rank's update. It holds one copy of the parameters from the measured step until `mean_norm()`.

    Args:
        algorithm: The algorithm whose optimizer takes the steps. Changes that the algorithm itself makes to the
            parameters are not part of the update.
    """

    def __init__(self, algorithm: Algorithm) -> None:
        self._algorithm = algorithm
        self._update: torch.Tensor | None = None

    @contextmanager
    def measuring(self) -> Iterator[None]:
        """Records the change that an optimizer step inside this context makes. A later step replaces an earlier one."""
        parameters, optimizer = self._algorithm.parameters, self._algorithm.optimizer
        payload = parameters.new_payload(num_extra=1)

        def before(*_: object) -> None:
            parameters.copy_to(payload)

        def after(*_: object) -> None:
            parameters.add_to(payload, alpha=-1.0)
            self._update = payload

        with optimizer.register_step_pre_hook(before), optimizer.register_step_post_hook(after):
            yield

    def mean_norm(self) -> float | None:
        """Returns the L2 norm of the workers' mean update, or None if no rank has measured one since the last call.

        Call it on all ranks. Ranks without a measurement are excluded from the mean. For example, if a host is one
        worker, only its first rank has a measurement.
        """
        payload, self._update = self._update, None
        if payload is None:
            payload = self._algorithm.parameters.new_payload(num_extra=1).zero_()
        else:
            payload[-1] = 1.0
        num_elements = len(payload) - 1
        if num_elements > _MAX_SENT_ELEMENTS:
            generator = torch.Generator().manual_seed(0)
            chosen = torch.randint(num_elements, (_MAX_SENT_ELEMENTS + 1,), generator=generator, device="cpu")
            chosen[-1] = num_elements
            payload = payload[chosen.to(payload.device)]
            payload[:-1] *= math.sqrt(num_elements / _MAX_SENT_ELEMENTS)
        self._algorithm.communicator.average(payload, "update", out=payload)
        share = float(payload[-1])
        return float(torch.linalg.vector_norm(payload[:-1], dtype=torch.float64)) / share if share else None
