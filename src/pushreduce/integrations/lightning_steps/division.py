"""Runs one rank's share of each step of a Lightning module, and reports what differs from one machine.

`SplitPolicy` decides whether micro-batches may be split by rows. The divider assigns the rows to the ranks by their
speeds, and combines their gradients.

`divider.notices.note_difference` tells the user once of each way in which the job departs from training on one machine.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

import torch
from lightning_utilities.core.apply_func import apply_to_collection

from pushreduce.algorithms.auto.choice import is_local
from pushreduce.gradients.mean_gradient import MeanGradient
from pushreduce.gradients.micro_batches import DividedMicroBatches
from pushreduce.gradients.named_algorithm import Synchroniser, combiner_of, stepped_by
from pushreduce.gradients.passes import DividedPasses, with_own_generators
from pushreduce.gradients.splitting.logged_values import MicroBatchId
from pushreduce.gradients.splitting.policy import SplitPolicy
from pushreduce.gradients.splitting.rows import Layout
from pushreduce.gradients.splitting.split import RowSlice, scale_gradients
from pushreduce.integrations.lightning_steps.package import Package
from pushreduce.integrations.lightning_steps.records import Record, Recorder, is_empty
from pushreduce.overrides import overriding
from pushreduce.settings.error_text import listed

if TYPE_CHECKING:
    from lightning.pytorch import Trainer

_READERS_OF_OUTPUTS = ("tuner.lr_finder", "callbacks.spike")
"""Lightning's own modules whose callbacks read the outputs of `training_step`."""
_AFTER_EACH_PASS = ("backward", "on_after_backward")
_BETWEEN_PASSES = ("on_train_batch_start", "on_train_batch_end")
"""The hooks that one machine calls between the passes of a step."""
_READERS_OF_GRADIENTS = ("on_before_optimizer_step", "configure_gradient_clipping")
"""The hooks that expect the gradient of the whole step."""


class MicroBatch(NamedTuple):
    """A micro-batch as Lightning has handed it over."""

    arguments: dict[str, Any]
    """The arguments of `training_step`."""
    batch_idx: int
    progress: Any
    """A copy of Lightning's counters of batches at that time."""

    @property
    def inputs(self) -> Any:
        return self.arguments["batch"]

    def with_inputs(self, inputs: Any) -> MicroBatch:
        return self._replace(arguments={**self.arguments, "batch": inputs})

    @contextmanager
    def as_current(self, epoch_loop: Any) -> Iterator[None]:
        """Returns a context in which the script and `self.log` see this micro-batch as Lightning's present batch."""
        with (
            overriding(epoch_loop, batch_progress=self.progress),
            overriding(epoch_loop._results, batch=self.inputs, batch_size=None),
        ):
            yield


