"""Follows a script's iterations over its divided loaders, and finds out on which of them it trains.

`LoopEvents.tell` sends an event to the other ranks without waiting. `LoopEvents.hear` waits for them, and returns the
values of those that have an event at the same place in the loop. `SkippedSteps.catch_up` waits for the other ranks,
and takes the steps that this rank has missed because only its own script has skipped them.
"""

from __future__ import annotations

import threading
import traceback
import warnings
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import torch
from torch import nn
from torch.utils.hooks import RemovableHandle

from pushreduce.algorithms.worker.membership.description import short_hash
from pushreduce.communication.interface.errors import UsageError
from pushreduce.optimizer.batches.loader import NUM_WARM_UP_STEPS, UNUSED_LOADER, is_evaluating
from pushreduce.optimizer.batches.loop.loop_events import Event, LoopEvents, LoopPosition
from pushreduce.optimizer.batches.loop.passes import DividedBackwardPasses
from pushreduce.optimizer.batches.loop.skipped_steps import Announcement, SkippedSteps
from pushreduce.optimizer.batches.weighing import LocalBatchInfo, Weigher, send_passes_to
from pushreduce.optimizer.guards.worker import GuardedWorker

_PATIENCE_SECONDS = 5.0
"""How long rank 0 waits for the others to begin the first iteration, before it goes on without their answers."""
_MAX_SKIPPED_AT_START = 64
"""The number of requests up to which a rank checks for missed steps, while it has made no backward pass in the epoch.

A script that skips more batches is taken to be resuming, and should not wait for the others at each one.
"""


class _Start(NamedTuple):
    """What a rank tells the others when it begins an iteration. See `Epoch` for the first two fields."""

    order: Any
    first_number: int
    stack_checksum: str
    """A checksum of the lines through which the script has begun the iteration."""


@dataclass
class Epoch:
    """An iteration over a loader that all ranks have begun together."""

    order: Any
    """The value from which rank 0 draws the batches."""
    first_number: int
    """The number of batches that had been divided before this epoch, which is the number of its first batch."""
    is_same_loop: bool
    """Whether all ranks have begun the epoch from the same line. Otherwise some may only be looking at it."""
    counts_batches: bool
    """Whether all ranks ask for their batches at the same places in the loop.

    Only then do the requests advance a rank's place and reveal skipped steps. A thread that prefetches, for
    example, asks at other times on each rank.
    """
    num_counted: int = 0
    """The requests for batches that `LoopEvents.num_batches` includes."""
    num_to_drop: int = 0
    """The number of coming batches that this rank leaves out, because the others have trained on them already."""
    is_trained: bool = False
    """Whether this rank has begun to train on the epoch."""
    has_step: bool = False
    """Whether this rank has completed a step in the epoch."""


@dataclass
class Iteration:
    """One of this rank's iterators. Without an `epoch`, the rank looks at some batches by itself."""

    epoch: Epoch | None
    num_requests: int = 0
    """How often the script has asked the iterator for a batch."""
    is_open: bool = False
    """Whether the script has started the iterator, and has neither exhausted nor discarded it."""
    thread: int = field(default_factory=threading.get_ident)
    """The identifier of the thread that asks for the batches."""


