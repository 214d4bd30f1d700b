"""Changes Lightning's loop so that the ranks can divide the micro-batches of each step.

Every rank draws all micro-batches. Lightning hands them over one at a time, so they are held until the last one of the
step has come. Each rank then runs the forward and backward passes of its rows, and all get what those have logged.
Only then do the held micro-batches reach `on_train_batch_end`. If the work cannot be divided, every rank runs
Lightning's own loop. A `Division`'s `divider` assigns the rows to the ranks, and combines their gradients.

What a micro-batch's passes have logged and returned is recorded, and replayed on this rank. The ranks do not merge
their records in every step, so some are replayed late. If `divider.is_repeated_everywhere` is set, every rank computes
all rows.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from copy import deepcopy
from functools import partial
from typing import TYPE_CHECKING, Any

import torch

from pushreduce import torch_private
from pushreduce.gradients.mean_gradient import MeanGradient
from pushreduce.gradients.named_algorithm import successor_of
from pushreduce.integrations.lightning_steps.division import Division, MicroBatch
from pushreduce.integrations.lightning_steps.package import Package
from pushreduce.optimizer import process
from pushreduce.overrides import overriding, wrapping

if TYPE_CHECKING:
    from lightning.pytorch import Trainer
    from torch.optim import Optimizer


_BATCH_END = "on_train_batch_end"


class DividedSteps:
    """Changes Lightning's steps on one rank, for one fit.

    For example, with `accumulate_grad_batches=3`, Lightning calls `_run` three times for a step. The first two calls
    only hold their micro-batches, and Lightning's `on_train_batch_end` is skipped for them. The third computes this
    rank's share of all three, makes up for the skipped hooks, and updates the weights.

    A method that takes `original` wraps a function of Lightning, which it receives in that argument.
    """

    def __init__(self, package: Package, trainer: Trainer) -> None:
        self._package = package
        self._trainer = trainer
        self._loop = trainer.fit_loop.epoch_loop
        self._optimization = self._loop.automatic_optimization
        self._division: Division | None = None
        self._held: list[MicroBatch] = []
        """The micro-batches of the present step that Lightning has handed over, and that no rank has computed yet."""
        self._has_begun = False
        """Whether Lightning has handed over a micro-batch in this fit."""
        self._is_drawing = False
        """Whether the next batch that Lightning moves to the device is a training batch of its loop."""
        self._skips_batch_end = False
        """Whether Lightning's coming calls of `on_train_batch_end` are for a micro-batch that is held."""

    @contextmanager
    def installed(self) -> Iterator[None]:
        """Returns the context in which the trainer's loops run."""
        with ExitStack() as stack:
            # A single rank divides nothing. With several ranks, the strategy allows only one optimizer.
            if process.size() > 1:
                call = self._package.module("trainer.call")
                stack.enter_context(wrapping(call, _call_callback_hooks=self._call_hook))
                stack.enter_context(wrapping(call, _call_lightning_module_hook=self._call_hook))
                stack.enter_context(wrapping(self._loop, advance=self._advance))
                stack.enter_context(wrapping(self._trainer.strategy, batch_to_device=self._batch_to_device))
                stack.enter_context(wrapping(self._optimization, run=self._run))
                stack.enter_context(wrapping(self._trainer.strategy, optimizer_step=self._optimizer_step))
            yield

    @property
    def is_in_pass(self) -> bool:
        """Whether the caller is inside a pass that not all ranks run."""
        return self._division is not None and self._division.is_in_pass

    def before_validation(self) -> None:
        """Delivers what has been logged so far. It is collective.

        If micro-batches are still held, it tells the user that the order differs from one machine's.
        """
        if self._division is not None:
            self._division.deliver_late_records()
            if self._held:
                self._division.divider.notices.note_difference(
                    "a validation in the middle of a step comes before the passes of that step"
                )

    def _current_division(self) -> Division:
        """Returns the division for the present optimizer, which a hook may have replaced."""
        (synchroniser,) = self._trainer.strategy.synchronisers
        if self._division is None or self._division.synchroniser is not synchroniser:
            self._division = Division(self._package, self._trainer, synchroniser)
        return self._division

    def _hand_over_if_due(self) -> None:
        """Continues with an algorithm if `auto` must leave the default step. See `successor_of`."""
        division = self._current_division()
        mean = division.synchroniser
        if isinstance(mean, MeanGradient) and (successor := successor_of(mean)) is not None:
            division.deliver_late_records()
            self._trainer.strategy.continue_with([successor])

    def _advance(self, original: Callable[..., None], fetcher: Any) -> None:
        """Wraps one iteration of Lightning's loop, to first compute the micro-batches that an earlier step has left."""
        self._skips_batch_end = False
        # Lightning skips a batch that is None. If that was the last of a step, the earlier ones are still held.
        if self._held and self._loop._accumulated_batches_reached():
            self.run_held_everywhere()
        with overriding(self, _is_drawing=True):
            original(fetcher)

    def _batch_to_device(
        self, original: Callable[..., Any], batch: Any, *arguments: Any, **keywords: Any
    ) -> Any:
        """Wraps the last stage of loading a batch, so that training gets rank 0's if the ranks draw different ones."""
        moved = original(batch, *arguments, **keywords)
        if not self._is_drawing:
            return moved
        self._is_drawing = False
        self._trainer.strategy.follow_optimizers(self._trainer)  # A hook may have replaced the optimizer.
        if self._loop.batch_progress.current.ready % self._trainer.accumulate_grad_batches == 0:
            self._hand_over_if_due()
        # An epoch's first step cannot be computed again, because every rank runs its first pass at once.
        begins_epoch = self._loop.batch_progress.current.ready < self._trainer.accumulate_grad_batches
        divider = self._current_division().divider
        (used,) = divider.of_rank_0([moved], begins_epoch=begins_epoch, loaded=[batch])
        return self._package.module("utilities").move_data_to_device(used, self._trainer.strategy.root_device)

    def _call_hook(
        self, original: Callable[..., Any], trainer: Trainer, hook: str, *rest: Any, **keywords: Any
    ) -> Any:
        """Calls a hook of the callbacks or the module, except `on_train_batch_end` for a micro-batch that is held."""
        if trainer is self._trainer and hook == _BATCH_END and self._skips_batch_end:
            return None
        return original(trainer, hook, *rest, **keywords)

    # -- divided steps ---------------------------------------------------------------------------------------------

    def _run(self, original: Callable[..., Any], optimizer: Optimizer, batch_idx: int, arguments: Any) -> Any:
        """Wraps Lightning's automatic optimization of one micro-batch, and returns the `outputs` for the hooks.

        It holds the micro-batch, or takes a divided step if that is the step's last one. If the steps cannot be
        divided, it runs Lightning's own code instead.
        """
        division = self._current_division()
        division.divider.combiner.begin_step()
        # The first pass of a fit or an epoch may create attributes that its step uses, so every rank runs it.
        is_first = batch_idx == 0 or not self._has_begun
        is_first_of_several = is_first and self._loop._should_accumulate()
        if is_first_of_several and self._has_begun:
            division.divider.note_repeated_first_pass(self._trainer.num_training_batches)
        self._has_begun = True
        if not (division.divider.is_repeated_everywhere or is_first_of_several):
            micro_batch = MicroBatch(arguments, batch_idx, deepcopy(self._loop.batch_progress))
            if self._loop._should_accumulate():  # Further micro-batches of this step will come.
                self._held.append(micro_batch)
                self._skips_batch_end = True
                return {}
            # The review may find that the steps cannot be divided after all, so the flag is read again.
            division.review([*self._held, micro_batch])
            if not division.divider.is_repeated_everywhere:
                return self._step(division, micro_batch)
            self.run_held_everywhere()
        # The loaders shuffle with the CPU's generator, from which only the hosts without a GPU draw for dropout.
        keeps_generator = is_first_of_several and division.divider.ranks.mixes_devices
        with (
            torch.random.fork_rng(devices=[], enabled=keeps_generator),
            division.divider.combiner.accumulating(),  # `_optimizer_step` combines the ranks' gradients.
        ):
            return original(optimizer, batch_idx, arguments)

    def _step(self, division: Division, last: MicroBatch) -> dict[str, Any]:
        """Takes a divided step with the held micro-batches and the last one, and returns the last one's outputs."""
        outputs: dict[str, Any] = {}

        def closure() -> torch.Tensor | None:
            """Computes the step's gradient, and returns the last micro-batch's loss, or None for no loss."""
            nonlocal outputs
            held = self._held
            self._held = []
            *earlier_records, last_record = division.compute([*held, last])
            for micro_batch, record in zip(held, earlier_records, strict=True):
                with micro_batch.as_current(self._loop):
                    self._end_batch(micro_batch, division.deliver(record))
            outputs = division.deliver(last_record)
            # With None, Lightning's `GradScaler` skips the step, which it must do on all ranks or on none.
            if last_record is not None:
                return outputs.get("loss")
            # The records were not merged in this step, so the loss is unknown, and 0 stands in for it.
            has_gradients = any(each.grad is not None for each in division.divider.model.parameters())
            return torch.zeros(()) if has_gradients else None

        self._optimization._optimizer_step(last.batch_idx, closure)
        return outputs

    def _end_batch(self, micro_batch: MicroBatch, outputs: Any) -> None:
        """Makes the calls of `on_train_batch_end` that were skipped while a micro-batch was held."""
        call = self._package.module("trainer.call")
        arguments = self._trainer, _BATCH_END, outputs, micro_batch.inputs, micro_batch.batch_idx
        with overriding(self, _skips_batch_end=False):  # These calls go through `_call_hook` too.
            call._call_callback_hooks(*arguments)
            call._call_lightning_module_hook(*arguments)

    # -- steps that every rank computes ----------------------------------------------------------------------------

    def run_held_everywhere(self) -> None:
        """Delivers any logs that are pending, and computes all held micro-batches on every rank. It is collective."""
        if self._division is None:
            return
        self._division.deliver_late_records()
        held = self._held
        self._held = []
        optimizer = self._division.optimizer
        # The instance's `run` is wrapped by `_run`, whereas the class still has Lightning's.
        run = partial(type(self._optimization).run, self._optimization, optimizer)
        for micro_batch in held:
            with micro_batch.as_current(self._loop):
                with self._division.divider.combiner.accumulating():
                    outputs = run(micro_batch.batch_idx, micro_batch.arguments)
                self._end_batch(micro_batch, outputs)

    def _optimizer_step(
        self, original: Callable[..., Any], optimizer: Optimizer, closure: Callable[[], Any], **keywords: Any
    ) -> Any:
        """Takes a step of automatic or manual optimization.

        If every rank computes the whole step, the closure runs inside the divider's `accumulate`, which times it and
        combines the ranks' gradients.
        """
        division = self._current_division()
        divider = division.divider
        is_automatic = self._trainer.lightning_module.automatic_optimization
        # A wrapped optimizer gets no closure. Under a gradient scaler, it gets none on one machine either.
        wrapped = getattr(division.synchroniser, "wrapped", None)
        has_scaler = getattr(self._trainer.precision_plugin, "scaler", None) is not None
        if is_automatic and not has_scaler and wrapped and torch_private.has_scripts_code_in_step(wrapped):
            divider.notices.note_difference(
                "the optimizer's step pre-hook runs after the backward pass and not before it, which matters only if "
                "it reads or changes the weights or the gradients (edit gradients in on_before_optimizer_step)"
            )
        # With manual optimization the passes are over already, so the divider could not time them.
        if not (divider.is_repeated_everywhere and is_automatic):
            return original(optimizer, closure, **keywords)

        def repeated() -> Any:
            results = []  # `accumulate` discards the closure's loss, so this list catches it.
            divider.accumulate(count=1, run=lambda _: results.append(closure()), factor=divider.ranks.size)
            return results[0]

        return original(optimizer, repeated, **keywords)
