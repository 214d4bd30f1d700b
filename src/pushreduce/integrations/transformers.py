"""Trains one model with a Transformers `Trainer` on every rank, using a `DistributedOptimizer` instead of DDP.

Call `pushreduce.init()`, create the trainer, and call `distribute(trainer)` before `trainer.train()`. The class of the
trainer's arguments decides how the data is split:

- With `transformers.TrainingArguments`, the trainer runs its usual multi-process code on the process group of
  `pushreduce.init()`. It shards the data and gathers the metrics.
- With this module's `TrainingArguments`, the trainer sees one process, and your script shards the data. The ranks may
  take different numbers of steps, and `PushReduceCallback` averages their metrics. Their accelerators are
  in the set `with_own_data`.

The consensus is usually the mean of the ranks' models. A call such as
`stages_of(trainer).add("consensus", evaluate=handler)` makes `trainer.evaluate(...)` run `handler(proceed, ...)`, where
`proceed` continues the call. The first argument decides the order among several handlers of one method.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

import torch

from pushreduce import patches
from pushreduce.settings.error_text import explain_missing_extras

with explain_missing_extras():
    import transformers
    from transformers.trainer import Trainer
    from transformers.trainer_callback import CallbackHandler

from pushreduce import algorithms
from pushreduce.algorithms.worker.coordinator import coordinator_of
from pushreduce.communication.interface.errors import UsageError
from pushreduce.communication.runtime.devices import gpus
from pushreduce.gradients.mean_gradient import MeanGradient
from pushreduce.gradients.named_algorithm import Synchroniser, stepped_by, synchroniser_for
from pushreduce.integrations.accelerate import (
    check_accelerator,
    distributed_optimizer_in,
    hide_other_ranks,
    with_own_data,
    without_accelerate,
)
from pushreduce.integrations.sync_points import SyncPoints
from pushreduce.integrations.transformers_trainer.divided_trainer import DividedTrainer
from pushreduce.integrations.transformers_trainer.own_data_metrics import OwnDataMetrics, warn_of_own_share
from pushreduce.integrations.transformers_trainer.stages import Handler, stages_of
from pushreduce.optimizer import process
from pushreduce.optimizer.optimizer import DistributedOptimizer
from pushreduce.overrides import overriding

__all__ = ["PushReduceCallback", "TrainingArguments", "distribute"]


def distribute(trainer: Trainer, algorithm: str = algorithms.DEFAULT, **settings: Any) -> None:
    """Makes `trainer.train()` use a pushreduce algorithm instead of DDP. All ranks must call it.

    Each call of `train()` wraps the trainer's optimizer in a `DistributedOptimizer`, and closes it when training ends.
    With `divide_batches=True`, "auto" and "allreduce" leave the optimizer plain, and take the steps of `DividedStep`.
    This function also adds a `PushReduceCallback` if the trainer has none.

    Args:
        trainer: A `Trainer`, or a subclass such as `SFTTrainer`, that was created after `pushreduce.init()`.
        algorithm: The name of the algorithm, as for `pushreduce train --algorithm`.
        **settings: Further keyword arguments for `DistributedOptimizer`, such as `staleness=5`. With
            `divide_batches=True`, the ranks train like one process whose `gradient_accumulation_steps` is multiplied by
            the number of ranks, and faster ranks compute more of each step's micro-batches. "streaming" with
            `pace="own"` does the same, unless your script shards the data.

    Raises:
        UsageError: If the trainer does not see all ranks, shards the model, or is already distributed, or if
            ranks with their own data are told to divide batches.
    """
    check_trainer(trainer)
    is_told_to_divide = settings.pop("divide_batches", False)
    if is_told_to_divide and trainer.accelerator in with_own_data:
        raise UsageError(
            "ranks with their own data cannot divide batches: use transformers.TrainingArguments"
        )
    callback = _callback_of(trainer.callback_handler)
    # Only this function and `pushreduce run` set `closes_optimizer`, as both wrap the optimizer themselves.
    was_called_before = callback is not None and callback.closes_optimizer
    if distributed_optimizer_in(trainer.optimizer) or was_called_before:
        raise UsageError(
            "the trainer is distributed already: call distribute() once, and give the trainer a plain optimizer or none"
        )
    if callback is None:
        callback = PushReduceCallback()
        # The trainer's first callback sets `control.should_evaluate` and `control.should_save`. If the ranks
        # have their own data, ours reads them in the same event, so it must run after that.
        trainer.callback_handler.callbacks.insert(1, callback)
    callback.closes_optimizer = True

    num_ranks = trainer.accelerator.num_processes
    is_streaming_at_own_pace = algorithm in algorithms.SELF_CHOOSING and settings.get("pace") == "own"
    # `join` lets hosts come and go. Trainers do not support it, so `train()` raises an error for it later.
    can_divide = trainer.accelerator not in with_own_data and settings.get("join") is None
    divides = can_divide and (is_told_to_divide or is_streaming_at_own_pace)

    def synchronise(optimizer: torch.optim.Optimizer) -> Synchroniser:
        if divides and num_ranks > 1:
            return synchroniser_for(trainer.model, optimizer, process.own_communicator(), algorithm, settings)
        return DistributedOptimizer(optimizer, trainer.model, algorithm, **settings)

    def create_optimizer(
        create: Callable[..., Any], *arguments: Any, **keywords: Any
    ) -> torch.optim.Optimizer:
        """Runs the trainer's `create_optimizer`, and connects the result to the other ranks unless that is done.

        If the trainer still has the closed wrapper of an earlier `train()`, its plain optimizer is wrapped anew.
        """
        previous = callback.synchroniser
        is_last_wrapper = previous is not None and distributed_optimizer_in(trainer.optimizer) is previous
        if isinstance(previous, DistributedOptimizer) and previous.is_closed and is_last_wrapper:
            trainer.optimizer = previous.wrapped
        create(*arguments, **keywords)
        if distributed_optimizer_in(trainer.optimizer) is None:
            if previous is not None:  # It is still open if its `train()` has not reached the end.
                previous.close()
            callback.synchroniser = synchronise(without_accelerate(trainer.optimizer))
            trainer.optimizer = stepped_by(callback.synchroniser)
        return trainer.optimizer

    def run_divided_loop(run_loop: Callable[..., Any], *arguments: Any, **keywords: Any) -> Any:
        """Runs the trainer's loop so that the ranks divide the micro-batches of each step among them."""
        with DividedTrainer(trainer, keywords.get("resume_from_checkpoint"), callback).installed():
            return run_loop(*arguments, **keywords)

    stages_of(trainer).add("set-up", create_optimizer=create_optimizer)
    if divides:
        stages_of(trainer).add("set-up", _inner_training_loop=run_divided_loop)


