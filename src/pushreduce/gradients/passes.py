"""One rank's passes of a divided step. The caller only runs each pass, and replays what the passes have logged."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import replace
from typing import Any

import torch
from torch.nn import SyncBatchNorm

from pushreduce.gradients.micro_batches import DividedMicroBatches
from pushreduce.gradients.splitting.logged_values import LoggedValues
from pushreduce.gradients.splitting.loss_form import LossForm
from pushreduce.gradients.splitting.policy import SplitPolicy
from pushreduce.gradients.splitting.rows import size_of, with_new_tensors
from pushreduce.gradients.splitting.side_effects import SideEffects
from pushreduce.gradients.splitting.split import RowSlice, weighing_gradients
from pushreduce.optimizer.batches.random_state import Generators, reseed
from pushreduce.overrides import overriding
from pushreduce.settings.error_text import listed


class DividedPasses:
    """Gives a rank its slices of each step, weights their gradients, and collects their logs and side effects.

    All ranks run this in every step, after `policy.review` if there is a policy:

        with passes.accumulating(micro_batches, step_number) as slices:
            for row_slice in slices:
                with passes.computing(row_slice, seed) as logged:
                    logged.update(run_forward_and_backward(row_slice.inputs()))

    Each pass gives its loss to `note_loss`. Afterwards, `take_back` and `take_back_for_check` say whether the step must
    be computed again.

    By default, the gradients leave during the last slice's backward pass.

    Args:
        divider: Divides the work by the ranks' speeds, and tells the user what differs from one machine.
        owners: The objects besides the model in which a pass may keep values, such as the trainer.
        merged: The names of their attributes that the adapter merges between the ranks.
        may_communicate: Whether the loss may make collective calls, which only the first step shows.
    """

    def __init__(
        self,
        divider: DividedMicroBatches,
        owners: Sequence[object],
        merged: Collection[str] = (),
        *,
        may_communicate: bool = False,
    ) -> None:
        self.divider = divider
        self.policy: SplitPolicy | None = None
        """Decides whether micro-batches are split by rows. Without a policy, they stay whole."""
        self.logged = LoggedValues(divider)
        self._side_effects = SideEffects(owners, merged)
        layers = divider.model.modules()
        self._has_sync_batchnorm = any(isinstance(layer, SyncBatchNorm) for layer in layers)
        self._may_communicate = may_communicate or self._has_sync_batchnorm
        self._step_number = 0
        self._forms: list[LossForm] | None = None
        """The losses of the running pass. It is None if the policy needs none, and during a check."""
        self._sending_slice: RowSlice | None = None
        """The slice during whose pass this rank sends the gradients of the present step, if any."""

    @property
    def _watches_loss(self) -> bool:
        """Whether the present step is repeated if its loss has changed."""
        return self.policy is not None and self.policy.needs_forms

    @contextmanager
    def accumulating(
        self,
        micro_batches: Sequence[Any],
        step_number: int,
        *,
        short: Collection[int] = (),
        may_edit_after_pass: bool = False,
        may_edit_before_update: bool = False,
    ) -> Iterator[list[RowSlice]]:
        """Returns the context of a step's passes, which yields this rank's slices. It is collective.

        At its end, the combiner runs. By default, `.grad` then holds the gradient of the whole step.

        Args:
            step_number: The number under which the step's logged values are merged.
            short: The positions of the micro-batches that may have fewer samples than the others.
            may_edit_after_pass: Whether code of the script follows the backward pass inside `computing`. It could edit
                a gradient unnoticed, so nothing is sent before the passes have ended.
            may_edit_before_update: Whether code of the script runs between the end of this context and the step.
        """
        self._step_number = step_number
        divider = self.divider
        divider.combiner.sees_new_loss = divider.combiner.has_new_loss = False
        wholes = [RowSlice(number, inputs) for number, inputs in enumerate(micro_batches)]
        split = None if self.policy is None else self.policy.split
        communicates = self._may_communicate if divider.communicates is None else divider.communicates
        # Splitting and repeating give equal local batches without copies.
        needs_copies = communicates and split is None and not divider.is_repeated_everywhere
        if needs_copies:
            wholes = _in_equal_parts(wholes, divider.ranks.size, short=short)
        if self.policy is None or needs_copies:
            # With these sizes the ranks take turns, so each gets one of a micro-batch's copies.
            num_rows = row_sizes = [1] * len(wholes)
        else:
            num_rows = [self.policy.num_rows(whole.whole) for whole in wholes]
            sizes = [size_of(whole.whole) for whole in wholes]
            row_sizes = [max(size // count, 1) for size, count in zip(sizes, num_rows, strict=True)]
        # The factor makes the step's gradient the sum over the ranks, instead of their mean.
        with (
            self._side_effects.watching(divider),
            divider.accumulating(
                num_rows, row_sizes, factor=divider.ranks.size, steps_next=not may_edit_before_update
            ) as own_rows,
        ):
            row_slices = []
            for index, rows in own_rows.items():
                if split is not None and len(rows) < num_rows[index]:
                    row_slices.append(replace(wholes[index], rows=rows, split=split))
                elif rows.start > 0:  # Without a split, the rank with the first row computes all rows.
                    continue
                elif self._watches_loss:  # A pass may edit its inputs, which a repeated step needs unchanged.
                    row_slices.append(replace(wholes[index], whole=with_new_tensors(wholes[index].whole)))
                else:
                    row_slices.append(wholes[index])
            # The gradients of a pass with the weight 0 are discarded.
            may_send = row_slices and row_slices[-1].weight and not may_edit_after_pass
            self._sending_slice = row_slices[-1] if may_send else None
            yield row_slices
            self._sending_slice = None
        # A trainer without a policy knows of the other ranks, and expects this. A frozen layer does not communicate.
        is_unchanged_trainer = self.policy is not None
        mixes_ranks = divider.communicates and not divider.is_repeated_everywhere
        if is_unchanged_trainer and self._has_sync_batchnorm and mixes_ranks:
            divider.notices.note_difference(
                "SyncBatchNorm normalises several hosts' micro-batches together, which changes the trained weights "
                "(plain BatchNorm does not)"
            )

    @contextmanager
    def computing(self, row_slice: RowSlice, *seed: int) -> Iterator[dict[str, Any]]:
        """Returns the context of one slice's pass. It yields a dictionary for what the pass would have logged.

        Args:
            seed: The numbers on which the pass's random draws depend, besides the slice's position in its step.
        """
        logged: dict[str, Any] = {}
        forms: list[LossForm] = []
        sends = row_slice is self._sending_slice
        seeded = self._side_effects.seeded(
            self.divider.combiner.device, *seed, row_slice.number, row_slice.rows.start
        )
        with (
            # A rank that computes all passes draws the random numbers of one machine.
            nullcontext() if self.divider.is_repeated_everywhere else seeded,
            weighing_gradients(self.divider.model, row_slice.weight),
            self.divider.last_pass(row_slice.weight) if sends else nullcontext(),
            overriding(self, _forms=forms if self._watches_loss else None),
        ):
            yield logged
        for form in forms:
            assert self.policy is not None
            self.policy.note_form(form, row_slice)
        if logged and (row_slice.num_copies == 1 or self.divider.ranks.rank == 0):
            self.logged.add(self._step_number, row_slice, logged)

    def note_loss(self, loss: torch.Tensor) -> None:
        """Takes the loss of a pass, before its backward pass, so that the policy notices when it changes."""
        if self._forms is not None:
            self._forms.append(LossForm(loss))

    def take_back(self, drawn: list[Any]) -> list[Any] | None:
        """Works like `DividedMicroBatches.take_back_step`, and also discards what the step has logged."""
        of_rank_0 = self.divider.take_back_step(drawn)
        if of_rank_0 is not None:
            self.logged.discard(self._step_number)
        return of_rank_0

    def take_back_for_check(self) -> bool:
        """Discards the step if its loss has changed on any rank, because the new one may compare rows.

        Returns:
            Whether the caller must review and compute the step again. The gradients have then been cleared.
        """
        if self.policy is None or not self.divider.combiner.has_new_loss:
            return False
        self.divider.model.zero_grad()
        self.logged.discard(self._step_number)
        self.policy.check_again()
        return True

    def note_hooks(self, *, between_passes: Sequence[str], before_update: Sequence[str]) -> None:
        """Reports those of the script's hooks that see other gradients than on one machine. Call it after a step.

        Args:
            between_passes: The names of the hooks that one machine would have called between this step's micro-batches.
            before_update: Those that run between the last pass and the update.
        """
        if between_passes:
            self.divider.notices.note_difference(
                f"the calls of {listed(between_passes, 'and')} do not alternate with all passes of a step, which "
                "matters only if they read or change the weights or the gradients"
            )
        if before_update and not self.divider.combiner.has_mean_gradient:
            self.divider.notices.note_difference(
                f"each host's own part of the gradient goes to {listed(before_update, 'and')} (all-reduce SGD "
                "gives it the whole)"
            )


@contextmanager
def with_own_generators(device: torch.device, step_number: int, row_slice: RowSlice) -> Iterator[None]:
    """Returns a context for a pass that leaves all generators as they are, because every rank's loader draws from them.

    Python and NumPy get the same seed for all slices of a micro-batch. `DividedPasses.computing` seeds torch.
    """
    with Generators().restoring(), torch.random.fork_rng(devices=[device] if device.type == "cuda" else []):
        reseed(hash((step_number, row_slice.number)) % (1 << 31), are_wanted=(True, True, False))
        yield


def _in_equal_parts(wholes: Sequence[RowSlice], num_ranks: int, *, short: Collection[int]) -> list[RowSlice]:
    """Returns micro-batches with the same total gradient, which the ranks can divide into parts of equal size.

    A loss that makes collective calls needs equally many passes on all ranks, with equally many samples. Micro-batches
    that are left over or short are therefore copied for every rank, with a fraction of their weight. For 2 ranks, [a,
    b, c] becomes [a, b, c, c], where each c has the weight 1/2.
    """
    full = [whole for whole in wholes if whole.number not in short]
    num_divisible = len(full) - len(full) % num_ranks
    copied = full[num_divisible:] + [wholes[number] for number in short]
    copies = [replace(whole, num_copies=num_ranks) for whole in copied for _ in range(num_ranks)]
    return [*full[:num_divisible], *copies]