class Iterations:
    """One rank's iterations, and the batch that its script holds.

    A script does not say whether it iterates to train, or only to look at some batches, as `next(iter(loader))` does.
    So an iteration is in one of these states:

    - Alone (`epoch` is None): the script evaluates, or not all ranks have begun an iteration here.
    - Unconfirmed: rank 0 has waited in vain for the others before the first epoch, and assumes that they will follow.
      `confirm` makes the iteration either alone or shared.
    - Shared: all ranks have begun it and divide its batches, but it may still be a look.
    - Trained (`epoch.is_trained`): `note_training` has seen a backward pass or a step. From now on, a request for a
      batch without a step may mean that the script has skipped one, which `SkippedSteps` repairs.

    Args:
        weigher: Runs the backward passes on the batches.
        has_loader: Whether the batches come from a prepared loader, and not from a sampler.
    """

    def __init__(
        self,
        worker: GuardedWorker,
        events: LoopEvents,
        passes: DividedBackwardPasses,
        skipped: SkippedSteps,
        weigher: Weigher,
        *,
        has_loader: bool,
    ) -> None:
        self._worker = worker
        self._ranks = worker.coordinator.communicator
        self._events = events
        self._passes = passes
        self._skipped = skipped
        self._weigher = weigher
        self._has_loader = has_loader
        self._thread = threading.get_ident()
        """The thread that has created this object, which is taken to run the script's loop."""
        self._forward_hook: RemovableHandle | None = None
        self._has_skipped_epoch = False
        """Whether the script has gone through its last whole epoch without a backward pass or a step."""
        self._unconfirmed: tuple[LoopPosition, _Start] | None = None
        """The place and the value of rank 0's start of an iteration, while that iteration is unconfirmed."""
        self.current = Iteration(None)
        """The iteration whose batch the script holds."""
        self.is_alone = False
        """Whether the script got its last batch from an iteration without the other ranks, outside any shared one."""

    @property
    def may_train(self) -> bool:
        """Whether the script can take steps, which it cannot after `close()` or inside `consensus()`.

        Inside `consensus()`, a script evaluates or saves the model that the ranks share.
        """
        return not (self._worker.is_closed or self._worker.is_in_consensus)

    def begin(self, order: Any, num_drawn: int) -> Iteration:
        """Returns a new iteration, which is shared if the other ranks begin one too.

        Unless the script evaluates or cannot train, this first takes any steps that were missed in the last iteration.

        Args:
            order: The value that decides the order of the batches. Only rank 0's is used.
            num_drawn: The number of batches that have been divided so far. Only rank 0's is used.
        """
        # The script evaluates if the model is in eval mode and gradients are off.
        is_evaluation = self._has_loader and is_evaluating(self._worker.model)
        if is_evaluation or not self.may_train:
            return Iteration(None)
        self.confirm()
        self.end()
        own = _Start(order if self._ranks.rank == 0 else None, num_drawn, _checksum_of_stack())
        place = self._events.tell(Event.ITERATION, list(own))
        last_epoch = self.current.epoch
        # During a script's setup, rank 0 may look at a batch while the others wait for it by means that pushreduce
        # cannot see. Waiting for them without a limit would then be a deadlock.
        if (
            last_epoch is None
            and self._ranks.rank == 0
            and not self._events.is_answered_within(place, _PATIENCE_SECONDS)
        ):
            self._unconfirmed = place, own
            self.current = Iteration(self._epoch_of({0: own}))
            return self.current
        if not (told := self._hear_all(place, own)):
            # Not all ranks begin an iteration here. If this rank has only looked at the last epoch, the
            # others are training on it, so it joins them there. Otherwise it iterates alone.
            was_look = last_epoch and not (
                last_epoch.is_trained or last_epoch.is_same_loop or self.current.is_open
            )
            return Iteration(last_epoch if was_look else None)
        iteration = Iteration(self._epoch_of(told))
        if not self.current.is_open:  # Inside another iteration, it becomes current at its first batch.
            self.current = iteration
        return iteration

    def confirm(self) -> None:
        """Waits for the other ranks' answers to an unconfirmed iteration, and makes it either shared or alone.

        Call it before any further event, because sending one drops the answers to earlier ones.
        """
        if self._unconfirmed is None:
            return
        place, own = self._unconfirmed
        told = self._hear_all(place, own)
        self._unconfirmed = None
        if told and self.current.epoch is not None:
            self.current.epoch.is_same_loop = self._epoch_of(told).is_same_loop
        else:
            self.current.epoch = None  # The script's iterator still refers to this iteration.
            self.current = Iteration(None)
            self.is_alone = True

    def _hear_all(self, place: LoopPosition, own: _Start) -> dict[int, _Start]:
        """If all ranks begin an iteration at this place, counts it and returns their starts. Otherwise returns {}."""
        told = {rank: _Start(*values) for rank, values in self._events.hear(place).items()}
        told[self._ranks.rank] = own
        if len(told) < self._ranks.size:
            return {}
        self._events.count_iteration()
        return told

    def _epoch_of(self, told: dict[int, _Start]) -> Epoch:
        """Returns the epoch that rank 0 has announced, given the announcements by rank."""
        of_rank_0 = told[0]
        stacks = [start.stack_checksum for start in told.values()]
        is_same_loop = stacks.count(of_rank_0.stack_checksum) == self._ranks.size
        counts_batches = self._has_loader and threading.get_ident() == self._thread
        return Epoch(of_rank_0.order, of_rank_0.first_number, is_same_loop, counts_batches)

    def end(self) -> None:
        """Takes the steps that this rank has missed in the current iteration, if the script has left it."""
        epoch = self.current.epoch
        # An untrained epoch that the ranks have begun from different lines may have been only a look.
        is_over = epoch is not None and (epoch.is_trained or epoch.is_same_loop) and not self.current.is_open
        if is_over and self.may_train:
            self._skipped.note_schedule()  # A rank that has missed a step adopts these schedulers' positions.
            self._skipped.catch_up(has_ended=True)

    def hand_out[T](
        self, iteration: Iteration, local_batches: Iterator[tuple[LocalBatchInfo, T]]
    ) -> Iterator[T]:
        """Yields the batches to the script, and records each request and the local batch that the script then holds.

        A request may take missed steps. If the iteration is nested in another one, that outer iteration and
        its local batch become current again at the end.

        Args:
            local_batches: The description and the data of this rank's part of each batch.
        """
        outer = self.current
        outer_local_batch = self._passes.local_batch
        epoch = iteration.epoch
        self._open(iteration)
        try:
            self._request(iteration)
            for local_batch, batch in local_batches:
                epoch = iteration.epoch  # `confirm` may have removed it since the last batch.
                if epoch is not None and epoch.num_to_drop:
                    epoch.num_to_drop -= 1
                    continue
                self._hold(iteration, local_batch)
                yield batch
                self._request(iteration)
            if epoch is not None:
                self._complete(epoch)
        finally:
            iteration.is_open = False
            if self.current is iteration and outer.is_open:  # This was a look from inside an outer loop.
                self.current = outer
                self._passes.return_to(outer_local_batch)
            self.remove_forward_hook()

    def _open(self, iteration: Iteration) -> None:
        """Records that the calling thread has started the iterator."""
        iteration.is_open = True
        iteration.thread = threading.get_ident()
        if iteration.epoch is not None and iteration.thread != self._thread:
            iteration.epoch.counts_batches = False

    def _hold(self, iteration: Iteration, local_batch: LocalBatchInfo) -> None:
        """Records the batch that the script gets next. Only a shared iteration becomes the current one."""
        if iteration.epoch is None:
            self.is_alone = not self.current.is_open
            return
        self.is_alone = False
        self.current = iteration
        self._passes.hand_out(local_batch)
        send_passes_to(self._weigher)  # Another loop may have taken over `backward()`.

    def _complete(self, epoch: Epoch) -> None:
        """Records that the script has gone through the whole epoch."""
        self._has_skipped_epoch = not epoch.is_trained
        if epoch.is_trained and epoch.counts_batches and self.may_train:
            self._skipped.catch_up()  # The script may have skipped the epoch's last step.

    def _request(self, iteration: Iteration) -> None:
        """Counts the script's request for a batch, and takes the missed steps if the script may have skipped any."""
        iteration.num_requests += 1
        epoch = iteration.epoch
        if epoch is None or not epoch.counts_batches or not self.may_train:
            return
        if epoch.is_trained:
            epoch.num_counted = iteration.num_requests
            self._skipped.leave_batch()  # This advances the place by one batch, and catches up if necessary.
        else:
            self._request_before_training(iteration, epoch)

    def _request_before_training(self, iteration: Iteration, epoch: Epoch) -> None:
        """Handles a request in an epoch without training so far, whose batches the script skips or only looks at."""
        if iteration.num_requests == 1:  # The script has had no batch yet, so it cannot have skipped one.
            return
        # Catching up waits for the other ranks, so it is done at once only if they are in the same loop.
        if epoch.is_same_loop and iteration.num_requests <= _MAX_SKIPPED_AT_START:
            self._count_requests(iteration, epoch)
            self._skipped.catch_up()
        elif self._forward_hook is None:  # Only a forward pass tells skipped batches from a look at some.
            self._forward_hook = nn.modules.module.register_module_forward_pre_hook(self._before_forward)

    def note_training(self) -> None:
        """Records that the script trains on the current iteration. An unconfirmed one is confirmed first."""
        self.confirm()
        if (epoch := self.current.epoch) is not None:
            # Several requests before the script's first own pass or step may mean that it reads ahead.
            # `missed` is set during a step that is taken in the script's place, which shows no such thing.
            if not epoch.is_trained and self._skipped.missed is None:
                self._passes.may_read_ahead = self._has_loader and self.current.num_requests > 1
            epoch.is_trained = True
            self.remove_forward_hook()
            self._count_requests(self.current, epoch)

    def _count_requests(self, iteration: Iteration, epoch: Epoch) -> None:
        """Advances this rank's place in the loop by the requests that have not been counted yet."""
        if epoch.counts_batches and iteration.num_requests != epoch.num_counted:
            self._events.count_batches(iteration.num_requests - epoch.num_counted)
            epoch.num_counted = iteration.num_requests

    def _before_forward(self, module: nn.Module, _: object) -> None:
        """Takes the missed steps before the model's first forward pass in training. It is a hook on all modules."""
        if torch.compiler.is_compiling() or not (torch.is_grad_enabled() and module.training):
            return
        has_trained_parameters = not set(module.parameters()).isdisjoint(self._worker.parameters)
        if has_trained_parameters:
            self.note_training()
            self._skipped.catch_up()

    def remove_forward_hook(self) -> None:
        if self._forward_hook is not None:
            self._forward_hook.remove()
            self._forward_hook = None

    def compare_first_steps(self, told: list[Announcement]) -> None:
        """Compares the ranks' first steps of an epoch, and raises UsageError if their batches differ.

        With a sampler, it also finds out whether the ranks' loaders draw ahead, and whether they do so equally far.

        Args:
            told: What each rank that takes this step has announced about it, including this rank.
        """
        iteration = self.current
        epoch = iteration.epoch
        assert epoch is not None
        # A checksum is that of a rank's latest batch, so ranks can compare theirs only at the same batch.
        are_at_same_batch = (
            len({announcement.num_requests for announcement in told}) == 1
            and iteration.thread == self._thread
        )
        if are_at_same_batch and len({announcement.checksum for announcement in told}) > 1:
            raise UsageError(
                "the ranks' loaders draw different batches: give every rank the loader of one machine, with all the "
                "data and without sharding, and seed any generator of its own alike on all ranks. A stream also needs "
                "the same num_workers on all ranks"
            )
        if not self._has_loader:
            epoch.counts_batches = are_at_same_batch and len(told) == self._ranks.size
            epoch.num_counted = iteration.num_requests
            # With one backward pass for each request, no loader draws ahead, so the script holds the latest local
            # batch.
            self._passes.knows_local_batch = all(
                announcement.num_requests == announcement.num_passes for announcement in told
            )

    def warn_if_unused(self) -> None:
        """Warns if the script takes steps without the prepared loader, so that the ranks repeat each other's work."""
        # Fewer steps without the loader may be a warm-up on made-up data.
        is_unused = self.current.epoch is None and self._events.num_steps == NUM_WARM_UP_STEPS
        if is_unused and self._has_loader and self._ranks.size > 1:
            warnings.warn(UNUSED_LOADER, stacklevel=1)

    def level_after_drain(self) -> None:
        """Makes the open iteration leave out the batches on which the others have trained meanwhile. It is collective.

        Raises:
            UsageError: If the script has skipped a whole epoch and never trained, or has lost batches by waiting.
        """
        epoch = self.current.epoch if self.current.is_open else None
        num_missed_batches = self._skipped.level_after_drain(is_in_loop=epoch is not None)
        if epoch is not None:
            epoch.num_to_drop += num_missed_batches
        # A script that resumes may skip a whole epoch, but its state has samples.
        has_trained = self._events.num_steps or self._worker.algorithm.progress.samples
        if self._has_skipped_epoch and not has_trained and self._has_loader and self._ranks.size > 1:
            raise UsageError(
                "the loop has not taken a step in a whole epoch: remove any test of a batch's size, because a rank "
                "gets only a part, and pass drop_last=True. Make passes without training inside consensus()"
            )


def _checksum_of_stack() -> str:
    """Returns a checksum of the call stack, which is equal on ranks that have come here through the same lines."""
    return short_hash([(frame.f_code.co_name, line) for frame, line in traceback.walk_stack(None)])
