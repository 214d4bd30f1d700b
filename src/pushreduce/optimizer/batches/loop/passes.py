"""The backward passes that a script's loop makes between two steps, with their samples and weights.

The gradient of each `Term` of the loss is weighted by its divisor, such as the rows or tokens that it is a mean over.
A loss that adds up its samples instead must be marked with `mark_loss`, and an unmarked sum is reported.

In this file, `run` is a function that runs the script's backward pass, and `loss` is the tensor from which
that pass starts, or None if the script has passed a sequence.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from statistics import median_high

import torch
from torch import nn

from pushreduce import torch_private
from pushreduce.algorithms.base.differing import is_plain
from pushreduce.algorithms.worker.worker import Worker
from pushreduce.optimizer.batches.loop.loop_events import Event, LoopEvents, LoopPosition
from pushreduce.optimizer.batches.loss_terms import DivisorKind, Term, read_loss
from pushreduce.optimizer.batches.weighing import (
    Divisors,
    ExactWeights,
    LocalBatchInfo,
    RunBackward,
    UnclearLoss,
    add_gradients,
    gradients_of_pass,
    have_unmatched_terms,
    local_weights,
    weighing_terms,
)
from pushreduce.optimizer.guards.unfreezing import follow_optimizer
from pushreduce.optimizer.guards.worker import GuardedWorker

_MAX_AHEAD = 1024
"""The largest number of batches that a script is assumed to read ahead."""
_NUM_RECENT_LOCAL_BATCHES = 64
"""The number of local batches among which the script's is sought, if a loader's workers draw ahead."""
_NUM_RECENT_STEPS = 3
"""The number of steps whose median number of backward passes predicts which pass is a step's last."""
_MAX_COPIED_BYTES = 1 << 28
"""The memory that a second set of gradients may take, so that a backward pass can run before its weight is known.

A larger model waits for the weight instead. That costs little, because its backward pass is much longer than the
latency.
"""


class BackwardPasses:
    """Counts the backward passes and the rows of a step, and weighs those passes without asking other ranks.

    The loader calls `hand_out` for each local batch. For each backward pass, the loop calls `run_locally`, raises
    `count`, and calls `count_local_batch`. It calls `clear` once for each step.

    Args:
        is_strict: Whether a loss that cannot be weighed is an error. See `UnclearLoss`.
    """

    def __init__(self, worker: Worker, *, is_strict: bool) -> None:
        self._worker = worker
        self.unclear = UnclearLoss(is_strict=is_strict)
        """Detects an unmarked sum, by comparing the losses of local batches that differ in size."""
        self._uncounted: deque[LocalBatchInfo] = deque(maxlen=_MAX_AHEAD)
        """The local batches that the script has got, and whose rows no step has counted yet."""
        self.local_batch = LocalBatchInfo(1, 1)
        """The local batch that the script has got last, or a placeholder before the first one."""
        self._is_divided = False
        """Whether any local batch so far has been smaller than its batch."""
        self.loss_scale = 1.0
        """The factor by which a `GradScaler` has scaled the last loss."""
        self.clear()

    def clear(self) -> None:
        """Begins a new step."""
        self.count = 0
        """The number of backward passes in this step."""
        self.num_rows = 0
        """The rows that this rank has trained on in this step."""

    def hand_out(self, local_batch: LocalBatchInfo) -> None:
        """Records that the script gets a local batch."""
        self.local_batch = local_batch
        self._uncounted.append(local_batch)
        self._is_divided |= local_batch.num_rows < local_batch.rows_of_batch
        if self._is_divided:  # On whole batches, a sum needs no mark.
            self.unclear.add_local_batch(local_batch)

    def return_to(self, local_batch: LocalBatchInfo) -> None:
        """Forgets the local batches that the script has only looked at since it got this one."""
        self.local_batch = local_batch
        while self._uncounted and self._uncounted[-1] is not local_batch:
            self._uncounted.pop()

    def count_local_batch(self) -> None:
        """Adds the rows of the newest uncounted local batch to the step.

        Each local batch thus counts once, also if the script reads ahead or makes several passes over one.
        """
        if self._uncounted:
            local_batch = self._uncounted.pop()
            rank = self._worker.algorithm.communicator.rank
            # If a batch is too small to divide, `num_copies` ranks compute the same rows, and otherwise it is
            # 1. Those ranks count the rows in turns, so that the job counts each row once.
            self.num_rows += len(
                range(rank % local_batch.num_copies, local_batch.num_rows, local_batch.num_copies)
            )

    def run_locally(self, loss: torch.Tensor | None, run: RunBackward) -> None:
        """Runs a backward pass for a local step, in which this rank's gradient stands for that of the whole batch.

        A mean keeps the weight 1. A sum over 8 rows of a batch of 32 gets the weight 4.
        """
        terms = self._read(loss, is_exact=False)
        self._run_with(local_weights(terms, self.local_batch), terms, loss, run)

    def _read(self, loss: torch.Tensor | None, *, is_exact: bool) -> list[Term]:
        """Returns the terms of a loss. It also records the loss scale, and checks for an unmarked sum."""
        terms, self.loss_scale = read_loss(loss)
        if self._is_divided:
            self.unclear.add_pass(terms, is_exact=is_exact)
        return terms

    def _run_with(
        self, weights: Sequence[float], terms: Sequence[Term], loss: torch.Tensor | None, run: RunBackward
    ) -> None:
        """Runs a backward pass with a weight for each term. A loss of None cannot be hooked, and counts as one term."""
        if loss is None:
            gradients = gradients_of_pass(self._worker.parameters, run)  # This leaves `.grad` as it is.
            add_gradients(gradients, weights[0])
            return
        with weighing_terms(loss, terms, weights):  # Hooks in the graph multiply each term's gradient.
            run()


