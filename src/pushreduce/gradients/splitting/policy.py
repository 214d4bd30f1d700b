"""Decides whether a step's micro-batches are split by rows.

A known loss (see `run/trainers/library_losses`) needs no check. Any other is split only while its equivalence checks
pass. They run in steps 1, 2, 5, 10, 20 and so on, and in the last step.

If all rows have equally many labels, a check cannot tell a mean over the rows from a mean over the labels. A further
check therefore runs when the rows first differ in a `Count`, such as the number of their labels. Another one runs when
the loss has changed (see `loss_form`), and that step is then computed again.
"""

from __future__ import annotations

import sys
from collections import deque
from collections.abc import Callable, Collection, Sequence
from functools import partial
from typing import Any

from pushreduce import torch_private
from pushreduce.algorithms.base.shares import has_batch_statistics
from pushreduce.communication.runtime.job.own_code import is_library_code
from pushreduce.gradients.micro_batches import DividedMicroBatches
from pushreduce.gradients.splitting.equivalence_check import Verdict, check_equivalence, common_to
from pushreduce.gradients.splitting.loss_form import CheckedForms, LossForm
from pushreduce.gradients.splitting.rows import Count, Layout, size_of
from pushreduce.gradients.splitting.split import RowSlice, Split

_ENOUGH_MICRO_BATCHES = 4
"""The number of micro-batches per rank from which they stay whole, since splitting would hardly improve the balance."""
_STEPS_OF_CHECKS = (1, 2, 5, 10, 20, 50, 100, 200, 500)
"""The steps with a scheduled check. Further checks run at every multiple of the last entry.

The numbers are round in order to catch a term that a loss adds only in every tenth or hundredth step.
"""
_MAX_REPEATS = 10
_STEPS_FOR_MAX_REPEATS = 50
"""Splitting ends once that many steps within so many have had a new loss. Their checks cost more than it gains."""


