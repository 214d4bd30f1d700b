"""SGD-AR, synchronous all-reduce SGD, which averages the gradients of all workers before every step.

A post-accumulate-gradient hook starts the all-reduce of a bucket of gradients as soon as `backward()` has computed them
(`buckets.py`), so communication overlaps the rest of the backward pass.

The mean is taken over samples: sum_i b_i g_i / sum_i b_i, where b_i is the number of samples of rank i in this round,
or 0 if its data has run out. The hook does not know b_i yet, so it sends g_i unweighted. This is correct up to a factor
if all contributing ranks have the same b_i. Otherwise a second all-reduce corrects the mean. That is unnecessary if the
loop divides every rank's summed loss by the same number D (`loss_divisor`), because the hook then sends b_i g_i / D.

With `compression`, what a message leaves out is added to the next gradient (error feedback: Seide et al. 2014,
Karimireddy et al. 2019). Small gradients keep full precision. A run may resume in any format, or without compression.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import accumulate
from typing import TYPE_CHECKING, Any

import torch
from torch import nn
from torch.utils.hooks import RemovableHandle

from pushreduce.algorithms.allreduce.buckets import GradientBuckets
from pushreduce.algorithms.allreduce.leftover_residuals import LeftoverResiduals
from pushreduce.algorithms.allreduce.settings import AllReduceSettings
from pushreduce.algorithms.base.algorithm import Algorithm, Shared
from pushreduce.algorithms.base.finite import sum_of
from pushreduce.algorithms.base.waiting import Wait, Waits
from pushreduce.algorithms.components.averaged_gradients import Contributions
from pushreduce.algorithms.components.learning_rate_check import LearningRateCheck
from pushreduce.communication.interface.communicator import Communicator, Handle
from pushreduce.compression.compressors import load_states, states_of
from pushreduce.compression.setting import Compression

if TYPE_CHECKING:
    from typing_extensions import Unpack

# The control counters are the squared number of samples, whether the rank contributes, whether it is finishing, whether
# it wants to stop, and its loss divisor.
_NUM_COUNTS = 5


class AllReduceSGD(Algorithm):
    """One worker of synchronous all-reduce SGD.

    In addition to the gradients, it stores one model size for the buckets. Compression adds one for the residual, and
    keeps both in at least float32. A step briefly needs one more if the batch sizes differ and there is no
    `loss_divisor`, or if a rank without gradients has to set its residual aside.

    A backward pass inside `accumulating()` sends nothing. If the last pass of a step is inside it too, `step()` sends
    the gradients. A loop must work that way if it changes the gradients before `step()` (its own clipping,
    `GradScaler.unscale_`), or if it may omit `step()` on one rank. An omitted gradient does not count, and the other
    ranks wait for that rank's next one.

    Args:
        settings: the compression of the gradients. By default, they are not compressed.

    See `Algorithm` for the other arguments.
    """

    replicas_are_identical = True
    _overlaps_if_compressed = True

    def __init__(
        self,
        model: nn.Module,
        optimizer: torch.optim.Optimizer,
        communicator: Communicator,
        settings: AllReduceSettings | None = None,
        *,
        seed: int = 0,
        **shared: Unpack[Shared],
    ) -> None:
        super().__init__(model, optimizer, communicator, **shared)
        self._trainable = self.parameters.parameters
        # All ranks are in the same round, so any difference in learning rates separates the replicas permanently.
        learning_rate_check = LearningRateCheck(communicator.rank, tolerance=1e-6, patience_steps=1)
        self._contributions = Contributions(self._trainable, optimizer, learning_rate_check)
        self._own: list[torch.Tensor | None] = []
        """This rank's own gradients, from when the means replace them in `.grad` until the end of the round."""
        self._compression = (
            settings.chosen_compression if settings and communicator.size > 1 else Compression()
        )
        self._buckets = GradientBuckets(
            communicator,
            self._trainable,
            self._name("gradients"),
            self.stats,
            self._compression,
            seed=seed,
            may_overflow=self.updater.tolerates_non_finite,
            overlaps=self._compression.is_none or self._overlaps_if_compressed,
        )
        self._leftovers = LeftoverResiduals(communicator, self._trainable, self._name("residuals"))
        self._accumulating = False
        self._loss_divisor = 0  # D of the current step, or 0 if there is none.
        self._round = 0
        self._own_sums: dict[int, torch.Tensor] = {}
        """`_sum_of_own()` of the last two steps, for accelerators, where a non-finite value is detected a step late."""
        self._hooks: list[RemovableHandle] = []
        if communicator.size > 1:  # A single rank's gradients are already the mean.
            self._hooks = [
                parameter.register_post_accumulate_grad_hook(
                    lambda _, index=index: self._gradient_ready(index)
                )
                for index, parameter in enumerate(self._trainable)
            ]

    @contextmanager
    def accumulating(self) -> Iterator[None]:
        self._accumulating = True
        try:
            yield
        finally:
            self._accumulating = False

    def _step(self, num_samples: int) -> None:
        self._refuse_changed()
        if self.communicator.size == 1:  # The rank's gradients are already the mean.
            self._end_round(num_samples, num_samples, stop_wanted=self._stop_wanted)
        else:
            self._complete_round(self._begin_round(num_samples), num_samples)

    def _take_divisor(self, num_samples: int, loss_divisor: int | None) -> None:
        if self.communicator.size == 1:
            super()._take_divisor(num_samples, loss_divisor)
        else:
            self._loss_divisor = loss_divisor or 0

    def _skip_step(self) -> None:
        """Takes part in the round without a gradient, because the other ranks wait for this one."""
        self._contributions.withdraw()
        self._step(0)

    def _refuse_changed(self) -> None:
        """Raises RuntimeError if a gradient has changed since it was sent, because the other ranks would miss the
        change.
        """
        if (parameter := self._buckets.changed()) is not None:
            raise RuntimeError(
                f"the gradient of {self._trainable_set.name(parameter)} was changed between backward(), which "
                "sends it, and step(): give max_grad_norm or the GradScaler to the algorithm, or "
                "wrap backward() in `with algorithm.accumulating():`"
            )

    def _finish(self) -> Waits[None]:
        if self.is_in_flight:
            raise RuntimeError("gradients are in flight: call step() before finish()")
        if self.communicator.size == 1:
            self._end_round(0, 0, stop_wanted=self._stop_wanted)
            return
        all_finishing = False
        while not all_finishing:  # Ranks that still have data need this rank's zeros in their rounds.
            self._contributions.withdraw()
            counters = self._begin_round(0, finishing=True)
            with self._timed("blocked_seconds"):
                yield Wait(counters.done)
            all_finishing = self._complete_round(counters, 0)

    def _gradient_ready(self, index: int) -> None:
        """Adds one gradient to its bucket. A hook calls it inside `backward()`, once per parameter."""
        if self._accumulating:
            return
        if index in self._buckets.ready:
            raise RuntimeError(
                "backward() ran twice before step(): wrap all but the last in `with algorithm.accumulating():`. If "
                "a step may be skipped, wrap them all, or give the GradScaler to the algorithm"
            )
        self._send_early(index)

    def _send_early(self, index: int) -> None:
        # `_timed` is too slow for code that runs once per parameter and step.
        clock = self.communicator.clock
        start = clock.now()
        self._buckets.add(index)
        if self.device_timer is None:  # A GPU keeps computing meanwhile.
            self.stats.communication_seconds += clock.now() - start

    def _begin_round(self, num_samples: int, *, finishing: bool = False) -> Handle:
        """Sends this rank's control counters and gradients. Returns the handle of the counters' all-reduce."""
        handle = self._post_counters(self._counters(num_samples, finishing=finishing))
        if num_samples > 0:  # Otherwise the counters must first show that the zeros are needed.
            self._post_gradients()
        return handle

    def _counters(self, num_samples: int, *, finishing: bool) -> list[float]:
        divisor = self._loss_divisor if num_samples > 0 else 0
        counts = [num_samples**2, num_samples > 0, finishing, self._stop_wanted, divisor]
        return [*counts, *self._contributions.own(num_samples)]

    def _post_counters(self, counters: list[float]) -> Handle:
        with self._timed("communication_seconds"):
            own = torch.tensor(counters, dtype=torch.float64, device="cpu")
            return self.communicator.average_async(own, self._name("tally"))

    def _sums_of(self, counters: Handle) -> torch.Tensor:
        with self._timed("blocked_seconds"):
            return self._wait(counters) * self.communicator.size

    def _post_gradients(self) -> None:
        with self._timed("communication_seconds"):
            self._buckets.send_remaining()

    def _complete_round(self, counters: Handle, num_samples: int) -> bool:
        """Waits for the means and applies the same update on every rank. Returns whether all ranks were finishing."""
        samples, num_finishing, num_stopping = self._place_means(self._sums_of(counters), num_samples)
        self._end_round(num_samples, samples, stop_wanted=num_stopping > 0)
        return num_finishing == self.communicator.size

    def _place_means(self, sums: torch.Tensor, num_samples: int) -> tuple[int, int, int]:
        """Puts the mean gradients in `.grad`. Returns the numbers of samples, finishing ranks and stop requests.

        Args:
            sums: the sums of all ranks' control counters.
        """
        counts, contributions = sums.split([_NUM_COUNTS, self._contributions.num_elements])
        squares, num_contributing, num_finishing, num_stopping, divisors = map(round, counts.tolist())
        samples = round(contributions[-1].item())
        if samples == 0:
            self._buckets.forget_ready()
            return samples, num_finishing, num_stopping
        self._post_gradients()
        with self._timed("blocked_seconds"):
            averages = self._buckets.receive(self._wait)
        with self._timed("communication_seconds"), torch.no_grad():
            if self._buckets.compressors:
                unused = [
                    index for index, total in enumerate(contributions[: len(averages)].tolist()) if not total
                ]
                self._buckets.keep_in_residuals({index: averages[index] for index in unused})
            if divisors > 0:
                if num_samples > 0 and divisors != num_contributing * self._loss_divisor:
                    raise ValueError(
                        "ranks divide their losses by different numbers: give all one loss_divisor"
                    )
                factor = self.communicator.size * divisors / (num_contributing * samples)
                if factor != 1:
                    torch._foreach_mul_(averages, factor)
            elif num_contributing * squares != samples**2:
                self._correct_for_unequal_samples(averages, num_samples, samples)
            elif 0 < num_contributing < self.communicator.size:
                torch._foreach_mul_(averages, self.communicator.size / num_contributing)
            self._own = [parameter.grad for parameter in self._trainable]
            self._contributions.place(averages, contributions, num_samples)
            if self.parameters.device.type == "cuda":
                self._own_sums[self._step_number] = self._sum_of_own()
                self._own_sums.pop(self._step_number - 2, None)
        return samples, num_finishing, num_stopping

    def _end_round(self, num_samples: int, samples: int, *, stop_wanted: bool) -> None:
        """Applies the mean gradient in `.grad`. `num_samples` counts this rank's samples, and `samples` those of all
        ranks.
        """
        if samples > 0:
            self._leftovers.add_to_gradients(self._wait)
            self._local_update()
        self._own = []
        facts: dict[str, Any] = {}
        if self._buckets.compressors and self._round == 0:
            facts["pieces"] = self._compressed_pieces()
        if self._loss_divisor > 0 and num_samples > 0:
            facts["loss_divisor"] = self._loss_divisor
        self._record(
            "round", round=self._round, num_samples=num_samples, learning_rate=self._learning_rate, **facts
        )
        self._round += 1
        self.progress.agreed_samples += samples
        self.progress.stop_requested = self.progress.stop_requested or stop_wanted

    def _compressed_pieces(self) -> list[list[list[int]]]:
        """Returns [first element among all gradients, index, *shape] for each parameter of each compressed bucket."""
        starts = list(accumulate((parameter.numel() for parameter in self._trainable), initial=0))
        return [
            [[starts[index], index, *self._trainable[index].shape] for index in indices]
            for indices in self._buckets.compressed_indices
        ]

    def _correct_for_unequal_samples(
        self, averages: list[torch.Tensor], num_samples: int, samples: int
    ) -> None:
        """Adds the mean of (n b_i / sum_j b_j - 1) g_i, which is the sample-weighted mean minus the plain mean."""
        factor = self.communicator.size * num_samples / samples - 1.0
        torch._foreach_add_(averages, self._buckets.mean_of_scaled(factor))

    @property
    def _step_number(self) -> int:
        return self._round + 1

    def _refuse_non_finite(self, step: int) -> None:
        """Raises an error that names the ranks with a non-finite gradient.

        It can communicate, because all ranks hold the same mean and so arrive here in the same step.
        """
        is_late = step < self._step_number  # If so, `.grad` no longer holds that step's mean.
        if self.communicator.size == 1 or (not is_late and self.updater.gradients_are_finite()):
            super()._refuse_non_finite(step)  # Only the update overflowed.
        own = torch.zeros(self.communicator.size, device="cpu")
        own[self.communicator.rank] = not math.isfinite(self._own_sums.get(step, self._sum_of_own()))
        ranks = self.communicator.average(own, self._name("non_finite")).nonzero().flatten().tolist()
        whose = f"on rank {', '.join(map(str, ranks))}" if ranks else "as a sum over the ranks"
        if is_late and not ranks:
            whose += ", or its update overflowed"
        if self._compression.name == "float16" and not ranks:
            whose += ", or does not fit float16 (bfloat16 has a larger range)"
        raise FloatingPointError(f"the gradient at step {step} is not finite {whose}")

    def _sum_of_own(self) -> torch.Tensor:
        """Returns `sum_of` this rank's own gradients, after they have been swapped with the means."""
        return sum_of([own for own in self._own if own is not None] or [torch.zeros(1, device="cpu")])

    @contextmanager
    def _parameters_averaged(self) -> Iterator[None]:
        yield  # All workers already hold the same parameters.

    @property
    def is_in_flight(self) -> bool:
        """Whether gradients have been sent for which `step()` has not been called yet."""
        return bool(self._buckets.ready) or self._buckets.is_in_flight

    def refuse_in_flight(self) -> None:
        if self.is_in_flight:
            raise RuntimeError("gradients are in flight: call step() first")

    def _state(self) -> dict[str, Any]:
        state = states_of(self._buckets.compressors)
        return {"round": self._round, **state, "rests": state["rests"] | self._leftovers.residuals}

    def _restore(self, state: dict[str, Any]) -> None:
        self._round = state["round"]
        self._load_residuals(state)

    def _load_residuals(self, state: dict[str, Any]) -> None:
        """Restores the residuals, whichever format has left them. An empty state resets them."""
        compressors, others = self._buckets.compressors, dict(state.get("rests", {}))
        own = {i: others.pop(i) for each in compressors for i in each.feedback.residuals if i in others}
        load_states(compressors, {**state, "rests": own})
        self._leftovers.restore(others)

    def begin_at(self, samples: int) -> None:
        super().begin_at(samples)
        self._load_residuals({})

    def close(self) -> None:
        super().close()
        for hook in self._hooks:  # Otherwise the next backward() would send gradients that no rank receives.
            hook.remove()
