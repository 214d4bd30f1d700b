"""Pipe-SGD (Li et al. 2018): the all-reduce of one step's gradients is in flight while the next steps compute.

With staleness K (the length of the pipeline), all workers stay identical and apply

    x_(k+1) <- x_k - gamma sum_i b_i g_i(x_(k-K)) / sum_i b_i      (1)

Each gradient is thus K steps stale, and its all-reduce has K steps to complete. The first K steps change nothing, and
`finish()` applies the gradients that are still in flight. b_i is the number of samples of rank i, or 0 if its data has
run out. gamma is the mean of the ranks' learning rates when they computed the gradients, because replicas with their
own learning rates would drift apart.

There are three optional additions. At a high learning rate, stale gradients overshoot in the steepest directions, so
the updates can be damped in those directions (`delay_compensation.py`, equations 2 to 4). The gradients can also be
computed at a prediction of x_k (equation 5 there). If an all-reduce would take longer than a step, the gradients can be
compressed with error feedback (`payloads.py`). `forecasting.py` replaces the first two by a forecast.

A single worker runs plain SGD.
"""

from __future__ import annotations

import warnings
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

import torch

from pushreduce.algorithms.base.waiting import Wait, Waits
from pushreduce.algorithms.components.averaged_gradients import GradientPayload
from pushreduce.algorithms.components.control_counters import ControlCounters, CountedMessage
from pushreduce.algorithms.families.gradient_averaging import GradientAveraging
from pushreduce.algorithms.pipesgd.delay_compensation import Damping, LookAhead
from pushreduce.algorithms.pipesgd.forecast_payload import ForecastPayload
from pushreduce.algorithms.pipesgd.payloads import ElementwisePayload, LowRankPayload, merged_residuals
from pushreduce.algorithms.pipesgd.settings import PipeSGDSettings
from pushreduce.communication.interface.handles import Handle
from pushreduce.compression.error_feedback import refuse_lost_residuals
from pushreduce.compression.matrices import matrix_positions, restore_factors
from pushreduce.compression.projection import Projection

Slot = GradientPayload | LowRankPayload | ElementwisePayload | ForecastPayload


@dataclass(frozen=True)
class _InFlight:
    handle: Handle
    num_samples: int
    """b, the number of samples in this rank's gradient."""
    learning_rate: float
    """The learning rate that this rank sent, which is 0 in `finish()`."""


