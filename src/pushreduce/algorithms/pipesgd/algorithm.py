"""Pipe-SGD (Li et al. 2018): the all-reduce of one step's gradients is in flight while the next steps compute.

With staleness K (the length of the pipeline), all workers stay identical and apply

    x_(k+1) <- x_k - gamma sum_i b_i g_i(x_(k-K)) / sum_i b_i      (1)

Each gradient is thus K steps stale, and its all-reduce has K steps to complete. The first K steps change nothing, and
`finish()` applies the gradients that are still in flight. b_i is the number of samples of rank i, or 0 if its data has
run out. gamma is the mean of the ranks' learning rates when they computed the gradients, because replicas with their
own learning rates would drift apart.

There are two additions to the paper. At SGD-AR's learning rate, stale gradients overshoot in the steepest directions,
so the updates are damped in those directions (`damping.py`, equations 2 to 4). If an all-reduce would take longer than
a step, the gradients can be sent with low-rank compression and error feedback (`low_rank.py`, equations 5 to 9).

A single worker runs plain SGD.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import torch
from torch import nn

from pushreduce.algorithms.base.algorithm import Shared
from pushreduce.algorithms.base.waiting import Wait, Waits
from pushreduce.algorithms.components.averaged_gradients import GradientPayload
from pushreduce.algorithms.components.control_counters import ControlCounters
from pushreduce.algorithms.components.counted_message import CountedMessage
from pushreduce.algorithms.families.gradient_averaging import GradientAveraging
from pushreduce.algorithms.pipesgd.damping import Damping
from pushreduce.algorithms.pipesgd.low_rank import ErrorFeedback, LowRankPayload
from pushreduce.algorithms.pipesgd.settings import PipeSGDSettings
from pushreduce.communication.interface.communicator import Communicator, Handle
from pushreduce.compression.matrices import matrix_positions

if TYPE_CHECKING:
    from typing_extensions import Unpack


@dataclass(frozen=True)
class _InFlight:
    handle: Handle
    num_samples: int
    """This rank's b."""
    learning_rate: float
    """The learning rate that this rank sent, which is 0 in `finish()`."""