class DividedBackwardPasses(BackwardPasses):
    """The backward passes of ranks that tell each other their divisors, so that the step has one machine's gradient.

    `.grad` holds this rank's contribution to that gradient divided by `weight`. It thus has the usual magnitude, and a
    step with a single pass needs no further arithmetic.

    For example, a rank has 50 % of the tokens of a step's first batch, and 25 % of the second. The first backward pass
    sets `weight` to 0.5 and leaves its gradient as it is. The second adds its gradient times 0.25 / 0.5. The step then
    multiplies the sum by 0.5.

    Unless a script marks the earlier passes with `no_sync()`, its recent steps predict a step's last pass. If all ranks
    expect a pass to be the last, all-reduce SGD averages the gradients during that pass, and `.grad` then holds the
    gradient of the whole batch. Should another pass follow, each rank returns to its own gradient.
    """

    _worker: GuardedWorker

    def __init__(self, worker: GuardedWorker, events: LoopEvents, *, is_strict: bool) -> None:
        super().__init__(worker, is_strict=is_strict)
        self._recent_counts: deque[int] = deque(maxlen=_NUM_RECENT_STEPS)
        """The number of backward passes in each of the script's recent steps."""
        self._were_weights_final = False
        """Whether the script's last step has kept the weights of its passes, instead of counting its own samples."""
        self._marks_passes = False
        """Whether the script's last step has had several passes, and all but one of them inside `no_sync()`."""
        self._is_last_everywhere = False
        """Whether all ranks run the present pass at the same loss scale, and expect it to be their step's last."""
        self._events = events
        self._exact = ExactWeights()
        self._divisors_by_rank: dict[int, Divisors] = {}
        """The other ranks' latest divisors for the current batch."""
        self._own_values: list[float] = []
        """This rank's divisors in its last backward pass."""
        self._recent_shares: deque[float] = deque(maxlen=_NUM_RECENT_LOCAL_BATCHES)
        """This rank's shares of the rows of the last batches."""
        self.may_read_ahead = False
        """Whether the script has got several batches of a prepared loader before its first pass over them."""
        self.knows_local_batch = True
        """Whether the script is known to hold `local_batch`, which it is not if a sampler's loader draws ahead.

        It can be True until the first step has checked that, because the first local batches are equal.
        """
        self.mixes_gradients = False
        """Whether the ranks' gradients mix, as under SyncBatchNorm or FSDP.

        The weights must then be applied to the loss before the backward pass, and all ranks use the same `weight`.
        """

    def clear(self) -> None:
        super().clear()
        self.weight = 0.0
        """The factor by which the step must multiply `.grad`. It is 0 until a backward pass has been weighed."""
        self.has_divisors = False
        """Whether the weights have come from the loss itself."""
        self._num_unmarked = 0
        """The number of this step's backward passes outside `no_sync()`."""
        self._may_ask_for_mean = False
        """Whether the last pass was outside `no_sync()`, and this rank has not asked for its mean yet."""
        self.was_averaged = False
        """Whether the ranks have averaged the gradients in a pass of this step, which has made its weights final."""

    def note_step(self, weight: float) -> None:
        """Learns from a step that the script takes with this weight which passes of the coming steps can average."""
        if self.count:
            self._recent_counts.append(self.count)
            self._were_weights_final = weight == self.weight
            self._marks_passes = self.count > self._num_unmarked == 1

    def run_exactly(self, loss: torch.Tensor | None, run: RunBackward, catch_up: Callable[[], None]) -> None:
        """Runs a backward pass with the weights that this rank's local batch has in the whole batch.

        If possible, the backward pass runs first and its gradients are weighed afterwards, which hides the link's
        latency. A step's last pass instead waits for its weights, so that it can hide the transfer of the gradients.

        Args:
            catch_up: Takes the steps that the other ranks have taken without this one.
        """
        if (early := self._worker.early_average) is not None:
            early.before_accumulating()  # Autograd's hook would come too late, when the gradients are set aside.
        terms = self._read(loss, is_exact=True)
        divisors = self._exact.describe(terms, self.local_batch.num_rows)
        may_average = loss is not None and self._may_average(terms, divisors)
        self._num_unmarked += self._worker.syncs_after_backward
        self._may_ask_for_mean = self._worker.syncs_after_backward
        divisors = divisors._replace(last_pass_scale=self.loss_scale if may_average else 0.0)
        place = self._events.tell(Event.BACKWARD, list(divisors))
        is_large = (
            sum(gradient.numel() * gradient.itemsize for gradient in self._worker.gradients)
            > _MAX_COPIED_BYTES
        )
        # After the backward pass, the gradients of several terms or ranks are added up, and cannot be weighed apart.
        needs_weights_first = len(terms) > 1 or is_large or self.mixes_gradients or may_average
        # Otherwise the others' divisors arrive during the backward pass, whose gradients are kept out of `.grad` until
        # then.
        gradients = None if needs_weights_first else gradients_of_pass(self._worker.parameters, run)
        earlier_model = None
        while not (weights := self._weights(place, terms, divisors)):
            if gradients is None and earlier_model is None:
                earlier_model = _EarlierModel(self._worker.algorithm.model)
            # Taking the missed steps changes this rank's place in the loop, so it sends its divisors again.
            catch_up()
            place = self._events.tell(Event.BACKWARD, list(divisors))
        if gradients is not None:
            add_gradients(gradients, weights[0])
            return
        with ExitStack() as stack:
            if self._is_last_everywhere:
                stack.enter_context(self._averaging())
            if earlier_model is not None:
                stack.enter_context(earlier_model.in_place())
            self._run_with(weights, terms, loss, run)

    def _may_average(self, terms: Sequence[Term], own: Divisors) -> bool:
        """Returns whether the coming pass is expected to be the step's last, and to have its final weights."""
        worker = self._worker
        # A loaded state restarts the algorithm in the step.
        if not (worker.can_average and worker.syncs_after_backward) or worker.loaded is not None:
            return False
        if not self._recent_counts:
            # A term that shows no count may get its weight from the script's `num_samples`, which comes too late.
            return not self._num_unmarked and all(
                is_of_rows or term.kind not in (DivisorKind.REDUCED, DivisorKind.UNKNOWN)
                for term, is_of_rows in zip(terms, own.are_rows, strict=True)
            )
        # The count runs on if all ranks skip a step, as they do after an overflow.
        is_usually_last = (self.count + 1) % median_high(self._recent_counts) == 0
        return self._were_weights_final and (self._marks_passes or is_usually_last)

    @contextmanager
    def _averaging(self) -> Iterator[None]:
        """Returns the context of a pass during which all ranks average their weighted gradients."""
        try:
            with self._worker.sending(self.weight * self._worker.algorithm.communicator.size):
                yield
        except Exception:  # The script may catch it and go on, while the other ranks wait for this one.
            self.average(has_failed=True)
            raise
        self.average()

    def all_want_mean(self, *, can_wait: bool) -> bool:
        """Returns whether all ranks are about to clip after the same pass, and can `average`. It may wait for them.

        Args:
            can_wait: Whether the step could clip instead. It then does if `num_samples` may yet change the weights.
        """
        worker = self._worker
        are_weights_final = self.has_divisors or self._were_weights_final or not can_wait
        if not (self._may_ask_for_mean and are_weights_final and worker.can_average) or worker.loaded:
            return False
        self._may_ask_for_mean = False
        # The other ranks' scalers have checked their gradients already, and would miss this rank's overflow.
        if self.loss_scale != 1.0 and not worker.algorithm.updater.gradients_are_finite():
            return False
        scales = self._events.hear(self._events.tell(Event.CLIPPING, self.loss_scale))
        return list(scales.values()).count(self.loss_scale) == worker.algorithm.communicator.size - 1

    def average(self, *, has_failed: bool = False) -> None:
        """Scales the gradients so that all ranks have the same `weight`, and averages them. It is collective."""
        worker = self._worker
        factor = self.weight * worker.algorithm.communicator.size
        follow_optimizer(worker, in_step=True)  # Parameters that were just unfrozen must be scaled too.
        if factor != 1.0 and worker.gradients:
            with torch.no_grad():
                torch_private.foreach_mul_(worker.gradients, factor)
        self.weight = 1 / worker.algorithm.communicator.size
        worker.average_parts(has_failed=has_failed)
        self.was_averaged |= worker.has_mean_gradient

    def _weights(self, place: LoopPosition, terms: Sequence[Term], own: Divisors) -> list[float]:
        """Waits for the other ranks' divisors, and returns each term's weight divided by `weight`.

        The result is empty if the others still wait in an earlier step, which this rank must take first.

        Args:
            place: The position in the loop at which this rank has sent its divisors.
            own: Those divisors. `own.values` has one for each term, which is 0 for a mean over nothing.
        """
        told = self._events.hear(place)
        if self._events.missed_step(place) is not None:
            return []
        # A further pass over the same batch with the same divisors is taken for another micro-batch of it. A
        # rank with a smaller local batch may need fewer of those, so its last divisors stay valid if it sends none.
        continues_batch = place.num_passes > 0 and all(
            map(math.isclose, own.values, self._own_values, strict=False)
        )
        if not continues_batch:
            self._divisors_by_rank = {}
        self._own_values = own.values
        of_this_pass = {rank: Divisors(*values) for rank, values in told.items()}
        self._divisors_by_rank |= of_this_pass
        scales = [of_rank.last_pass_scale for of_rank in (own, *of_this_pass.values())]
        num_ranks = self._worker.algorithm.communicator.size
        self._is_last_everywhere = own.last_pass_scale > 0 and scales.count(own.last_pass_scale) == num_ranks
        others = self._divisors_by_rank.values()
        # If `local_batch` may be a later one than the script holds, the batch is assumed to be a divided one.
        local_batch = self.local_batch if self.knows_local_batch else self.local_batch._replace(num_copies=1)
        # A term's weight is None if the divisors do not tell it, as when they may be a constant.
        weights = self._exact.of_terms(terms, local_batch, own, others)
        if have_unmatched_terms([own, *others]):
            self.unclear.report(
                "the ranks' losses have different terms, and not all are means over the rows: compute every term on "
                "all ranks, even a mean over nothing. To weigh the parts by their rows instead, add "
                "loss = pushreduce.mark_loss(loss, len(inputs))"
            )
        known = [weight for weight in weights if weight is not None]
        self.has_divisors |= bool(known)
        if self.may_read_ahead and not known and any(other.num_rows != own.num_rows for other in others):
            self.unclear.report(
                "the script may be reading batches ahead, and its loss does not show which one it belongs to: add "
                "loss = pushreduce.mark_loss(loss, len(inputs))"
            )
        # A term without a weight gets a default.
        if self.knows_local_batch:
            # It is the local batch's share of the rows, among the ranks whose loss is not a mean over nothing.
            rows_of_others = sum(other.num_rows for other in others if any(other.values))
            default = own.num_rows / (own.num_rows + rows_of_others)
        else:
            default = self._guess_share(known, 1 + len(others))
        return self._relative_to_step([default if weight is None else weight for weight in weights])

    def hand_out(self, local_batch: LocalBatchInfo) -> None:
        super().hand_out(local_batch)
        self._recent_shares.append(local_batch.num_rows / local_batch.rows_of_batch)

    def _guess_share(self, known: Sequence[float], num_ranks: int) -> float:
        """Returns this rank's share of the rows, if the script may hold any of the recent local batches.

        Args:
            known: The weights that the divisors have given the loss's other terms.
        """
        # A weight of 1 may be that of a sum, which says nothing about this rank's share.
        weights = [weight for weight in known if weight < 1]
        for weight in weights:
            # A weight that is no part's share follows another count, such as that of the labels.
            if any(math.isclose(weight, share) for share in self._recent_shares):
                return weight
        # The term's divisors are equal. It is thus a mean over equally many rows, unless it hides them.
        return 1 / num_ranks

    def _relative_to_step(self, weights: Sequence[float]) -> list[float]:
        """Returns the weights divided by `weight`, which it chooses in the first backward pass of a step."""
        if self.mixes_gradients:
            self.weight = 1 / self._worker.algorithm.communicator.size
        self.weight = self.weight or max(weights) or 1.0  # All weights are 0 for a mean over nothing.
        # A factor of exactly 1 saves the multiplication of the gradients, so rounding errors are ignored.
        return [
            1.0 if math.isclose(weight, self.weight, rel_tol=1e-14) else weight / self.weight
            for weight in weights
        ]


class _EarlierModel:
    """A copy of what a step may change in a model, for a backward pass whose forward pass came before that step."""

    def __init__(self, model: nn.Module) -> None:
        trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
        self._tensors = [tensor for tensor in [*trained, *model.buffers()] if is_plain(tensor)]
        self._values = [tensor.detach().clone() for tensor in self._tensors]
        self._versions = list(map(torch_private.version_of, self._tensors))

    @contextmanager
    def in_place(self) -> Iterator[None]:
        """Returns a context in which the model has the copied values, and autograd sees no change since the copy."""
        self._swap()
        try:
            yield
        finally:
            self._swap()

    def _swap(self) -> None:
        for index, tensor in enumerate(self._tensors):
            values = tensor.detach().clone()
            version = torch_private.version_of(tensor)
            # A table such as an expanded range of positions never changes, and cannot be written.
            if not values.equal(self._values[index]):
                tensor.data.copy_(self._values[index])
            if version != self._versions[index]:
                torch_private.set_versions([tensor], [self._versions[index]])
            self._values[index] = values
            self._versions[index] = version
