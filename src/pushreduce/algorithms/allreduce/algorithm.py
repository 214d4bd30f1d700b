"""SGD-AR, synchronous all-reduce SGD: gradients are averaged over all workers before every step.

The average of a parameter's gradient starts as soon as `backward()` has finished it (a post-accumulate-gradient hook),
so that communication overlaps the rest of the backward pass; Horovod fuses what is ready at the same time.

The mean is over samples: sum_i b_i g_i / sum_i b_i, with b_i the samples of rank i in this round, 0 for a rank that has
none left. A hook cannot know b_i yet, so it sends g_i as it is; that is right, up to a factor, when all contributing
ranks have equal b_i. Only where they differ does a second average put it right; and not there either where the loop
divides every rank's sum of losses by one number D (`loss_divisor`): what it sends is b_i g_i / D then.

With a `wire_dtype` large gradients travel rounded, and what rounding takes comes to the next gradient (error feedback:
Seide et al. 2014, Karimireddy et al. 2019); small ones go in full, since Horovod fuses those.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import accumulate
from typing import TYPE_CHECKING, Any

import torch
from torch import nn
from torch.utils.hooks import RemovableHandle

from pushreduce.algorithms.allreduce.settings import AllReduceSettings
from pushreduce.algorithms.base.algorithm import Algorithm, Shared
from pushreduce.algorithms.base.finite import sum_of
from pushreduce.algorithms.base.waiting import Wait, Waits
from pushreduce.algorithms.components.averaged_gradients import Contributions, dense_gradient
from pushreduce.algorithms.components.learning_rate_check import LearningRateCheck
from pushreduce.communication.interface.communicator import Communicator, Handle
from pushreduce.compression.half_precision import RoundedGradients, is_large

if TYPE_CHECKING:
    from typing_extensions import Unpack

_NUM_COUNTS = 5  # squares of samples, ranks that contribute, that finish, that want to stop, loss divisors


class AllReduceSGD(Algorithm):
    """Synchronous all-reduce SGD; memory beside the model and its gradients: one more set of gradients, or three.

    Inside `accumulating()` a backward pass sends nothing, also the last one before a step, which then sends itself. So
    does a loop that changes gradients in between (its own clipping, `GradScaler.unscale_`), or may leave out a step on
    one rank: that gradient does not count, and the others wait for the rank's next one.

    Args: those of `Algorithm`, and
        settings: how gradients are rounded; by default they are not.
    """

    replicas_are_identical = True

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
        # All are in the same round: where rates differ, replicas drift apart for good.
        rate_watch = LearningRateCheck(communicator.rank, tolerance=1e-6, patience_steps=1)
        self._contributions = Contributions(self._trainable, optimizer, rate_watch)
        self._averages: list[torch.Tensor | None] = [None] * len(self._trainable)
        self._names = [self._name(f"gradient.{index}") for index in range(len(self._trainable))]
        self._handles: dict[int, Handle] = {}
        self._rounded: dict[int, RoundedGradients] = {}
        self._wire_dtype = wire_dtype = settings.wire_dtype if settings else "full"
        if wire_dtype != "full" and communicator.size > 1:
            may_overflow = self.updater.tolerates_non_finite
            self._rounded = {
                index: RoundedGradients(communicator, wire_dtype, parameter, may_overflow=may_overflow)
                for index, parameter in enumerate(self._trainable)
                if is_large(parameter, self._trainable)
            }
        self._accumulating = False
        self._loss_divisor = 0  # D of the step under way; 0: none
        self._round = 0
        self._own_sums: deque[tuple[int, torch.Tensor]] = deque(maxlen=2)
        """Step -> `_sum_of_own`, on accelerators, where trouble is found one step late."""
        self._versions: dict[int, int] = {}
        """Of the gradients that are on their way."""
        self._hooks: list[RemovableHandle] = []
        if communicator.size > 1:  # of one rank's gradients the mean is there already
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
        if self.communicator.size == 1:  # its gradients are the mean
            self._end_round(num_samples, num_samples, stop_wanted=self._stop_wanted)
        else:
            self._complete_round(self._begin_round(num_samples), num_samples)

    def _take_divisor(self, num_samples: int, loss_divisor: int | None) -> None:
        if self.communicator.size == 1:
            super()._take_divisor(num_samples, loss_divisor)
        else:
            self._loss_divisor = loss_divisor or 0

    def _skip_step(self) -> None:
        """The others' round needs this rank's part, without a gradient."""
        self._contributions.withdraw()
        self._step(0)

    def _refuse_changed(self) -> None:
        """What a gradient is after it was sent, the others will never know."""
        for index, version in self._versions.items():
            parameter = self._trainable[index]
            if parameter.grad is None or parameter.grad._version != version:
                raise RuntimeError(
                    f"the gradient of {self._trainable_set.name(parameter)} was changed between backward(), which "
                    "sends it, and step(): give max_grad_norm or the GradScaler to the algorithm, or "
                    "wrap backward() in `with algorithm.accumulating():`"
                )

    def _finish(self) -> Waits[None]:
        if self._handles:
            raise RuntimeError("gradients are on their way: call step() before finish()")
        if self.communicator.size == 1:
            self._end_round(0, 0, stop_wanted=self._stop_wanted)
            return
        all_finishing = False
        while not all_finishing:  # others still have data: their rounds need this rank's zeros
            self._contributions.withdraw()
            counters = self._begin_round(0, finishing=True)
            with self._timed("blocked_seconds"):
                yield Wait(counters.done)
            all_finishing = self._complete_round(counters, 0)

    def _gradient_ready(self, index: int) -> None:
        """Runs inside `backward()`, once a parameter."""
        if self._accumulating:
            return
        if index in self._handles:
            raise RuntimeError(
                "backward() ran twice before step(): wrap all but the last in `with algorithm.accumulating():`; where "
                "a step may be left out, wrap them all, or give the GradScaler to the algorithm"
            )
        clock = self.communicator.clock  # no context manager: this runs once a parameter and step
        start = clock.now()
        self._post(index)
        gradient = self._trainable[index].grad
        self._versions[index] = gradient._version if gradient is not None else 0
        self.stats.communication_seconds += clock.now() - start

    def _post(self, index: int, *, is_missing: bool = False) -> None:
        gradient = dense_gradient(self._trainable[index])
        average = self._averages[index]
        if average is None or average.shape != gradient.shape or average.dtype != gradient.dtype:
            self._averages[index] = average = torch.empty_like(gradient)
        name, num_bytes = self._names[index], gradient.nbytes
        if (rounded := self._rounded.get(index)) is None:
            self._handles[index] = self.communicator.average_async(gradient, name, out=average)
        else:
            num_bytes = rounded.num_bytes
            own = None if is_missing else gradient
            self._handles[index] = rounded.average_async(own, name, out=average)
        self.stats.messages += 1
        self.stats.bytes_sent += num_bytes

    def _begin_round(self, num_samples: int, *, finishing: bool = False) -> Handle:
        """All that this rank gives to a round of all ranks. Returns the average of what they tell beside gradients."""
        handle = self._post_counters(num_samples, finishing=finishing)
        self._post_gradients()
        return handle

    def _post_counters(self, num_samples: int, *, finishing: bool = False) -> Handle:
        with self._timed("communication_seconds"):
            divisor = self._loss_divisor if num_samples > 0 else 0
            counts = [num_samples**2, num_samples > 0, finishing, self._stop_wanted, divisor]
            counters = torch.tensor([*counts, *self._contributions.own(num_samples)], dtype=torch.float64)
            return self.communicator.average_async(counters, self._name("tally"))

    def _post_gradients(self) -> None:
        with self._timed("communication_seconds"):
            for index, parameter in enumerate(self._trainable):
                is_missing = parameter.grad is None
                if is_missing:
                    parameter.grad = torch.zeros_like(parameter)
                if index not in self._handles:
                    self._post(index, is_missing=is_missing)

    def _complete_round(self, counters: Handle, num_samples: int) -> bool:
        """The averages, then the same update everywhere. Returns whether all ranks were finishing."""
        samples, num_finishing, num_stopping = self._place_means(counters, num_samples)
        self._end_round(num_samples, samples, stop_wanted=num_stopping > 0)
        return num_finishing == self.communicator.size

    def _place_means(self, counters: Handle, num_samples: int) -> tuple[int, int, int]:
        """Leaves the mean gradients in `.grad`. Returns the samples, and how many ranks finish and want to stop."""
        self._versions.clear()
        with self._timed("blocked_seconds"):
            sums = self._wait(counters) * self.communicator.size
            averages = [self._handles.pop(index).wait() for index in range(len(self._trainable))]
        counts, told = sums.split([_NUM_COUNTS, self._contributions.num_elements])
        squares, num_contributing, num_finishing, num_stopping, divisors = map(round, counts.tolist())
        samples = round(told[-1].item())
        with self._timed("communication_seconds"), torch.no_grad():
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
            for index, parameter in enumerate(self._trainable):
                self._averages[index] = parameter.grad  # its memory takes the next round's average
            self._contributions.place(averages, told, num_samples)
            if self.parameters.device.type == "cuda":
                self._own_sums.append((self._step_number, self._sum_of_own()))
        return samples, num_finishing, num_stopping

    def _end_round(self, num_samples: int, samples: int, *, stop_wanted: bool) -> None:
        """The update, with the mean gradient in `.grad`; of `samples` of all ranks, this rank's among them."""
        if samples > 0:
            self._local_update()
        facts: dict[str, Any] = (
            {"rounded": self._rounded_elements()} if self._rounded and self._round == 0 else {}
        )
        if self._loss_divisor > 0 and num_samples > 0:
            facts["loss_divisor"] = self._loss_divisor
        self._record(
            "round", round=self._round, num_samples=num_samples, learning_rate=self._learning_rate, **facts
        )
        self._round += 1
        self.progress.agreed_samples += samples
        self.progress.stop_requested = self.progress.stop_requested or stop_wanted

    def _rounded_elements(self) -> list[list[int]]:
        """First and end of each gradient that is rounded, among the elements of all."""
        ends = list(accumulate((parameter.numel() for parameter in self._trainable), initial=0))
        return [ends[index : index + 2] for index in self._rounded]

    def _correct_for_unequal_samples(
        self, averages: list[torch.Tensor], num_samples: int, samples: int
    ) -> None:
        """Adds the mean of (n b_i / sum_j b_j - 1) g_i: the sample-weighted mean less the plain one."""
        factor = self.communicator.size * num_samples / samples - 1.0
        handles = [
            self.communicator.average_async(factor * parameter.grad, self._name(f"correction.{index}"))
            for index, parameter in enumerate(self._trainable)
            if parameter.grad is not None
        ]
        torch._foreach_add_(averages, [handle.wait() for handle in handles])

    @property
    def _step_number(self) -> int:
        return self._round + 1

    def _refuse_non_finite(self, step: int) -> None:
        """All ranks have the same mean, and find it at the same step: they tell each other whose gradient it was."""
        if self.communicator.size == 1 or self.updater.gradients_are_finite():
            super()._refuse_non_finite(step)  # the update alone overflowed
        own = torch.zeros(self.communicator.size)
        own[self.communicator.rank] = not math.isfinite(dict(self._own_sums).get(step, self._sum_of_own()))
        ranks = self.communicator.average(own, self._name("non_finite")).nonzero().flatten().tolist()
        whose = f"on rank {', '.join(map(str, ranks))}" if ranks else "as a sum over the ranks"
        if self._wire_dtype == "float16" and not ranks:
            whose += ", or does not fit float16 (--wire-dtype bfloat16 takes larger ones)"
        raise FloatingPointError(f"the gradient at step {step} is not finite {whose}")

    def _sum_of_own(self) -> torch.Tensor:
        """Of this rank's gradients, after their memory and the averages' have changed places."""
        return sum_of([own for own in self._averages if own is not None])

    @contextmanager
    def _parameters_averaged(self) -> Iterator[None]:
        yield  # all workers hold the same parameters

    @property
    def is_in_flight(self) -> bool:
        """A step leaves nothing in flight."""
        return bool(self._handles)

    def refuse_in_flight(self) -> None:
        if self.is_in_flight:
            raise RuntimeError("gradients are in flight: call step() first")

    def _state(self) -> dict[str, Any]:
        return {
            "round": self._round,
            "rests": {index: each.rest for index, each in self._rounded.items()},
        }

    def _restore(self, state: dict[str, Any]) -> None:
        self._round = state["round"]
        for index, rest in state["rests"].items():  # none, of a run in full precision
            if index in self._rounded:
                self._rounded[index].rest.copy_(rest)

    def begin_at(self, samples: int) -> None:
        super().begin_at(samples)
        for rounded in self._rounded.values():
            rounded.rest.zero_()

    def close(self) -> None:
        super().close()
        for hook in self._hooks:  # else the next backward() would send to nobody
            hook.remove()
