"""`DividedBatchSampler`, which gives each rank of a script its part of every batch of one machine.

A loader may draw far ahead, and a script may look at a batch without training on it. So the sampler never assumes which
batch a step belongs to. The script tells the step how large its part was.
"""

from __future__ import annotations

import math
import warnings
from collections import deque
from collections.abc import Iterator, Sized
from statistics import median_low

import numpy as np
import torch
from torch import nn
from torch.utils.data import Sampler

from pushreduce.algorithms.base.shares import has_batch_statistics
from pushreduce.communication.interface.errors import UsageError
from pushreduce.communication.runtime.health.shutdown import say
from pushreduce.engine.batch_use import BatchUse
from pushreduce.engine.division import EQUAL_PARTS, required
from pushreduce.engine.guards.backward_hook import BackwardHook
from pushreduce.engine.membership.description import describe_samples
from pushreduce.engine.optimizer import DistributedOptimizer
from pushreduce.engine.sampler import claim_optimizer, order_of_epoch
from pushreduce.engine.step_timer import working_seconds

_NUM_TIMED_STEPS = 3
"""The median of this many ignores a step that an evaluation or a new loader has delayed."""
_ROUNDING = 0.02
"""Rounding in bfloat16 may change the binary logarithm of a norm this much."""


class DividedBatchSampler(Sampler[list[int]]):
    """Divides each batch of a job among the ranks by their speeds, so that together they take one machine's steps.

    Pass it to a `DataLoader` as `batch_sampler`. All ranks get equally many batches, so `len(loader)`, schedulers and
    collective calls work as on one machine. Every rank needs all the data, and computes at least one sample of each
    batch, or two with BatchNorm. Create one sampler for each optimizer, on all ranks.

    Example:
        ```python
        optimizer = pushreduce.DistributedOptimizer(optimizer, model, "auto", divide_batches=True)
        loader = DataLoader(dataset, batch_sampler=pushreduce.DividedBatchSampler(dataset, 32, optimizer))
        for epoch in range(epochs):
            for inputs, targets in loader:
                optimizer.zero_grad()
                loss_function(model(inputs), targets).backward()
                optimizer.step(num_samples=len(inputs))
        optimizer.finish()
        ```

    Args:
        dataset: The training data. It must be the same on all ranks, which compare a few samples.
        batch_size: The batch size that the job has on one machine.
        optimizer: An optimizer with `divide_batches=True`.
        shuffle: Whether each epoch has its own random order.
        seed: The seed of those orders.
        drop_last: Whether to leave out an epoch's last batch if it is smaller than the others.

    Raises:
        ValueError: On all ranks, if an argument is invalid or differs between ranks, or if the optimizer does not suit.
    """

    def __init__(
        self,
        dataset: Sized,
        batch_size: int,
        optimizer: DistributedOptimizer,
        *,
        shuffle: bool = True,
        seed: int = 0,
        drop_last: bool = False,
    ) -> None:
        self._worker = worker = claim_optimizer(
            self, optimizer, dataset, batch_size, seed, shuffle, drop_last, describe_samples(dataset)
        )
        if worker.live is not None:
            raise UsageError("hosts that join cannot know their number of batches: use a SharedBatchSampler")
        if optimizer.division is None:
            raise UsageError(
                "a DividedBatchSampler needs a DistributedOptimizer with divide_batches=True: add that"
            )
        self._num_samples, self._batch_size = len(dataset), batch_size
        self._shuffle, self._seed = shuffle, seed
        self._length = len(dataset) // batch_size if drop_last else math.ceil(len(dataset) / batch_size)
        self._ranks, least = optimizer.communicator, 1 + has_batch_statistics(worker.model)
        self._min_samples = least * self._ranks.size
        if batch_size < self._min_samples:
            raise UsageError(
                f"each of the {self._ranks.size} ranks needs a part of every batch: raise batch_size from {batch_size} "
                f"to {self._min_samples}, or use fewer ranks"
            )
        # Under SyncBatchNorm, a rank's gradients also come from the others' losses, so they cannot be weighed.
        is_coupled = any(isinstance(each, nn.SyncBatchNorm) for each in worker.model.modules())
        self._shares = optimizer.division.begin(batch_size, batch_size if is_coupled else least)
        optimizer.division.take_step, self._division = self._take_step, optimizer.division
        self._vector_calls: int | None = None
        """The coordinator's `num_vector_calls` when an iteration began. It is None after its first backward pass."""
        self._has_coupled_loss = False
        if not worker.algorithm.follows_shares and self._ranks.rank == 0 < self._ranks.size - 1:
            say(
                f"pushreduce: {optimizer.name} divides each batch equally, and its result is not that of one machine: "
                'pass algorithm="auto" for that'
            )
        self._epoch = self._steps_at_epoch = 0
        self._next_batches: dict[object, int] = {}
        self._ended_at = 0
        """The numbers of the batches after those of the open iterators, and of the last one that was completed."""
        self._num_passes, self._passes_per_step, self._samples_per_row = 0, 1, 0.0
        self._use = BatchUse(worker, type(self).__name__)
        self._trainable = [each for each in worker.parameters if each.requires_grad]
        self._norms: dict[nn.Parameter, torch.Tensor] = {}
        """Those of the gradients after the last backward pass, in the steps that are checked for edits."""
        self._first_exponent: float | None = None
        self._hook = BackwardHook(self._trainable, -1, lambda: False, lambda _: None, self._count_pass)
        self._step_began_at: float | None = None
        self._seconds_per_row: deque[float] = deque(maxlen=_NUM_TIMED_STEPS)
        self.sizes: set[int] = set()
        """The sizes of the parts that this rank has been given."""

    @property
    def sampler(self) -> DividedBatchSampler:
        """The object on which trainers call `set_epoch`."""
        return self

    def set_epoch(self, epoch: int) -> None:
        """Selects the order of the next iteration. A run that may be resumed calls it before every epoch."""
        self._epoch, self._steps_at_epoch = epoch, self._shares.num_steps

    def __len__(self) -> int:
        return self._length

    def __iter__(self) -> Iterator[list[int]]:
        # All ranks begin an epoch after the same step, whatever other iterations some of them have made.
        num_steps, self._step_began_at = self._shares.num_steps, self._now()
        self._vector_calls = self._worker.coordinator.num_vector_calls
        epoch = self._epoch + ((num_steps - self._steps_at_epoch) << 32)
        order = order_of_epoch(self._num_samples, epoch, self._seed, self._shuffle)
        return self._use.watch(self._parts(order, num_steps * self._length))

    def _parts(self, order: np.ndarray, first: int) -> Iterator[list[int]]:
        key, ended_at = object(), self._ended_at
        if ended_at == first + self._length:  # No step has followed that pass.
            self._ended_at = first
        try:
            for index in range(self._length):
                part = order[index * self._batch_size :][: self._batch_size].tolist()
                self._next_batches[key] = first + index + 1
                # All ranks compute the whole of a batch that is too small to divide, which gives the same mean.
                if len(part) >= self._min_samples:
                    self._shares.continue_with(self._worker.algorithm)
                    counts = self._shares.draw(len(part), first + index)
                    part = part[sum(counts[: self._ranks.rank]) :][: counts[self._ranks.rank]]
                self.sizes.add(len(part))
                yield part
            ended_at = first + self._length
        finally:
            self._ended_at = max(self._ended_at, ended_at)
            self._next_batches.pop(key, None)

    def _count_pass(self) -> None:
        self._num_passes += 1
        before, self._vector_calls = self._vector_calls, None
        self._has_coupled_loss |= before not in (None, self._worker.coordinator.num_vector_calls)
        # The check waits for a GPU, so it gets rarer.
        is_exact = self._ranks.size > 1 and self._worker.algorithm.replicas_are_identical
        if is_exact and (self._shares.num_steps + 1).bit_count() == 1:
            self._norms = self._gradient_norms()
        if self._worker.is_closed:
            self._hook.remove()

    def _gradient_norms(self) -> dict[nn.Parameter, torch.Tensor]:
        gradients = ((each, each.grad) for each in self._trainable)
        return {
            each: torch.linalg.vector_norm(its.detach(), dtype=torch.promote_types(its.dtype, torch.float32))
            for each, its in gradients
            if its is not None and not its.is_sparse
        }

    def _warn_if_edited(self) -> None:
        """A constant factor is the same for a part as for the whole batch. A loss scale is a power of two."""
        before, self._norms = self._norms, {}
        now = self._gradient_norms() if before else {}
        factors = (float(now[each] / norm) for each, norm in before.items() if each in now)
        if not (exponents := [math.log2(each) for each in factors if 0 < each < math.inf]):
            return
        if self._first_exponent is None:
            self._first_exponent = exponents[0]
        if any(abs(math.remainder(each - self._first_exponent, 1.0)) > _ROUNDING for each in exponents):
            warnings.warn(
                "the gradients were changed before step(), when they still belong to this rank's part of the batch. "
                "Masks and constant factors are fine, but clipping then differs from one machine's: clip only with "
                "clip_grad_norm_ over all parameters, in its default norm",
                stacklevel=1,
            )

    def _now(self) -> float:
        return working_seconds(self._worker, waits_for_gpu=False) - self._worker.coordinator.waited_seconds

    def _take_step(self, num_samples: int | None, is_usable: bool) -> None:
        num_samples, algorithm, shares = required(num_samples), self._worker.algorithm, self._shares
        shares.continue_with(algorithm)
        is_weighed = algorithm.follows_shares and algorithm.replicas_are_identical
        self._warn_if_edited()
        if algorithm.follows_shares:
            algorithm.weigh_by(shares.recent_shares)
        self._worker.step(
            num_samples or None if is_usable else None, loss_divisor=self._batch_size if is_weighed else None
        )
        self._passes_per_step, self._num_passes = self._num_passes or 1, 0
        if shares.follow_speeds:
            self._time_step(num_samples)
        shares.end_step(self._first_batch_after)

    def _time_step(self, num_samples: int) -> None:
        seconds = max(self._now() - (self._step_began_at or 0.0), 1e-9)
        if not self._samples_per_row:  # A step may have several batches, or count tokens.
            by_rank = self._worker.coordinator.meet("step()", (num_samples, self._has_coupled_loss))
            self._samples_per_row = sum(count for count, _ in by_rank) / self._batch_size
            if any(is_coupled for _, is_coupled in by_rank):  # Such a loss was written for DDP's equal parts.
                self._division.give_each(self._batch_size)
                if self._ranks.rank == 0:
                    say(EQUAL_PARTS)
        self._step_began_at = self._now()
        if num_samples:
            self._seconds_per_row.append(seconds / (rows := num_samples / self._samples_per_row))
            self._shares.add_times(rows, rows * median_low(self._seconds_per_row), 0.0)

    def _first_batch_after(self, _: int, num_steps: int) -> int:
        """The batches that a step accumulates must be divided alike, because they get one weight."""
        number = max([self._ended_at, *self._next_batches.values()])
        return number + -(number % self._length) % self._passes_per_step + num_steps * self._passes_per_step
