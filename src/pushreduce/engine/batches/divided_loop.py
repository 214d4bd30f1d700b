"""Divided batches in a script's own loop, which may skip, look at, accumulate or read ahead as it likes.

The loop has no call that says what it does, so this follows its requests for batches, its backward passes and its
steps (`loop_events.py`). A rank that asks for the next batch while the others take a step takes that step first.
"""

from __future__ import annotations

import gc
import threading
import traceback
import warnings
from collections import deque
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from statistics import median_low
from typing import Any, NamedTuple, TypeVar

import torch
from torch import nn
from torch.utils.hooks import RemovableHandle

from pushreduce import torch_private
from pushreduce.algorithms.base.algorithm import WEIGHTED
from pushreduce.algorithms.base.shares import fewest_rows, has_batch_statistics
from pushreduce.algorithms.components.combined_optimizer import parts_of
from pushreduce.communication.interface.errors import CoordinationError, UsageError
from pushreduce.engine.automatic_choice import AutomaticChoice
from pushreduce.engine.batches.divided import DividedScript
from pushreduce.engine.batches.gradient_edits import GradientEdits
from pushreduce.engine.batches.loop_events import Event, LoopEvents
from pushreduce.engine.batches.passes import DividedPasses
from pushreduce.engine.batches.schedulers import advance_to, position_of, schedulers_of
from pushreduce.engine.batches.weighing import Part, RunPass, send_passes_to, stop_sending_passes_to
from pushreduce.engine.collectives.coordinator import without_autograd
from pushreduce.engine.guards.worker import GuardedWorker, workers_of
from pushreduce.engine.membership.description import short_hash
from pushreduce.engine.step_clock import StepClock

T = TypeVar("T")
_NUM_RECENT_STEPS = 3
"""The median of this many ignores a step that an evaluation has delayed."""
_MAX_SKIPPED_AT_START = 64
"""A script that skips more is finding its place after a resume, and should not wait for the others at each batch."""
_OUT_OF_PHASE = [False, True] * 5
"""A rank that leaves out every second of so many steps, each after a backward pass, counts its batches differently."""


@dataclass
class Epoch:
    """An iteration over a loader that all ranks have begun together."""

    order: Any
    """The value from which rank 0 draws the batches."""
    first_number: int
    """The number of its first batch for `Shares`."""
    is_same_loop: bool
    """Whether all have begun it from the same line. Otherwise some may only be looking at it."""
    counts_batches: bool
    """Whether all ranks ask for their batches at the same places in the loop."""
    num_counted: int = 0
    """The requests for batches that `LoopEvents.num_batches` includes."""
    num_to_drop: int = 0
    is_trained: bool = False
    has_step: bool = False


@dataclass
class Iteration:
    """One of this rank's iterators. Without an `epoch`, the rank looks at some batches by itself."""

    epoch: Epoch | None
    num_requests: int = 0
    is_open: bool = False
    thread: int = field(default_factory=threading.get_ident)


class _Step(NamedTuple):
    """What a rank tells the others when it takes a step."""

    num_samples: int
    num_rows: int
    num_passes: int
    clipping_limit: float | None
    is_coupled: bool
    num_requests: int
    checksum: str