class Division:
    """Computes one rank's share of the steps of one optimizer.

    For example, a step has one micro-batch of 8 rows, and rank 0 is three times as fast as rank 1. They run
    `training_step` on 6 rows and on 2. If the loss is a mean over the rows, their gradients get the weights 6/8 and
    2/8. If their passes log the accuracies 0.5 and 1.0, both ranks end up logging 0.625, as one machine would.

    All ranks make these calls for each step:

    1. `review` decides whether the micro-batches are split. If `divider.is_repeated_everywhere` is set afterwards, the
       caller runs Lightning's own step instead of the next two calls.
    2. `compute` runs this rank's slices, and merges all ranks' records into one for each micro-batch.
    3. `deliver` replays each of those records, as if this rank had computed the whole micro-batch.

    Merging takes a collective call, so most steps skip it as long as no pass has logged anything. The records of those
    steps are delivered late: at the next merge, or by `deliver_late_records`.
    """

    def __init__(self, package: Package, trainer: Trainer, synchroniser: Synchroniser) -> None:
        self._package = package
        self._trainer = trainer
        self._loop = trainer.fit_loop.epoch_loop
        self._module = trainer.lightning_module
        self._has_own_hook = partial(package.has_own_hook, trainer)
        self.synchroniser = synchroniser
        self.optimizer = stepped_by(synchroniser)
        self._may_read_loss = self.optimizer is not synchroniser and not is_local(type(self.optimizer))
        """Whether Lightning's closure goes to an unknown optimizer, whose step size may depend on the loss."""
        self.divider = DividedMicroBatches(combiner_of(synchroniser), trainer.accumulate_grad_batches)
        self._num_job_steps = trainer.estimated_stepping_batches
        self.divider.expect_steps(self._num_job_steps, trainer.global_step)
        schedulers = [config.scheduler for config in trainer.lr_scheduler_configs]
        self._owners = [*trainer.callbacks, *schedulers]
        """The objects besides the module whose attributes a pass might change."""
        self._passes = DividedPasses(self.divider, self._owners)
        self._begin_policy()
        self._recorder = Recorder(package, trainer)
        self._num_steps = 0
        self._has_logged = False
        """Whether any pass has logged or collected something. From then on, the ranks merge that in every step."""
        self._has_unmerged = False
        """Whether a step has been computed since the ranks last merged their records."""
        self.is_in_pass = False
        """Whether a pass is running. The other ranks may run none, so it must make no collective call."""
        self._repeat_if_indivisible()
        # The script may have asked for several devices, but each process uses one.
        if len(trainer.strategy.parallel_devices) > 1:
            self.divider.notices.note_difference(
                "each step has the batch of one device, and not of all the Trainer's devices"
            )

    def _begin_policy(self) -> None:
        """Starts the policy for the present number of micro-batches in a step, which a callback may change."""
        self._accumulation: int = self._trainer.accumulate_grad_batches
        # Until the policy splits micro-batches, the divider counts each of them as one row.
        self.divider.count_rows(self._accumulation)
        # No loss of a Lightning module is known in advance, so only checks can show that it may be split.
        self._policy = self._passes.policy = SplitPolicy(
            self.divider,
            Layout(),
            known=None,
            owners=self._owners,
            accumulation_option="accumulate_grad_batches",
        )

    def _repeat_if_indivisible(self) -> None:
        """Makes every rank compute all of each step, with a warning, if `training_step` cannot be divided."""
        is_in_signature = self._package.module("utilities.signature_utils").is_param_in_hook_signature
        if not self._module.automatic_optimization:
            cause = "with manual optimization, training_step takes the step itself"
            remedy = "return the loss from it and use automatic optimization"
        elif is_in_signature(self._module.training_step, "dataloader_iter", explicit=True):
            cause = "training_step draws its batches itself"
            remedy = "let it take a batch instead of dataloader_iter"
        else:
            return
        self.divider.repeat_everywhere()
        # This gives all ranks equal shares, and tells the algorithm `auto` that each of them computes a copy.
        self.divider.set_least_rows(least=self.divider.ranks.size, computed_rows=self.divider.ranks.size)
        self.divider.note_idle_ranks(cause, remedy)

    # -- a step ----------------------------------------------------------------------------------------------------

    def review(self, micro_batches: Sequence[MicroBatch]) -> None:
        """Decides how the step is divided, and may set `divider.is_repeated_everywhere`. It is collective."""
        if self._accumulation != self._trainer.accumulate_grad_batches:
            self._begin_policy()
        self._num_steps += 1
        self._review(micro_batches)

    def _review(self, micro_batches: Sequence[MicroBatch]) -> None:
        inputs = [micro_batch.inputs for micro_batch in micro_batches]
        step = self._trainer.global_step + 1
        is_last = step == self._num_job_steps
        # Every rank may have run the epoch's first micro-batch already.
        begins_epoch = micro_batches[0].batch_idx < self._accumulation
        run = partial(self._run_check, micro_batches)
        self._policy.review(inputs, run, global_step=step, begins_epoch=begins_epoch, is_last=is_last)

    def compute(self, micro_batches: Sequence[MicroBatch]) -> list[Record | None]:
        """Computes the step's gradient, and returns each micro-batch's merged record. It is collective.

        All records are None if the ranks skip merging in this step.
        """
        optimization = self._loop.automatic_optimization
        # Lightning clears the gradients only at a step's first micro-batch, so it is asked about that one.
        if zero_grad := optimization._make_zero_grad_fn(micro_batches[0].batch_idx, self.optimizer):
            zero_grad()
        scaler = getattr(self._trainer.precision_plugin, "scaler", None)
        if scaler is not None:  # Its first call creates the scale, which a rank without slices needs too.
            scaler.scale(torch.ones((), device=self._module.device))
            self.divider.notices.note_loss_scaling()
        inputs = [micro_batch.inputs for micro_batch in micro_batches]
        # The calls that were skipped for the earlier micro-batches come after all passes.
        before_update = [*_READERS_OF_GRADIENTS, "optimizer_step", *_BETWEEN_PASSES * (len(inputs) > 1)]
        parameters = list(self._module.parameters())
        # Repeating the step for a check needs its earlier gradients, such as those of an epoch's first pass.
        may_repeat = self._policy.needs_forms and isinstance(self.synchroniser, MeanGradient)
        earlier = {each: each.grad.clone() for each in parameters if may_repeat and each.grad is not None}
        with self._passes.accumulating(
            inputs,
            self._num_steps,
            may_edit_after_pass=any(map(self._has_own_hook, _AFTER_EACH_PASS)),
            may_edit_before_update=any(map(self._has_own_hook, before_update)),
        ) as row_slices:
            # Every rank has the gradients of the step's earlier passes, and those that the optimizer never clears. They
            # must count once in the ranks' sum. With local steps, a rank counts by its share of the rows, so an idle
            # one would lose an equal part.
            if not self.divider.combiner.works_alone:
                scale_gradients(parameters, self.divider.own_share)
            for row_slice in row_slices:
                self._run_slice(micro_batches[row_slice.number], row_slice)
        if of_rank_0 := self._passes.take_back(inputs):
            moved = self._package.module("utilities").move_data_to_device(of_rank_0, self._module.device)
            return self.compute(list(map(MicroBatch.with_inputs, micro_batches, moved, strict=True)))
        if self._passes.take_back_for_check():
            for parameter, gradient in earlier.items():
                parameter.grad = gradient
            self._review(micro_batches)
            return self.compute(micro_batches)
        self._note_hooks()
        self._has_unmerged = True
        may_skip_step = scaler is not None and len(micro_batches) > 1
        return self._records_of_step(len(micro_batches), may_skip_step=may_skip_step)

    def _records_of_step(self, num_micro_batches: int, *, may_skip_step: bool) -> list[Record | None]:
        """Returns the merged record of each micro-batch, or None for each if this step needs no merge.

        If it merges, it also delivers the late records of earlier steps.

        Args:
            may_skip_step: Whether the ranks need the last record to agree on skipping the step, as Lightning does
                under a gradient scaler if the last micro-batch has no loss.
        """
        # A pass may begin to log at any step, which the other ranks must learn before their loggers write.
        is_due = self._num_steps == 1 or self._trainer._logger_connector.should_update_logs
        if not (self._has_logged or self._reads_outputs or is_due or may_skip_step):
            return [None] * num_micro_batches
        records = self._merge()
        # Under a forecast or local steps, the hosts' batches may have begun to differ unnoticed, and a micro-batch may
        # then have no record. Its hooks still need outputs, so the latest record stands in.
        stand_in = records[max(records)]
        ids = [MicroBatchId(self._num_steps, index) for index in range(num_micro_batches)]
        records_of_step: list[Record | None] = [records.pop(record_id, stand_in) for record_id in ids]
        self._deliver_late(list(records.values()))  # Those that remain are from earlier steps.
        return records_of_step

    def deliver(self, record: Record | None) -> dict[str, Any]:
        """Repeats what a micro-batch's pass has logged and collected, and returns the `outputs` for the hooks."""
        if record is None:  # The step was not merged, which happens only if no hook reads the outputs.
            return {}
        self._has_logged |= not is_empty(record)  # A record with nothing but outputs counts as empty.
        with self._trainer.precision_plugin.train_step_context():  # It may set the dtype of a logged value.
            return self._recorder.replay(record, self.divider.notices.note_difference)

    def deliver_late_records(self) -> None:
        """Delivers the records of the steps in which the ranks have not merged them. It is collective."""
        if self._has_unmerged:
            self._deliver_late(list(self._merge().values()))

    def _merge(self) -> dict[MicroBatchId, Record]:
        """Returns all ranks' records since the last merge, as one for each micro-batch. It is collective."""
        self._has_unmerged = False
        return self._passes.logged.merge()

    def _deliver_late(self, records: Sequence[Record]) -> None:
        """Delivers records of earlier steps, and reports the delay unless all of them are empty."""
        if not all(map(is_empty, records)):
            self.divider.notices.note_difference(
                "the first values that training_step has logged arrived some steps late"
            )
        for record in records:
            self.deliver(record)

    @property
    def _reads_outputs(self) -> bool:
        """Whether any hook or the optimizer may read what `training_step` returns."""
        at_batch_end = self._has_own_hook("on_train_batch_end", _READERS_OF_OUTPUTS)
        return at_batch_end or self._may_read_loss or self._has_own_hook("optimizer_step")

    # -- a pass ----------------------------------------------------------------------------------------------------

    def _run_check(self, micro_batches: Sequence[MicroBatch], index: int, inputs: Any) -> Record:
        """Runs one pass of a check on some or all rows of a micro-batch, and returns its record."""
        # The script may change its batch in place, and the step needs it again.
        return self._run_pass(micro_batches[index], apply_to_collection(inputs, torch.Tensor, torch.clone))

    def _run_slice(self, micro_batch: MicroBatch, row_slice: RowSlice) -> None:
        """Adds a slice's weighted gradient to the step's, and keeps its record for the next merge."""
        step_number = self._trainer.global_step
        with (
            with_own_generators(self._module.device, step_number, row_slice),
            self._passes.computing(row_slice, torch.initial_seed(), step_number) as record,
        ):
            record.update(self._run_pass(micro_batch, row_slice.inputs()))

    def _run_pass(self, micro_batch: MicroBatch, inputs: Any) -> Record:
        """Runs `training_step` and the backward pass on some or all rows of a micro-batch, and returns the record."""
        optimization = self._loop.automatic_optimization

        @torch.enable_grad()
        def run() -> dict[str, Any]:
            result = optimization._training_step({**micro_batch.arguments, "batch": inputs})
            if result.closure_loss is None:  # The script skips this micro-batch.
                return {}
            self._passes.note_loss(result.closure_loss)
            if backward := optimization._make_backward_fn(self.optimizer):
                backward(result.closure_loss)
            outputs: dict[str, Any] = result.asdict()
            return outputs

        with micro_batch.as_current(self._loop), overriding(self, is_in_pass=True):
            return self._recorder.record(
                run, with_outputs=self._reads_outputs, begins_epoch=micro_batch.batch_idx == 0
            )

    # -- differences from one machine ------------------------------------------------------------------------------

    def _note_hooks(self) -> None:
        """Reports the script's hooks that run in another order, or see another gradient, than on one machine."""
        if after_each_pass := list(filter(self._has_own_hook, _AFTER_EACH_PASS)):
            self.divider.notices.note_difference(
                f"each host's own part of the gradient goes to {listed(after_each_pass, 'and')} (under all-reduce "
                "SGD, on_before_optimizer_step gets the whole)"
            )
        before_update = list(filter(self._has_own_hook, _READERS_OF_GRADIENTS))
        # Clipping by norm needs no report, because it is applied to the gradient that the update uses.
        if self._trainer.gradient_clip_val and self._trainer.gradient_clip_algorithm == "value":
            before_update.append("clipping by value")
        self._passes.note_hooks(
            between_passes=list(filter(self._has_own_hook, _BETWEEN_PASSES))
            if self._accumulation > 1
            else (),
            before_update=before_update,
        )