class PipeSGD(GradientAveraging):
    """One worker of Pipe-SGD.

    It needs extra memory for K + 1 sets of gradients, and one more each for damping and look-ahead. With low-rank
    compression, two sets replace the K + 1: the residuals and the decompressed gradients. Other compression doubles the
    K + 1.

    Args:
        settings: the staleness, the damping, the look-ahead and the compression.
        seed: the seed of the power iterations' starting vectors.

    See `Algorithm` for the other arguments.
    """

    def _set_up_worker(self, settings: PipeSGDSettings | None, seed: int) -> None:
        super()._set_up_worker(settings, seed)
        self.settings = settings = settings or PipeSGDSettings()
        is_alone = self.communicator.size == 1
        self._length = 0 if is_alone else settings.pipeline_steps
        damped_rank = 0 if is_alone else settings.damped_rank or 0
        self._damping = Damping(self.parameters, damped_rank, settings.damped_share, seed)
        self._look_ahead = LookAhead(self.parameters, 0.0 if is_alone else settings.look_ahead)
        self._projection: Projection | None = None
        self._low_rank: list[LowRankPayload] = []
        self._elementwise: list[ElementwisePayload] = []
        self._gradients = self._new_slots(self._length + 1, seed)
        num_elements = self._gradients[0].num_elements + ControlCounters.LENGTH
        num_counters = self._gradients[0].contributions.num_elements + ControlCounters.LENGTH
        dtype = self.parameters.payload_dtype
        device = self.parameters.device
        self._payloads = [
            CountedMessage(torch.empty(num_elements, dtype=dtype, device=device), num_counters)
            for _ in range(self._length + 1)
        ]
        self._in_flight: deque[_InFlight] = deque()

    def _new_slots(self, num_slots: int, seed: int) -> Sequence[Slot]:
        compression = self.settings.chosen_compression
        if compression.is_none or self.communicator.size == 1:
            return [GradientPayload(self)] * num_slots
        if compression.rank is not None:
            by_index = dict(enumerate(self.parameters.parameters))
            self._projection = Projection(by_index, compression.rank, seed, self.parameters.payload_dtype)
            self._low_rank = [LowRankPayload(self, self._projection) for _ in range(num_slots)]
            return self._low_rank
        self._elementwise = [ElementwisePayload(self, compression) for _ in range(num_slots)]
        return self._elementwise

    def _split(self, counters: torch.Tensor) -> Sequence[torch.Tensor]:
        """Returns the `Contributions` and the `ControlCounters` with which a message ends."""
        return counters.split([self._gradients[0].contributions.num_elements, ControlCounters.LENGTH])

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
                yield from self._send_withheld_gradients()
            with self._timed("blocked_seconds"):
                yield Wait(self._in_flight[0].handle.done)
            all_finishing = self._update()
        if self.settings.look_ahead:
            self._look_ahead.retract()
            self._record("retract")

    def _send(self, num_samples: int, *, finishing: bool = False) -> None:
        """Starts the all-reduce of round k, which holds b g(x_k), b, the learning rates and the control counters."""
        number = self._round + len(self._in_flight)
        slot = self._slot_of(number)
        payload = self._payloads[slot]
        gradients = self._gradients[slot]
        contributions, counters = self._split(payload.counters)
        with self._computing():
            gradients.write(num_samples, payload.values, contributions)
            learning_rate = 0.0 if finishing else self._compared_learning_rate
            ControlCounters(num_samples, int(finishing), int(self._stop_wanted), learning_rate).write_to(
                counters
            )
            handle = payload.start(self.communicator, self._name(f"gradients.{slot}"))
            if not (finishing and self.forecasts):
                handle = self._with_gradients(slot, num_samples, handle)
        self._in_flight.append(_InFlight(handle, num_samples, learning_rate))
        self.progress.own_samples += num_samples
        step = self._num_steps if num_samples > 0 else None
        self._record("post", round=number, step=step, num_samples=num_samples, **self._places(number))
        self._num_steps += num_samples > 0
        self.stats.messages += 1
        self.stats.bytes_sent += payload.values.nbytes + payload.counters.nbytes

    def _with_gradients(self, slot: int, weight: float, counters: Handle) -> Handle:
        """Starts the average of gradients that do not travel with the counters, and returns the handle of both."""
        gradients = self._gradients[slot]
        if not isinstance(gradients, ElementwisePayload | ForecastPayload):
            return counters
        self.stats.bytes_sent += gradients.num_bytes
        return gradients.average_async(weight, self._name(f"gradients.{slot}") + ".compressed", counters)

    def _send_withheld_gradients(self) -> Waits[None]:
        """Completes a forecast's finishing round, but only if its counters show that some rank still takes steps.

        Usually all ranks finish together, and the message would only delay an evaluation by a whole transfer.
        """
        if not self.forecasts:
            return
        (sent,) = self._in_flight
        slot = self._slot_of(self._round)
        with self._timed("blocked_seconds"):
            yield Wait(sent.handle.done)
        sent.handle.wait()
        _, counters = self._split(self._payloads[slot].mean_counters)
        size = self.communicator.size
        if ControlCounters.sum_from(counters, size).finishing < size:
            with self._computing():
                self._in_flight[0] = replace(sent, handle=self._with_gradients(slot, 0, sent.handle))

    def _slot_of(self, number: int) -> int:
        """Returns the index of the slot that a round uses."""
        return number % len(self._payloads)

    def _update(self) -> bool:
        """Waits for the oldest mean gradient and applies it. Returns whether all ranks were finishing."""
        oldest = self._in_flight[0]
        slot = self._slot_of(self._round)
        payload = self._payloads[slot]
        gradients = self._gradients[slot]
        contributions, counters = self._split(payload.mean_counters)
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
        self._look_ahead.before_update()
        self._damping.before_update()
        super()._take_optimizer_step()  # (1)
        with torch.autocast(self.parameters.device.type, enabled=False):
            self._damping.after_update()  # (2) to (4)
            self._look_ahead.after_update()  # (5)

    def _places(self, number: int) -> dict[str, Any]:
        """Returns the positions of the damped and the compressed matrices, which the trace records in round 0."""
        if number > 0:
            return {}
        of_kind = {"damped": self._damping.indices, "factored": list(self._residuals)}
        return {
            kind: matrix_positions(indices, self.parameters.parameters) for kind, indices in of_kind.items()
        } | ({"keeps_zeros": True} if self._elementwise else {})

    @property
    def _residuals(self) -> dict[int, torch.Tensor]:
        """The residuals of low-rank compression."""
        return self._projection.feedback.residuals if self._projection else {}

    def _refuse_non_finite(self, step: int) -> None:
        try:
            super()._refuse_non_finite(step)
        except FloatingPointError as error:
            if self._length and self.settings.chosen_compression.name == "float16":
                error.args = (f"{error}, or a message does not fit float16 (bfloat16 has a larger range)",)
            raise

    def _state(self) -> dict[str, Any]:
        return {
            **super()._state(),
            "rights": self._damping.rights,
            "rests": self._residuals,
            "bases": [slot.bases for slot in self._low_rank],
            "slots": [slot.compressor.state_dict() for slot in self._elementwise],
        }

    def _restore(self, state: dict[str, Any]) -> None:
        state = {"rights": [], "rests": {}, "bases": [], "slots": []} | state  # Missing entries are reset.
        compressors = [payload.compressor for payload in self._elementwise]
        slots = state["slots"]
        residuals = state["rests"]
        if len(slots) != len(compressors):  # The staleness or the kind of compression has changed.
            residuals = merged_residuals(slots) if slots else residuals
            slots = [{} if number else {"rests": residuals} for number in range(len(compressors))]
        feedbacks = (
            [self._projection.feedback]
            if self._projection
            else [compressor.feedback for compressor in compressors]
        )
        remedy = (
            "--compression"
            if state["slots"] or self.settings.forecast
            else "--compression-rank or a lower one"
        )
        refuse_lost_residuals(residuals, feedbacks, f"resume with the run's own {remedy}")
        super()._restore(state)
        if state["rights"] and self.settings.is_undamped_by_default:
            warnings.warn(
                "the state was trained with damping, but continues without it: pass damped_rank=4 to keep it",
                stacklevel=1,
            )
        self._damping.restore(state["rights"])
        if self._projection:
            self._projection.feedback.restore(residuals)
            # A slot's bases are reset if r has changed or the slot is new.
            for number, slot in enumerate(self._low_rank):
                bases = state["bases"][number] if number < len(state["bases"]) else ()
                slot.bases = restore_factors(bases, self._projection.first_bases)
        for compressor, saved in zip(compressors, slots, strict=True):
            compressor.load_state_dict(saved)

    def begin_at(self, samples: int) -> None:
        super().begin_at(samples)
        self._restore({"round": self._round})
