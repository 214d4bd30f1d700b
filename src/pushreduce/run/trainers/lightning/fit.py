"""Keeps the ranks of one fit in step, so that they draw the same data and take the same decisions.

The ranks' weights may differ during training, so validations and checkpoints use their consensus.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

from pushreduce.algorithms.worker.coordinator import coordinator_of
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.integrations.lightning_steps.package import Package
from pushreduce.integrations.lightning_steps.steps import DividedSteps
from pushreduce.overrides import wrapping
from pushreduce.run.trainers.lightning import facts

if TYPE_CHECKING:
    from lightning.pytorch import Trainer


class SharedFit:
    """Synchronises one rank with the others at Lightning's hooks, during one call of `fit`.

    It wraps the function with which Lightning calls the callbacks. A callback of its own would be dropped by the
    learning-rate finder, and could not act both before the other callbacks and before those that monitor a value.
    """

    def __init__(self, package: Package, trainer: Trainer, ranks: Communicator) -> None:
        self._package = package
        self._trainer = trainer
        self._ranks = ranks
        self._all_gather_object = coordinator_of(ranks).all_gather_object
        """Waits until all ranks have made the call with the same name, and returns their values by rank."""
        self._steps = DividedSteps(package, trainer)

    @contextmanager
    def installed(self) -> Iterator[SharedFit]:
        """Returns the context in which the trainer's loops run."""
        with (
            self._steps.installed(),
            wrapping(self._package.module("trainer.call"), _call_callback_hooks=self._call_callbacks),
            wrapping(self._trainer.fit_loop.epoch_loop, _should_check_val_fx=self._is_validation_due),
        ):
            yield self

    def share_generators(self) -> None:
        """Gives all ranks the global generators of rank 0, from which the loaders draw. It is collective."""
        seeds = self._package.module("utilities.seed")
        states = seeds._collect_rng_states(include_cuda=False) if self._ranks.rank == 0 else None
        states_by_rank = self._all_gather_object("the order of the data", states)
        seeds._set_rng_states(states_by_rank[0])

    def decide(self, decision: bool) -> bool:
        """Returns the decision of rank 0. It is collective.

        Inside a forward or backward pass, which only some ranks run, it returns this rank's own decision instead.
        """
        if self._steps.is_in_pass:
            return decision
        decisions_by_rank = self._all_gather_object("a decision of the trainer", bool(decision))
        return bool(decisions_by_rank[0])

    def _is_validation_due(self, original: Callable[..., bool], *arguments: Any) -> bool:
        """Returns Lightning's decision whether to validate now, or rank 0's if it depends on the clock."""
        is_due = original(*arguments)
        # Lightning sets this attribute if `val_check_interval` is a duration.
        is_by_clock = getattr(self._trainer, "_val_check_time_interval", None) is not None
        return self.decide(is_due) if is_by_clock else is_due

    def _call_callbacks(
        self, original: Callable[..., None], trainer: Trainer, hook: str, *arguments: Any, **keywords: Any
    ) -> None:
        """Wraps Lightning's `_call_callback_hooks`, and runs `_before` ahead of the callbacks."""
        if trainer is self._trainer:  # The wrapped function is global, so other trainers call it too.
            self._before(hook, are_monitors=bool(keywords.get("monitoring_callbacks")))
        original(trainer, hook, *arguments, **keywords)

    def _before(self, hook: str, *, are_monitors: bool) -> None:
        """Does what the ranks must do together before Lightning calls a hook of its callbacks.

        Args:
            are_monitors: Whether the call is for the callbacks that monitor a value, such as `EarlyStopping`. Lightning
                calls their `on_train_epoch_end` separately, after all others.
        """
        strategy = self._trainer.strategy
        match hook:
            case "on_train_start":
                # This raises UsageError if the ranks' data, optimizers or resumed steps differ.
                facts.compare_training(self._trainer, self._ranks)
            case "on_train_epoch_start":
                strategy.leave_consensus()
                self.share_generators()
            case "on_train_batch_start":
                strategy.follow_optimizers(self._trainer)  # It wraps any optimizer that a hook has added.
            case "on_validation_start":
                self._steps.before_validation()
                strategy.on_validation_start()  # It loads the consensus model before the callbacks run.
            case "on_validation_end":
                self._share_monitored_values()
            case "on_train_epoch_end" if are_monitors:
                self._share_monitored_values()
            case "on_train_epoch_end":
                self._steps.run_held_everywhere()
                strategy.end_epoch()
            case "on_train_end":
                strategy.leave_consensus()
                strategy.end_training()  # It waits for all ranks, and loads the final consensus model.

    def _share_monitored_values(self) -> None:
        """Gives all ranks rank 0's logged values of the epoch, because another device may round differently.

        If any rank wants to stop training, all do. It is collective.
        """
        trainer = self._trainer
        monitored = trainer.callback_metrics  # Reading this property computes the epoch's values.
        # `_results` has an entry for each logged name, which caches its value of the epoch in `_computed`.
        metrics = {
            key: metric for key, metric in trainer._results.valid_items() if metric._computed is not None
        }
        own_values = {key: metric._computed for key, metric in metrics.items()}
        by_rank = self._all_gather_object("the logged values of an epoch", [own_values, trainer.should_stop])
        values_by_rank, wishes_to_stop = zip(*by_rank, strict=True)
        trainer.should_stop = any(wishes_to_stop)
        of_rank_0 = values_by_rank[0]
        for key in own_values.keys() & of_rank_0.keys():
            metrics[key]._computed = of_rank_0[key].to(own_values[key].device)
        # The callbacks read this dictionary, which still has this rank's own values.
        monitored.update(trainer._logger_connector.metrics["callback"])
