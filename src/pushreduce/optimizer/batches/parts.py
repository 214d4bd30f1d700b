"""The parts of batches that a rank has been dealt, and `mark_loss`, which scales a summed loss up to a whole batch."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from contextvars import ContextVar
from functools import partial
from typing import Any, Literal, NamedTuple

import torch

from pushreduce import patches, torch_private
from pushreduce.communication.interface.errors import UsageError
from pushreduce.optimizer.guards.worker import GuardedWorker
from pushreduce.uncompiled import uncompiled

_MAX_AHEAD = 1024
"""The largest number of batches that a script is assumed to read ahead."""
LOSS_MUST_BE_MEAN = (
    "a rank's part of a batch stands for the whole batch, so the loss must be a mean: pass a summed loss through "
    'pushreduce.mark_loss(loss, "sum")'
)

_in_use: ContextVar[DealtParts | None] = ContextVar("parts", default=None)
"""The parts that this rank trains on. It is a context variable, because simulated ranks share a process."""


class Part(NamedTuple):
    """This rank's part of one batch."""

    num_rows: int
    rows_of_batch: int
    num_copies: int = 1
    """The number of ranks that compute the same rows, because the batch is too small to divide."""


class DealtParts:
    """Counts the rows of a step. A part counts at the first backward pass after it, so a skipped one does not.

    Args:
        after_pass: Is called after each of the script's backward passes outside `consensus()`.
    """

    def __init__(self, worker: GuardedWorker, after_pass: Callable[[], None] = lambda: None) -> None:
        self._worker = worker
        self._after_pass = after_pass
        self._uncounted: deque[Part] = deque(maxlen=_MAX_AHEAD)
        self.latest = Part(1, 1)
        self._num_rows = 0
        self.num_passes = 0
        """The backward passes of the present step."""
        self.has_summed_loss = False
        """Whether the script has marked a loss as a sum."""
        patches.install("torch.autograd:backward", _backward, in_all_modules=False)
        _in_use.set(self)

    def hand_out(self, part: Part) -> None:
        """Notes that the script gets a part."""
        self.latest = part
        self._uncounted.append(part)
        _in_use.set(self)

    def return_to(self, part: Part) -> None:
        """Forgets the parts that the script has only looked at since it got this one."""
        self.latest = part
        while self._uncounted and self._uncounted[-1] is not part:
            self._uncounted.pop()

    def count_pass(self) -> None:
        """Adds the newest part that has not been counted to the step."""
        if not self._worker.is_in_consensus:
            self.num_passes += 1
            self._count_part()
            self._after_pass()

    def take_rows(self) -> int:
        """Returns the rows of the present step, which are at least 1, and begins the next step."""
        if not self.num_passes:  # The script has set the gradients itself.
            self._count_part()
        num_rows = self._num_rows
        self._num_rows = self.num_passes = 0
        return max(num_rows, 1)

    def factor_of_sum(self) -> float:
        """Returns the factor that turns a sum over the latest part into an estimate of that over its batch."""
        self.has_summed_loss = True
        return 1.0 if self._worker.is_in_consensus else self.latest.rows_of_batch / self.latest.num_rows

    def close(self) -> None:
        if _in_use.get() is self:
            _in_use.set(None)

    def _count_part(self) -> None:
        if self._uncounted:
            part = self._uncounted.pop()
            # Ranks that compute the same rows count them in turns, so that the job counts each row once.
            first = self._worker.coordinator.communicator.rank % part.num_copies
            self._num_rows += len(range(first, part.num_rows, part.num_copies))


@uncompiled
def _backward(original: Callable[..., None], *arguments: Any, **keywords: Any) -> None:
    """Replaces `torch.autograd.backward`, to count each outermost pass."""
    original(*arguments, **keywords)
    # Activation checkpointing nests passes. Outside any pass, the current one is -1.
    if (parts := _in_use.get()) is not None and torch_private.current_backward_pass() == -1:
        parts.count_pass()


@uncompiled
def mark_loss(loss: torch.Tensor, divisor: float | torch.Tensor | Literal["sum"]) -> torch.Tensor:
    """Says how a loss, or one of its terms, was reduced over this rank's part of a batch.

    With `prepare` or a `DividedBatchSampler`, a rank's gradient stands for that of the whole batch. That is true of a
    mean, but a sum over 8 rows of 32 is four times too small. Marking it as a sum multiplies its gradient by four.
    A `DividedStep` needs no marks.

    The factor is that of the latest batch that the script has got from its loader. The `DataLoader` may prefetch. A
    script that fetches ahead by itself needs `drop_last=True`, because a short last batch may have another factor.

    Example:
        ```python
        loss = cross_entropy(model(inputs), targets, reduction="sum")
        loss = pushreduce.mark_loss(loss, "sum")
        loss.backward()
        ```

    Args:
        loss: A single number.
        divisor: "sum" for a sum, or the number of samples or tokens of a mean. A mean stays as it is, except that
            one over nothing adds no gradient.

    Returns:
        The same value, to be used in place of `loss`.
    """
    is_valid = (divisor == "sum") if isinstance(divisor, str) else (divisor >= 0)
    if not is_valid:
        raise UsageError(f'mark_loss() got {divisor!r}: pass "sum", or the number of samples or tokens')
    if loss.numel() != 1:
        raise UsageError(
            f"mark_loss() got a loss of shape {tuple(loss.shape)}: reduce it to one number first"
        )
    if (parts := _in_use.get()) is None or not loss.requires_grad:
        return loss
    if not isinstance(divisor, str):
        # A part may have no tokens although its batch has some, and the gradient of 0 / 0 is not finite.
        return loss if divisor > 0 else loss.detach().requires_grad_()
    marked = loss.clone()  # The factor must not reach other uses of the loss.
    marked.register_hook(partial(torch.mul, other=parts.factor_of_sum()))
    return marked