class PipeSGD(GradientAveraging):
    """One worker of Pipe-SGD.

    It needs extra memory for K + 1 sets of gradients, and one more for damping. With low-rank compression, two sets
    replace
    the K + 1: the residuals and the decompressed gradients.

    Args:
        settings: the staleness, the damping and the compression rank.
        seed: the seed of the power iterations' starting vectors.

    See `Algorithm` for the other arguments.
    """

    def __init__(
        self,
        model: nn.Module,
        optimizer: torch.optim.Optimizer,
        communicator: Communicator,
        settings: PipeSGDSettings | None = None,
        *,
        seed: int = 0,
        **shared: Unpack[Shared],
    ) -> None:
        super().__init__(model, optimizer, communicator, **shared)
        self.settings = settings = settings or PipeSGDSettings()
        is_alone = communicator.size == 1
        self._length = 0 if is_alone else settings.pipeline_steps
        damped_rank = 0 if is_alone else settings.damped_rank
        self._damping = Damping(self.parameters, damped_rank, settings.damped_share, seed)
        self._error_feedback: ErrorFeedback | None = None
        self._gradients: Sequence[GradientPayload | LowRankPayload]  # One per slot, like the payloads.
        if settings.sent_rank is None or is_alone:
            self._gradients = [GradientPayload(self)] * (self._length + 1)
        else:
            self._error_feedback = ErrorFeedback(self, settings.sent_rank, self._length + 1, seed)
            self._gradients = self._error_feedback.slots
        num_elements = self._gradients[0].num_elements + ControlCounters.LENGTH
        num_counters = self._gradients[0].contributions.num_elements + ControlCounters.LENGTH
        dtype, device = self.parameters.payload_dtype, self.parameters.device
        self._payloads = [
            CountedMessage(torch.empty(num_elements, dtype=dtype, device=device), num_counters)
            for _ in range(self._length + 1)
        ]
        self._in_flight: deque[_InFlight] = deque()

    def _step(self, num_samples: int) -> None:
        if self.communicator.size == 1:
            if num_samples > 0:
                self._record("post", round=self._round, step=self._num_steps, num_samples=num_samples)
                self._record("apply", round=self._round, learning_rate=self._learning_rate)
                self._single_worker_step(num_samples)
            return
        self._send(num_samples if num_samples > 0 and self.updater.unscale_and_check() else 0)
        if len(self._in_flight) > self._length:
            self._update()

    def _finish(self) -> Waits[None]:
        """Applies the gradients in flight, and then takes rounds without a gradient until all ranks are finishing."""
        if self.communicator.size == 1:
            self._apply_counters(ControlCounters(stop_wanted=int(self._stop_wanted)))
            return
        all_finishing = False
        while not all_finishing:
            if not self._in_flight:
                self._send(0, finishing=True)
            with self._timed("blocked_seconds"):
                yield Wait(self._in_flight[0].handle.done)
            all_finishing = self._update()

    def _send(self, num_samples: int, *, finishing: bool = False) -> None:
        """Starts the all-reduce of round k, which holds b g(x_k), b, the learning rates and the control counters."""
        number = self._round + len(self._in_flight)
        slot = number % len(self._payloads)
        payload = self._payloads[slot]
        contributions, counters = _split(payload.counters)
        with self._computing():
            self._gradients[slot].write(num_samples, payload.values, contributions)
            learning_rate = 0.0 if finishing else self._learning_rate
            ControlCounters(num_samples, int(finishing), int(self._stop_wanted), learning_rate).write_to(
                counters
            )
            handle = payload.average_async(self.communicator, self._name(f"gradients.{slot}"))
        self._in_flight.append(_InFlight(handle, num_samples, learning_rate))
        self.progress.own_samples += num_samples
        step = self._num_steps if num_samples > 0 else None
        self._record("post", round=number, step=step, num_samples=num_samples, **self._places(number))
        self._num_steps += num_samples > 0
        self.stats.messages += 1
        self.stats.bytes_sent += payload.values.nbytes + payload.counters.nbytes

    def _update(self) -> bool:
        """Waits for the oldest mean gradient and applies it. Returns whether all ranks were finishing."""
        oldest, slot = self._in_flight[0], self._round % len(self._payloads)
        payload, gradients = self._payloads[slot], self._gradients[slot]
        contributions, counters = _split(payload.mean_counters)
        with self._timed("blocked_seconds"):
            self._wait(oldest.handle)
        self._in_flight.popleft()
        totals = ControlCounters.sum_from(counters, self.communicator.size)
        if totals.samples > 0:
            own_gradients = [parameter.grad for parameter in self.parameters.parameters]
            with gradients.contributions.at_mean_rates(contributions):
                with self._computing():
                    gradients.read(0, payload.mean_values, contributions)
                self._local_update()
                self._record("apply", round=self._round, learning_rate=self._learning_rate)
            for parameter, gradient in zip(self.parameters.parameters, own_gradients, strict=True):
                parameter.grad = gradient
        self._apply_counters(totals, oldest.learning_rate)
        self.progress.own_samples -= oldest.num_samples
        self._round += 1
        return totals.finishing == self.communicator.size

    def _take_optimizer_step(self) -> None:
        self._damping.before_update()
        super()._take_optimizer_step()  # (1)
        with torch.autocast(self.parameters.device.type, enabled=False):
            self._damping.after_update()  # (2) to (4)

    def _places(self, number: int) -> dict[str, Any]:
        """Returns the positions of the damped and the compressed matrices, which the trace records in round 0."""
        if number > 0:
            return {}
        of_kind = {"damped": self._damping.indices, "factored": list(self._residuals)}
        return {
            kind: matrix_positions(indices, self.parameters.parameters) for kind, indices in of_kind.items()
        }

    @property
    def _residuals(self) -> dict[int, torch.Tensor]:
        return self._error_feedback.residuals if self._error_feedback else {}

    def _state(self) -> dict[str, Any]:
        bases = [slot.bases for slot in self._error_feedback.slots] if self._error_feedback else []
        return {**super()._state(), "rights": self._damping.rights, "rests": self._residuals, "bases": bases}

    def _restore(self, state: dict[str, Any]) -> None:
        state = {"rights": [], "rests": {}, "bases": []} | state  # Missing entries are reset.
        if state["rests"].keys() - self._residuals.keys():
            raise ValueError(
                "the workers hold residuals of gradients that would now be sent uncompressed: resume with the "
                "run's own --compression-rank or a lower one, or start a new run"
            )
        super()._restore(state)
        self._damping.restore(state["rights"])
        if self._error_feedback:
            self._error_feedback.restore(state["rests"], state["bases"])

    def begin_at(self, samples: int) -> None:
        super().begin_at(samples)
        self._restore({"round": self._round})


def _split(counters: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
    """Returns the `Contributions` and the `ControlCounters` with which a message ends."""
    return counters[: -ControlCounters.LENGTH], counters[-ControlCounters.LENGTH :]
