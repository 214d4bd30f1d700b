"""Adapts Lightning's training step to ranks that divide each batch."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from lightning.pytorch.loops.optimization.automatic import ClosureResult
from lightning.pytorch.tuner.lr_finder import _LRCallback

from pushreduce.communication.interface.errors import UsageError
from pushreduce.engine.batches.loss_terms import mark_loss
from pushreduce.integrations.lightning_metrics import DividedMetrics, weighted_mean
from pushreduce.integrations.rendezvous import END_OF_STEP

SKIPPED = object()
"""It stands for a None from `training_step`, which Lightning refuses on several ranks."""


class DividedFit:
    """One rank's side of one fit. Until `close`, it reads the results of `training_step` for Lightning."""

    def __init__(self, trainer: Any, gather: Callable[..., list[Any]]) -> None:
        if len(trainer.optimizers) != 1:
            raise UsageError(
                "divide_batches=True needs exactly one optimizer: remove it, or combine the optimizers"
            )
        if trainer.gradient_clip_algorithm == "value":
            raise UsageError('divide_batches=True can clip the mean gradient only by its norm: use "norm"')
        self._trainer = trainer
        self._gather = gather
        self._has_logged = False
        self._may_log = True
        """Whether the ranks expect `training_step` to reduce a metric, because the last one did."""
        self._metrics = DividedMetrics(trainer.fit_loop.epoch_loop, self._gather_logged)
        trainer.fit_loop.epoch_loop.automatic_optimization.output_result_cls = self

    def begin_batch(self) -> None:
        """Runs when a batch moves to the device, which also happens in validation and in the script's hooks."""
        if self._trainer.training and self._trainer.lightning_module._current_fx_name == "batch_to_device":
            (loader,) = self._trainer.fit_loop._combined_loader.flattened
            self._metrics.part = loader.begin_batch()

    def _gather_logged(self, purpose: str, value: Any) -> list[Any]:
        self._has_logged |= self._trainer.lightning_module._current_fx_name == "training_step"
        return self._gather(purpose, value, needs_all=False)

    def from_training_step_output(self, output: Any, normalize: int) -> Any:
        if output is SKIPPED:
            output = None
        elif isinstance(output, Mapping) and all(
            output.get(key) is not None for key in ("loss", "num_samples")
        ):
            output = {**output, "loss": mark_loss(output["loss"], output["num_samples"])}
        if self._may_log or self._has_logged:
            # A rank that has returned early waits here while the others reduce their metrics without it.
            told = self._gather(END_OF_STEP, [self._has_logged, output is None])
            have_logged, have_skipped = zip(*told, strict=True)
            self._may_log = any(have_logged) or all(have_skipped)
            self._has_logged = False
        result = ClosureResult.from_training_step_output(output, normalize)
        if any(isinstance(each, _LRCallback) for each in self._trainer.callbacks):
            result.loss = self._loss_of_batch(result.loss)  # The suggested learning rate depends on it.
        return result

    def _loss_of_batch(self, loss: Any) -> Any:
        own = [0.0, 0] if loss is None else [float(loss), self._metrics.part.num_rows]
        mean = weighted_mean(self._gather("the loss of lr_find", own))
        return None if loss is None else loss.new_tensor(mean)

    def close(self) -> None:
        self._metrics.close()
        del self._trainer.fit_loop.epoch_loop.automatic_optimization.output_result_cls
