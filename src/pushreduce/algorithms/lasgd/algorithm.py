"""Locally Asynchronous SGD (LASGD): workers keep taking local steps while an all-reduce of their weights is in flight.

This is the loop of the paper's Algorithm 1, with its line numbers. x is this worker's weights, s is the snapshot of x
that it sent last, and z is the mean of all workers' snapshots. The first step only updates x and sends it.

    1.  compute the mini-batch gradient g(x)            (the training loop does this)
    2.  x <- x - eta g(x)
    3.  tau <- tau + 1
    4.  if the all-reduce is done, or tau = tau_max:
            wait for z
            4.1, 4.2   x <- z + (x - s)
            4.3        s <- x, and send s to the next all-reduce
            4.4, 4.5   count the synchronisation, and set tau <- 0

Line 4.1 is computed as x += z - s. A single worker then equals plain SGD bit for bit, and a synchronisation that all
workers complete leaves their mean unchanged. `elastic_alpha` and `elastic_beta` select the paper's general form, in
which x moves only part of the way to a centre that is a moving average of the means (equations 4 and 6).

The setting `gradient_point`, c, is our addition. If c < 1, gradients are computed at a point y between z and x:

    y <- z + c (x - z)                                  after line 4.1; each local step moves x and y equally

The other workers see a worker's latest steps only one all-reduce later. Until then the worker follows its own gradients
alone, and overshoots if the learning rate is large. Taking the gradient closer to z reduces that. The model's
parameters hold y, and x - y is stored beside them. After `finish()`, both x and y equal z.

The base class provides the message buffers and the all-reduce, and drains them in `finish()`.
"""

from __future__ import annotations

from itertools import compress
from typing import Any, Unpack

import torch
from torch import nn

from pushreduce.algorithms.base.algorithm import Shared
from pushreduce.algorithms.base.waiting import Waits
from pushreduce.algorithms.families.fragments import Fragment
from pushreduce.algorithms.families.weight_averaging import WeightAveraging
from pushreduce.algorithms.lasgd.settings import LASGDSettings
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.compression.error_feedback import ErrorFeedback, Tensors

_ROUNDING_STEPS = 4
"""Weights that have moved by at most this many of their dtype's smallest relative steps do not count as loaded."""