class TrainingArguments(transformers.TrainingArguments):
    """Training arguments for scripts that give each rank its own share of the data.

    The class takes the same arguments as `transformers.TrainingArguments`. Create it after `pushreduce.init()`. The
    trainer then sees a single process and does not shard the data. It uses one GPU, and only rank 0 writes files.
    """

    def __post_init__(self) -> None:
        process.own_communicator()  # Raises an error if init() has not been called.
        with hide_other_ranks():
            super().__post_init__()
        if process.rank() > 0:  # Rank 0 saves and loads, and sends the result to the other ranks.
            self.save_only_model = True
            self.load_best_model_at_end = False

    @functools.cached_property
    def _setup_devices(self) -> Any:
        """Selects and returns this rank's device. A trainer that sees one process would otherwise use all GPUs."""
        # The base class selects `cuda:0`, which would leave a CUDA context of every rank on that GPU.
        with hide_other_ranks(), overriding(torch.cuda, set_device=lambda _: None):
            device = super()._setup_devices
        self._n_gpu = 0 if device.type == "cpu" else 1
        if device.type == "cuda":
            selected = torch.cuda.current_device()  # If it is not 0, the script has chosen it.
            device = torch.device("cuda", selected) if selected else gpus.gpu_of(process.local_rank())
            if device is None:  # The driver or this build of PyTorch does not fit the rank's GPU.
                raise UsageError(f"{gpus.driver_problem(process.local_rank())}, or pass use_cpu=True")
            torch.cuda.set_device(device)
            self.distributed_state.device = device
        return device

    @property
    def process_index(self) -> int:
        """The true rank. A trainer that sees one process would otherwise act as rank 0 on every rank."""
        return process.rank()

    @property
    def local_process_index(self) -> int:
        """The true index of this rank on its host."""
        return process.local_rank()


