"""`auto` for a trainer whose ranks all have the pieces of each batch, and divide them by their speeds.

A piece is what the script computes in one forward and backward pass. It is never cut, so any loss keeps its meaning.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import nn

from pushreduce import algorithms, torch_private
from pushreduce.algorithms.base.batch_queue import deal
from pushreduce.algorithms.base.progress import DeviceTimer
from pushreduce.algorithms.base.shares import has_batch_statistics
from pushreduce.communication.interface.errors import UsageError
from pushreduce.communication.runtime.health.shutdown import say
from pushreduce.engine.collectives.coordinator import call_site
from pushreduce.engine.division import EQUAL_PARTS
from pushreduce.engine.optimizer import DistributedOptimizer


class DividingOptimizer(DistributedOptimizer):
    """Call `accumulate` once before each `step`, on all ranks.

    Args:
        num_pieces: The pieces of a full batch.
        **keywords: See `DistributedOptimizer`.
    """

    _weighs_in_step = False

    def __init__(
        self, optimizer: torch.optim.Optimizer, model: nn.Module, num_pieces: int, **keywords: Any
    ) -> None:
        super().__init__(optimizer, model, algorithms.AUTO, **keywords | {"divide_batches": True})
        assert self.division is not None
        self._shares = self.division.begin(num_pieces)
        self.division.take_step = self._take_step
        device = self.algorithm.parameters.device
        self._timer = DeviceTimer(None, device) if device.type == "cuda" else None
        # The ranks' running statistics are averaged with equal weights, so none may be outdated.
        self._min_pieces = int(has_batch_statistics(model))
        self.communicates: bool | None = None
        """Whether the passes make collective calls, so that all ranks need equal pieces. It is None at first."""
        self._num_samples: int | None = 1
        self._used: list[nn.Parameter] = []
        """The parameters that got a gradient from this rank's last piece."""

    def accumulate(self, num_pieces: int, run_piece: Callable[[int], object], factor: float = 1.0) -> None:
        """Runs this rank's pieces, and leaves the gradients as a last backward pass under DDP would.

        Args:
            run_piece: Runs the forward and backward pass of the piece with this index.
            factor: The gradient of the batch is this multiple of the sum of all pieces', over the number of ranks.
        """
        algorithm, ranks = self.algorithm, self.communicator
        self._shares.continue_with(algorithm)
        assert self.division is not None
        self.division.give_each(num_pieces if self.communicates else self._min_pieces)
        counts = self._shares.draw(num_pieces)
        own = deal(range(num_pieces), dict(enumerate(map(range, counts))))[ranks.rank]
        with self.no_sync(), self._watching_calls(are_equal=len(set(counts)) == 1), self._timed(len(own)):
            for index in own:
                run_piece(index)
        if own:
            self._used = [each for each in self._worker.parameters if each.grad is not None]
        elif (early := self._worker.early_average) is not None:
            early.before_accumulating()  # After an overflow, no step has used the last mean.
        if not self.communicates:
            self._shares.end_step()
        if algorithm.replicas_are_identical:  # The plain mean of the ranks' gradients is the right one.
            self._num_samples = max(num_pieces // ranks.size, 1)
        else:
            if algorithm.follows_shares:
                algorithm.weigh_by([each / num_pieces for each in counts])
            self._num_samples, factor = len(own) or None, factor * num_pieces / (ranks.size * len(own) or 1)
        if factor != 1.0 and (gradients := self._gradients()):
            torch_private.foreach_mul_(gradients, factor)
        self.synchronize()
        if not self._gradients():  # Clipping and loss scaling must run on all ranks, and would skip this one.
            for each in self._used or self._worker.parameters:
                each.grad = torch.zeros_like(each) if each.requires_grad else None

    def _take_step(self, _: int | None, is_usable: bool) -> None:
        count = self._num_samples if is_usable else None
        # With a divisor, all-reduce SGD sends the gradients without first comparing the ranks' batch sizes.
        is_final = (early := self._worker.early_average) is not None and not early.averages_early
        self._worker.step(count, loss_divisor=count if is_final else None)

    def _gradients(self) -> list[torch.Tensor]:
        return [each.grad for each in self._worker.parameters if each.grad is not None]

    @contextmanager
    def _watching_calls(self, *, are_equal: bool) -> Iterator[None]:
        """Keeps the parts equal from the first pass that makes a collective call. With unequal ones, it is too late."""
        coordinator, did_communicate = self._worker.coordinator, self.communicates
        check = coordinator.before_call

        def before_call() -> None:
            if not are_equal:
                raise UsageError(
                    f"the loss makes a collective call{call_site()}, but the ranks compute unequal parts of this "
                    'batch: make the call outside the loss, or remove pace="own"'
                )
            self.communicates = True
            check()

        self.communicates, coordinator.before_call = bool(did_communicate), before_call
        try:
            yield
        finally:
            coordinator.before_call = check
        if self.communicates and not did_communicate and self.communicator.rank == 0:
            say(EQUAL_PARTS)

    @contextmanager
    def _timed(self, num_pieces: int) -> Iterator[None]:
        if (timer := self._timer) is None:
            start = self.communicator.clock.now()
            yield
            self._shares.add_times(num_pieces, self.communicator.clock.now() - start, 0.0)
            return
        timer.enter("seconds")
        try:
            yield
        except BaseException:  # A trainer may try again with smaller batches.
            timer.exit(has_failed=True)
            raise
        timer.exit()
        timer.take_lap(lambda lap: self._shares.add_times(num_pieces, lap["seconds"], 0.0))