class LASGD(WeightAveraging):
    """Locally Asynchronous SGD.

    It needs memory for two extra copies of the weights, or three if `elastic_beta` or `gradient_point` is below 1.
    Compression needs two more. The arguments are those of `Algorithm`. The default `settings` are the paper's,
    except that `gradient_point` is below 1 with many workers (see `LASGDSettings`).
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
        # A single worker's mean is its own weights. Only the elastic form has to apply such a mean.
        plain = not self.settings.is_elastic
        super().__init__(
            model,
            optimizer,
            communicator,
            compression=self.settings.chosen_compression,
            seed=seed,
            alone_is_mean=plain,
            keeps_residual=self.settings.keeps_residual,
            **shared,
        )
        self._is_drained = self._keeps_residual
        self._tau = 0  # This counts the local steps since the last message was sent.
        self._centre: torch.Tensor | None = None  # The previous centre is stored only if beta < 1.
        if self.settings.elastic_beta < 1.0:
            self._centre = self.parameters.new_payload()
            self.parameters.copy_to(self._centre)
        is_nesterov = isinstance(optimizer, torch.optim.SGD) and all(
            group["nesterov"] for group in optimizer.param_groups
        )
        momentum = max(group["momentum"] for group in optimizer.param_groups) if is_nesterov else 0.0
        self._gradient_point = self.settings.point_for(communicator.size, momentum)  # c
        self._offset: torch.Tensor | None = None  # x - y is stored only if c < 1.
        if self._gradient_point < 1.0 and communicator.size > 1:  # A single worker always has x = y = z.
            self._offset = self.parameters.new_payload().zero_()

    # -- Algorithm 1 -----------------------------------------------------------------------------------------------

    def _step(self, num_samples: int) -> None:
        self._leave_drain(is_stepping=True)
        self._local_update()  # Line 2: x <- x - eta g(x), or the update of any other optimizer.
        self._count_step(num_samples)
        self._after_local_step()

    def _after_local_step(self) -> None:
        """Runs lines 3 and 4. A rank that skips a step runs only this part."""
        self._tau += 1  # Line 3.
        if not self._in_flight:  # This is the first step, or the first one after `finish()`.
            self._send()
            return
        all_reduce = self._in_flight[0].handle
        # Line 4. A tau_max of 0 is never reached, so the worker then never waits.
        if self._tau == self.settings.tau_max or all_reduce.done():
            # This is only a statistic. As in the paper's Table 2, a wait is recorded as tau_max + 1 steps.
            self.stats.distributions["steps_per_allreduce"][self._tau + (not all_reduce.done())] += 1
            self._wait_for_mean()
            self._receive_mean()  # Lines 4.1 and 4.2. This calls `_apply_mean`.
            self._send()  # Lines 4.3 and 4.5.

    def _apply_mean(self, fragment: Fragment) -> None:
        """Runs line 4.1: x <- z + (x - s). LASGD has one fragment, which holds all weights."""
        mean = fragment.mean
        snapshot = fragment.sent
        if self._offset is not None:
            self._apply_mean_at_gradient_point(self._offset, mean, snapshot)
            return
        if self._centre is not None:
            self._centre.lerp_(mean, self.settings.elastic_beta)  # Equation 4.
            mean.copy_(self._centre)
        self.parameters.add_(mean.sub_(snapshot), alpha=self.settings.elastic_alpha)  # Equation 6.

    def _send(self, *, finishing: bool = False) -> None:
        """Runs lines 4.3 and 4.5: takes the snapshot s, starts its all-reduce, and resets tau."""
        super()._send(finishing=finishing)
        self._tau = 0

    def _finish(self) -> Waits[None]:
        yield from super()._finish()
        self._end_at_common()
        self._reset_common()  # A resumed run knows only the weights, which may have fewer bits.

    def _checksum_after_drain(self, *, is_stepping: bool) -> int:
        """Returns the checksum of the weights that all ranks must have in common after a drain.

        If a residual is kept, those are the weights from which compressed messages start. They are first reset to the
        present weights if the caller has loaded others.
        """
        if not self._keeps_residual:
            return super()._checksum_after_drain(is_stepping=is_stepping)
        flat = self.parameters
        compressed = self._fragments[0].compressed
        assert compressed is not None
        # A script that swaps weights for an evaluation may leave rounding errors, which differ between ranks.
        tolerance = _ROUNDING_STEPS * max(torch.finfo(buffer.dtype).eps for buffer in flat.buffers)
        if flat.partial_distances(compressed.common).norm() > tolerance * compressed.common.norm():
            self._reset_common()
        # Any parameter with a residual may have been frozen. `_take_snapshot` narrows them down.
        if residuals := compressed.compressor.feedback.residuals:
            are_left = torch.stack([residual.any() for residual in residuals.values()]).tolist()
            compressed.unchanged = list(compress(residuals, are_left))
        with flat.redirected_to(compressed.common):
            return flat.checksum()

    # -- gradient_point < 1 ----------------------------------------------------------------------------------------

    def _take_snapshot(self, fragment: Fragment) -> None:
        """Computes s <- x, where x = y + (x - y)."""
        super()._take_snapshot(fragment)
        if self._offset is not None:
            fragment.sent.add_(self._offset)
        if (compressed := fragment.compressed) is not None and compressed.unchanged:
            compressed.unchanged = self._unchanged_in(fragment, compressed.unchanged)

    def _apply_mean_at_gradient_point(
        self, offset: torch.Tensor, mean: torch.Tensor, snapshot: torch.Tensor
    ) -> None:
        """Runs line 4.1 and then y <- z + c (x - z), using `offset` for the intermediate results.

        On a quadratic with curvature h, with tau_max = 1 and Nesterov momentum 0.9, the largest stable learning rate is
        0.68 / h with c = 1 and 0.97 / h with c = 0.7 (`tests/unit/algorithms/test_lasgd_stability.py`). A much smaller
        c lowers it again, because the gradient is then taken at a stale mean.
        """
        c = self._gradient_point
        # This is x. If no step followed the snapshot, it equals s bit for bit.
        self.parameters.add_to(offset)
        offset.sub_(snapshot)  # This is x - s, which equals x - z after line 4.1.
        self.parameters.copy_from(mean.add_(offset, alpha=c))
        offset.mul_(1.0 - c)  # This is the new x - y.

    # -- avoiding a deadlock in users' scripts ---------------------------------------------------------------------

    # With tau_max > 1, ranks may have started different numbers of all-reduces after the same number of steps. If this
    # rank waits in the script's own barrier while another needs its next message, both would hang. These methods send
    # that message early. The resulting change to the weights is held back until the next step.

    @property
    def awaited(self) -> int | None:
        """The number of all-reduces started. With tau_max above 1, it differs between ranks at the same step."""
        return self._round + len(self._in_flight) if self.settings.tau_max > 1 else None

    def can_assist(self, awaited: int) -> bool:
        """Returns whether the other rank has started more all-reduces, and this rank's current one is done."""
        return bool(self._in_flight) and self._round + 1 < awaited and self._in_flight[0].handle.done()

    def assist(self) -> None:
        """Runs lines 4.1 to 4.3 before the next local step, because another rank waits for this rank's message."""
        tau = self._tau
        snapshot = self._fragments[0].sent
        last_seen = snapshot.clone() if self._offset is None else snapshot - self._offset
        with self._deferred.collecting(self.parameters, last_seen):
            self._synchronise()
            self._send()
        self._tau = tau

    # -- checkpoints -----------------------------------------------------------------------------------------------

    def _state(self) -> dict[str, Any]:
        return {**super()._state(), "centre": self._centre}

    def _restore(self, state: dict[str, Any]) -> None:
        if self._keeps_residual and (compressed := self._fragments[0].compressed) is not None:
            compressed.full_precision = False
            compressed.unchanged = ()
        kept = self._compressors[0].feedback.residuals if self._keeps_residual else {}
        if state.get("rests", {}).keys() - kept.keys():
            self._add_to_weights(state["rests"])
            state = {**state, "rests": {}}
        super()._restore(state)
        if self._centre is not None:
            if state["centre"] is not None:
                self._centre.copy_(state["centre"])
            else:  # The state was saved with beta = 1. Its centre is the mean, which all workers hold after `finish()`.
                self.parameters.copy_to(self._centre)

    def _add_to_weights(self, residuals: Tensors) -> None:
        """Keeps residuals for which the present format has no place. The next mean then includes them."""
        (fragment,) = self._fragments
        views = self._layout_of(fragment)
        ErrorFeedback(views, views).restore(residuals)
        self.parameters.add_(fragment.mean)

    def begin_at(self, samples: int) -> None:
        super().begin_at(samples)
        if self._centre is not None:
            self.parameters.copy_to(self._centre)