class PushReduceCallback(transformers.TrainerCallback):
    """Makes a `Trainer` evaluate and save the consensus model.

    `distribute` adds this callback for you. If you create the `DistributedOptimizer` yourself, pass the callback as the
    first one. After `train()`, all ranks hold the consensus model, or the best model if `load_best_model_at_end` is
    set.

    With this module's `TrainingArguments`, the callback also replaces each metric with its mean over the evaluation
    samples of all ranks, so that later callbacks make the same decision everywhere. It stops all ranks when one stops.

    Example:
        ```python
        optimizer = pushreduce.DistributedOptimizer(torch.optim.AdamW(model.parameters()), model, "lasgd")
        trainer = Trainer(model, arguments, callbacks=[PushReduceCallback()], optimizers=(optimizer, None))
        ```
    """

    def __init__(self) -> None:
        self.closes_optimizer = False
        """Whether the callback closes the optimizer after training. It does so for one that `distribute` creates."""
        self.synchroniser: Synchroniser | None = None
        """What keeps the ranks' models together in the latest `train()`, if pushreduce has created that."""
        self._trainer: Any = None
        self._run: _Run | None = None
        """The state of the running `train()`, or None outside it."""
        self._metrics: OwnDataMetrics | None = None
        """The object that averages the metrics if each rank has its own data, and otherwise None."""

    def attach(self, trainer: Trainer) -> None:
        """Connects the callback to a trainer. `train()` calls this method for you.

        It wraps those methods of the trainer for which no callback event comes early enough. If the trainer sees all
        ranks, this callback also moves to the front of its callbacks.
        """
        self._run = None  # A `train()` that has raised an error leaves its state behind.
        if trainer is self._trainer:  # An earlier `train()` has wrapped its methods.
            return
        self._trainer = trainer
        stages = stages_of(trainer)
        # The trainer loads the best model before `on_train_end`, so training must end on all ranks by then.
        stages.add("consensus", _load_best_model=self._during_run(_Run.at_end))
        self._metrics = None
        has_own_data = isinstance(trainer.args, TrainingArguments)
        if has_own_data:
            self._metrics = OwnDataMetrics(trainer)
            stages.add(
                "own data",
                get_batch_samples=self._during_run(_Run.with_mean_token_count),
                # Accelerate's `no_sync` does nothing for one process, so the optimizer's takes its place.
                no_sync=self._during_run(lambda run, _: run.optimizer.no_sync()),
            )
            return
        stages.add(
            "consensus",
            evaluate=self._during_run(_Run.in_consensus),
            predict=self._during_run(_Run.in_consensus),
            _save_checkpoint=self._during_run(_Run.in_consensus),
            save_model=self._during_run(_Run.in_consensus_if_replicas_differ),
            _maybe_log_save_evaluate=self._during_run(_Run.in_consensus_if_due),
            on_epoch_end=self._during_run(_Run.in_consensus_if_replicas_differ),
        )
        callbacks = trainer.callback_handler.callbacks
        callbacks.remove(self)
        callbacks.insert(0, self)  # Loggers that upload the final model must run later.

    def continue_with(self, successor: DistributedOptimizer) -> None:
        """Makes the trainer step this wrapper of its plain optimizer, from the present step on."""
        accelerated = self._trainer.optimizer
        # Accelerate's wrapper keeps the bound `step` of what it wraps, so it must be set up again.
        type(accelerated).__init__(accelerated, successor, device_placement=False, scaler=accelerated.scaler)
        self.synchroniser = successor
        self._run = _Run(self._trainer, successor)

    def _during_run(self, around: Callable[[_Run, Callable[[], Any]], Any]) -> Handler:
        """Returns a handler that runs `around(run, call)` during `train()`, and only the wrapped method otherwise."""

        def handler(proceed: Handler, *arguments: Any, **keywords: Any) -> Any:
            call = functools.partial(proceed, *arguments, **keywords)
            return call() if self._run is None else around(self._run, call)

        return handler

    def on_train_begin(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Creates the state of this `train()`, or raises UsageError if the optimizer is not distributed."""
        synchroniser = distributed_optimizer_in(kwargs["optimizer"]) or self.synchroniser
        if synchroniser is None:
            raise UsageError(
                "the trainer's optimizer is not a DistributedOptimizer: call "
                "pushreduce.integrations.transformers.distribute(trainer, algorithm=...) before train()"
            )
        self._run = _Run(self._trainer, synchroniser)
        if self._metrics is not None:
            self._metrics.begin_training(self._run.sync_points)
        # The trainer runs this first evaluation right after this event, without an `on_step_end` before it.
        if self._run.has_own_data and args.eval_on_start:
            self._run.sync_for_consensus(control)

    def on_step_begin(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Restores this rank's own weights, if an evaluation or a checkpoint has left the consensus model in place."""
        if self._run is not None:
            self._run.sync_points.leave_consensus()

    on_epoch_begin = on_step_begin

    def on_step_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Loads the consensus model if each rank has its own data, and the trainer is about to evaluate or save."""
        if (
            self._run is not None
            and self._run.has_own_data
            and (control.should_evaluate or control.should_save)
        ):
            self._run.sync_for_consensus(control)

    on_epoch_end = on_step_end

    def on_evaluate(
        self, args: Any, state: Any, control: Any, metrics: dict[str, Any], **kwargs: Any
    ) -> None:
        """Averages the metrics over ranks that have their own data, or warns if it cannot do so yet."""
        if self._metrics is not None:
            # The metrics of the evaluation loop are averaged already, but a subclass may have added others.
            self._metrics.combine(metrics)
        elif isinstance(args, TrainingArguments):  # No `train()` has called `attach` yet.
            warn_of_own_share(process.rank())

    def on_train_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Waits until all ranks have stopped, and leaves the same final model on all of them."""
        run = self._run
        self._run = None
        assert run is not None
        # `keep` makes rank 0's present weights, the consensus or the best ones, permanent on all ranks.
        run.at_end(lambda: run.sync_points.keep(kwargs["model"]))
        if self._metrics is not None:
            self._metrics.end_training()
        if self.closes_optimizer:
            run.synchroniser.close()


class _Run:
    """One rank's state during one `train()`, which decides when the model holds the consensus weights.

    - A trainer that sees all ranks evaluates and saves at the same points on all of them. The `in_consensus` methods
      load the consensus model for just those calls.
    - If each rank has its own data, one may finish before the others. The ranks therefore first wait in
      `sync_for_consensus`, and the consensus model stays until the next step or epoch begins.

    `self.sync_points` has the calls with which the ranks wait for each other and switch between the models:

    - `all_gather_object(purpose)` waits for all ranks. It returns None if one of them has called `end()` instead, and
      `others_ended` is true from then on.
    - `end()` tells the other ranks to stop training, and waits until all have called it.
    - `enter_consensus()` loads the consensus model, which is collective. It does nothing on a rank that
      holds that model already.
    - `leave_consensus()` restores this rank's own weights without communicating. It does nothing on a rank
      that holds those already.

    The argument `call` is a function without arguments, which usually runs the wrapped method of the trainer.
    """

    def __init__(self, trainer: Trainer, synchroniser: Synchroniser) -> None:
        self._trainer = trainer
        self.synchroniser = synchroniser
        self._holders_of_averages = [trainer, *trainer.callback_handler.callbacks]
        """The objects that may keep running averages of the weights (EMA), which `consensus()` must know of."""
        self.sync_points = SyncPoints(synchroniser.communicator, [synchroniser], self._holders_of_averages)
        self.has_own_data = isinstance(trainer.args, TrainingArguments)
        self._has_ended = False

    @property
    def optimizer(self) -> DistributedOptimizer:
        """The synchroniser, where it cannot be the mean of a divided step."""
        assert isinstance(self.synchroniser, DistributedOptimizer)
        return self.synchroniser

    @property
    def _counts_tokens(self) -> bool:
        """Whether ranks with their own data exchange their token counts in every step."""
        # The exchange makes the ranks wait for each other, so it is limited to algorithms under which all
        # ranks apply the same mean gradients (`replicas_are_identical`). The other algorithms exist to avoid
        # such waiting.
        return bool(
            self.has_own_data
            and self._trainer.args.average_tokens_across_devices
            and self.optimizer.algorithm.replicas_are_identical
        )

    def at_end(self, call: Callable[[], Any]) -> Any:
        """Ends training on all ranks if that has not happened yet, loads the consensus model, and runs `call`.

        No message is then in flight that could change the weights that `call` loads.
        """
        if not self._has_ended:
            self._has_ended = True
            # The last evaluation or checkpoint may have left the consensus model in place on only some ranks,
            # but all must take part in loading it below.
            self.sync_points.leave_consensus()
            self._wait_for_steps_of_others()
            self.sync_points.end()
            self.sync_points.enter_consensus()
        return call()

    # -- when the trainer sees all ranks ---------------------------------------------------------------------------

    def in_consensus(self, call: Callable[[], Any]) -> Any:
        """Runs `call` with the consensus model, which is collective."""
        with self.synchroniser.consensus(*self._holders_of_averages):
            return call()

    def in_consensus_if_due(self, call: Callable[[], Any]) -> Any:
        """Runs `call`, with the consensus model if the trainer is about to evaluate or save."""
        control = self._trainer.control
        return self.in_consensus(call) if control.should_evaluate or control.should_save else call()

    def in_consensus_if_replicas_differ(self, call: Callable[[], Any]) -> Any:
        """Runs `call`, with the consensus model unless all ranks have the same weights between steps anyway."""
        are_same = (
            isinstance(self.synchroniser, MeanGradient) or self.optimizer.algorithm.holds_shared_weights
        )
        return call() if are_same else self.in_consensus(call)

    # -- when the script shards the data ---------------------------------------------------------------------------

    def sync_for_consensus(self, control: Any) -> None:
        """Waits for all ranks, and loads the consensus model, or stops training if another rank has finished.

        Args:
            control: The trainer's `TrainerControl`, through which it cancels the evaluation and the
                checkpoint, and stops the loop.
        """
        # This rank still holds the consensus model if it has taken no step since the last synchronisation, as when
        # `on_epoch_end` follows `on_step_end`. It would then skip the collective `enter_consensus` below,
        # which a rank that has taken further steps does run. So all ranks start from their own weights.
        self.sync_points.leave_consensus()
        self._wait_for_steps_of_others()
        has_other_rank_finished = self.sync_points.all_gather_object("an evaluation or a checkpoint") is None
        if has_other_rank_finished:
            control.should_evaluate = False
            control.should_save = False
            control.should_training_stop = True
        else:
            self.sync_points.enter_consensus()

    def with_mean_token_count(self, call: Callable[[], Any]) -> tuple[Any, Any]:
        """Runs the trainer's `get_batch_samples`, and returns a step's micro-batches and their number of tokens.

        If `_counts_tokens` holds, that number is replaced by its mean over the ranks. The trainer divides the loss by
        it, so the mean gradient then weights all tokens equally.
        """
        batches, count = call()
        if count is None or not self._counts_tokens or self.sync_points.others_ended:
            return batches, count
        # The trainer draws a step's data before `on_step_begin`, so the consensus model may still be loaded.
        # A rank must not wait in that state, in which it cannot serve the ranks that are taking steps.
        self.sync_points.leave_consensus()
        count = torch.as_tensor(count).float()
        counts = self._exchange_counts(count.mean().item())
        return batches, torch.full_like(count, sum(counts) / len(counts))

    def _wait_for_steps_of_others(self) -> None:
        """Takes part in the exchanges of token counts until no rank is taking a step, so that none of them blocks."""
        while self._counts_tokens and not self.sync_points.others_ended:
            counts_of_training_ranks = self._exchange_counts(None)
            if not counts_of_training_ranks:
                return

    def _exchange_counts(self, count: float | None) -> list[float]:
        """Returns the token counts of the ranks that take a step. It is an all-gather, which all ranks call.

        A rank that is only waiting for the others passes None.
        """
        counts_by_rank = coordinator_of(self.optimizer.communicator).all_gather_object(
            "the trainer's count of tokens", count
        )
        return [count for count in counts_by_rank if count is not None]


def _callback_of(handler: CallbackHandler) -> PushReduceCallback | None:
    """Returns the `PushReduceCallback` among a trainer's callbacks, or None."""
    return next(
        (callback for callback in handler.callbacks if isinstance(callback, PushReduceCallback)), None
    )


def check_trainer(trainer: Trainer) -> None:
    """Raises UsageError if the trainer's settings do not work with a `DistributedOptimizer`.

    It also adds the accelerator to `with_own_data` if the trainer has this module's `TrainingArguments`.
    `check_accelerator` would otherwise refuse it for seeing fewer processes than there are ranks.
    """
    optimizer = distributed_optimizer_in(trainer.optimizer)
    if isinstance(trainer.args, TrainingArguments):
        with_own_data.add(trainer.accelerator)
    num_ranks = process.size() if optimizer is None else optimizer.communicator.size
    check_accelerator(trainer.accelerator, num_ranks)
    # `driver_problem()` is "", or the message for a GPU that the driver or this build of PyTorch cannot use.
    if trainer.args.n_gpu > 1 and (num_ranks > 1 or gpus.driver_problem()):
        raise UsageError(
            gpus.driver_problem()
            or f"the trainer would use {trainer.args.n_gpu} GPUs with DataParallel, but each rank must use one: call "
            "pushreduce.init() before you create the TrainingArguments, and start one rank per GPU"
        )
    name = getattr(trainer.args.optim, "value", trainer.args.optim)  # It is an enum or a string.
    if name.endswith(("lomo", "layerwise")):
        raise UsageError(
            f"optim={name!r} updates weights during backward(), without the algorithm: choose another optimizer"
        )


def _attach_callback(original: Callable[..., Any], self: Trainer, *arguments: Any, **keywords: Any) -> Any:
    """Replaces `Trainer.train`, to check the trainer and attach the callback, whose events never get the trainer."""
    callback = _callback_of(self.callback_handler)
    if callback is not None or distributed_optimizer_in(self.optimizer) is not None:
        check_trainer(self)
    if callback is not None:
        callback.attach(self)
    return original(self, *arguments, **keywords)


def _require_callback(
    original: Callable[..., Any], self: CallbackHandler, *arguments: Any, **keywords: Any
) -> Any:
    """Raises UsageError when training begins with a `DistributedOptimizer` but no `PushReduceCallback`.

    It replaces `CallbackHandler.on_train_begin`, which also sees an optimizer that `train()` has created.
    """
    if distributed_optimizer_in(self.optimizer) is not None and _callback_of(self) is None:
        raise UsageError(
            "the trainer has a DistributedOptimizer but no PushReduceCallback, so it would evaluate and save one "
            "rank's own model: pass callbacks=[pushreduce.integrations.transformers.PushReduceCallback()]"
        )
    return original(self, *arguments, **keywords)


patches.install("transformers.trainer:Trainer.train", _attach_callback)
patches.install("transformers.trainer_callback:CallbackHandler.on_train_begin", _require_callback)
