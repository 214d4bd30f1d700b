"""Emulates the compute time of a larger model or a slower machine by sleeping (`--emulated-step-seconds`).

A third of the time passes in the forward pass and two thirds in the backward pass, split equally among the layers. No
gradient is ready earlier than it would really be, so an algorithm that sends gradients during `backward()` gets a
realistic overlap. Sleeping leaves the CPU free for communication, as it is while an accelerator computes.

On an emulated cluster, the time is multiplied by the host's slowness and by the cluster's time stretch.

Each layer sleeps until a deadline, not for a fixed duration. The real computation therefore counts towards the emulated
time, and it lengthens a step only if it exceeds that time. Time spent in an algorithm's hooks is added on top.
"""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from torch import nn

from pushreduce.communication.interface.clock import FORWARD_SHARE
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.runtime.emulated_host import this_host
from pushreduce.research.training.settings.training import EmulationSettings


class EmulatedCompute:
    """Slows down this rank's forward and backward passes. It does nothing if the emulated time is 0.

    Create it before the algorithm. Hooks run in the order of their registration, and a layer's sleep must end before
    the algorithm's hook sends that layer's gradient.

    Args:
        settings: The step time, its jitter and the slowness of each rank.
        model: The model being trained.
        communicator: The communicator whose clock is used for sleeping.
        seed: Determines the jitter, together with the rank and the step number.
        passes_per_step: The number of forward and backward passes that share the time of one step.
        communication_seconds: Returns the total time that the algorithm has spent in its hooks so far.

    Raises:
        ValueError: There is not exactly one slowness factor per rank. All ranks raise the error.
    """

    def __init__(
        self,
        settings: EmulationSettings,
        model: nn.Module,
        communicator: Communicator,
        *,
        seed: int,
        passes_per_step: float,
        communication_seconds: Callable[[], float],
    ) -> None:
        slowness = settings.emulated_rank_slowness
        if slowness is not None and len(slowness) != communicator.size:
            raise ValueError(
                f"--emulated-rank-slowness has {len(slowness)} values but there are {communicator.size} ranks: "
                "give one value per rank"
            )
        host = this_host()
        factor = (
            host.slowness * host.time_stretch * (1.0 if slowness is None else slowness[communicator.rank])
        )
        self._mean_seconds = settings.emulated_step_seconds * factor / passes_per_step
        # The jitter is a lognormal factor with mean 1 and the given standard deviation. It is never negative and has a
        # long tail of slow steps.
        self._sigma = math.sqrt(math.log1p(settings.emulated_jitter**2))
        self._seed = seed
        self._rank = communicator.rank
        self._clock = communicator.clock
        self._communication_seconds = communication_seconds
        self._communicator = communicator
        self._seconds: float | None = None  # The duration of the current pass, or None between passes.
        self._start = self._communicated_before = 0.0
        self._num_forward = 0
        self._layers_backward: set[int] = set()
        self._num_layers = 0
        if settings.emulated_step_seconds > 0:
            self._register_hooks(model)

    def pass_seconds(self, step: int) -> float:
        """Returns the duration of each forward and backward pass on this rank in `step`, which counts from 0."""
        if self._sigma == 0.0:
            return self._mean_seconds
        generator = random.Random(f"{self._seed} {self._rank} {step}")
        return self._mean_seconds * generator.lognormvariate(-(self._sigma**2) / 2, self._sigma)

    @contextmanager
    def spending(self, step: int, share: float = 1.0) -> Iterator[None]:
        """Wraps one forward and backward pass, and exits when the pass's emulated time has elapsed.

        In virtual time, real computation takes no time and a rank cannot wait inside `backward()`. The whole time then
        passes on exit, and the simulator starts each average at the time when its gradients would have been ready.

        Args:
            share: The share of that time which this pass takes, if it computes a piece of a global batch.
        """
        if self._mean_seconds == 0.0:
            yield
            return
        self._start = self._clock.now()
        self._communicated_before = self._communication_seconds()
        self._num_forward = 0
        self._layers_backward.clear()
        self._seconds = share * self.pass_seconds(step)
        try:
            yield
            # In real time, this covers only layers that were not used in the pass.
            if (seconds := self._seconds_until(1.0)) > 0:
                self._clock.sleep(seconds)
        finally:
            self._seconds = None

    def _register_hooks(self, model: nn.Module) -> None:
        for module in model.modules():
            parameters = [p for p in module.parameters(recurse=False) if p.requires_grad]
            if not parameters:
                continue
            module.register_forward_hook(lambda *_: self._after_forward())
            for parameter in parameters:
                parameter.register_post_accumulate_grad_hook(
                    lambda _, layer=self._num_layers: self._after_backward(layer)
                )
            self._num_layers += 1

    def _after_forward(self) -> None:
        """Sleeps after a layer's forward pass. Layers that are called repeatedly do not add to the total time."""
        self._num_forward = min(self._num_forward + 1, self._num_layers)
        self._sleep_until(FORWARD_SHARE * self._num_forward / self._num_layers)

    def _after_backward(self, layer: int) -> None:
        """Sleeps when a parameter's gradient is ready. A layer's first gradient waits for the whole layer's time."""
        self._layers_backward.add(layer)
        done = len(self._layers_backward) / self._num_layers
        self._sleep_until(FORWARD_SHARE + (1 - FORWARD_SHARE) * done)

    def _sleep_until(self, share: float) -> None:
        if self._seconds is None:  # The model was called outside a training step, as in an evaluation.
            return
        seconds = self._seconds_until(share)
        if not self._communicator.can_wait_in_backward:
            self._communicator.hold_averages_until(self._clock.now() + seconds)
        elif seconds > 0:
            self._clock.sleep(seconds)

    def _seconds_until(self, share: float) -> float:
        """Returns the time that is left until a share of the current pass has been computed."""
        assert self._seconds is not None
        communicated = self._communication_seconds() - self._communicated_before
        computed = self._clock.now() - self._start - communicated
        return share * self._seconds - computed
