"""The strategy with which all hosts train together, while Lightning sees one process with one device.

`client()` is the connection to the process of `pushreduce run` that has started the script on this host. The base
class, `ConsensusStrategy`, follows the optimizer. It also loads the ranks' consensus in place of a rank's own weights
for validations and checkpoints.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import TYPE_CHECKING, Any

import torch

from pushreduce.algorithms import AUTO
from pushreduce.algorithms.auto.candidates import ALL_REDUCE
from pushreduce.communication.interface.errors import UsageError
from pushreduce.communication.interface.remedies import note_unchanged_script
from pushreduce.communication.runtime.agent import client
from pushreduce.gradients.named_algorithm import Synchroniser, synchroniser_for
from pushreduce.integrations.lightning_consensus import ConsensusStrategy
from pushreduce.integrations.lightning_names import check_names
from pushreduce.integrations.lightning_steps.metric_states import keep_from_syncing
from pushreduce.integrations.lightning_steps.package import Package
from pushreduce.optimizer import process
from pushreduce.optimizer.optimizer import DistributedOptimizer
from pushreduce.overrides import overriding, wrapping
from pushreduce.run.trainers.lightning import facts, files
from pushreduce.run.trainers.lightning.fit import SharedFit

if TYPE_CHECKING:
    from lightning.pytorch import Trainer


def strategy_for(package: Package) -> UnawareStrategy:
    """Returns a strategy for a `Trainer` of this package.

    Its class is created here, because each of Lightning's two packages has its own `SingleDeviceStrategy`.
    """
    base = package.module("strategies").SingleDeviceStrategy
    kind: type[UnawareStrategy] = type(UnawareStrategy.__name__, (UnawareStrategy, base), {})
    return kind(package)


class UnawareStrategy(ConsensusStrategy):
    """A mixin that makes Lightning's `SingleDeviceStrategy` train with the other hosts.

    Each call of the trainer runs inside `running`. In `fit`, the ranks divide the steps and share their decisions from
    `setup` until `teardown`. In the other calls, each process computes everything by itself.
    """

    def __init__(self, package: Package) -> None:
        super().__init__(worker="process", arguments={})
        self._package = package
        self._fit: SharedFit | None = None
        """The fit that is running, or None while this process takes its decisions alone."""
        self._has_saved = True
        """Whether this process has written the last checkpoint itself."""
        self.parallel_devices: list[torch.device] = []  # The trainer sets them.
        # Lightning would otherwise look for a launcher, which starts MPI.
        self.cluster_environment = package.module("plugins.environments").LightningEnvironment()

    @property
    def root_device(self) -> torch.device:
        return self.parallel_devices[0]

    @contextmanager
    def running(self, trainer: Trainer) -> Iterator[None]:
        """Returns the context of one call of `fit`, `validate`, `test` or `predict`.

        The first call connects the hosts. Inside the context, one process writes to each folder of logs. In the first
        call and in every fit, the ranks also take turns to run `prepare_data`.
        """
        is_fit = trainer.state.fn == "fit"
        if is_fit:
            check_names(trainer, self._package.name)
        is_first = not process.is_initialised()
        if is_first or is_fit:
            # This records that the algorithm comes from `pushreduce run`, and not from the script.
            client().is_attached = True
            note_unchanged_script(ALL_REDUCE.options)
        if is_first:
            process.init(worker="host", process_group=False)
        if not client().is_attached:
            # The script has called `pushreduce.init()` itself and not yet `fit`, so perhaps only some ranks are here.
            yield
            return
        ranks = process.own_communicator()
        # `setup` adds its own changes to this stack, so that they are undone when the call ends.
        with ExitStack() as self._changes:
            if is_first or is_fit:
                self._changes.enter_context(files.preparing_data_in_turn(trainer, ranks))
            self._changes.enter_context(files.sharing_logs(self._package, trainer, ranks))
            yield

    def setup(self, trainer: Trainer) -> None:
        """Sets the trainer up. For a fit, it also compares the hosts' jobs and divides steps."""
        # The metrics of torchmetrics hold the same states on all ranks, which must not be added up.
        keep_from_syncing(self.lightning_module)
        if trainer.state.fn != "fit":
            super().setup(trainer)
            return
        ranks = process.own_communicator()
        facts.compare_set_up(trainer, ranks)
        fit = SharedFit(self._package, trainer, ranks)
        fit.share_generators()  # `configure_optimizers` may begin to load the data.
        super().setup(trainer)
        self._is_fitting = True
        self.synchronisers = []  # This forgets the optimizers of an earlier fit.
        self.follow_optimizers(trainer)  # It calls `_wrap` for each optimizer.
        self._fit = self._changes.enter_context(fit.installed())
        for callback in trainer.checkpoint_callbacks:
            if hasattr(callback, "check_monitor_top_k"):
                self._changes.enter_context(wrapping(callback, check_monitor_top_k=self._is_among_best))
            if hasattr(callback, "_link_checkpoint"):
                self._changes.enter_context(wrapping(callback, _link_checkpoint=self._link_own_checkpoint))

    def _wrap(self, optimizer: torch.optim.Optimizer) -> Synchroniser:
        """Connects the script's optimizer to the other hosts. It must be a single plain one."""
        if len(self.optimizers) > 1 and process.size() > 1:
            raise UsageError(
                "the hosts cannot divide the steps of a module with several optimizers: return one optimizer with "
                "several parameter groups from configure_optimizers, or add --ddp to the options of pushreduce run, "
                "and give the Trainer the strategy and num_nodes that it needs under torchrun"
            )
        if isinstance(optimizer, DistributedOptimizer):
            raise UsageError(
                "configure_optimizers returns a DistributedOptimizer, but pushreduce run chooses the algorithm: "
                "return the plain one, and name the algorithm with --algorithm"
            )
        assignment = client().assignment  # It has the algorithm and settings given to `pushreduce run`.
        algorithm = assignment.algorithm or AUTO
        ranks = process.own_communicator()
        return synchroniser_for(self.lightning_module, optimizer, ranks, algorithm, assignment.settings)

    def end_epoch(self) -> None:
        """Waits for all ranks at the end of an epoch. It is collective.

        If a hook may read the weights then, the ranks switch to the consensus model, which is the same on all hosts.
        """
        trainer = self.lightning_module.trainer
        # Any hook of the script may read the weights. Of Lightning's callbacks, only weight averaging counts.
        may_read = self._package.has_own_hook(
            trainer, "on_train_epoch_end", also_of=["callbacks.weight_averaging"]
        )
        self._sync_points.end_epoch(wants_consensus=may_read)

    def teardown(self) -> None:
        """Stops sharing decisions. After a fit that has not failed, the base class closes the optimizer."""
        self._fit = None
        super().teardown()

    # -- decisions -------------------------------------------------------------------------------------------------

    def broadcast(self, obj: Any, src: int = 0) -> Any:
        """Returns rank 0's value for a Boolean during a fit, and otherwise this rank's own.

        Lightning broadcasts two kinds of value. Decisions that depend on the clock must be the same on all ranks,
        whereas each host keeps its own paths.
        """
        return self._decide(obj) if isinstance(obj, bool) else obj

    def reduce_boolean_decision(self, decision: bool, all: bool = True) -> bool:  # noqa: A002  # Lightning's name
        """Returns rank 0's decision if `all` is set during a fit, and otherwise this rank's own.

        Lightning sets `all` when it asks whether a checkpoint is the best. Without `all`, it asks whether a file
        exists, which each host must answer for its own disk.
        """
        return self._decide(decision) if all else decision

    def _is_among_best(self, original: Callable[..., bool], *arguments: Any) -> bool:
        """Wraps `check_monitor_top_k`, and returns rank 0's decision whether the model is among the best.

        The original communicates only if it knows enough earlier models, and after resuming, a host with another folder
        knows none. It therefore runs without communicating, and its result is shared afterwards.
        """
        with overriding(self, _fit=None):  # Without a fit, `_decide` does not communicate.
            is_among_best = original(*arguments)
        return self._decide(is_among_best)

    def _decide(self, decision: bool) -> bool:
        """Returns rank 0's decision during a fit, where it is collective, and otherwise this rank's own."""
        return decision if self._fit is None else self._fit.decide(decision)

    # -- checkpoints -----------------------------------------------------------------------------------------------

    def save_checkpoint(self, checkpoint: dict[str, Any], filepath: Any, storage_options: Any = None) -> None:
        """Writes a checkpoint. During a fit, it is collective, and one of the ranks that share the file writes it."""
        # If other ranks have finished training, the file would hold this rank's model instead of the consensus model.
        if self._sync_points.others_ended:
            return
        # After an exception, the other ranks may not make this call. With None, no rank waits for another.
        ranks = process.own_communicator() if self._is_fitting and not self._has_failed else None
        with files.writing_once(filepath, ranks) as must_write:
            self._has_saved = must_write
            if must_write:
                super().save_checkpoint(checkpoint, filepath, storage_options=storage_options)

    def remove_checkpoint(self, filepath: Any) -> None:
        """Removes a checkpoint, if this process is the one that writes them."""
        if self._has_saved:
            with suppress(FileNotFoundError):  # A process with the same folder may have removed it.
                super().remove_checkpoint(filepath)

    def _link_own_checkpoint(self, original: Callable[..., None], *arguments: Any) -> None:
        """Creates Lightning's link to the last checkpoint, if this process has written that checkpoint."""
        if self._has_saved:
            original(*arguments)
