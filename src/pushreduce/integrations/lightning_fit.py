"""Lets a Lightning trainer that sees all ranks take the divided steps of `lightning_steps`.

In training, every rank has the whole batch, and gets what all ranks' passes have logged. Lightning and torchmetrics
must therefore not add up the ranks' values. In a validation, each rank has its own data as under DDP, so they must.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING, Any

from lightning.fabric.utilities.seed import _collect_rng_states, _set_rng_states
from lightning.pytorch.loops.optimization.automatic import ClosureResult
from lightning.pytorch.trainer import call
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler

from pushreduce.integrations.lightning_steps.metric_states import is_never_available, metrics_of
from pushreduce.integrations.lightning_steps.package import Package
from pushreduce.integrations.lightning_steps.steps import DividedSteps
from pushreduce.optimizer.batches.loader import changed
from pushreduce.overrides import overriding, wrapping

if TYPE_CHECKING:
    from lightning.pytorch import Trainer

_SKIPPED = object()
"""The stand-in for a None from `training_step`, which Lightning refuses on several ranks."""


class DividedFit:
    """One rank's changes to a fit whose ranks divide each step."""

    def __init__(self, trainer: Trainer) -> None:
        self._trainer = trainer
        self._steps = DividedSteps(Package("lightning.pytorch"), trainer)
        self._unsynced = ExitStack()
        """What restores those metrics of torchmetrics that must not add up the ranks' states at present."""
        self._updates_before_validation: dict[str, int] = {}
        """The number of updates of each such metric, by its path in the module."""

    @contextmanager
    def installed(self) -> Iterator[None]:
        """Returns the context in which the trainer's loops run."""
        loop = self._trainer.fit_loop.epoch_loop
        with (
            self._steps.installed(),
            wrapping(call, _call_callback_hooks=self._call_callbacks),
            wrapping(self._trainer.strategy, training_step=self._training_step),
            wrapping(loop._results, log=self._log),
            overriding(loop.automatic_optimization, output_result_cls=self),
            self._unsynced,
        ):
            yield

    def _call_callbacks(
        self, original: Callable[..., None], trainer: Trainer, hook: str, *arguments: Any, **keywords: Any
    ) -> None:
        """Wraps Lightning's `_call_callback_hooks`. A callback would be dropped by the learning-rate finder."""
        if trainer is self._trainer:  # The wrapped function is global, so other trainers call it too.
            self._before(hook)
        original(trainer, hook, *arguments, **keywords)

    def _before(self, hook: str) -> None:
        """Does what the ranks must do together before Lightning calls a hook of its callbacks."""
        match hook:
            case "on_train_epoch_start":
                share_generators(self._trainer)
            case "on_train_batch_start":
                self._keep_from_syncing(self._updates().keys())
            case "on_validation_start":
                self._steps.before_validation()
                self._keep_from_syncing(())
                self._updates_before_validation = self._updates()
            case "on_validation_end":
                # The hooks at the end of the epoch may compute the metrics of both training and validation.
                untouched = self._updates().items() & self._updates_before_validation.items()
                self._keep_from_syncing(dict(untouched).keys())
            case "on_train_epoch_end":
                self._steps.run_held_everywhere()

    # -- skipped batches ---------------------------------------------------------------------------------------------

    def _training_step(self, original: Callable[..., Any], *arguments: Any, **keywords: Any) -> Any:
        output = original(*arguments, **keywords)
        is_automatic = self._trainer.lightning_module.automatic_optimization
        return _SKIPPED if output is None and is_automatic else output

    def from_training_step_output(self, output: Any, normalize: int) -> Any:
        """Takes the place of the same method of Lightning's `ClosureResult`."""
        return ClosureResult.from_training_step_output(None if output is _SKIPPED else output, normalize)

    # -- logged values -----------------------------------------------------------------------------------------------

    def _log(self, original: Callable[..., None], hook: str, *arguments: Any, **options: Any) -> None:
        """Wraps the training loop's record of `self.log`, so that `sync_dist` counts a whole batch only once."""
        is_merged = hook == "training_step"  # All ranks have the same value already.
        original(
            hook, *arguments, **options | {"sync_dist_fn": _unchanged if is_merged else self._mean_for_sum}
        )

    def _mean_for_sum(self, value: Any, group: Any = None, reduce_op: Any = "mean") -> Any:
        return self._trainer.strategy.reduce(value, group, "mean" if reduce_op == "sum" else reduce_op)

    def _updates(self) -> dict[str, int]:
        """Returns how often each of the module's metrics has been updated, by its path."""
        return {path: each._update_count for path, each in metrics_of(self._trainer.lightning_module).items()}

    def _keep_from_syncing(self, paths: Iterable[str]) -> None:
        """Lets all metrics but these add up the ranks' states."""
        self._unsynced.close()
        for metric in map(self._trainer.lightning_module.get_submodule, paths):
            self._unsynced.enter_context(overriding(metric, distributed_available_fn=is_never_available))


def _unchanged(value: Any, **_: Any) -> Any:
    return value


def share_generators(trainer: Trainer) -> None:
    """Gives all ranks the global generators of rank 0, from which the loaders draw. It is collective."""
    _set_rng_states(trainer.strategy.broadcast(_collect_rng_states(include_cuda=False)))


def unsharded(loader: object, epoch: int) -> object:
    """Returns the training loader, or a copy that reads all the data if a `DistributedSampler` shards it.

    The copy begins with the order of `epoch`. A subclass of that sampler, or a loader without a `batch_size`,
    is left as it is.
    """
    if not isinstance(loader, DataLoader) or loader.batch_size is None:
        return loader
    of_rank = loader.sampler
    if type(of_rank) is not DistributedSampler or of_rank.num_replicas == 1:
        return loader
    whole = DistributedSampler[int](
        loader.dataset, num_replicas=1, rank=0, shuffle=of_rank.shuffle, seed=of_rank.seed
    )
    whole.set_epoch(epoch)  # Lightning does that only after it has begun to load the first epoch.
    batches = BatchSampler(whole, loader.batch_size, loader.drop_last)
    return changed(loader, sampler=whole, batch_sampler=batches)
