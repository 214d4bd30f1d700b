"""LASGD, Locally Asynchronous SGD: workers keep taking local steps while an all-reduce of their weights is under way.

The paper's Algorithm 1, in its order. Written `x += z - s`, with s the snapshot x^i_t that was sent, so that one worker
alone is plain SGD bit for bit, and a synchronisation that all workers complete leaves their mean untouched.

With `gradient_point` c < 1, which is not in the paper, gradients are not taken at a worker's own weights x but at y:

    x <- z + (x - s)                        line 4.1, when a mean z has come
    y <- z + c (x - z)                      local steps go on from here, and move x by as much

Of a worker's last steps the others hear one all-reduce later. Until then it answers to its own gradients alone, and at
a large learning rate goes too far: with tau_max = 1, Nesterov momentum 0.9 and curvature h, workers drift apart from a
rate of 0.68 / h on, with c = 0.7 from 0.97 / h on (`tests/unit/algorithms/test_lasgd_stability.py`). A smaller c makes the mean
late instead. The model's parameters are y, and x - y is kept beside them; after `finish()` both x and y are z.

The all-reduce itself, and the end, where those who still take steps need the others' part, are `weight_averaging.py`'s.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import torch
from torch import nn

from pushreduce.algorithms.base.algorithm import Shared
from pushreduce.algorithms.components.weight_averaging import Fragment, WeightAveraging
from pushreduce.algorithms.lasgd.settings import LASGDSettings
from pushreduce.communication.interface.communicator import Communicator

if TYPE_CHECKING:
    from typing_extensions import Unpack


class LASGD(WeightAveraging):
    """Locally Asynchronous SGD; memory beside the model: two payloads (three with elastic_beta or gradient_point < 1).

    Args: those of `WeightAveraging`, and
        settings: tau_max, the elastic form's alpha and beta, and c; defaults are the paper's, but c of many workers.
    """

    def __init__(
        self,
        model: nn.Module,
        optimizer: torch.optim.Optimizer,
        communicator: Communicator,
        settings: LASGDSettings | None = None,
        *,
        seed: int = 0,
        **shared: Unpack[Shared],
    ) -> None:
        self.settings = settings or LASGDSettings()
        plain = not self.settings.is_elastic
        super().__init__(
            model, optimizer, communicator, wire_dtype=self.settings.wire_dtype, alone_is_mean=plain, **shared
        )
        self._centre: torch.Tensor | None = None  # z_(t-1), kept where beta < 1 only
        if self.settings.elastic_beta < 1.0:
            self._centre = self.parameters.new_payload()
            self.parameters.copy_to(self._centre)
        is_nesterov = isinstance(optimizer, torch.optim.SGD) and all(
            group["nesterov"] for group in optimizer.param_groups
        )
        momentum = max(group["momentum"] for group in optimizer.param_groups) if is_nesterov else 0.0
        self._point = self.settings.point_for(communicator.size, momentum)  # c
        self._beyond: torch.Tensor | None = None  # x - y, kept where c < 1 only
        if self._point < 1.0 and communicator.size > 1:  # one alone is the mean at any time
            self._beyond = self.parameters.new_payload().zero_()
        self._tau = 0  # local steps since the last synchronisation

    def _after_local_step(self) -> None:
        """After lines 3 and 2, x <- x - eta g(x)."""
        self._tau += 1
        if not self._in_flight:
            self._send()  # line 4, before the loop
        elif self._tau == self.settings.tau_max or self._in_flight[0].handle.done():
            # Not done after tau_max steps counts as tau_max + 1, the last column of the paper's table 2.
            is_waited_for = not self._in_flight[0].handle.done()
            self.stats.distributions["steps_per_allreduce"][self._tau + is_waited_for] += 1
            self._synchronise()  # lines 4.1 and 4.2
            self._send()  # line 4.3

    def _send(self, *, finishing: bool = False) -> None:
        super()._send(finishing=finishing)
        self._tau = 0

    @property
    def awaited(self) -> int | None:
        """The number of all-reduces posted. With tau_max above 1, it differs between ranks at the same step."""
        return self._round + len(self._in_flight) if self.settings.tau_max > 1 else None

    def can_assist(self, awaited: int) -> bool:
        return bool(self._in_flight) and self._round + 1 < awaited and self._in_flight[0].handle.done()

    def assist(self) -> None:
        """Lines 4.1 to 4.3 before the next local step, because another rank waits for this rank's message."""
        tau, sent = self._tau, self._fragments[0].sent
        with self._deferring_changes(sent.clone() if self._beyond is None else sent - self._beyond):
            self._synchronise()
            self._send()
        self._tau = tau

    def _take_snapshot(self, fragment: Fragment) -> None:
        super()._take_snapshot(fragment)
        if self._beyond is not None:
            fragment.sent.add_(self._beyond)

    def _apply_mean(self, fragment: Fragment) -> None:
        """Line 4.1: x <- z + (x - s)."""
        mean = fragment.mean
        if self._beyond is not None:
            self._set_gradient_point(self._beyond, mean, fragment.sent)
            return
        if self._centre is not None:
            self._centre.lerp_(mean, self.settings.elastic_beta)  # equation 4
            mean.copy_(self._centre)
        self.parameters.add_(mean.sub_(fragment.sent), alpha=self.settings.elastic_alpha)  # equation 6

    def _set_gradient_point(self, beyond: torch.Tensor, mean: torch.Tensor, sent: torch.Tensor) -> None:
        """Line 4.1, and y <- z + c (x - z)."""
        c = self._point
        self.parameters.add_to(beyond)  # x; where no step was taken since it was sent it is s, bit for bit
        beyond.sub_(sent)  # x - s, which is x - z from now on
        self.parameters.copy_from(mean.add_(beyond, alpha=c))
        beyond.mul_(1.0 - c)  # x - y

    def _state(self) -> dict[str, Any]:
        return {**super()._state(), "centre": self._centre}

    def _restore(self, state: dict[str, Any]) -> None:
        super()._restore(state)
        if self._centre is not None:
            if state["centre"] is not None:
                self._centre.copy_(state["centre"])
            else:  # beta was 1 until now: the centre was the mean, where all workers are after a drain
                self.parameters.copy_to(self._centre)

    def begin_at(self, samples: int) -> None:
        super().begin_at(samples)
        if self._centre is not None:
            self.parameters.copy_to(self._centre)