class DividedLoop(DividedScript):
    """One rank's side of a loop. The constructor is collective.

    Args:
        optimizer: The script's optimizer, whose `step` leads to `take_step`.
        has_loader: Whether the parts come from a prepared loader. A sampler cannot see which the script holds.
    """

    def __init__(
        self,
        worker: GuardedWorker,
        clock: StepClock,
        automatic: AutomaticChoice | None,
        optimizer: torch.optim.Optimizer,
        batch_size: int,
        *,
        has_loader: bool,
    ) -> None:
        super().__init__(worker, clock, automatic, batch_size)
        self._fewest_possible = 1 + has_batch_statistics(worker.model)
        if self.ranks.size > 1 and batch_size < (needed := self._fewest_possible * self.ranks.size):
            raise UsageError(
                f"each of the {self.ranks.size} ranks needs a part of every batch: raise batch_size from {batch_size} "
                f"to {needed}, or use fewer ranks"
            )
        worker.average_in_step()
        self._optimizer = optimizer
        self.has_loader = has_loader
        self._thread = threading.get_ident()
        self._events = LoopEvents(worker)
        self._passes = DividedPasses(worker, self._events, self._catch_up, is_strict=has_loader)
        self._edits = GradientEdits(worker)
        self._current = Iteration(None)
        """The iteration whose batch the script holds."""
        self._is_alone = False
        """Whether that is over, and the script's last batch is from an iteration without the other ranks."""
        self._forward_hook: RemovableHandle | None = None
        self._missed: _Step | None = None
        self._is_stepping = False
        self._has_stepped_since_asking = False
        self._batches_at_step = 0
        self._batches_by_step = deque([0], _NUM_RECENT_STEPS)
        self._were_rejected: deque[bool] = deque(maxlen=len(_OUT_OF_PHASE))
        self._seconds_per_row: deque[float] = deque(maxlen=_NUM_RECENT_STEPS)
        self._rows_of_step = 0.0
        self._samples_per_row = 0.0
        self._schedulers: dict[str, Any] = {}
        self._vector_calls = worker.coordinator.num_vector_calls
        # Under SyncBatchNorm, a rank's gradients also come from the others' losses, so they cannot be weighed.
        self._is_coupled = any(isinstance(each, nn.SyncBatchNorm) for each in worker.model.modules())
        self._has_equal_parts = False
        self._choose_least_rows()
        worker.coordinator.callers.append(self)
        send_passes_to(self.run_pass)

    @property
    def _is_training(self) -> bool:
        return not (self.worker.is_closed or self.worker.is_in_consensus)

    def _choose_least_rows(self) -> None:
        # Another optimizer, or FSDP, averages its gradients with equal weights.
        has_other_mean = self.worker.sharded is not None or (
            self.has_loader and len(workers_of(self.worker.coordinator)) > 1
        )
        self._has_equal_parts = self._is_coupled or has_other_mean
        fewest = fewest_rows(self.worker.model, self.batch_size // self.ranks.size)
        self.give_each(1 << 30 if self._has_equal_parts else fewest)

    # -- batches ---------------------------------------------------------------------------------------------------

    def begin_iteration(self, order: Any) -> Iteration:
        """Finds out whether the other ranks begin an iteration too, and if so takes rank 0's `order`."""
        if not self._is_training:
            return Iteration(None)
        self.end_iteration()
        events = self._events
        own = [order if self.ranks.rank == 0 else None, self.shares.num_drawn, _checksum_of_stack()]
        told = events.hear(events.tell(Event.ITERATION, own)) | {self.ranks.rank: own}
        if len(told) < self.ranks.size:
            # If this rank has only looked at the last epoch, the others are training on it.
            last = self._current.epoch
            was_look = last and not (last.is_trained or last.is_same_loop or self._current.is_open)
            return Iteration(last if was_look else None)
        events.count_iteration()
        _, numbers, stacks = zip(*told.values(), strict=True)
        counts_batches = self.has_loader and threading.get_ident() == self._thread
        iteration = Iteration(Epoch(told[0][0], max(numbers), len(set(stacks)) == 1, counts_batches))
        if not self._current.is_open:
            self._current = iteration
            self._vector_calls = self.worker.coordinator.num_vector_calls
            self.clock.begin_step()
        return iteration

    def end_iteration(self) -> None:
        """Takes the steps that this rank has missed in an iteration that is over."""
        epoch = self._current.epoch
        is_over = epoch is not None and (epoch.is_trained or epoch.is_same_loop) and not self._current.is_open
        if is_over and self._is_training:
            self._note_schedule()
            self._catch_up(has_ended=True)

    def cut(
        self, iteration: Iteration, index: int, batch: list[T], checksum: str = ""
    ) -> tuple[Part, list[T]]:
        """Returns this rank's part of the batch with that index. A loader may call it far ahead of the script."""
        size = len(batch)
        if size < self._fewest_possible * self.ranks.size:
            return Part(size, size, self.ranks.size, checksum), batch
        if (epoch := iteration.epoch) is None:
            counts = list(self.shares.by_latest_speeds(size))
        else:
            number = epoch.first_number + index
            counts = list(self.divide(size, number))
            if number == self.shares.first_timed_batch and not self._has_equal_parts:
                self._vary(counts)
        rows = batch[self.own_rows(counts)]
        return Part(len(rows), size, 1, checksum), rows

    def _vary(self, counts: list[int]) -> None:
        """Makes equal parts unequal once, which reveals a loss that is a sum (`UnclearLoss`)."""
        if max(counts) - min(counts) <= 1:
            for rank in range(1, len(counts), 2):
                if counts[rank] > self._fewest_possible:
                    counts[rank] -= 1
                    counts[rank - 1] += 1

    def hand_out(self, iteration: Iteration, parts: Iterator[tuple[Part, T]]) -> Iterator[T]:
        """Yields the batches to the script."""
        outer = self._current
        outer_part = self._passes.part
        iteration.is_open = True
        iteration.thread = threading.get_ident()
        epoch = iteration.epoch
        if epoch is not None and iteration.thread != self._thread:
            epoch.counts_batches = False
        try:
            self._request(iteration)
            for part, batch in parts:
                if epoch is not None and epoch.num_to_drop:
                    epoch.num_to_drop -= 1
                    continue
                self._is_alone = epoch is None and not self._current.is_open
                if epoch is not None:
                    self._current = iteration
                    self._passes.hand_out(part)
                    send_passes_to(self.run_pass)
                yield batch
                self._request(iteration)
            if epoch is not None and epoch.is_trained and epoch.counts_batches and self._is_training:
                self._catch_up()
        finally:
            iteration.is_open = False
            if self._current is iteration and outer.is_open:  # It has been a look from inside the loop.
                self._current = outer
                self._passes.return_to(outer_part)
            self._remove_forward_hook()

    def _request(self, iteration: Iteration) -> None:
        """Runs when the script asks for a batch, and so is done with the last one."""
        iteration.num_requests += 1
        epoch = iteration.epoch
        if epoch is None or not epoch.counts_batches or not self._is_training:
            return
        if not epoch.is_trained:
            self._request_before_training(iteration, epoch)
            return
        since_step = self._events.num_batches - self._batches_at_step
        has_pass = self._events.num_passes > 0
        if not since_step:
            self._note_schedule()
        self._count_requests(iteration, epoch)
        # Asking makes a rank wait for the others, so it does not ask while it accumulates as usual.
        if since_step and (not has_pass or since_step >= min(self._batches_by_step)):
            self._catch_up(has_rejected=has_pass)

    def _request_before_training(self, iteration: Iteration, epoch: Epoch) -> None:
        if iteration.num_requests == 1:
            return
        if epoch.is_same_loop and iteration.num_requests <= _MAX_SKIPPED_AT_START:
            self._count_requests(iteration, epoch)
            self._catch_up()
        elif self._forward_hook is None:  # Only a forward pass tells skipped batches from a look at some.
            self._forward_hook = nn.modules.module.register_module_forward_pre_hook(self._before_forward)

    def _note_training(self) -> None:
        if (epoch := self._current.epoch) is not None:
            epoch.is_trained = True
            self._remove_forward_hook()
            self._count_requests(self._current, epoch)

    def _count_requests(self, iteration: Iteration, epoch: Epoch) -> None:
        if epoch.counts_batches and iteration.num_requests != epoch.num_counted:
            self._events.num_batches += iteration.num_requests - epoch.num_counted
            self._events.num_passes = 0
            epoch.num_counted = iteration.num_requests

    def _before_forward(self, module: nn.Module, _: object) -> None:
        if torch.compiler.is_compiling() or not (torch.is_grad_enabled() and module.training):
            return
        if not set(module.parameters()).isdisjoint(self.worker.parameters):
            self._note_training()
            self._catch_up()

    def _remove_forward_hook(self) -> None:
        if self._forward_hook is not None:
            self._forward_hook.remove()
            self._forward_hook = None

    # -- passes and steps ------------------------------------------------------------------------------------------

    def run_pass(self, loss: torch.Tensor | None, run: RunPass) -> None:
        """Runs one of the script's backward passes."""
        if self._current.epoch is None or self._is_alone or not self._is_training:
            run()
            return
        self._note_training()
        passes = self._passes
        if not (self._events.num_steps or passes.count):
            self._is_coupled |= self.worker.coordinator.num_vector_calls != self._vector_calls
        if self.ranks.size == 1 or self._is_coupled:
            run()
        elif self.is_exact:
            passes.run_exactly(loss, run)
        else:
            passes.run_locally(loss, run)
        passes.count += 1
        passes.count_part()
        self._events.num_passes += 1
        if self.ranks.size > 1:
            self._edits.after_pass(self._events.num_steps)

    def take_step(self, num_samples: int | None, *, is_usable: bool) -> None:
        self._is_stepping = True
        self._note_training()
        if self._missed is None:
            count, weight, told = self._announce_step(num_samples, is_usable=is_usable)
        else:
            count, weight, told = self._passes.num_rows, self._passes.weight, [self._missed]
        if not (count and self.worker.gradients):
            count = 0
            limits = [each.clipping_limit for each in told if each.clipping_limit is not None]
            self.worker.clipping_limit = min(limits, default=self.worker.clipping_limit)
        if not self._events.num_steps:
            self._before_first_step(told)
        self._rows_of_step = self._passes.num_rows / (self._passes.count or 1)
        if not self._passes.knows_part:  # A step may have several batches, or count tokens.
            self._rows_of_step = count / self._samples_per_row
        if self.is_exact and self.ranks.size > 1:
            self.step(count, loss_divisor=WEIGHTED, weight=weight)
        else:
            self.step(count)

    def _announce_step(self, given: int | None, *, is_usable: bool) -> tuple[int, float, list[_Step]]:
        """Returns this rank's samples and weight, and the steps of all ranks if it has had to wait for those."""
        if not self.has_loader:
            given = whole_number(given)
        iteration = self._current
        epoch = iteration.epoch
        if self._is_alone and self._is_training and self.has_loader:
            raise CoordinationError(
                f"rank {self.ranks.rank} trains on an iteration over the loader that the other ranks have not begun: "
                "begin and leave each epoch on all ranks at the same batch"
            )
        passes = self._passes
        if not passes.count:  # The script may have set the gradients itself.
            passes.count_part()
        if self._events.num_passes:
            self._edits.before_step()
        self._were_rejected.append(False)
        count = max(passes.num_rows, 1) if given is None else whole_number(given)
        own = _Step(
            count if is_usable and self.worker.gradients else 0,
            passes.num_rows,
            passes.count,
            self.worker.clipping_limit,
            self._is_coupled,
            iteration.num_requests,
            passes.part.checksum,
        )
        place = self._events.tell(Event.STEP, list(own))
        is_weighed = passes.weight > 0 and (passes.has_divisors or given is None)
        is_first = epoch is not None and not epoch.has_step
        if own.num_samples and not is_first and (is_weighed or not self.is_exact):
            return own.num_samples, passes.weight, [own]
        told = [own, *(_Step(*each) for each in self._events.hear(place).values())]
        if is_first:
            self._compare_first_steps(iteration, told)
        if not passes.count and any(each.num_passes for each in told):
            return 0, 0.0, told  # Its gradients are those of an earlier step.
        is_weighed |= (
            passes.weight > 0
            and passes.knows_part
            and all(each.num_samples == each.num_rows for each in told)
        )
        total = sum(each.num_samples for each in told if bool(each.num_passes) == bool(passes.count))
        return own.num_samples, passes.weight if is_weighed else own.num_samples / (total or 1), told

    def _compare_first_steps(self, iteration: Iteration, told: list[_Step]) -> None:
        """Checks an epoch's order, and finds out whether the loaders of a sampler draw equally far ahead."""
        epoch = iteration.epoch
        assert epoch is not None
        are_level = len({each.num_requests for each in told}) == 1 and iteration.thread == self._thread
        if are_level and len({each.checksum for each in told}) > 1:
            raise UsageError(
                "the ranks' loaders draw different batches: give every rank the loader of one machine, with all the "
                "data and without sharding, and seed any generator of its own alike on all ranks"
            )
        if not self.has_loader:
            epoch.counts_batches = are_level and len(told) == self.ranks.size
            epoch.num_counted = iteration.num_requests
            self._passes.knows_part = all(each.num_requests == each.num_passes for each in told)

    def _before_first_step(self, told: list[_Step]) -> None:
        self._samples_per_row = max(sum(each.num_samples for each in told), 1) / self.batch_size
        self._is_coupled = any(each.is_coupled for each in told)
        if self._is_coupled and self.shares.follow_speeds and not self._has_equal_parts:
            self.announce_equal_parts()  # Such a loss was written for DDP's equal parts.
        self._choose_least_rows()
        if self.ranks.size > 1 and not self._schedulers:
            self.add_schedulers(gc.get_objects())  # An optimizer does not know its schedulers.

    def after_step(self) -> None:
        events = self._events
        events.num_steps += 1
        events.num_passes = 0
        self._has_stepped_since_asking = True
        if self._current.epoch is not None:
            self._current.epoch.has_step = True
        if self._missed is None:
            self._batches_by_step.append(events.num_batches - self._batches_at_step)
            self._batches_at_step = events.num_batches
            self._add_time()
        self.shares.end_step(self._first_batch_after)
        self._passes.clear()
        self._is_stepping = False

    def _add_time(self) -> None:
        if rows := self._rows_of_step:
            self._seconds_per_row.append(max(self.clock.last_seconds, 1e-9) / rows)
            self.shares.add_times(rows, rows * median_low(self._seconds_per_row), 0.0)

    def _first_batch_after(self, number: int, num_steps: int) -> int:
        """The batches of a step are divided alike, because they get one weight if only `num_samples` tells it."""
        per_step = self._passes.count or 1
        first = self._current.epoch.first_number if self._current.epoch else number
        return number + (first - number) % per_step + num_steps * per_step

    # -- steps that this rank has skipped --------------------------------------------------------------------------

    def _catch_up(self, *, has_ended: bool = False, has_rejected: bool = False) -> None:
        """Asks the other ranks whether they have taken steps since this one's last, and takes those too.

        Args:
            has_ended: Whether the script has left its iteration.
            has_rejected: Whether the script has seen the gradients of the last batch, and has not stepped.
        """
        events = self._events
        num_steps = events.num_steps
        while True:
            events.has_ended = has_ended
            place = events.tell(Event.NEXT_BATCH)
            events.hear(place)
            if events.num_steps > num_steps:
                self._follow_schedules(events.schedules_of_others())
            if (missed := events.missed_step(place)) is None:
                break
            self._take_missed_step(_Step(*missed), has_rejected=has_rejected)
            self._batches_at_step = place.num_batches - (not has_ended)
        self._has_stepped_since_asking &= not has_ended

    def _take_missed_step(self, missed: _Step, *, has_rejected: bool) -> None:
        self._were_rejected.append(has_rejected)
        if list(self._were_rejected) == _OUT_OF_PHASE:
            raise CoordinationError(
                "the ranks call step() after different batches, probably since one has skipped a batch: count the "
                "batches that a step accumulates with enumerate(loader)"
            )
        passes = self._passes
        with without_autograd():
            # The earlier batches of the step still count, as they would on one machine.
            is_weighed = passes.weight > 0 or not self.is_exact
            if has_rejected or not (is_weighed and self.worker.algorithm.updater.gradients_are_finite()):
                passes.clear()
            elif passes.loss_scale != 1.0 and self.worker.gradients:
                torch_private.foreach_div_(self.worker.gradients, passes.loss_scale)
            self.worker.clipping_limit = missed.clipping_limit
            self._missed = missed
            self._optimizer.step()
            self._missed = None
            self._optimizer.zero_grad()

    def add_schedulers(self, objects: Iterable[object]) -> None:
        """Makes this optimizer's schedulers among the objects make up for the steps that the script skips."""
        wrapped = self.worker.optimizer
        self._schedulers |= schedulers_of([self._optimizer, wrapped, *parts_of(wrapped)], objects)

    def _note_schedule(self) -> None:
        self._events.schedule = {name: position_of(each) for name, each in self._schedulers.items()}

    def _follow_schedules(self, schedules: list[dict[str, int]]) -> None:
        for name, scheduler in self._schedulers.items():
            advance_to(scheduler, max((each.get(name, 0) for each in schedules), default=0))

    # -- collective calls ------------------------------------------------------------------------------------------

    def before_call(self) -> None:
        if self._has_stepped_since_asking and not self._is_stepping and self._missed is None:
            self.end_iteration()

    def entering_call(self) -> None:
        if not self.worker.is_closed:  # A later optimizer may have taken its place.
            self._note_schedule()
            self._events.tell_of_call()

    def at_drain(self) -> None:
        """Brings a rank level that has waited in a call while the others trained, and has served their steps."""
        events = self._events
        own = events.num_batches, events.num_steps, events.schedule
        *counts, schedules = zip(*self.ranks.allgather(own), strict=True)
        num_batches, num_steps = map(max, counts)
        epoch = self._current.epoch
        if num_steps > events.num_steps:
            if epoch is not None and self._current.is_open and num_batches > events.num_batches:
                epoch.num_to_drop += num_batches - events.num_batches
                warnings.warn(
                    f"rank {self.ranks.rank} has waited in a collective call while the others trained, and loses its "
                    "part of those batches: make such calls after the same batch on all ranks, also after a skip",
                    stacklevel=1,
                )
            self._follow_schedules(list(schedules))
            events.num_steps = num_steps
            events.num_batches = num_batches
            self._batches_at_step = num_batches
        self.settle_at(num_steps)

    def close(self) -> None:
        super().close()
        self._remove_forward_hook()
        self.worker.coordinator.callers.remove(self)
        stop_sending_passes_to(self.run_pass)


def _checksum_of_stack() -> str:
    return short_hash([(frame.f_code.co_name, line) for frame, line in traceback.walk_stack(None)])


def whole_number(num_samples: int | None) -> int:
    """Returns the argument of `step`, or raises UsageError."""
    if num_samples is None:
        raise UsageError(
            "the ranks' parts of a batch differ in size, and a sampler cannot see which one the script holds: call "
            "optimizer.step(num_samples=len(inputs)), or give one machine's loader to optimizer.prepare() instead"
        )
    if num_samples != int(num_samples):
        raise UsageError(
            f"num_samples is {float(num_samples):g}, but must be a whole number: pass the number of samples, also if "
            "the loss has class weights"
        )
    return int(num_samples)
