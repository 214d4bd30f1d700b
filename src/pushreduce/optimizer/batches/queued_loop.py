"""The prepared loader of ranks that take unequal steps, with `join` or at their own pace.

A queue assigns numbered units of data to the ranks: batches of the script's loader, or a few samples of one
if the hosts divide the batches. With `join`, hosts come and go, and `worker.live` is set. The script gets one or more
units at a time, as one micro-batch. Inside `consensus()`, the model holds the mean of the
ranks' weights, for example for an evaluation.
"""

from __future__ import annotations

import math
import secrets
import warnings
from collections import deque
from collections.abc import Callable, Iterator, Sized
from functools import lru_cache
from itertools import chain
from statistics import median_low
from typing import Any

import torch
from torch.optim.lr_scheduler import LRScheduler
from torch.utils.data import BatchSampler, DataLoader

from pushreduce.algorithms.worker.membership.description import short_hash
from pushreduce.communication.interface.errors import UsageError
from pushreduce.communication.runtime.notices import say_above_bars
from pushreduce.optimizer.batches.divider import BatchDivider
from pushreduce.optimizer.batches.loader import (
    PreparedLoader,
    batch_sampler_of,
    batch_size_of,
    describe_data,
    is_stream,
    warn_if_unused,
)
from pushreduce.optimizer.batches.parts import LOSS_MUST_BE_MEAN, DealtParts, Part
from pushreduce.optimizer.batches.queued import Assigned, QueuedBatches, rows_per_unit
from pushreduce.optimizer.batches.schedulers import SchedulerWrapper, position_of
from pushreduce.optimizer.guards.schedule import ScheduleCheck
from pushreduce.optimizer.resuming.part import StateKeeper

_SEED_SPACING = 100_003
"""The factor on the loader's seed, so that adding the epoch does not give the orders of a neighbouring seed."""
_EARLY_SHARE = 0.1
"""The share of a run within which a step at the initial learning rate does no harm."""
_NUM_RECENT_CALLS = 5
"""The number of calls of `step()` from which `JobScheduler` estimates the batches for each call."""


