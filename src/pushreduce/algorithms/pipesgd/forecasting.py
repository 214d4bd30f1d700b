"""Pipe-SGD with a forecast, which hides the link and stays close to the model of one machine.

All ranks keep the same weights x and optimizer state s, and apply each mean gradient one step late. Until it arrives,
rank i computes at the weights y_i that its own gradient would have given:

    y_i                <- step(x_k, s_k, g_(i,k))           the new state is discarded
    g_(i,k+1)          <- the gradient at y_i
    x_(k+1), s_(k+1)   <- step(x_k, s_k, mean_i g_(i,k))

If all ranks have the same gradients, these are exactly the steps of one machine.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from contextlib import AbstractContextManager
from typing import Any, NamedTuple

import torch
from torch import nn

from pushreduce.algorithms.base.waiting import Wait, Waits
from pushreduce.algorithms.pipesgd.algorithm import PipeSGD, Slot
from pushreduce.algorithms.pipesgd.forecast import Forecast
from pushreduce.algorithms.pipesgd.forecast_payload import ForecastPayload, Rounding
from pushreduce.algorithms.pipesgd.payloads import merged_residuals
from pushreduce.algorithms.pipesgd.settings import PipeSGDSettings

_SCHEDULED = frozenset({"betas", "momentum", "weight_decay"})
"""What schedulers change beside the learning rate, which is sent with the gradient."""


class _Options(NamedTuple):
    """What a script has set for one step."""

    clipping_limit: float | None
    groups: list[dict[str, Any]]


class ForecastingPipeSGD(PipeSGD):
    """One worker. Its parameters hold y_i between two steps, and x after `finish()`. Its optimizer always holds s."""

    follows_shares = True

    def _set_up_worker(self, settings: PipeSGDSettings | None, seed: int) -> None:
        self.forecasts = self.communicator.size > 1
        self._options_in_flight: deque[_Options] = deque()
        self._rounding: Rounding | None = None
        super()._set_up_worker(settings, seed)
        self._forecast = Forecast(self.parameters, self.optimizer)

    def _new_slots(self, num_slots: int, seed: int) -> Sequence[Slot]:
        if self.forecasts and self.settings.is_compressed:
            self._rounding = Rounding(self, self.settings.chosen_compression)
        self._slots = [ForecastPayload(self, self._rounding) for _ in range(num_slots)]
        return self._slots

    def _step(self, num_samples: int) -> None:
        if not self.forecasts:
            super()._step(num_samples)
            return
        with self._computing():
            self._forecast.retract()
        super()._step(num_samples)
        has_gradients = self._in_flight[-1].num_samples > 0
        free_slot = self._slots[self._slot_of(self._round + len(self._in_flight))]
        with self._timed("communication_seconds"):  # One machine would not take this step.
            if has_gradients:
                self.updater.clip()
            self._forecast.make(free_slot.message, has_gradients=has_gradients)
        if has_gradients:
            self._record("forecast", learning_rate=self._learning_rate)

    def _finish(self) -> Waits[None]:
        self._forecast.retract()
        self._record("retract")
        yield from super()._finish()
        if self.forecasts:
            yield from self._share_writes()

    def _share_writes(self) -> Waits[None]:
        """Adds the mean of the ranks' writes to the shared weights. Most scripts make none, and send only a flag."""
        writes = self._forecast.writes
        flags = torch.tensor([float(write.any()) for write in writes], device="cpu")
        yield from self._average(flags, "has_writes")
        for index in flags.nonzero().flatten().tolist():
            mean = writes[index].to(self.parameters.payload_dtype)
            yield from self._average(mean, f"writes.{index}")
            self.parameters.buffers[index].add_(mean)
            writes[index].zero_()

    def _average(self, values: torch.Tensor, name: str) -> Waits[None]:
        handle = self.communicator.average_async(values, self._name(name), out=values)
        self.stats.bytes_sent += values.nbytes
        with self._timed("blocked_seconds"):
            yield Wait(handle.done)
        handle.wait()

    def without_forecast(self) -> AbstractContextManager[None]:
        return self._forecast.set_aside()

    def discard_forecast(self) -> list[nn.Parameter]:
        return self._forecast.discard()

    def discard_state(self) -> None:
        self._gradients = self._slots = []
        self._rounding = None
        self._forecast.release()

    # -- clipping and schedules ------------------------------------------------------------------------------------

    def _send(self, num_samples: int, *, finishing: bool = False) -> None:
        super()._send(num_samples, finishing=finishing)
        self._options_in_flight.append(self._options())

    def _update(self) -> bool:
        slot = self._slots[self._slot_of(self._round)]
        current = self._options()
        self._set_options(self._options_in_flight.popleft())
        try:
            all_finishing = super()._update()
        finally:
            self._set_options(current)
        slot.end_round()
        return all_finishing

    def _options(self) -> _Options:
        groups = [
            {key: group[key] for key in _SCHEDULED & group.keys()} for group in self.optimizer.param_groups
        ]
        return _Options(self.updater.max_grad_norm, groups)

    def _set_options(self, options: _Options) -> None:
        self.updater.max_grad_norm = options.clipping_limit
        for group, values in zip(self.optimizer.param_groups, options.groups, strict=False):
            group.update(values)

    # -- the trace and the state -----------------------------------------------------------------------------------

    def _places(self, number: int) -> dict[str, Any]:
        return {"relative_batch_size": self.relative_batch_size or 1.0}

    def _state(self) -> dict[str, Any]:
        state = super()._state()
        if self._rounding:
            state |= {"rests": self._rounding.feedback.residuals, "mean_weight": self._rounding.mean_weight}
        return state

    def _restore(self, state: dict[str, Any]) -> None:
        if self._rounding:
            self._rounding.mean_weight = state.get("mean_weight", 0.0)
            slots = state.get("slots")
            self._rounding.feedback.restore(merged_residuals(slots) if slots else state.get("rests", {}))
            state = {"round": state["round"]}
        super()._restore(state)
