"""A Lightning strategy that trains one model on all ranks with a `DistributedOptimizer`.

Every rank runs its own `Trainer`. The strategy tells Lightning the rank of the process, implements its collective
calls, and makes it validate and save the consensus model. Without another launcher, Lightning's own starts one rank
per device. Libraries such as torchmetrics use the process group of `pushreduce.init()`.

The consensus is usually the mean of the ranks' models. With `divide_batches=True`, all ranks draw the same batches,
and take the steps of `DividedStep` (`lightning_fit.py`).
"""

from __future__ import annotations

import os
import sys
import warnings
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING, Any

import torch
from torch.utils.data import DataLoader

from pushreduce.settings.error_text import explain_missing_extras

with explain_missing_extras():
    from lightning.fabric.plugins import CheckpointIO
    from lightning.fabric.plugins.environments import LightningEnvironment, TorchElasticEnvironment
    from lightning.fabric.utilities.data import _auto_add_worker_init_fn
    from lightning.fabric.utilities.rank_zero import rank_zero_only
    from lightning.pytorch.accelerators import CUDAAccelerator
    from lightning.pytorch.callbacks import Callback, Checkpoint, EarlyStopping, ProgressBar, Timer
    from lightning.pytorch.strategies import DDPStrategy, ParallelStrategy
    from lightning.pytorch.strategies.launchers import _SubprocessScriptLauncher
    from lightning.pytorch.trainer.states import RunningStage, TrainerFn
    from lightning.pytorch.utilities.model_helpers import is_overridden

from pushreduce import algorithms
from pushreduce.communication.interface.errors import UsageError
from pushreduce.communication.runtime.devices import gpus
from pushreduce.communication.runtime.launch import (
    SIZE_OF_SRUN,
    SIZE_OF_TORCHRUN,
    has_agent,
    is_torchrun,
    this_launch,
)
from pushreduce.gradients.named_algorithm import Synchroniser, synchroniser_for
from pushreduce.integrations.lightning_consensus import ConsensusStrategy
from pushreduce.integrations.lightning_fit import DividedFit, share_generators, unsharded
from pushreduce.integrations.lightning_names import check_names
from pushreduce.optimizer import process
from pushreduce.optimizer.optimizer import DistributedOptimizer

if TYPE_CHECKING:
    from lightning.pytorch import LightningModule, Trainer


class _Ranks(TorchElasticEnvironment):
    """Describes the running ranks to Lightning, each as a node with one device."""

    def world_size(self) -> int:
        return process.size()

    def global_rank(self) -> int:
        return process.rank()

    def local_rank(self) -> int:
        return process.local_rank()

    def node_rank(self) -> int:
        return process.rank()


