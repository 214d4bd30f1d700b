"""Makes `backward()` average the gradients, as it does under DDP, for algorithms that can."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from torch import nn

from pushreduce.algorithms.base.early_average import EarlyAverage
from pushreduce.algorithms.worker.worker import unfrozen
from pushreduce.communication.interface.remedies import remedy
from pushreduce.optimizer.guards.backward_hook import BackwardHook
from pushreduce.optimizer.guards.guard import Guard
from pushreduce.optimizer.guards.script_worker import ScriptWorker


class AverageInBackward(Guard):
    """Connects the worker's algorithm, which is `early`, to autograd."""

    acts_in_steps = False

    def __init__(
        self, worker: ScriptWorker, early: EarlyAverage, average_gradients: Callable[[], None]
    ) -> None:
        self._average_gradients = average_gradients
        self._worker = worker
        self._early = early
        self._hooks = list[BackwardHook]()
        early.copies_buffers = worker.conventions.copies_buffers
        algorithm = worker.algorithm
        coordinator = worker.coordinator
        if coordinator.communicator.size == 1:
            return
        if early.averages_early:
            calls = early.before_accumulating, self._after_gradient, self._after_backward
            self._hooks = [BackwardHook(worker.parameters, algorithm.number, *calls), self._watch_frozen()]
        if coordinator.direct is not None:
            early.gather_async = coordinator.direct.gather_async

    @contextmanager
    def draining(self, *, may_defer: bool) -> Iterator[None]:
        yield
        self._early.after_finish()

    def close(self) -> None:
        for hook in self._hooks:
            hook.remove()

    def _watch_frozen(self) -> BackwardHook:
        """Returns a hook for a backward pass that reaches only parameters which have just been unfrozen."""
        worker = self._worker

        def at_end() -> None:
            if worker.algorithm.has_outdated_parameters():
                self._after_backward()

        frozen = [
            parameter
            for parameter in worker.model.parameters()
            if type(parameter) is nn.Parameter
            and parameter.is_floating_point()
            and not (parameter.requires_grad or parameter.is_inference())
        ]
        with unfrozen(frozen):
            return BackwardHook(frozen, worker.algorithm.number, lambda: False, lambda _: True, at_end)

    def _after_gradient(self, index: int) -> bool:
        """Passes a gradient on to be sent. Returns False if the pass is weighted, because its caller then averages."""
        worker = self._worker
        weight = worker.weight_of_pass
        # A loaded state restarts the algorithm when the pass ends, which would discard what has been sent.
        may_send = not worker.is_in_consensus and worker.loaded is None
        if may_send and weight is not None:
            self._early.after_accumulating(index, weight)
        elif may_send and worker.averages_after_backward and worker.syncs_after_backward:
            self._early.after_accumulating(index, 1.0)
        return weight is None

    def _after_backward(self) -> None:
        worker = self._worker
        if not (worker.averages_after_backward and worker.syncs_after_backward):
            return
        if worker.is_in_consensus and worker.coordinator.communicator.rank > 0:
            warnings.warn(  # Rank 0 may be computing a saliency map alone.
                remedy(
                    "backward() inside consensus() gives each rank its own gradients: average them with "
                    "pushreduce.mean(), or use no_sync() if that is intended",
                    if_unchanged="a backward pass during an evaluation gives each rank its own gradients",
                ),
                stacklevel=1,
            )
        self._average_gradients()
