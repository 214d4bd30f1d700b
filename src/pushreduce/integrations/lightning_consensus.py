"""The part of a Lightning strategy that wraps the optimizers, and validates and saves the consensus model.

It does not import Lightning, so that it serves both `lightning.pytorch` and `pytorch_lightning`.
"""

from __future__ import annotations

import copy
from functools import cached_property
from typing import TYPE_CHECKING, Any

import torch
from torch import nn

from pushreduce.communication.interface.errors import UsageError
from pushreduce.gradients.named_algorithm import Synchroniser, stepped_by
from pushreduce.integrations.sync_points import VALIDATION, SyncPoints
from pushreduce.integrations.unsupported import refuse_in_trainer
from pushreduce.optimizer import process
from pushreduce.optimizer.guards.unfreezing import move_to_consensus
from pushreduce.optimizer.optimizer import DistributedOptimizer

if TYPE_CHECKING:
    from lightning.pytorch import Trainer

_Strategy: Any = object
"""A placeholder base class. It stands for Lightning's strategy, which a subclass lists after the mixin."""


class ConsensusStrategy(_Strategy):
    """A mixin that makes a Lightning strategy train with `DistributedOptimizer`s.

    During a fit, the module holds this rank's own weights. The consensus model, which is the same on all ranks, takes
    their place for each validation and checkpoint, and for good when training ends.

    Args:
        worker: The `worker` argument of `DistributedOptimizer`, which is "process" or "host".
        arguments: The other keyword arguments for `DistributedOptimizer`.
        **keywords: The arguments for Lightning's strategy.
    """

    optimizers: list[Any]

    def __init__(self, worker: Any, arguments: dict[str, Any], **keywords: Any) -> None:
        self._worker = worker
        self._arguments = arguments
        super().__init__(**keywords)
        self._is_fitting = False
        self._has_failed = False
        self.synchronisers: list[Synchroniser] = []
        """What keeps the ranks' models together, for each optimizer that `follow_optimizers` has left."""

    @property
    def _running(self) -> list[Any]:
        """The optimizers as `follow_optimizers` has left them. `optimizers` differs if a hook has replaced one."""
        return list(map(stepped_by, self.synchronisers))

    @cached_property
    def _sync_points(self) -> SyncPoints:
        """The object through which the ranks wait for each other, and load and leave the consensus model.

        Its `all_gather_object` returns None if another rank has finished training. `follow_optimizers` replaces the
        object for a fit. This default is made on first use, because the ranks may not be connected any earlier.
        """
        return SyncPoints(process.own_communicator())

    # -- the optimizers ------------------------------------------------------------------------------------------------

    def on_train_batch_start(self, batch: Any, batch_idx: int) -> None:
        self.follow_optimizers(self.lightning_module.trainer)  # The module's hook may have changed them.

    def follow_optimizers(self, trainer: Trainer) -> None:
        """Wraps each new optimizer in a `DistributedOptimizer`, and closes those that a hook has removed.

        It is collective if the optimizers have changed, so all ranks must change them at the same point.
        """
        if self.optimizers == self._running:
            return
        by_optimizer = dict(zip(map(id, self._running), self.synchronisers, strict=True))
        for synchroniser in self.synchronisers:
            if stepped_by(synchroniser) not in self.optimizers and not synchroniser.is_closed:
                if isinstance(synchroniser, DistributedOptimizer):
                    synchroniser.finish()  # This completes the communication that is in flight.
                    # A new optimizer starts from the weights of rank 0. Those become the mean of all ranks'
                    # weights first, so that the progress of the other ranks is not lost.
                    move_to_consensus(synchroniser.algorithm)
                synchroniser.close()
        self.continue_with([by_optimizer.get(id(each)) or self._wrap(each) for each in self.optimizers])

    def continue_with(self, synchronisers: list[Synchroniser]) -> None:
        """Makes the trainer step the optimizers of these synchronisers."""
        self.synchronisers = synchronisers
        wrappers = [each for each in synchronisers if isinstance(each, DistributedOptimizer)]
        for wrapper in wrappers:
            refuse_in_trainer(wrapper.state_keeper.worker)  # It raises for a sharded model, and for `join`.
            # LearningRateMonitor names its metrics after the class of this attribute.
            vars(wrapper).setdefault("optimizer", wrapper.wrapped)
        # The trainer gets a list of its own, so that `follow_optimizers` notices if a hook edits that in place.
        self.optimizers = self._running
        callbacks = self.lightning_module.trainer.callbacks
        self._sync_points = SyncPoints(process.own_communicator(), synchronisers, callbacks)
        self._let_lightning_unscale(wrappers)

    def _wrap(self, optimizer: torch.optim.Optimizer) -> Synchroniser:
        """Returns a `DistributedOptimizer` around the optimizer, or the optimizer if it is one already.

        In the latter case, it raises UsageError if the strategy has arguments, which would be ignored.
        """
        if isinstance(optimizer, DistributedOptimizer):
            if self._arguments:
                raise UsageError(
                    "both PushReduceStrategy and configure_optimizers choose the algorithm: return the plain "
                    "optimizer from configure_optimizers"
                )
            return optimizer
        return DistributedOptimizer(optimizer, self.lightning_module, worker=self._worker, **self._arguments)

    def _let_lightning_unscale(self, wrappers: list[DistributedOptimizer]) -> None:
        """Lets Lightning unscale and clip the gradients under mixed precision.

        A `DistributedOptimizer` may claim to handle loss scaling itself, so that a `GradScaler` calls its `step` even
        after an overflow. Lightning refuses to clip for such an optimizer. `trainer_unscales` therefore withdraws the
        claim, except during the scaler's `step`.
        """
        for optimizer in wrappers:
            optimizer.trainer_unscales = True
        scaler = getattr(self.precision_plugin, "scaler", None)
        if scaler is None or not wrappers:
            return

        def step(optimizer: Any, *arguments: Any, **keywords: Any) -> Any:
            optimizer.trainer_unscales = False
            try:
                # The class still has the original method, which this function hides on the object.
                return type(scaler).step(scaler, optimizer, *arguments, **keywords)
            finally:
                optimizer.trainer_unscales = True

        scaler.step = step

    # -- the consensus model ---------------------------------------------------------------------------------------

    def on_validation_start(self) -> None:
        """Loads the consensus model for a validation during a fit, unless another rank has finished training."""
        if not self._is_fitting or self._sync_points.is_in_consensus:
            return
        if self._sync_points.all_gather_object(VALIDATION) is not None:
            self._sync_points.enter_consensus()

    def leave_consensus(self) -> None:
        self._sync_points.leave_consensus()

    def on_validation_end(self) -> None:
        """Restores this rank's own weights. Lightning calls it after the callbacks, which may save a checkpoint."""
        self._sync_points.leave_consensus()

    def end_training(self) -> None:
        """Waits until all ranks have stopped, and loads the consensus model."""
        self._sync_points.end()
        self._sync_points.enter_consensus()

    def on_train_end(self) -> None:
        """Ends training, and leaves the same final model on all ranks."""
        # A callback may have made a collective call on one rank only. This call also ends that rank's wait.
        self.end_training()
        # All ranks keep the weights that rank 0 holds at this point, instead of getting their own back.
        self._sync_points.keep(self.lightning_module)

    def lightning_module_state_dict(self) -> dict[str, Any]:
        """Returns the state dictionary of the consensus model. During training, all ranks must call it."""
        model: nn.Module = self.lightning_module
        if not self._is_fitting or self._sync_points.is_in_consensus:  # No other weights need to be loaded.
            return model.state_dict()
        if self._sync_points.all_gather_object("checkpoint") is None:  # Another rank has finished training.
            return model.state_dict()
        self._sync_points.enter_consensus()
        try:
            # The values are copied, because leaving the consensus model overwrites them in place.
            return {
                name: value.clone() if isinstance(value, torch.Tensor) else copy.deepcopy(value)
                for name, value in model.state_dict().items()
            }
        finally:
            self._sync_points.leave_consensus()

    def optimizer_state(self, optimizer: torch.optim.Optimizer) -> dict[str, Any]:
        """Returns the optimizer's state for a checkpoint of the consensus model.

        It leaves out the algorithm's state that belongs to this rank alone, since all ranks load the result.
        """
        inner = getattr(optimizer, "_optimizer", optimizer)  # Removes Lightning's wrapper.
        # A hook may have just replaced the optimizer by a plain one.
        return inner.consensus_state_dict() if isinstance(inner, DistributedOptimizer) else inner.state_dict()

    # -- the end -------------------------------------------------------------------------------------------------------

    def on_exception(self, exception: BaseException) -> None:
        self._has_failed = True

    def teardown(self) -> None:
        """Closes the optimizers of a fit, which is collective, unless the fit has failed."""
        # After a failure, the other ranks would not take part in `close()`.
        if self._is_fitting and not self._has_failed:
            for synchroniser in self.synchronisers:
                synchroniser.close()
        self._is_fitting = False
        # Later runs must not use this fit's optimizers. No messages are in flight at this point.
        self._sync_points = SyncPoints(process.own_communicator())
        super().teardown()