class _FirstCallback(Callback):
    """The callback that lets the strategy act before all other callbacks, which may swap in other weights.

    The strategy's own hooks would be too late, because Lightning runs them after the callbacks.
    """

    def on_train_epoch_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Keeps a rank with fewer batches from starting the next epoch, or stopping, while other ranks still train."""
        trainer.strategy.end_epoch()

    def on_train_epoch_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        trainer.strategy.leave_consensus()

    def on_train_batch_start(self, trainer: Trainer, *_: Any) -> None:
        trainer.strategy.follow_optimizers(trainer)

    def on_validation_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        trainer.strategy.on_validation_start()

    def on_train_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        trainer.strategy.leave_consensus()  # Other ranks may have left it to begin another epoch.
        trainer.strategy.end_training()


def _may_read_model_at_end_of_epoch(module: LightningModule) -> bool:
    """Returns whether the module or a callback has an `on_train_epoch_end` hook that may need the consensus model."""
    # These callbacks do not read the weights, except that saving a checkpoint loads the consensus model by itself.
    exempt = (_FirstCallback, Checkpoint, EarlyStopping, ProgressBar, Timer)
    owners = [
        module,
        *(callback for callback in module.trainer.callbacks if not isinstance(callback, exempt)),
    ]
    return any(is_overridden("on_train_epoch_end", owner) for owner in owners)


def _has_launcher() -> bool:
    """Returns whether a launcher has fixed the number of ranks, so that the trainer must not start any.

    Most launchers fix it even at one rank. A single task of srun, or `WORLD_SIZE=1` without torchrun, does not.
    """
    if has_agent():  # The launcher is `pushreduce run`.
        return True
    job = this_launch()
    # `variable` names the environment variable that gave the number of ranks, and is None if none did.
    has_other_launcher = job.variable not in (None, SIZE_OF_SRUN, SIZE_OF_TORCHRUN)
    return job.num_ranks > 1 or is_torchrun() or has_other_launcher


def _is_subgroup(group: Any) -> bool:
    """Returns whether a process group has only some of the ranks. None stands for all ranks."""
    return group is not None and torch.distributed.get_world_size(group) != process.size()


class PushReduceStrategy(ConsensusStrategy, ParallelStrategy):
    """A Lightning strategy that replaces `strategy="ddp"`.

    Create it on every rank. It calls `pushreduce.init()`. Under mpirun, horovodrun, torchrun or srun, the launcher
    decides the number of ranks. Otherwise the `Trainer` starts `devices` ranks on each of `num_nodes` hosts, as it
    does for DDP.

    - Each rank's data loaders get their share of the data as under DDP, unless you set `use_distributed_sampler=False`.
      With `divide_batches=True`, every rank instead loads whole batches, and they take the steps of `DividedStep`.
    - Validation, checkpoints and `on_train_epoch_end` use the consensus model, and the module holds it after `fit`.
    - Only rank 0 writes checkpoints.
    - When one rank stops training, the others stop too. With `divide_batches=True`, a callback that stops in the
      middle of an epoch must do so on all ranks.

    Log with `sync_dist=True` every metric that drives a decision, such as early stopping, the choice of the best
    checkpoint or `ReduceLROnPlateau`, so that all ranks decide from the same value.

    Example:
        ```python
        trainer = Trainer(strategy=PushReduceStrategy(algorithm="lasgd"))
        ```

    Args:
        worker: With "process", every rank is a worker of the algorithm. With "host", the ranks of a host form one.
        checkpoint_io: The Lightning plugin that reads and writes checkpoints. If it is None, the default is used.
        **arguments: Keyword arguments for `DistributedOptimizer`, such as `algorithm` and `staleness`. The strategy
            wraps the module's optimizers with them. Pass none if `configure_optimizers` returns a
            `DistributedOptimizer`.
    """

    # `ConsensusStrategy` provides these attributes:
    # - `_worker` and `_arguments` are the constructor's `worker` and `arguments`.
    # - `_running` lists the `DistributedOptimizer`s of the current fit.
    # - `_sync_points` makes the ranks wait for each other, and knows whether one has finished training.
    # - `_is_fitting` is True during a fit, and `_has_failed` is True once the trainer has seen an exception.
    model: Any
    optimizers: list[Any]

    def __init__(
        self, *, worker: Any = "process", checkpoint_io: CheckpointIO | None = None, **arguments: Any
    ) -> None:
        super().__init__(worker, arguments, cluster_environment=_Ranks(), checkpoint_io=checkpoint_io)
        self._divides = bool(arguments.get("divide_batches"))
        """Whether the ranks divide each step. The module's own `DistributedOptimizer` may ask for that too."""
        self._changes = ExitStack()
        """The changes to the running fit, which `teardown` undoes."""
        self.num_nodes = 1  # The trainer overwrites this with its own `num_nodes`.
        if _has_launcher():
            self._connect()
        else:
            # The trainer may still start further ranks, so connecting waits until it is needed.
            process.init_when_needed(worker)

    def _connect(self) -> None:
        """Connects the ranks, and tells Lightning the rank of this process."""
        process.init(worker=self._worker)
        rank_zero_only.rank = process.rank()  # Loggers read the rank from here.

    def _configure_launcher(self) -> None:
        """Starts the other ranks of this host if no launcher has, and connects all ranks.

        The constructor of the trainer calls this method. If the ranks cannot be started, it warns and goes on alone.
        """
        num_devices = len(self.parallel_devices or [None])
        if not _has_launcher() and num_devices * self.num_nodes > 1:
            # New ranks cannot be added to a connected process, and need a script file to run.
            if process.is_initialised() or not hasattr(sys.modules["__main__"], "__file__"):
                warnings.warn(
                    f"the Trainer has {num_devices * self.num_nodes} devices, but only one process will train, because "
                    "pushreduce was used before the Trainer was made, or in a notebook: start a script with torchrun",
                    stacklevel=2,
                )
            else:
                # The new processes run the script again and also get here, but `launch` starts nothing in them.
                cluster = LightningEnvironment()
                _SubprocessScriptLauncher(cluster, num_devices, self.num_nodes).launch(lambda: None)
                os.environ["RANK"] = str(cluster.node_rank() * num_devices + cluster.local_rank())
                os.environ["WORLD_SIZE"] = str(num_devices * self.num_nodes)
        self._connect()

    # -- ranks and set-up ------------------------------------------------------------------------------------------

    @property
    def is_distributed(self) -> bool:
        return True

    @property
    def root_device(self) -> torch.device:
        if not isinstance(self.accelerator, CUDAAccelerator):
            return torch.device("cpu")
        gpu = gpus.gpu_of(process.local_rank())
        if gpu is None:  # Lightning also counts GPUs that cannot be used.
            raise UsageError(
                f'{gpus.driver_problem(process.local_rank())}, or use Trainer(accelerator="cpu")'
            )
        return gpu

    @property
    def distributed_sampler_kwargs(self) -> dict[str, Any]:
        return {"num_replicas": self.world_size, "rank": self.global_rank}

    def model_to_device(self) -> None:
        self.model.to(self.root_device)

    def setup_environment(self) -> None:
        check_names(self.lightning_module.trainer, "lightning.pytorch")
        super().setup_environment()
        self.lightning_module.trainer._data_connector._prepare_dataloader = self._distribute_loader

    def _distribute_loader(self, dataloader: object, shuffle: bool, mode: RunningStage) -> object:
        """Returns the loader of this rank's data. It replaces the method with which Lightning shards a loader.

        If the ranks divide each step, the training loader stays whole. Lightning shards all others.
        """
        trainer = self.lightning_module.trainer
        if mode != RunningStage.TRAINING or not self._divides:
            connector = trainer._data_connector
            # The class still has Lightning's method, which `setup_environment` has hidden on the object.
            return type(connector)._prepare_dataloader(connector, dataloader, shuffle, mode)
        if isinstance(dataloader, DataLoader):
            # Under `seed_everything(workers=True)`, Lightning would seed each rank's workers differently.
            _auto_add_worker_init_fn(dataloader, rank=0)
        return unsharded(dataloader, trainer.fit_loop.epoch_progress.current.processed)

    def setup(self, trainer: Trainer) -> None:
        """Sets up a run of the trainer. For a fit, it also wraps the optimizers and adds the `_FirstCallback`."""
        self._is_fitting = trainer.state.fn == TrainerFn.FITTING
        if self._is_fitting and self._layer_sync is not None:  # sync_batchnorm=True
            self.model = self._layer_sync.apply(self.model)
        if self._is_fitting and self._divides:
            share_generators(trainer)  # `configure_optimizers` may begin to load the data.
        super().setup(trainer)
        if not self._is_fitting:  # The optimizers of an earlier fit are closed.
            return
        self.synchronisers = []
        self.follow_optimizers(trainer)  # This wraps the optimizers, and lists them in `_running`.
        wrappers = [each for each in self._running if isinstance(each, DistributedOptimizer)]
        if self._divides or any(wrapper.batches.is_announced for wrapper in wrappers):
            self._divide_steps(trainer)
        # With a process group, Lightning would broadcast a signal flag before every batch, for which all ranks wait.
        trainer.fit_loop.epoch_loop._broadcast_sigterm_tensor = lambda: None
        if not any(isinstance(callback, _FirstCallback) for callback in trainer.callbacks):
            trainer.callbacks.insert(0, _FirstCallback())

    def _wrap(self, optimizer: torch.optim.Optimizer) -> Synchroniser:
        if not self._arguments.get("divide_batches") or isinstance(optimizer, DistributedOptimizer):
            return super()._wrap(optimizer)
        settings = {name: value for name, value in self._arguments.items() if name != "divide_batches"}
        algorithm = settings.pop("algorithm", algorithms.DEFAULT)
        if self._worker != "process":
            settings["worker"] = self._worker
        ranks = process.own_communicator()
        return synchroniser_for(self.lightning_module, optimizer, ranks, algorithm, settings)

    def _divide_steps(self, trainer: Trainer) -> None:
        """Makes the ranks divide each step of this fit."""
        if len(self.optimizers) != 1:
            raise UsageError(
                "divide_batches=True needs exactly one optimizer: remove it, or combine the optimizers"
            )
        if not self._divides:  # The request comes from the module's own optimizer.
            # Lightning loads the data this early if, for example, `configure_optimizers` asks for the number of steps.
            if trainer.fit_loop._combined_loader is not None:
                raise UsageError(
                    "the training data was loaded before the strategy knew of divide_batches=True: move that to "
                    "PushReduceStrategy, and return the plain optimizer from configure_optimizers"
                )
            self._divides = True
            share_generators(trainer)
        self._changes.enter_context(DividedFit(trainer).installed())

    @contextmanager
    def block_backward_sync(self) -> Iterator[None]:
        """Turns off gradient averaging during the backward passes that only accumulate gradients."""
        with ExitStack() as stack:
            for optimizer in self.optimizers:
                if isinstance(optimizer, DistributedOptimizer):
                    stack.enter_context(optimizer.no_sync())
            yield

    # -- collective calls ------------------------------------------------------------------------------------------

    def _gather(self, purpose: str, value: Any = None, *, needs_all: bool = True) -> list[Any]:
        """Waits for the other ranks, and returns the ranks' values in rank order.

        If another rank has finished training, it tells the trainer to stop, and returns `[value]`.

        Args:
            purpose: The name of the call. If the ranks make conflicting calls, all raise an error.
            value: This rank's value.
            needs_all: If it is False, the result leaves out the ranks that are waiting at the end of an
                epoch, or before a validation.
        """
        values = self._sync_points.all_gather_object(purpose, value, needs_all=needs_all)
        if values is None:
            self.lightning_module.trainer.should_stop = True
        return [value] if values is None else values

    def end_epoch(self) -> None:
        """Waits for the ranks that have more batches, and loads the consensus model if the next hooks may need it.

        If another rank has finished training, it tells the trainer to stop.
        """
        self._sync_points.end_epoch(wants_consensus=_may_read_model_at_end_of_epoch(self.lightning_module))
        if self._sync_points.others_ended:
            self.lightning_module.trainer.should_stop = True

    def barrier(self, name: str | None = None) -> None:
        self._gather(f"barrier {name}")

    def broadcast(self, obj: Any, src: int = 0) -> Any:
        """Returns the object of rank `src`, or this rank's own if another rank has finished training."""
        values = self._gather("broadcast", obj if self.global_rank == src else None)
        return obj if self._sync_points.others_ended else values[src]

    def reduce(self, tensor: Any, group: Any = None, reduce_op: Any = "mean") -> Any:
        """Returns the mean, sum, maximum or minimum of a tensor or a number over the ranks.

        As under DDP's strategy, a tensor is also overwritten with the result, and stays in its autograd graph.
        Ranks that are waiting at the end of an epoch, or before a validation, are left out. A
        `reduce_op` of None also means the mean.
        """
        if _is_subgroup(group):
            return DDPStrategy.reduce(self, tensor, group, reduce_op)
        own = torch.as_tensor(tensor, device=None if isinstance(tensor, torch.Tensor) else self.root_device)
        gathered = self._gather("reduce", own.detach().cpu().clone(), needs_all=False)
        values = torch.stack(gathered).to(own.device)
        operation = str(reduce_op).rsplit(".", 1)[-1].lower()  # Both "sum" and `ReduceOp.SUM` give "sum".
        match operation:
            case "sum":
                result = values.sum(0)
            case "max":
                result = values.amax(0)
            case "min":
                result = values.amin(0)
            case "mean" | "avg" | "none":
                result = (values if values.is_floating_point() else values.double()).mean(0)
                if own.grad_fn is not None and own.device.type == "cpu":
                    # With gloo, DDP's strategy sums and then divides in place, which also scales the gradient. This
                    # division only scales the gradient in the same way, since the values are overwritten below.
                    own.div_(len(values))
            case other:
                raise ValueError(f"PushReduceStrategy cannot reduce by {other}: use mean, sum, max or min")
        if isinstance(tensor, torch.Tensor):
            # A tensor from inference mode can be written only in that mode. `.data` hides the write from
            # autograd, so that the tensor keeps its graph.
            with torch.inference_mode(own.is_inference()):
                own.data.copy_(result)
        return own if own.requires_grad else result.to(self.root_device)

    def reduce_boolean_decision(self, decision: bool, all: bool = True) -> bool:  # noqa: A002  # Lightning's name
        """Returns whether all ranks have decided True, or with `all=False` whether any rank has."""
        values = self._gather("decision", bool(decision))
        if all:
            return False not in values
        return True in values

    def all_gather(self, tensor: torch.Tensor, group: Any = None, sync_grads: bool = False) -> torch.Tensor:
        """Returns the ranks' tensors, stacked in rank order. With `sync_grads`, it is differentiable."""
        if _is_subgroup(group):
            return super().all_gather(tensor, group, sync_grads)
        if sync_grads:
            from torch.distributed.nn.functional import all_gather

            return torch.stack(all_gather(tensor.contiguous()))
        return torch.stack(self._gather("all_gather", tensor.detach().cpu().clone())).to(tensor.device)

    # -- checkpoints and the end ---------------------------------------------------------------------------------------

    def save_checkpoint(self, checkpoint: dict[str, Any], filepath: Any, storage_options: Any = None) -> None:
        # Once another rank has finished, the checkpoint would hold this rank's model instead of the consensus model.
        if not self._sync_points.others_ended:
            super().save_checkpoint(checkpoint, filepath, storage_options=storage_options)

    def teardown(self) -> None:
        """Undoes the conversion for `sync_batchnorm=True` and the changes for divided batches, if any."""
        if self._is_fitting and not self._has_failed and self._layer_sync is not None:
            self.model = self._layer_sync.revert(self.model)
        self._changes.close()
        self._divides = bool(self._arguments.get("divide_batches"))
        super().teardown()
