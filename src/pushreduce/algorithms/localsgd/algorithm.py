"""Local SGD: every worker takes H local steps, then all go on from the mean of their weights; and what grew out of it.

    for block r = 0, 1, ...:
        H times:  x_i <- x_i - gamma g_i(x_i)           (1)
        z <- mean_i(x_i)                                (2)  an all-reduce that all wait for
        x_i <- z                                        (3)

Local SGD (Stich 2019) is (1) to (3). SlowMo (Wang et al. 2020) and DiLoCo (Douillard et al. 2023) take z for a gradient
step of an outer optimizer from y, where the block began, equal on all workers:

        d <- y - z                                      (4)  DiLoCo's outer gradient; SlowMo's is d / gamma
        u <- beta u + d                                 (5)
        y <- y - alpha u, or y - alpha (d + beta u)     (6)  SlowMo's, times gamma; DiLoCo's, Nesterov's form
        x_i <- y                                        (3')

With a delay the all-reduce is under way while D more local steps are taken (D = H: CO2, Sun et al. 2024), and what they
have moved is kept: x_i <- y + (x_i - s_i), with s_i what was sent. Fragments of the model take turns within a block
(Streaming DiLoCo, Douillard et al. 2025). Post-local SGD (Lin et al. 2020) averages gradients in its first steps.

The messages, and the end, where those who still take steps need the others' part, are `weight_averaging.py`'s. Every
`finish()` ends a block where it is; the outer step is then of a shorter one.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import torch
from torch import nn

from pushreduce.algorithms.base.algorithm import Shared
from pushreduce.algorithms.base.waiting import Wait, Waits
from pushreduce.algorithms.components.averaged_gradients import AveragedGradients
from pushreduce.algorithms.components.control_counters import ControlCounters
from pushreduce.algorithms.families.weight_averaging import Fragment, WeightAveraging
from pushreduce.algorithms.localsgd.settings import LocalSGDSettings
from pushreduce.communication.interface.communicator import Communicator

if TYPE_CHECKING:
    from typing_extensions import Unpack


class LocalSGD(WeightAveraging):
    """Local SGD and its relatives; memory beside the model: a payload, two with a delay, two more with an outer step.

    Args: those of `WeightAveraging`, and
        settings: the block, the outer step, delay, fragments and averaged steps; the default is plain Local SGD.
    """

    def __init__(
        self,
        model: nn.Module,
        optimizer: torch.optim.Optimizer,
        communicator: Communicator,
        settings: LocalSGDSettings | None = None,
        *,
        seed: int = 0,
        **shared: Unpack[Shared],
    ) -> None:
        self.settings = settings = settings or LocalSGDSettings()
        super().__init__(
            model,
            optimizer,
            communicator,
            num_fragments=settings.num_fragments,
            rounds_per_step=settings.num_fragments / settings.local_steps,
            keeps_sent=settings.delay_steps > 0,
            wire_dtype=settings.wire_dtype,
            alone_is_mean=settings.outer == "none",
            **shared,
        )
        self._gradients = AveragedGradients(self, self._name("averaged.gradients"))
        self._num_averaged_steps = 0
        self._num_local_steps = 0  # since round `_first_round` was the next: since the last finish()
        self._first_round = 0
        self._outer_weights = self._outer_momentum = torch.empty(0)  # y and u
        if settings.outer != "none":
            self._outer_weights = self.parameters.new_payload()
            self._outer_momentum = self.parameters.new_payload().zero_()
        self._begin_blocks(0)

    def _step(self, num_samples: int) -> None:
        if self._num_averaged_steps < self.settings.averaged_steps:
            self.progress.own_samples += num_samples
            self._run(self._averaged_step(num_samples))
        else:
            self._local_update()  # (1)
            self._count_step(num_samples)
            self._after_local_step()

    def _skip_step(self) -> None:
        if self._num_averaged_steps < self.settings.averaged_steps:
            self._run(self._averaged_step(0))
        else:
            super()._skip_step()

    def _after_local_step(self) -> None:
        self._num_local_steps += 1
        while True:
            if self._in_flight and self._num_local_steps >= self._begins(0) + self.settings.delay_steps:
                self._synchronise()
            elif self._num_local_steps >= self._begins(len(self._in_flight)):
                self._send()
            else:
                return

    def _begins(self, ahead: int) -> int:
        """After how many local steps the round begins that is `ahead` of the first that has not been applied."""
        block, turn = divmod(self._round + ahead - self._first_round, len(self._fragments))
        local_steps = self.settings.local_steps
        return block * local_steps + -(-(turn + 1) * local_steps // len(self._fragments))

    # -- a mean ----------------------------------------------------------------------------------------------------

    def _apply_mean(self, fragment: Fragment) -> None:
        first, mean = fragment.first, fragment.mean
        if self._have_moved(fragment):  # else momentum alone would move the mean, at every finish()
            if self._keeps_sent:
                self.stats.gauges["drift"] = float(torch.dist(mean, fragment.sent))
            else:
                self.stats.gauges["drift"] = self.parameters.squared_distance(mean, first) ** 0.5
            if self.settings.outer != "none":
                self._outer_step(fragment)
        elif self.settings.outer != "none" and self._rounds:  # all are at y, but for what rounding has left
            self._outer_weights[first : first + fragment.num_elements] = mean
        if self.settings.outer != "none":
            mean = self._outer_weights[first : first + fragment.num_elements]  # y
            if fragment.rounded is not None:
                fragment.rounded.common.copy_(mean)  # where the next block begins
        if self._keeps_sent:
            self.parameters.add_(torch.sub(mean, fragment.sent, out=fragment.sent), first)  # (3), late
        else:
            self.parameters.copy_from(mean, first)  # (3)

    def _outer_step(self, fragment: Fragment) -> None:
        """Equations 4 to 6."""
        settings = self.settings
        own = slice(fragment.first, fragment.first + fragment.num_elements)
        weights, momentum = self._outer_weights[own], self._outer_momentum[own]
        gamma = self._mean_learning_rate if settings.outer == "slowmo" else 1.0
        if gamma == 0.0:  # the end of a schedule
            return
        gradient = torch.sub(weights, fragment.mean, out=fragment.mean).div_(gamma)  # (4)
        momentum.mul_(settings.outer_momentum).add_(gradient)  # (5)
        step = momentum
        if settings.outer == "nesterov":
            step = gradient.add_(momentum, alpha=settings.outer_momentum)
        weights.sub_(step, alpha=settings.outer_lr * gamma)  # (6)

    def _have_moved(self, fragment: Fragment) -> bool:
        """Whether any rank has taken a step since this fragment's last average."""
        before = self._samples_before[fragment.first]
        self._samples_before[fragment.first] = self.progress.agreed_samples
        return self.progress.agreed_samples > before

    def _begin_blocks(self, agreed_samples: int) -> None:
        """The first block begins at the present weights, equal on all ranks, after so many samples."""
        # Agreed on when a fragment was averaged last, by its first element.
        self._samples_before = {fragment.first: agreed_samples for fragment in self._fragments}
        if self.settings.outer != "none":
            self.parameters.copy_to(self._outer_weights)

    # -- steps with averaged gradients -----------------------------------------------------------------------------

    def _averaged_step(self, num_samples: int, *, finishing: bool = False) -> Waits[bool]:
        """SGD-AR's update; with 0 samples a part in the others'. Returns whether all ranks were finishing."""
        own = ControlCounters(self.progress.own_samples, int(finishing), int(self._stop_wanted))
        own.learning_rate = 0.0 if finishing else self._learning_rate
        with self._timed("communication_seconds"):
            # One rank's gradient is the mean as it is, bit for bit.
            gradients = self._gradients.start(num_samples) if self.communicator.size > 1 else None
            payload = torch.empty(ControlCounters.LENGTH, dtype=torch.float64)
            own.write_to(payload)
            counters = self.communicator.average_async(payload, self._name("averaged.tally"))
        with self._timed("blocked_seconds"):
            yield Wait(lambda: counters.done() and (gradients is None or gradients.done()))
        with self._timed("communication_seconds"):
            if gradients is not None:
                self._gradients.apply(num_samples, gradients)
            told = ControlCounters.sum_from(counters.wait(), self.communicator.size)
        rounds_to_come = self.settings.averaged_steps - self._num_averaged_steps
        self._take_note(told, own.samples, own.learning_rate, -rounds_to_come)
        if told.samples > 0:
            self._local_update()
            step = self._num_steps if num_samples > 0 else None
            self._record("average", step=step, num_samples=num_samples, learning_rate=self._learning_rate)
            self._num_averaged_steps += 1
            if self._num_averaged_steps == self.settings.averaged_steps:
                self._begin_blocks(self.progress.agreed_samples)
        self._num_steps += num_samples > 0
        if num_samples == 0:
            self._gradients.withdraw()
        return told.finishing == self.communicator.size

    # -- the end ---------------------------------------------------------------------------------------------------

    def _finish(self) -> Waits[None]:
        while self._num_averaged_steps < self.settings.averaged_steps:
            if (yield from self._averaged_step(0, finishing=True)):
                return
        yield from super()._finish()
        self._first_round, self._num_local_steps = self._round, 0

    def _state(self) -> dict[str, Any]:
        outer = {"outer_weights": self._outer_weights, "outer_momentum": self._outer_momentum}
        return {**super()._state(), "num_averaged_steps": self._num_averaged_steps, **outer}

    def _restore(self, state: dict[str, Any]) -> None:
        super()._restore(state)
        self._first_round, self._num_averaged_steps = self._round, state["num_averaged_steps"]
        self._begin_blocks(state["agreed_samples"])
        # It is empty of a run without until now.
        if self.settings.outer != "none" and state["outer_momentum"].numel() > 0:
            self._outer_momentum.copy_(state["outer_momentum"])
            self._outer_weights.copy_(state["outer_weights"])

    def begin_at(self, samples: int) -> None:
        super().begin_at(samples)
        self._begin_blocks(samples)
        self._outer_momentum.zero_()
