"""Adapts Lightning's training step to ranks that divide each batch, so that each computes a part of its rows."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any

from lightning.pytorch.loops.optimization.automatic import ClosureResult
from lightning.pytorch.tuner.lr_finder import _LRCallback

from pushreduce.communication.interface.errors import UsageError
from pushreduce.integrations.lightning_metrics import DividedMetrics, weighted_mean
from pushreduce.integrations.sync_points import END_OF_STEP
from pushreduce.optimizer.batches.loss_terms import mark_loss

if TYPE_CHECKING:
    from lightning.pytorch import Trainer

SKIPPED = object()
"""The stand-in for a None from `training_step`, which Lightning refuses on several ranks."""


class DividedFit:
    """One rank's changes to a fit whose ranks divide each batch. They last until `close`.

    The object takes the place of Lightning's `ClosureResult` class, so each result of `training_step` passes through
    `from_training_step_output`.

    A `training_step` that logs with `sync_dist=True` makes a collective call, which a rank misses if it returns early.
    The ranks therefore also wait for each other at the end of each `training_step`. They stop waiting there once a step
    has returned a loss on some rank and has logged such a metric on none. They resume when a step logs one again.

    Args:
        trainer: Lightning's trainer.
        gather: Takes the name of a collective call and this rank's value, and returns the values of all
            ranks. With `needs_all=False`, it leaves out ranks that wait at `END_OF_STEP` or have no batch.
    """

    def __init__(self, trainer: Trainer, gather: Callable[..., list[Any]]) -> None:
        if len(trainer.optimizers) != 1:
            raise UsageError(
                "divide_batches=True needs exactly one optimizer: remove it, or combine the optimizers"
            )
        if trainer.gradient_clip_algorithm == "value":
            raise UsageError('divide_batches=True can clip the mean gradient only by its norm: use "norm"')
        self._trainer = trainer
        self._gather = gather
        self._has_logged = False
        """Whether this rank has reduced a metric in the current `training_step`."""
        self._may_log = True
        """Whether `training_step` may reduce a metric, because the last one did, or returned None on all ranks."""
        self._metrics = DividedMetrics(trainer.fit_loop.epoch_loop, self._gather_logged)
        trainer.fit_loop.epoch_loop.automatic_optimization.output_result_cls = self

    def begin_batch(self) -> None:
        """Tells the metrics about this rank's part of a new training batch, and tells Lightning if it is the last one.

        The strategy calls it whenever a batch moves to the device. Calls from validation or a script's hook do nothing.
        """
        # Lightning keeps the name of the hook that it is running in `_current_fx_name`.
        if self._trainer.training and self._trainer.lightning_module._current_fx_name == "batch_to_device":
            # This is the fit's only loader, a `TrainingLoader`. It sets Lightning's flag for the last batch.
            (loader,) = self._trainer.fit_loop._combined_loader.flattened
            self._metrics.local_batch = loader.begin_batch()

    def _gather_logged(self, purpose: str, value: Any) -> list[Any]:
        """Gathers a logged value from the ranks that have one, and sets `_has_logged` during `training_step`."""
        self._has_logged |= self._trainer.lightning_module._current_fx_name == "training_step"
        return self._gather(purpose, value, needs_all=False)

    def from_training_step_output(self, output: Any, normalize: int) -> Any:
        """Converts the result of `training_step` to a `ClosureResult`. It may be collective.

        During `lr_find`, the result reports the loss of the whole batch instead of the loss of this rank's local batch.

        Args:
            output: The loss, `SKIPPED`, or a mapping with the "loss" and perhaps the "num_samples" that it averages.
            normalize: The number of accumulated batches, by which Lightning divides the loss.
        """
        if output is SKIPPED:
            output = None
        elif isinstance(output, Mapping) and all(
            output.get(key) is not None for key in ("loss", "num_samples")
        ):
            # The mark leaves the value as it is. It tells the optimizer how many samples the loss averages,
            # from which the optimizer finds the weight of this rank's gradient.
            output = {**output, "loss": mark_loss(output["loss"], output["num_samples"])}
        if self._may_log or self._has_logged:
            # A rank that has returned early waits here while the others reduce their metrics without it.
            reports = self._gather(END_OF_STEP, [self._has_logged, output is None])
            have_logged, have_skipped = zip(*reports, strict=True)
            self._may_log = any(have_logged) or all(have_skipped)
            self._has_logged = False
        result = ClosureResult.from_training_step_output(output, normalize)
        is_in_lr_find = any(isinstance(callback, _LRCallback) for callback in self._trainer.callbacks)
        if is_in_lr_find:
            result.loss = self._loss_of_batch(result.loss)  # The suggested learning rate depends on it.
        return result

    def _loss_of_batch(self, loss: Any) -> Any:
        """Returns the mean of the ranks' losses, weighted by rows, or None if `loss` is None. It is collective."""
        # A rank without a loss must still take part, so it sends the weight 0.
        loss_and_rows = [0.0, 0] if loss is None else [float(loss), self._metrics.local_batch.num_rows]
        mean = weighted_mean(self._gather("the loss of lr_find", loss_and_rows))
        return None if loss is None else loss.new_tensor(mean)

    def close(self) -> None:
        """Restores Lightning's own handling of metrics and of the results of `training_step`."""
        self._metrics.close()
        # Deleting the object's attribute uncovers that of its class, which is `ClosureResult`.
        del self._trainer.fit_loop.epoch_loop.automatic_optimization.output_result_cls