class SplitPolicy:
    """Decides on one rank how the micro-batches of one training are divided.

    All ranks call `review` before each update. For example, a step has one micro-batch of 8 rows,
    and one of two ranks is three times as fast as the other. With a split, they compute 6 rows and 2 rows. Without one,
    a single rank computes all 8.

    The policy is in one of three states:

    - Undecided (`split` is None): no check has run yet, or the last one was inconclusive. Micro-batches are computed
      whole, and the next one with several rows gets a check.
    - Splitting (`split` is set): the loss is known, or the last check has passed. The next check may lead to any state.
    - Whole (`_is_whole`): a check has failed, the inputs cannot be split, a weight has a hook of the script, the
      checks cannot keep up with the loss's changes, or a step has enough micro-batches anyway. This state is final.

    Args:
        divider: Divides the work by the ranks' speeds. Its batch size is the number of micro-batches in a step.
        layout: How the rows are arranged in the inputs of a micro-batch.
        known: The split of a known loss. If it is None, checks must find one.
        owners: The objects besides the model whose attributes a check must not change, such as the trainer.
        accumulation_option: The trainer's name for the number of micro-batches in a step, for messages.
    """

    def __init__(
        self,
        divider: DividedMicroBatches,
        layout: Layout,
        known: Split | None,
        owners: Sequence[object],
        accumulation_option: str,
    ) -> None:
        self._divider = divider
        self._layout = layout
        self._known = known
        self._owners = owners
        self._accumulation_option = accumulation_option
        self._num_micro_batches = divider.batch_size
        self._is_whole = self._num_micro_batches >= _ENOUGH_MICRO_BATCHES * divider.ranks.size
        """Whether micro-batches stay whole for the rest of the training."""
        self._num_steps = 0
        self._global_step = 0
        """The trainer's number for the present step, for messages. It includes the steps before a restart."""
        self._next_check_step = 1
        """The step from which the next check is due."""
        self._last_passed_step = 0
        """The step of the last check that has passed, or 0 if none has."""
        self._has_split_unchecked = False
        """Whether micro-batches have been split in a step that had no check."""
        self._passed: Verdict | None = None
        """The reductions that have fitted in all checks, or None until a check has passed."""
        self._checked_forms = CheckedForms()
        self._first_form: LossForm | None = None
        self._checked_numbers: Collection[int] = ()
        """The micro-batches of the present step whose losses count as checked."""
        self._steps_with_new_loss: deque[int] = deque(maxlen=_MAX_REPEATS)
        """The last steps in which the loss has changed."""
        self._max_check_rows = sys.maxsize
        """The most rows that a check may compute at once, which shrinks if one runs out of memory."""
        self._library_hooks: dict[int, object] = {}
        """The weights' hooks by their ids, as of the last step in which none was the script's."""
        self.split: Split | None = None
        """The split of the present step, or None if its micro-batches are whole."""

    def review(
        self,
        micro_batches: Sequence[Any],
        run: Callable[[int, Any], Any],
        *,
        global_step: int,
        begins_epoch: bool,
        is_last: bool,
    ) -> None:
        """Sets `split` for the present step, after a check if one is due.

        It is collective, and all ranks must have the same micro-batches.

        Args:
            run: Takes the number of a micro-batch and some of its rows, runs their forward and backward pass, and
                returns what that would have logged.
            global_step: The trainer's number for the step, counted from 1.
            begins_epoch: Whether the step is the first of an epoch.
            is_last: Whether the step is known to be the last of the training.
        """
        self._divider.combiner.begin_step()  # A check needs the same weights on all ranks.
        self._num_steps += 1
        self._global_step = global_step
        self._divider.note_sizes(map(size_of, micro_batches))
        # The ranks compare their hooks at the start of each epoch, and in steps 1, 2, 4, 8 and so on.
        is_compared = begins_epoch or self._num_steps.bit_count() == 1
        if self._is_whole:
            return
        # Ranks with different rows would not agree on when a check is due.
        if self._divider.same_batches.have_own_values and self._known is None:
            self._has_split_unchecked = False  # No check has failed, so `_keep_whole` must not report one.
            self._keep_whole("the hosts augment them differently")
            return
        if hooked := self._hooked_weight(is_compared=is_compared):
            self._has_split_unchecked = False
            self._keep_whole(f"{hooked} has a gradient hook")
            return
        if self._num_steps == 1:
            most_rows = max(map(self._layout.num_rows, micro_batches))
            if most_rows == 1:
                self._keep_whole("they have a single row, or tensors whose first dimensions differ")
                return
            # From here on, the divider divides a step's rows among the ranks, and not its micro-batches.
            self._divider.count_rows(self._num_micro_batches * most_rows)
        if self._known is not None:
            self.split = self._known
            return
        self._run_due_checks(micro_batches, run, is_last=is_last)
        self._has_split_unchecked |= self.split is not None and self._last_passed_step < self._num_steps

    @property
    def needs_forms(self) -> bool:
        """Whether the present step's split rests on checks, so that `note_form` must see the loss of each pass."""
        return self.split is not None and self._known is None

    def note_form(self, form: LossForm, row_slice: RowSlice) -> None:
        """Takes the loss of a pass, and tells the combiner if that was split although no check has covered it."""
        self._first_form = self._first_form or form
        if self._draws_numbers:
            # A pass draws other numbers than a check, so only a loss that never changes is the checked one.
            self._divider.combiner.sees_new_loss |= not form.is_like(self._first_form)
        elif row_slice.number in self._checked_numbers:
            self._checked_forms.add(form)
        elif row_slice.split is not None:
            self._divider.combiner.sees_new_loss |= not self._checked_forms.covers(form)

    @property
    def _draws_numbers(self) -> bool:
        return self._passed is not None and self._passed.has_drawn

    def check_again(self) -> None:
        """Makes the next `review` repeat the present step with a check, because its loss has changed."""
        self._next_check_step = self._num_steps
        self._steps_with_new_loss.append(self._num_steps)
        self._num_steps -= 1
        self.split = None
        self._has_split_unchecked = False  # The earlier steps had the loss of their checks.

    def num_rows(self, inputs: Any) -> int:
        """Returns the rows of a micro-batch that the ranks may divide. One that stays whole counts as one row."""
        return 1 if self._is_whole else self._layout.num_rows(inputs)

    def _run_due_checks(
        self, micro_batches: Sequence[Any], run: Callable[[int, Any], Any], *, is_last: bool
    ) -> None:
        """Checks those of the step's micro-batches that need it, and sets `_checked_numbers`. It is collective."""
        is_first = self._passed is None
        has_new_loss = self._num_steps in self._steps_with_new_loss
        has_passed: dict[int, bool] = {}
        for number, inputs in enumerate(micro_batches):
            # A check changes the policy's state, so each micro-batch needs these conditions anew.
            is_scheduled = self._num_steps >= self._next_check_step
            lacks_final_check = is_last and self._last_passed_step < self._num_steps
            # Any micro-batch may have a term of its own, as when tasks alternate.
            is_due = is_first or has_new_loss or is_scheduled or lacks_final_check
            if self.num_rows(inputs) > 1 and (is_due or self._uneven_counts(inputs)):
                has_passed[number] = self._run_check(inputs, partial(run, number))
        self._checked_numbers = [number for number in has_passed if has_passed[number]]
        if has_new_loss and not self._is_whole:
            self._judge_new_loss(have_all_passed=all(has_passed.values()))

    def _judge_new_loss(self, *, have_all_passed: bool) -> None:
        """Keeps micro-batches whole if the checks of a changed loss have not failed, but cannot be relied on."""
        if self._draws_numbers:
            if self._num_steps > 1:
                self._divider.notices.note_difference(
                    f"the micro-batches before step {self._global_step} were split by rows, which was "
                    "inexact if they have drawn a term that compares rows"
                )
            self._keep_whole("their loss has changed, and may draw its terms at random")
        elif self._changes_too_often:
            self._keep_whole("their loss keeps changing, and each change needs an equivalence check")
        elif not have_all_passed:  # The new term may be in a micro-batch whose check has compared nothing.
            self.split = None
            self._next_check_step = self._num_steps

    @property
    def _changes_too_often(self) -> bool:
        steps = self._steps_with_new_loss
        return len(steps) == _MAX_REPEATS and steps[-1] - steps[0] < _STEPS_FOR_MAX_REPEATS

    def _hooked_weight(self, *, is_compared: bool) -> str:
        """Returns the name of a trainable weight with a gradient hook of the script on any rank, or "".

        A hook may exist on only some ranks, so they can act on it only in a step in which they compare their hooks.
        It is collective in those steps. In the others, it reports the hook as a difference, and returns "".
        """
        own_name = self._own_hooked_weight()
        if is_compared:
            names_by_rank: list[str] = self._divider.coordinator.all_gather_object(
                "the comparison of hooks", own_name
            )
            return max(names_by_rank)
        if own_name:
            self._divider.notices.note_difference(
                f"the gradient hook of {own_name} sees parts of micro-batches for some steps "
                "(register it before the training)"
            )
        return ""

    def _own_hooked_weight(self) -> str:
        """Returns the name of a trainable weight that has a gradient hook of the script on this rank, or ""."""
        hooks: dict[int, object] = {}
        for name, weight in self._divider.model.named_parameters():
            for hook in torch_private.gradient_hooks_of(weight) if weight.requires_grad else ():
                # Every weight has hooks of pushreduce, and tracing their origin in every step would take too long.
                if id(hook) not in self._library_hooks and not is_library_code(hook):
                    return name
                hooks[id(hook)] = hook
        self._library_hooks = hooks
        return ""

    def _uneven_counts(self, inputs: Any) -> dict[Count, list[float]]:
        """Returns the untested counts in which these rows differ, each with its number for every row."""
        tested = () if self._passed is None else self._passed.tested_counts
        untested = [count for count in self._layout.counts_in(inputs) if count not in tested]
        by_count = self._layout.by_rows(inputs, untested)
        return {count: by_row for count, by_row in by_count.items() if len(set(by_row)) > 1}

    def _run_check(self, inputs: Any, run: Callable[[Any], Any]) -> bool:
        """Tries to split one micro-batch, and changes the policy's state by all ranks' verdicts. It is collective.

        Returns:
            Whether the check has passed.
        """
        divider = self._divider
        # The check's gradients must not be averaged between the ranks.
        with divider.combiner.accumulating(), divider.coordinator.stopwatch.setting_up():
            local_verdict = check_equivalence(
                self._layout, inputs, run, divider.model, self._owners, self._max_check_rows
            )
        verdicts: list[Verdict] = divider.coordinator.all_gather_object(
            "the equivalence check", local_verdict
        )
        self._max_check_rows = min(verdict.max_rows for verdict in verdicts)
        # A verdict has an obstacle if the check had to stop early, as after an error in a pass.
        if failed := next((verdict for verdict in verdicts if verdict.obstacle), None):
            # A lack of memory says nothing against the earlier checks.
            if failed.lacks_memory and self._passed is not None:
                if self._uneven_counts(inputs):  # A split would rest on a guess.
                    self.split = None
                self._next_check_step = (
                    self._num_steps if self.split is None else _check_after(self._num_steps)
                )
                return False
            # An error does not show that a step was inexact.
            self._has_split_unchecked &= failed.changes_buffers
            if failed.changes_weights:  # The check could not undo that.
                self._divider.notices.note_difference(
                    f"{failed.obstacle}, and an equivalence check has added one such pass"
                )
            self._keep_whole(failed.obstacle, changes_buffers=failed.changes_buffers)
            return False
        # A check is inconclusive if the gradient of the whole micro-batch is 0 or not finite.
        if not all(verdict.is_conclusive for verdict in verdicts):
            self.split = None
            self._next_check_step = self._num_steps  # The next micro-batch with several rows gets a check.
            return False
        passed = common_to(verdicts if self._passed is None else [self._passed, *verdicts])
        if obstacle := self._mismatch_in(passed):
            self._keep_whole(obstacle)
            return False
        self._accept(passed)
        return True

    def _accept(self, passed: Verdict) -> None:
        """Adopts the split that a check has confirmed, and schedules the next check.

        `passed` lists the reductions that have fitted in all checks, for the gradient and each logged value.
        """
        self._passed = passed
        self._divider.notices.describe(rests_on_checks=True)
        # Where several reductions fit, the first is the one that losses use most often.
        value_reductions = {name: fits[0] for name, fits in passed.values.items()}
        self.split = Split(self._layout, passed.gradient[0], value_reductions)
        self._last_passed_step = self._num_steps
        if self._num_steps >= self._next_check_step:
            self._next_check_step = _check_after(self._num_steps)

    def _mismatch_in(self, verdict: Verdict) -> str:
        """Returns a clause that names the gradient or the value which no reduction fits, or "" if there is none."""
        if not verdict.gradient:  # This is the list of the reductions that fit the gradient.
            has_low_precision = any(
                parameter.element_size() < 4 for parameter in self._divider.model.parameters()
            )
            cause = (
                "weights in 16 bits round too coarsely"
                if has_low_precision
                else "a loss compares rows or draws noise, or a hook edits gradients"
            )
            return f"their slices gave another gradient in an equivalence check, as they do if {cause}"
        for name, fits in verdict.values.items():
            if not fits:
                return f"their slices gave another value of {name!r} in an equivalence check"
        return ""

    def _keep_whole(self, obstacle: str, *, changes_buffers: bool = False) -> None:
        """Stops splitting for the rest of the training, and warns if that leaves ranks without work.

        If only one rank would have work, or idle ones would miss changes to the model, every rank computes all
        micro-batches from now on. Earlier steps that were split without a check are reported as inexact.

        Args:
            obstacle: The clause that tells the user why micro-batches cannot be split.
            changes_buffers: Whether a pass changes the model, as batch normalisation does.
        """
        divider = self._divider
        self._is_whole = True
        self.split = None
        divider.count_rows(self._num_micro_batches)  # Each whole micro-batch counts as one row.
        if self._has_split_unchecked:
            divider.notices.note_difference(
                f"earlier micro-batches were split by rows, which an equivalence check in step "
                f"{self._global_step} showed to be inexact"
            )
        has_work_for_all_ranks = self._num_micro_batches >= divider.ranks.size
        if has_work_for_all_ranks:
            return
        # An idle rank's buffers would be outdated, so it is better that it computes the same as the others.
        # A single micro-batch is computed everywhere too, which spares the rounding and the sending of its gradient.
        if self._num_micro_batches == 1 or changes_buffers or has_batch_statistics(divider.model):
            divider.repeat_everywhere()
        divider.note_idle_ranks(
            f"micro-batches cannot be split by rows ({obstacle})",
            f"give a step at least {divider.ranks.size} micro-batches with {self._accumulation_option}",
        )


def _check_after(step: int) -> int:
    """Returns the next step with a scheduled check, such as 10 after step 5, and 1000 after step 500."""
    period = _STEPS_OF_CHECKS[-1]
    next_multiple = (step // period + 1) * period
    return next((check_step for check_step in _STEPS_OF_CHECKS if check_step > step), next_multiple)
