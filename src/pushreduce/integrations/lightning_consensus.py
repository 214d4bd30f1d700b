"""The part of a Lightning strategy that wraps the optimizers, and validates and saves the consensus model.

It does not import Lightning, so that it serves both `lightning.pytorch` and `pytorch_lightning`.
"""

from __future__ import annotations

import copy
from functools import cached_property
from typing import Any

import torch
from torch import nn

from pushreduce.communication.interface.errors import UsageError
from pushreduce.engine import process
from pushreduce.engine.guards.unfreezing import move_to_consensus
from pushreduce.engine.optimizer import DistributedOptimizer
from pushreduce.integrations.rendezvous import VALIDATION, Rendezvous
from pushreduce.integrations.unsupported import refuse_in_trainer

_Strategy: Any = object
"""It stands for the strategy of Lightning that follows among the bases of a subclass."""


class ConsensusStrategy(_Strategy):
    """A mixin for one of Lightning's strategies.

    Args:
        worker, arguments: The arguments for `DistributedOptimizer`.
        **keywords: The arguments for Lightning's strategy.
    """

    optimizers: list[Any]

    def __init__(self, worker: Any, arguments: dict[str, Any], **keywords: Any) -> None:
        self._worker = worker
        self._arguments = arguments
        super().__init__(**keywords)
        self._is_fitting = False
        self._has_failed = False
        self._running: list[DistributedOptimizer] = []

    @cached_property
    def _rendezvous(self) -> Rendezvous:
        return Rendezvous(process.own_communicator())

    # -- the optimizers ------------------------------------------------------------------------------------------------

    def on_train_batch_start(self, batch: Any, batch_idx: int) -> None:
        self.follow_optimizers(self.lightning_module.trainer)  # The module's own hook has just run.

    def follow_optimizers(self, trainer: Any) -> None:
        """Wraps the optimizers, also if a hook has replaced them during the fit. All ranks must do that together."""
        if self.optimizers == self._running:
            return
        for each in self._running:
            if each not in self.optimizers and not each.is_closed:
                each.finish()
                move_to_consensus(each.algorithm)
                each.close()
        self._running = [each if each in self._running else self._wrap(each) for each in self.optimizers]
        for each in self._running:
            refuse_in_trainer(each.part_keeper.worker)
        self.optimizers = list(self._running)
        self._rendezvous = Rendezvous(process.own_communicator(), self._running, trainer.callbacks)
        self._let_lightning_unscale()

    def _wrap(self, optimizer: torch.optim.Optimizer) -> DistributedOptimizer:
        if isinstance(optimizer, DistributedOptimizer):
            if self._arguments:
                raise UsageError(
                    "both PushReduceStrategy and configure_optimizers choose the algorithm: return the plain "
                    "optimizer from configure_optimizers"
                )
            return optimizer
        wrapper = DistributedOptimizer(
            optimizer, self.lightning_module, worker=self._worker, **self._arguments
        )
        vars(wrapper)["optimizer"] = optimizer  # LearningRateMonitor names its metrics after this class.
        return wrapper

    def _let_lightning_unscale(self) -> None:
        """Tells only the scaler that the optimizer handles overflows, or Lightning would refuse to clip."""
        for optimizer in self.optimizers:
            optimizer.trainer_unscales = True
        scaler = getattr(self.precision_plugin, "scaler", None)
        if scaler is None:
            return

        def step(optimizer: Any, *arguments: Any, **keywords: Any) -> Any:
            optimizer.trainer_unscales = False
            try:
                return type(scaler).step(scaler, optimizer, *arguments, **keywords)
            finally:
                optimizer.trainer_unscales = True

        scaler.step = step

    # -- the consensus model ---------------------------------------------------------------------------------------

    def on_validation_start(self) -> None:
        if (
            self._is_fitting
            and not self._rendezvous.is_in_consensus
            and self._rendezvous.meet(VALIDATION) is not None
        ):
            self._rendezvous.enter_consensus()

    def leave_consensus(self) -> None:
        self._rendezvous.leave_consensus()

    def on_validation_end(self) -> None:  # It runs after the callbacks, which may save a checkpoint.
        self._rendezvous.leave_consensus()

    def end_training(self) -> None:
        """Waits until all ranks have stopped, and enters the consensus model."""
        self._rendezvous.end()
        self._rendezvous.enter_consensus()

    def on_train_end(self) -> None:
        self.end_training()  # It also releases a rank whose callbacks have made a collective call alone.
        self._rendezvous.keep(self.lightning_module)

    def lightning_module_state_dict(self) -> dict[str, Any]:
        """Returns the state dictionary of the consensus model. During training, all ranks must call it."""
        model: nn.Module = self.lightning_module
        if (
            not self._is_fitting
            or self._rendezvous.is_in_consensus
            or self._rendezvous.meet("checkpoint") is None
        ):
            return model.state_dict()
        self._rendezvous.enter_consensus()
        try:
            return {
                name: each.clone() if isinstance(each, torch.Tensor) else copy.deepcopy(each)
                for name, each in model.state_dict().items()
            }
        finally:
            self._rendezvous.leave_consensus()

    def optimizer_state(self, optimizer: Any) -> dict[str, Any]:
        own = getattr(optimizer, "_optimizer", optimizer)  # Removes Lightning's wrapper.
        # A hook may have just replaced it by a plain one.
        return own.consensus_state_dict() if isinstance(own, DistributedOptimizer) else own.state_dict()

    # -- the end -------------------------------------------------------------------------------------------------------

    def on_exception(self, exception: BaseException) -> None:
        self._has_failed = True

    def teardown(self) -> None:
        # After a failure, the other ranks would not join close().
        if self._is_fitting and not self._has_failed:
            for optimizer in self._running:
                optimizer.close()
        self._is_fitting = False
        self._rendezvous = Rendezvous(process.own_communicator())  # No messages are in flight at this point.
        super().teardown()
