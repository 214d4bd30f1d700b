"""Runs an algorithm behind one of a DDP script's optimizers, while the script keeps using its own object.

After a drain, the ranks share the mean of their weights.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from importlib import import_module
from typing import Any

import torch
from torch import nn

from pushreduce import patches
from pushreduce.algorithms.auto.facts import Job
from pushreduce.algorithms.worker.coordinator import coordinator_of, without_autograd
from pushreduce.optimizer import process, trainers
from pushreduce.optimizer.choice.automatic_choice import Takeover
from pushreduce.optimizer.guards import final_consensus
from pushreduce.optimizer.optimizer import DistributedOptimizer
from pushreduce.optimizer.speed.meter import SpeedMeter
from pushreduce.overrides import overriding
from pushreduce.run.ddp.overflows import SharedOverflows
from pushreduce.run.ddp.own_calls import OwnCalls
from pushreduce.run.ddp.request import RankRequest

_SAMPLED_WEIGHTS = 1 << 14
"""The approximate number of weights from which the distance between two models is estimated."""


class AttachedOptimizer(DistributedOptimizer):
    """A `DistributedOptimizer` that the script never sees, and that leaves nothing in its checkpoints.

    The constructor is collective. The base class's constructor calls `_register`.

    Args:
        meter: The meter of the optimizer's steps.
    """

    def __init__(
        self,
        optimizer: torch.optim.Optimizer,
        model: nn.Module,
        request: RankRequest,
        meter: SpeedMeter,
    ) -> None:
        coordinator = coordinator_of(process.own_communicator())
        flags_by_rank = coordinator.all_gather_object(
            "an optimizer's first step", coordinator.has_gathered_features
        )
        self.compares_features = any(flags_by_rank)
        """Whether any rank has gathered its model's outputs while it trained under DDP, as a contrastive loss does."""
        job = Job.of_ddp(request.size)._replace(compares_ranks=self.compares_features)
        self._takeover = Takeover(job, meter)
        super().__init__(optimizer, model, request.algorithm, **request.settings)
        self.own_calls = OwnCalls(coordinator)
        # Each rank keeps the batches that the script gives it, and all steps go through `SharedOverflows`.
        self.batches.follow_ddp(SharedOverflows(self._worker))
        self._worker.around_drain = self.as_in_training
        self._model = model
        self._sampled = list(self._worker.parameters)
        """The parameters that `_sample` reads. They stay the same, so that any two samples can be compared."""
        self._first_sample = self._sample()
        self._last_sample = self._first_sample
        """The sample after the last step. The script may load other weights afterwards, as for a test."""

    def _register(self, *, has_loaded_part: bool) -> None:
        """Makes this optimizer known to the trainers' adapters, but not to the code that saves states.

        The base class warns of a loaded state without the algorithm's part. A DDP script's checkpoint never
        has that part, so `has_loaded_part` is ignored.
        """
        trainers.optimizers.add(self)
        # Accelerate's clipping must reach torch's, which is deferred to the mean gradient.
        patches.after_import(
            "accelerate.accelerator", partial(import_module, "pushreduce.integrations.accelerate")
        )

    @property
    def is_updating(self) -> bool:
        """Whether the algorithm is running the script's optimizer."""
        return self._worker.updates.is_updating

    def step_for_script(self, scale: torch.Tensor | None) -> None:
        """Takes a step. `scale` is the loss scale that a `GradScaler` has left to a fused optimizer."""
        with overriding(self, grad_scale=scale):  # `step` divides the gradients by this attribute.
            self.step()
        if not self.algorithm.holds_shared_weights:
            self._last_sample = self._sample()

    def _sample(self) -> torch.Tensor:
        """Returns about `_SAMPLED_WEIGHTS` evenly spaced weights as one vector, without waiting for a GPU."""
        num_weights = sum(parameter.numel() for parameter in self._sampled)
        stride = (num_weights // _SAMPLED_WEIGHTS) | 1  # The lowest bit makes the stride odd, and never 0.
        device = self._sampled[0].device
        return torch.cat([parameter.detach().flatten()[::stride].to(device) for parameter in self._sampled])

    @contextmanager
    def as_in_training(self) -> Iterator[None]:
        """Returns a context that gives the weights the device and dtype that they had in training, which a drain needs.

        Lightning moves the model and the optimizer's state to the CPU after training, and a script may cast the model.
        """
        # The algorithm keeps the parameters in flat buffers, which have the device and dtype of training.
        flat = self.algorithm.parameters
        with ExitStack() as stack:
            for buffer, parameters in zip(flat.buffers, flat.by_buffer, strict=True):
                for parameter in parameters:
                    # The script may have moved the parameter back, but not its state.
                    _move_state(self.state.get(parameter, {}), buffer.device)
                    if (parameter.device, parameter.dtype) != (buffer.device, buffer.dtype):
                        stack.enter_context(_moved_like(buffer, parameter))
            yield

    def finish_keeping_edits(self) -> None:
        """Drains the algorithm before a new wrapper copies rank 0's weights. It is collective.

        Under a forecast, a drain would give all ranks the mean of what the script has written on each. Instead, every
        parameter that it has written keeps this rank's values.
        """
        if not self.algorithm.forecasts:
            self.finish()
            return
        flat = self.algorithm.parameters
        with self.as_in_training(), self._worker.coordinator.lock, without_autograd():
            flat.reclaim()  # The script may have assigned `parameter.data`.
            own = {parameter: parameter.detach().to("cpu", copy=True) for parameter in flat.parameters}
            for untouched in self.algorithm.discard_forecast():
                del own[untouched]
        self.finish()
        for parameter, values in own.items():
            parameter.data.copy_(values)

    def finish_and_measure(self) -> float:
        """Drains the algorithm, and returns how far this rank's weights were from the ranks' mean after the last step.

        The result is relative: 0.02 means 2 % of the distance that the mean has moved since the algorithm took over.
        The call is collective.
        """
        self.finish()
        # This turns off the warning at exit that asks for `consensus()`, which a DDP script cannot call.
        final_consensus.note_consensus(self._model)
        own = self._last_sample.cpu().double()
        mean = process.mean(own)
        moved = float(torch.dist(mean, self._first_sample.cpu().double()))
        return float(torch.dist(own, mean)) / moved if moved else 0.0


def _move_state(state: dict[str, Any], device: torch.device) -> None:
    """Moves a parameter's optimizer state to a device, except its step count and bitsandbytes' paged tensors."""
    for key, value in state.items():
        if torch.is_tensor(value) and key != "step" and not getattr(value, "is_paged", False):
            state[key] = value.to(device)


@contextmanager
def _moved_like(buffer: torch.Tensor, parameter: nn.Parameter) -> Iterator[None]:
    """Returns a context in which the parameter is a copy with the device and dtype of `buffer`.

    Afterwards the parameter has its earlier values again, and no gradient.
    """
    # Only `.data` is exchanged, because the model and the optimizer refer to this very parameter object.
    data = parameter.data
    parameter.grad = None  # A gradient would keep the old device and dtype.
    parameter.data = data.to(buffer)
    try:
        yield
    finally:
        parameter.grad = None
        parameter.data = data
