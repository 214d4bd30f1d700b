"""How far a step moves the mean of all workers' models: what the distance between workers is measured by.

A distance by itself says nothing: it grows with the model and the learning rate. Divided by this it says how many steps
of training the workers are apart.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import torch

from pushreduce.algorithms.base.algorithm import Algorithm


class UpdateSize:
    """One rank's part. Memory: a payload from a step that is measured until `mean_norm()`.

    Args:
        algorithm: whose optimizer takes the steps. What the algorithm itself adds to the parameters is no part of them.
    """

    def __init__(self, algorithm: Algorithm) -> None:
        self._algorithm = algorithm
        self._update: torch.Tensor | None = None

    @contextmanager
    def measuring(self) -> Iterator[None]:
        """Keeps what the optimizer's step inside it does to the parameters; a later one takes its place."""
        parameters, optimizer = self._algorithm.parameters, self._algorithm.optimizer
        payload = parameters.new_payload(num_extra=1)

        def before(*_: object) -> None:
            parameters.copy_to(payload)

        def after(*_: object) -> None:
            parameters.add_to(payload, alpha=-1.0)
            self._update = payload

        hooks = [optimizer.register_step_pre_hook(before), optimizer.register_step_post_hook(after)]
        try:
            yield
        finally:
            for hook in hooks:
                hook.remove()

    def mean_norm(self) -> float | None:
        """The L2 norm of the workers' mean update; None: no rank has measured one since the last call. Collective.

        Ranks without one, such as all but the first of a host that is one worker, are no part of the mean.
        """
        payload, self._update = self._update, None
        if payload is None:
            payload = self._algorithm.parameters.new_payload(num_extra=1).zero_()
        else:
            payload[-1] = 1.0
        self._algorithm.communicator.average(payload, "update", out=payload)
        share = float(payload[-1])
        return float(torch.linalg.vector_norm(payload[:-1], dtype=torch.float64)) / share if share else None