class QueuedLoop(PreparedLoader, BatchDivider):
    """A loader whose iterations each yield this rank's micro-batches up to the end of an epoch.

    A host may be assigned any epoch's batches, and cannot ask the others for their random state. So the script's
    sampler draws each epoch with a seed from that epoch's number, and from the loader's generator if it has one.

    A micro-batch goes through these states:

    1. Open: it has been drawn from the queue, perhaps by a loader that reads ahead.
    2. Held: it is still open, and has been yielded to the script.
    3. Used: the script has made a backward pass or a step since, or has skipped it at the end of a training loop.

    Every iteration begins with the open micro-batches. So no data is lost if the script only looks at a batch, or
    leaves its loop early.

    Args:
        keeper: Saves the number of completed epochs with the optimizer's state.
        global_samples: Returns the samples that all ranks have trained on.
        epochs: The epochs of the whole run.
    """

    def __init__(
        self,
        loader: DataLoader[Any],
        keeper: StateKeeper,
        global_samples: Callable[[], int],
        epochs: int | None,
    ) -> None:
        worker = keeper.worker
        # Every host that joins has a rank 0, so adding the rank to the seeds would not set the hosts apart.
        seed_offset = secrets.randbits(31) if worker.live else worker.coordinator.communicator.rank
        super().__init__(loader, seed_offset)
        self._worker = worker
        self._keeper = keeper
        self._global_samples = global_samples
        self._epochs = epochs
        self._sampler = batch_sampler_of(loader)
        self._seed = 0 if loader.generator is None else loader.generator.initial_seed() * _SEED_SPACING
        self._refuse_unsuitable()
        # A batch sampler of the script's may have grouped the samples, so its batches stay whole.
        is_divided = worker.live and type(self._sampler) is BatchSampler
        self._divided_size = batch_size_of(loader) if is_divided else None
        """The batch size that the hosts divide, or None if a unit is a whole batch."""
        self._units_of = lru_cache(2)(self._draw_units)
        """`_draw_units` with a cache of two epochs."""
        first_units = self._units_of(0)
        if first_units != self._draw_units(0):
            raise UsageError(
                f"the {type(self._sampler).__name__} cannot draw an epoch's batches a second time, which ranks with "
                "unequal steps need: let it draw from torch's generator, or seed its own in set_epoch()"
            )
        self._units_per_epoch = len(first_units)
        self._samples_per_epoch = sum(map(len, first_units))
        self._queue: QueuedBatches | None = None
        self._open: deque[Assigned] = deque()
        """The micro-batches that have been drawn but not trained on. Every iteration begins with them."""
        self._held: list[Assigned] = []
        """The open micro-batches that the script has got from its latest iteration."""
        self._parts = DealtParts(worker, after_pass=lambda: self._mark_used(self._held))
        self._num_used = 0
        """The number of micro-batches that this rank has used."""
        self._num_running_iterations = 0
        """The number of iterations for training that have begun and not ended."""
        self._has_stepped = False
        self._is_evaluated = False
        """Whether the script has begun an evaluation on this loader since it last got a micro-batch for training."""
        self._num_completed_iterations = 0
        self._schedulers: list[object] = []
        self.schedule_check = ScheduleCheck(worker)
        """The check that warns if the learning rate seems to follow this rank's own steps."""
        # The keeper saves this count only if it is not None.
        keeper.completed_epochs = keeper.completed_epochs or 0
        if is_divided and worker.coordinator.communicator.rank == 0:
            say_above_bars(f"pushreduce: {LOSS_MUST_BE_MEAN}")

    def _refuse_unsuitable(self) -> None:
        """Raises UsageError unless the batches of the run can be numbered in advance."""
        reason = "join" if self._worker.live else 'pace="own"'
        if is_stream(self.original) or not isinstance(self._sampler, Sized) or not len(self._sampler):
            raise UsageError(
                f"with {reason}, a rank may be assigned any batch, but this loader has no indices or no length: use a "
                f"data set that has both, or remove {reason}"
            )
        if self._worker.live and self._epochs is None:
            raise UsageError("with join, the hosts must know where the run ends: pass epochs=N to prepare()")

    def _draw_units(self, epoch: int) -> list[list[Any]]:
        """Returns the indices of the samples in each unit of an epoch. The result is the same on all ranks."""
        for sampler in (self._sampler, getattr(self._sampler, "sampler", None)):
            if sampler is not None and hasattr(sampler, "set_epoch"):
                sampler.set_epoch(epoch)
        seed = (self._seed + epoch) % (1 << 32)  # NumPy takes only seeds of 32 bits.
        drawn = self._generators.draw_all(self._sampler, seed)
        batches = [indices.tolist() if hasattr(indices, "tolist") else list(indices) for indices in drawn]
        if self._divided_size is None:
            return batches
        # This cuts the epoch's indices into units, regardless of where the batches end.
        return list(BatchSampler(chain(*batches), rows_per_unit(self._divided_size), drop_last=False))

    def _rows_at(self, epoch: int, index: int) -> list[Any]:
        """Returns the indices of the samples in one unit. Raises UsageError if the epochs' lengths differ."""
        if len(units := self._units_of(epoch)) != self._units_per_epoch:
            raise UsageError(
                f"the loader's length changes in epoch {epoch}, but ranks with unequal steps number the batches in "
                "advance: make the batch sampler yield equally many in every epoch"
            )
        return units[index]

    def _create_queue(self) -> QueuedBatches:
        """Returns a queue that begins at the first epoch that is not complete, and warns if none is left.

        With `join`, it also describes the data to the host. It runs at the first batch, because the script may load a
        state after `prepare`.
        """
        is_live = self._worker.live is not None
        if self._epochs is not None and self.own_epochs >= self._epochs:
            warnings.warn(
                f"the loaded state has completed {self.own_epochs} epochs, so none is left: to train on, include "
                "those in the epochs of prepare()",
                stacklevel=1,
            )
        # With `join`, the job's samples decide, because a host's own count of epochs may be ahead of the shared model.
        first_epoch = self._global_samples() // self._samples_per_epoch if is_live else self.own_epochs
        queue = QueuedBatches(
            self._worker, self._rows_at, self._units_per_epoch, self._divided_size, first_epoch
        )
        if is_live and self._epochs:
            order = short_hash([str(index) for index in chain(*self._units_of(0))])
            checksums = {"the checksum of the loader's order": order, **describe_data(self.original)}
            description = f"{self._samples_per_epoch} samples in {len(self)} batches"
            queue.describe_run(description, self._epochs, self._samples_per_epoch, checksums)
        return queue

    # -- batches ---------------------------------------------------------------------------------------------------

    def __iter__(self) -> Iterator[Any]:
        if self._worker.is_closed or self._worker.is_in_consensus or not torch.is_grad_enabled():
            # An evaluation gets all the data, and must not use up an epoch of the job.
            self._is_evaluated = True
            return iter(self.original)
        self.schedule_check.allow_change()  # The script may set a learning rate for each epoch.
        return self._iterate()

    def _iterate(self) -> Iterator[Any]:
        """Yields this rank's micro-batches of the current epoch, and then counts that epoch as completed.

        If the script takes several micro-batches and trains on none, they stay open and the epoch does not count.
        """
        if self._epochs is not None and self._num_completed_iterations >= self._epochs:
            raise UsageError(
                f"the loop has completed the {self._epochs} epochs that prepare() was told of: raise that number, or "
                "evaluate under torch.no_grad()"
            )
        queue = self._queue = self._queue or self._create_queue()
        # A resumed script may loop over all epochs again. The last ones are then empty.
        epoch = int(min(self.own_epochs, (self._epochs or math.inf) - 1))
        num_used_before = self._num_used
        self._num_running_iterations += 1
        try:
            # Few scripts survive an empty epoch, so a host that has missed one borrows a batch from a later one.
            has_batch = bool(self._open) or self._draw(queue, epoch)
            if not has_batch and self._worker.live and self._epochs:
                self._draw(queue, self._epochs - 1)
            # `_load_open` may stop early, because it cannot wait for a lost host's units while it holds others.
            while self._open or self._draw(queue, epoch):
                held: list[Assigned] = []
                yield from self._load_open(queue, epoch, held)
                if self._num_used == num_used_before and len(held) > 1:
                    return  # The script has only looked at them.
                self._mark_used(held)  # The script has skipped those that are still held.
        finally:
            self._num_running_iterations -= 1
        self._num_completed_iterations += 1
        self._keeper.completed_epochs = epoch + 1

    def _load_open(self, queue: QueuedBatches, epoch: int, held: list[Assigned]) -> Iterator[Any]:
        """Yields the open micro-batches, and those that can be drawn without waiting for the end of the run.

        Args:
            held: The list to which it adds each micro-batch that it yields. `_mark_used` removes them again.
        """
        loading: deque[Assigned] = deque()  # The loader has got their indices, but has not yielded them yet.

        def indices() -> Iterator[list[Any]]:
            """Yields the indices of each open micro-batch once, and draws another when none is left."""
            while True:
                taken_ids = set(map(id, chain(held, loading)))
                assigned = next((assigned for assigned in self._open if id(assigned) not in taken_ids), None)
                if assigned is not None:
                    loading.append(assigned)
                    yield assigned.rows
                elif not self._draw(queue, epoch):
                    return

        for batch in self._load(indices):
            held.append(loading.popleft())
            self._held = held
            self._is_evaluated = False
            num_rows = len(held[-1].rows)
            self._parts.hand_out(Part(num_rows, rows_of_batch=self._divided_size or num_rows))
            yield batch

    def _draw(self, queue: QueuedBatches, epoch: int) -> bool:
        """Opens this rank's next micro-batch unless it lies beyond `epoch`, and returns whether there was one."""
        if (assigned := queue.draw(epoch, holds_units=bool(self._open))) is not None:
            self._open.append(assigned)
        return assigned is not None

    def _mark_used(self, held: list[Assigned]) -> None:
        """Marks the held micro-batches as used, and empties that list."""
        while held and self._queue is not None:
            assigned = held.pop(0)
            if assigned in self._open:  # Two iterations may both have yielded it.
                self._open.remove(assigned)
                self._queue.mark_used(assigned)
                self._num_used += 1
                if self._worker.sharded is not None:
                    # Rows that several shards compute must count only once among the job's samples.
                    self._worker.sharded.num_repeated += assigned.num_repeated

    # -- steps -----------------------------------------------------------------------------------------------------

    def take_step(self, num_samples: int | None, *, is_usable: bool) -> None:
        """Takes a local step, and marks the held micro-batches as used.

        It ignores `num_samples` and counts the rows, which measure the job's progress. It warns if the script does not
        use this loader, and raises UsageError if the script trains on an evaluation's iterator.
        """
        # The queue is created at the first batch, so without one the script has never drawn from this loader.
        if self._queue is None:
            warn_if_unused(self._worker.batch_queue.num_steps)
        if self._is_evaluated and not self._num_running_iterations:
            raise UsageError(
                "the script trains on an iterator that it has made under no_grad() or consensus(), which gives every "
                "rank all the data: make it outside"
            )
        self._mark_used(self._held)
        # The scheduler of a host that has joined late catches up only at its first call, which shows whether it counts
        # steps or epochs. The step before that has the initial learning rate, so it gets gradients of zero.
        is_late = self.job_epochs > _EARLY_SHARE * (self._epochs or math.inf)
        if (
            is_late
            and not self._has_stepped
            and any(position_of(scheduler) == 0 for scheduler in self._schedulers)
        ):
            for gradient in self._worker.gradients:
                gradient.zero_()
        self._has_stepped = True
        num_rows = self._parts.take_rows()
        # With None, this rank takes part in the step without a gradient.
        self._worker.step(num_rows if is_usable and self._worker.gradients else None)

    def close(self) -> None:
        self._parts.close()

    # -- the schedule ----------------------------------------------------------------------------------------------

    def follow(self, scheduler: LRScheduler) -> JobScheduler:
        """Returns a scheduler that follows the job's progress."""
        self._schedulers.append(scheduler)
        return JobScheduler(scheduler, self)

    @property
    def job_epochs(self) -> float:
        """The epochs that all ranks together have trained on, with the fraction of the current one."""
        return min(self._global_samples() / self._samples_per_epoch, self._epochs or math.inf)

    @property
    def own_epochs(self) -> int:
        """The epochs that this rank's loop has completed, including those before a resume."""
        return self._keeper.completed_epochs or 0

    @property
    def own_batches(self) -> int | None:
        """The micro-batches that this rank has used, or None outside the loop over the batches."""
        return self._num_used if self._num_running_iterations else None


class JobScheduler(SchedulerWrapper):
    """A scheduler for ranks that take unequal steps.

    `step()` moves it to where one machine's would be after the samples of all ranks. It counts steps if it is called
    inside the loop over the batches, and otherwise epochs. A call with arguments is passed on as it is.

    For example, one machine's loader has 100 batches, and the script calls `step()` after every second one. When the
    job has trained for 1.5 epochs, the scheduler moves to position 75, however many steps this rank has taken.
    """

    def __init__(self, scheduler: LRScheduler, loop: QueuedLoop) -> None:
        super().__init__(scheduler)
        self._loop = loop
        self._position = 0
        """The calls that have been passed on, for a scheduler that does not count them."""
        self._batches_at_call = 0
        """The micro-batches that this rank had used at the last call inside the loop over the batches."""
        self._batches_by_call: deque[int] = deque(maxlen=_NUM_RECENT_CALLS)
        """The number of batches between recent calls. It stays empty for a scheduler that counts epochs."""
        self._epochs_ahead = 0
        """The epochs by which the scheduler is ahead of the loop of a host that has joined late."""

    def step(self, *arguments: Any, **keywords: Any) -> None:
        """Advances the scheduler to the job's position, or passes the call on if it has arguments."""
        num_batches = self._loop.own_batches
        if num_batches is not None:  # The call comes from inside the loop over the batches.
            self._batches_by_call.append(max(num_batches - self._batches_at_call, 1))
            self._batches_at_call = num_batches
        if arguments or keywords:
            self._scheduler.step(*arguments, **keywords)
        elif self._batches_by_call:
            self._follow_steps()
        else:
            self._follow_epochs()

    def _follow_steps(self) -> None:
        """Advances the scheduler to the number of steps that one machine would have taken by now."""
        batches_per_epoch = len(self._loop)
        batches_per_step = median_low(self._batches_by_call)
        steps_per_epoch = max(batches_per_epoch // batches_per_step, 1)
        target = round(self._loop.job_epochs * steps_per_epoch)
        # `position_of` stays 0 for a scheduler that does not count its calls.
        position = position_of(self._scheduler) or self._position
        for _ in range(position, target):
            self._scheduler.step()
            self._position += 1

    def _follow_epochs(self) -> None:
        """Advances the scheduler by one epoch, plus the change in the job's lead over this rank's loop.

        For example, a late host ends its first epoch when the job has completed 3. The scheduler then takes 3 steps.
        """
        lead_of_job = int(self._loop.job_epochs) - self._loop.own_epochs
        # A scheduler cannot go back, so its lead shrinks by at most one epoch in a call.
        ahead = max(lead_of_job, self._epochs_ahead - 1, 0)
        for _ in range(1 + ahead - self._epochs_ahead):
            self._scheduler.step()
        self._epochs_ahead = ahead
