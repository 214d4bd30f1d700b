"""A Transformers `Trainer` whose ranks divide the micro-batches of each step by their speeds.

Every rank runs the loop of one process with the accumulation steps of all ranks, so it draws that process's
micro-batches and takes its steps. `training_step` only collects them. Its last call before an update computes those
that are assigned to this rank.

For example, 2 ranks with `gradient_accumulation_steps=4` both draw the same 8 micro-batches for a step. If one rank is
three times as fast as the other, it computes 6 of them, and the other computes 2.

`note_difference` tells the user once of each respect in which the job does not train as one process would.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import cached_property, partial
from itertools import islice
from statistics import fmean
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

import torch
from accelerate.data_loader import prepare_data_loader
from accelerate.utils import send_to_device
from torch.utils.data import IterableDataset
from transformers.trainer import Trainer
from transformers.trainer_utils import seed_worker

from pushreduce.communication.interface.errors import UsageError
from pushreduce.gradients.mean_gradient import MeanGradient
from pushreduce.gradients.micro_batches import DividedMicroBatches
from pushreduce.gradients.named_algorithm import Synchroniser, combiner_of, successor_of
from pushreduce.gradients.passes import DividedPasses
from pushreduce.gradients.splitting.rows import with_new_containers
from pushreduce.gradients.splitting.split import RowSlice
from pushreduce.integrations.transformers_trainer.data_order import (
    ShardedOrder,
    SharedGenerators,
    TrainerOrder,
    broadcast_from_rank_0,
    has_sharded_order,
)
from pushreduce.integrations.transformers_trainer.pass_logs import (
    NUM_TOKENS,
    PassLogs,
    holding_back,
    merged_attributes,
)
from pushreduce.integrations.transformers_trainer.stages import (
    check_attributes,
    counting_tokens_once,
    stages_of,
)
from pushreduce.optimizer.collectives import objects
from pushreduce.optimizer.optimizer import DistributedOptimizer
from pushreduce.overrides import overriding

if TYPE_CHECKING:
    from torch.utils.data import DataLoader

_KNOWN_MODULES = (Trainer.__module__, "trl.trainer.sft_trainer", "trl.trainer.dpo_trainer")
"""The modules whose trainers compute each micro-batch by itself, and gather nothing but metrics."""
LOSS = "the loss"
"""The key of the loss among the values that an equivalence check compares."""
_LOADER_METHODS = ("get_train_dataloader", "_get_dataloader")
"""The methods with which a trainer builds its training loader."""


def replaced_method_clause(trainer: Trainer, *names: str) -> str:
    """Returns a clause such as "MyTrainer has its own compute_loss", for use in a message.

    It names the first of these methods that a subclass or the script has replaced, and is "" if none is replaced.
    """
    for name in names:
        if getattr(getattr(trainer, name), "__module__", "") not in _KNOWN_MODULES:
            return f"{type(trainer).__name__} has its own {name}"
    return ""


def _without_gathering(values: Any, **_: object) -> Any:
    """Stands in for Accelerate's gathering functions, and returns only this rank's values."""
    return torch.atleast_1d(values) if torch.is_tensor(values) else values


class Holder(Protocol):
    """Holds what keeps the ranks' models together, from the time at which the trainer's loop creates its optimizer."""

    synchroniser: Synchroniser | None

    def continue_with(self, successor: DistributedOptimizer) -> None:
        """Makes the trainer step this wrapper of its plain optimizer."""


class MicroBatch(NamedTuple):
    """The inputs of one pass, with the numbers by which the trainer may divide its loss.

    The numbers can differ within a step, because the end of a stream joins the next epoch's first step.
    """

    inputs: Any
    num_items: Any
    """The trainer's `num_items_in_batch`, which counts the labels that were drawn together, or None."""
    num_accumulated: int
    """The number of micro-batches that were drawn together, on all ranks."""
    may_be_short: bool


class DividedTrainer:
    """One rank's changes to a trainer, for one run of its loop.

    The ranks work in the first of these ways that the trainer allows:

    1. Local batches by speed. Every rank draws all micro-batches from `_whole_loader`, and a faster rank computes more.
    2. Equal local batches. Every rank draws all micro-batches, and all compute equally many, because the passes may
       make collective calls.
    3. Shards. Each rank draws and computes its own micro-batches, as under DDP, and `_whole_loader` is None.

    A method that takes `original` wraps a method of the trainer, which it receives in that argument.
    Other parts of pushreduce wrap the same methods, so `_stages` calls all wrappers in a fixed order. It knows
    this class's wrappers by the names "division" and "logs".

    Args:
        checkpoint: The folder from which the trainer resumes, or None.
        holder: The trainer's `PushReduceCallback`.
    """

    _is_aware = True
    """Whether the trainer knows of the other ranks, so that its passes may make collective calls."""

    def __init__(self, trainer: Trainer, checkpoint: str | None, holder: Holder) -> None:
        check_attributes(trainer)  # It refuses a release of Transformers that lacks what pushreduce wraps.
        self._trainer = trainer
        self._stages = stages_of(trainer)
        self._checkpoint = checkpoint
        self._holder = holder
        self._rank: int = trainer.accelerator.process_index
        self._num_ranks: int = trainer.accelerator.num_processes
        self._given_accumulation: int = trainer.args.gradient_accumulation_steps
        """The accumulation steps that the script has asked for, which are meant for one rank."""
        self._job_accumulation = self._given_accumulation * self._num_ranks
        """The accumulation steps of all ranks together."""
        self._has_known_loss = not replaced_method_clause(trainer, "compute_loss")
        """Whether `compute_loss` comes from `_KNOWN_MODULES`, and so gathers nothing but metrics."""
        self._own_loader_clause = replaced_method_clause(trainer, *_LOADER_METHODS)
        """The clause that says that the trainer builds its loader in its own way, or "" if it does not."""
        # A trainer with its own loader and its own `_prepare_inputs` may keep a buffer of batches for each rank, as
        # the trainers that generate their batches do.
        self._generates_batches = bool(
            self._own_loader_clause and replaced_method_clause(trainer, "_prepare_inputs")
        )
        """Whether the trainer is taken for one that generates its batches, such as TRL's `GRPOTrainer`."""
        self._reason_for_equal_sizes = replaced_method_clause(trainer, "training_step", "_prepare_inputs")
        """The clause that tells the user why all ranks must compute equal local batches or shards, or ""."""
        self._own_step_clause = replaced_method_clause(trainer, "training_step")
        """A text such as "MyTrainer has its own training_step", or "" for the library's method."""
        self._has_made_loader = False
        """Whether the loop has asked for its training loader."""
        self._whole_loader: Any = None
        """The loader of one process. It is None until the loop asks for a loader, and stays so with shards."""
        self._short_inputs: Any = None
        """The epoch's last inputs, once they are drawn, if they may have fewer samples than the others."""
        self._exhausted_iterator: Iterator[Any] | None = None
        """The iterator of the latest epoch that has run out of micro-batches."""
        self._collected: list[MicroBatch] = []
        """The micro-batches that `training_step` has received since the last update."""
        self._has_mean_gradient = True
        """Whether the trainer's clipping has seen the gradient of the whole last step."""
        self._changes = ExitStack()
        """The contexts of all changes to the trainer, which are undone when its loop ends."""

    @contextmanager
    def installed(self) -> Iterator[None]:
        """Returns the context in which the trainer's loop runs."""
        with self._changes:
            self._wrap(get_train_dataloader=self._get_train_dataloader)
            if self._num_ranks > 1:
                self._wrap(training_step=self._training_step)
                self._changes.enter_context(self._stages.after_last_epoch("division", self._end_training))
                self._changes.enter_context(
                    self._stages.serving("logs", _maybe_log_save_evaluate=self._before_log)
                )
            yield

    def _wrap(self, **handlers: Callable[..., Any]) -> None:
        """Calls the handlers around the trainer's methods of these names, until its loop ends."""
        self._changes.enter_context(self._stages.serving("division", **handlers))

    @cached_property
    def _divider(self) -> DividedMicroBatches:
        """The object that assigns the micro-batches to the ranks, and combines their gradients."""
        assert self._holder.synchroniser is not None
        return DividedMicroBatches(combiner_of(self._holder.synchroniser), self._job_accumulation)

    @cached_property
    def _passes(self) -> DividedPasses:
        """This rank's share of the steps. `_divider` exists only once the loop has made its optimizer."""
        merged = merged_attributes(self._trainer)
        may_communicate = self._is_aware and not self._has_known_loss
        return DividedPasses(self._divider, [self._trainer], merged, may_communicate=may_communicate)

    @cached_property
    def _logs(self) -> PassLogs:
        """Replays on this rank what the passes of all ranks have logged."""
        return PassLogs(self._trainer, self._passes)

    # -- drawing the micro-batches of one process ------------------------------------------------------------------

    def _get_train_dataloader(self, original: Callable[[], Any]) -> Any:
        """Returns the training loader. The first call, which is the loop's, decides how the ranks load the data."""
        if self._has_made_loader:  # The caller is a callback, and not the loop.
            return original()
        self._has_made_loader = True
        if self._num_ranks == 1:
            # One rank needs the order too: it may resume the job of several ranks, or they may resume its job.
            return self._in_order(original())
        return self._divided_loader(original)

    def _divided_loader(self, original: Callable[[], Any]) -> Any:
        """Returns the loader of all micro-batches if possible, and otherwise this rank's shard. It is collective."""
        # If each rank had a fixed shard in the checkpoint's run, the data must continue in that run's order,
        # which a `ShardedOrder` reproduces.
        was_sharded = has_sharded_order(self._checkpoint)
        if reason := self._reason_for_shards(was_sharded):
            return self._as_shard(original(), reason)
        earlier_order = ShardedOrder(original(), self._trainer.args.seed) if was_sharded else None
        # All ranks build the loader of one process, with rank 0's random states. The trainer's call of
        # `accelerator.prepare()` reaches `_prepare_whole_loader`, which sets `_whole_loader`.
        with (
            SharedGenerators(self._num_ranks).in_use(),
            overriding(self._trainer.args, gradient_accumulation_steps=self._job_accumulation),
            overriding(self._trainer.accelerator, prepare_data_loader=self._prepare_whole_loader),
        ):
            loader = original()
        if loader is not self._whole_loader:  # The script may have sharded it.
            return self._as_shard(original(), "its loader is not the result of accelerator.prepare()")
        self._loop_as_one_process()
        if earlier_order is None:
            return self._in_order(loader)
        loader.set_sampler(earlier_order)
        return loader

    def _reason_for_shards(self, was_sharded: bool) -> str:
        """Returns why each rank has to load its own micro-batches, or "".

        Args:
            was_sharded: Whether the trainer resumes a run in which each rank had a fixed shard of the data.
        """
        trainer = self._trainer
        if self._generates_batches:
            return self._own_loader_clause
        strategy = getattr(trainer.args, "train_sampling_strategy", "random")
        if strategy not in ("random", "sequential", "group_by_length"):
            return f"train_sampling_strategy is {strategy!r}"
        if trainer.accelerator.split_batches:
            return "the accelerator has split_batches"
        # The order of such a run is reproduced only for the trainer's ordinary loader and step.
        if was_sharded and (
            self._own_loader_clause
            or self._reason_for_equal_sizes
            or isinstance(trainer.train_dataset, IterableDataset)
            or trainer.accelerator.dispatch_batches
            or not trainer.accelerator.even_batches
        ):
            return "the checkpoint continues a run in which each rank had a fixed shard of the data"
        return replaced_method_clause(trainer, "get_batch_samples")

    def _as_shard(self, loader: DataLoader, reason: str) -> DataLoader:
        """Makes each rank load its own micro-batches, and keeps the reason for a message. Returns the loader unchanged.

        Unless the trainer generates its batches, it will count the labels of a step over all ranks.
        """
        self._whole_loader = None
        self._reason_for_equal_sizes = reason
        if not self._generates_batches:
            self._wrap(get_batch_samples=self._counting_all_ranks)
        return loader

    def _counting_all_ranks(self, original: Callable[..., Any], *arguments: Any) -> Any:
        """Runs `get_batch_samples` so that `num_items_in_batch` counts the labels in the shards of all ranks."""
        with overriding(self._trainer.args, average_tokens_across_devices=True):
            return original(*arguments)

    def _in_order(self, loader: DataLoader) -> DataLoader:
        """Makes the trainer draw from the loader in the order of one process. Returns the loader unchanged."""
        self.order = TrainerOrder(self._trainer, loader, self._checkpoint, self._num_ranks)
        self._changes.enter_context(self.order.installed())
        return loader

    def _prepare_whole_loader(self, loader: Any, *_: object, **__: object) -> Any:
        """Prepares a loader as Accelerate does for one process, and keeps it as `_whole_loader`.

        Its micro-batches stay on the CPU. `_run_pass` moves only those that this rank computes.
        """
        # The trainer seeds a loader's workers by rank, but all ranks must draw the same data.
        if getattr(loader.worker_init_fn, "func", None) is seed_worker:
            loader.worker_init_fn = partial(loader.worker_init_fn, rank=0)
        loader.in_order = True  # Otherwise each rank's order would depend on the timing of its workers.
        config = self._trainer.accelerator.dataloader_config
        self._whole_loader = prepare_data_loader(
            loader,
            num_processes=1,
            process_index=0,
            use_seedable_sampler=config.use_seedable_sampler,
            data_seed=config.data_seed,
            use_stateful_dataloader=config.use_stateful_dataloader,
        )
        return self._whole_loader

    def _loop_as_one_process(self) -> None:
        """Gives the loop the accumulation steps of all ranks, and corrects what it would then count too often."""
        trainer = self._trainer
        self._changes.enter_context(
            overriding(trainer.args, gradient_accumulation_steps=self._job_accumulation)
        )
        self._wrap(
            call_event=self._with_given_accumulation,
            _save=self._with_given_accumulation,
            create_optimizer=self._with_given_accumulation,
            get_total_train_batch_size=self._with_given_accumulation,
            get_batch_samples=self._get_batch_samples,
            # Every rank sees all micro-batches, and the trainer adds up this count over the ranks.
            floating_point_ops=lambda original, inputs: original(inputs) / self._num_ranks,
        )
        self._changes.enter_context(counting_tokens_once(trainer, self._num_ranks))

    def _with_given_accumulation(self, original: Callable[..., Any], *arguments: Any, **keywords: Any) -> Any:
        """Runs a method of the trainer with the script's own `gradient_accumulation_steps`.

        It is for the methods that store this setting, or multiply it by the number of ranks themselves.
        """
        with overriding(self._trainer.args, gradient_accumulation_steps=self._given_accumulation):
            return original(*arguments, **keywords)

    @cached_property
    def _dispatches(self) -> bool:
        """Whether rank 0 draws the micro-batches and sends them to the other ranks.

        That is the default for a stream, which may exist only on rank 0, or differ each time that it is read.
        """
        given: bool | None = self._trainer.accelerator.dispatch_batches
        if given is not None:
            return given
        return isinstance(getattr(self._whole_loader, "dataset", None), IterableDataset)

    def _get_batch_samples(
        self, original: Callable[..., Any], iterator: Iterator[Any], num_wanted: int, device: torch.device
    ) -> Any:
        """Returns all micro-batches of the next step, and the trainer's count of their labels."""
        # Depending on its version, the trainer may ask for further steps after the epoch's last micro-batch.
        if iterator is self._exhausted_iterator:
            return [], None
        draw = self._draw_on_rank_0 if self._dispatches else self._draw
        drawn, ends_epoch, may_end_short = draw(iterator, num_wanted)
        if ends_epoch:
            self._exhausted_iterator = iterator
        self._short_inputs = drawn[-1] if drawn and may_end_short else None
        # Every rank has the whole step, so its count of labels must not be added up over the ranks.
        with overriding(self._trainer.args, average_tokens_across_devices=False):
            return original(iter(drawn), num_wanted, device)

    def _draw_on_rank_0(self, iterator: Iterator[Any], num_wanted: int) -> tuple[list[Any], bool, bool]:
        """Draws a step's inputs on rank 0, and sends them to all ranks. It is collective.

        It returns the inputs, whether they end the epoch, and whether the last may have fewer samples.
        """
        local_draw = self._draw(iterator, num_wanted) if self._rank == 0 else None
        # A backend that trusts its ranks sends any object that can be pickled. The others send only plain
        # data, into which `objects.encode` converts the inputs without pickle.
        if self._divider.ranks.unpickles:
            return broadcast_from_rank_0(local_draw)
        try:
            data = objects.encode(local_draw)
        except UsageError as error:
            raise UsageError(
                "a stream's batch holds an object that is not plain data, so rank 0 cannot send it to the others: "
                'let every rank read the stream, with accelerator_config={"dispatch_batches": False}'
            ) from error
        return objects.decode(broadcast_from_rank_0(data))

    def _draw(self, iterator: Iterator[Any], num_wanted: int) -> tuple[list[Any], bool, bool]:
        """Returns a step's inputs, whether they end the epoch, and whether the last may have fewer samples."""
        drawn = list(islice(iterator, num_wanted))
        state = self._trainer.accelerator.gradient_state
        ends_epoch = len(drawn) < num_wanted or state.end_of_dataloader
        # The remainder is the number of samples in an incomplete last batch, or -1 if Accelerate has not computed it.
        may_end_short = ends_epoch and state.remainder != 0
        return drawn, ends_epoch, may_end_short

    # -- computing this rank's local batch -----------------------------------------------------------------------------

    def _training_step(
        self,
        original: Callable[..., Any],
        model: torch.nn.Module,
        inputs: Any,
        num_items_in_batch: Any = None,
    ) -> torch.Tensor:
        """Collects a micro-batch. At the last one of a step, it computes this rank's part of them all.

        It returns 0 until then. The last call returns a loss whose mean over the ranks is the loss of the step.
        """
        trainer = self._trainer
        # With shards, this rank has only its own micro-batches, so it enters each once per rank. The ranks take turns
        # in that list, so it computes one of those entries.
        num_entries = self._num_ranks if self._whole_loader is None else 1
        num_accumulated = trainer.current_gradient_accumulation_steps * num_entries
        micro_batch = MicroBatch(inputs, num_items_in_batch, num_accumulated, inputs is self._short_inputs)
        self._collected += [micro_batch] * num_entries
        is_last_of_step = trainer.accelerator.sync_gradients
        if not is_last_of_step:
            return torch.zeros((), device=trainer.args.device)
        self._hand_over_if_due()
        for trained in (model, trainer.optimizer):
            # A rank without a local batch would stay in an evaluation's mode.
            if hasattr(trained, "train"):
                trained.train()
        if (scaler := trainer.accelerator.scaler) is not None:
            # A scaler gets its scale at the first pass, but a rank without any needs it too.
            scaler.scale(torch.zeros((), device=trainer.args.device))
            self._divider.notices.note_loss_scaling()
        self._divider.expect_steps(trainer.state.max_steps, trainer.state.global_step)
        self._logs.begin_step()
        run = partial(original, model)
        compute = self._compute_generated if self._generates_batches else self._compute
        losses = compute(run)
        self._has_mean_gradient = self._divider.combiner.has_mean_gradient
        self._note_differences()
        trainer.accelerator.sync_gradients = True  # A pass may have cleared it.
        self._collected = []
        return self._loss_of_step(losses)

    def _hand_over_if_due(self) -> None:
        """Continues with an algorithm if `auto` must leave the default step. See `successor_of`."""
        mean = self._divider.combiner
        if isinstance(mean, MeanGradient) and (successor := successor_of(mean)) is not None:
            self._logs.merge()
            self._holder.continue_with(successor)
            del self._divider, self._passes, self._logs  # They are built again for the successor.

    def _compute(self, training_step: Callable[..., Any]) -> list[torch.Tensor]:
        """Runs this rank's passes of the collected micro-batches, and returns their weighted losses.

        Args:
            training_step: The trainer's own method, with the model already bound to it.
        """
        state = self._trainer.state
        if self._reason_for_equal_sizes and self._is_aware:
            self._divider.keep_sizes_equal(self._reason_for_equal_sizes)
        losses = []
        inputs = [micro_batch.inputs for micro_batch in self._collected]
        short = [number for number, micro_batch in enumerate(self._collected) if micro_batch.may_be_short]
        with self._passes.accumulating(
            inputs,
            state.global_step,
            short=short,
            may_edit_after_pass=bool(self._own_step_clause),
            may_edit_before_update=bool(self._own_callbacks("on_pre_optimizer_step")),
        ) as row_slices:
            for row_slice in row_slices:
                # A script's own step reads `sync_gradients` to recognise the last pass of its rank or its step.
                is_last = (
                    row_slice is row_slices[-1]
                    if self._is_aware
                    else row_slice.number == len(self._collected) - 1
                )
                with self._passes.computing(row_slice, self._trainer.args.seed, state.global_step) as logged:
                    loss, values = self._run_pass(training_step, self._sliced(row_slice), is_last=is_last)
                    logged.update(values)
                # An equivalence check may have found that the returned losses combine in another way than the
                # gradients.
                reduction = None if row_slice.split is None else row_slice.split.values.get(LOSS)
                weight = row_slice.weight if reduction is None else row_slice.weight_in(reduction)
                if weight:  # A mean over nothing, such as a slice without labels, is not finite.
                    losses.append(weight * loss)
        return losses

    def _sliced(self, row_slice: RowSlice) -> MicroBatch:
        """Returns the micro-batch for a slice's pass."""
        return self._collected[row_slice.number]._replace(inputs=row_slice.inputs())

    def _compute_generated(self, training_step: Callable[..., Any]) -> list[torch.Tensor]:
        """Runs this rank's shard as under DDP, for a trainer that generates its batches."""
        accelerator = self._trainer.accelerator
        self._divider.keep_sizes_equal(self._reason_for_equal_sizes)
        losses = []

        def run(index: int) -> None:
            micro_batch = self._collected[index]
            inputs = with_new_containers(micro_batch.inputs)
            accelerator.sync_gradients = index >= len(self._collected) - self._num_ranks
            on_device = send_to_device(inputs, self._trainer.args.device, accelerator.non_blocking)
            losses.append(training_step(on_device, micro_batch.num_items))

        self._divider.accumulate(len(self._collected), run)
        return losses

    def _note_differences(self) -> None:
        """Reports how the step that was just computed differs from that of one process."""
        divider = self._divider
        if self._whole_loader is None:
            divider.notices.note_difference("each rank draws its own micro-batches, as under DDP")
            return
        if not self._is_aware:
            if clause := self._own_step_clause:
                divider.notices.note_difference(
                    f"{clause}, which sees only one rank's part of each step's gradient"
                )
        elif self._reason_for_equal_sizes:
            divider.notices.note_difference(
                f"{self._reason_for_equal_sizes}, which sees only one rank's passes"
            )
        elif divider.communicates:  # A pass has made a collective call.
            divider.notices.note_difference(
                "the loss gathers values from several micro-batches, as under DDP"
            )
        self._passes.note_hooks(
            between_passes=self._own_callbacks("on_substep_end") if len(self._collected) > 1 else (),
            before_update=self._own_callbacks("on_pre_optimizer_step"),
        )

    def _own_callbacks(self, event: str) -> list[str]:
        """Returns the event's name in a list if a callback of the script handles it, and otherwise an empty list."""
        methods = (getattr(callback, event, None) for callback in self._trainer.callback_handler.callbacks)
        packages = (getattr(method, "__module__", "transformers").partition(".")[0] for method in methods)
        return [event] if set(packages) - {"transformers", "trl", "pushreduce"} else []

    def _loss_of_step(self, losses: list[torch.Tensor]) -> torch.Tensor:
        """Returns the sum of this rank's losses, scaled so that the mean over the ranks is the loss of the step."""
        args = self._trainer.args
        if not losses:
            return torch.zeros((), device=args.device)
        # If every rank computes all micro-batches, each rank's sum is the loss of the step already.
        # A trainer that generates its batches has scaled its loss for the mean over the ranks.
        factor = 1 if self._divider.is_repeated_everywhere or self._generates_batches else self._num_ranks
        stacked = torch.stack(losses) * factor
        if not args.logging_nan_inf_filter:
            return stacked.sum()
        # The mean over a micro-batch without labels is NaN, and the trainer's filter would then discard the
        # whole sum. NaNs are therefore left out, unless there is no other loss.
        return torch.where(stacked.isnan().all(), stacked.sum(), stacked.nansum())

    def _run_pass(
        self, training_step: Callable[..., Any], micro_batch: MicroBatch, *, is_last: bool
    ) -> tuple[torch.Tensor, dict[str, Any]]:
        """Runs the trainer's own step on the inputs, and returns its loss and what it would have logged.

        Args:
            micro_batch: Its inputs are the rows to compute, in containers that the pass may change.
            is_last: Whether the trainer is told that this is the last pass before the update.

        Returns:
            The loss, and the logged values by key. `holding_back` keeps those from the trainer's log, so that
            the ranks can merge them first.
        """
        trainer = self._trainer
        accelerator = trainer.accelerator
        inputs = send_to_device(micro_batch.inputs, trainer.args.device, accelerator.non_blocking)
        accelerator.sync_gradients = is_last
        # The ranks may run unequally many passes, so gathering their metrics could wait for ever. An unknown loss
        # may depend on what it gathers.
        has_local_metrics = self._has_known_loss and not self._reason_for_equal_sizes
        disabled_gathers = ("gather", "gather_for_metrics") if has_local_metrics else ()
        with (
            # These give the pass the loss that it has in one process, however the trainer and the model scale it.
            overriding(trainer, current_gradient_accumulation_steps=micro_batch.num_accumulated),
            overriding(trainer.args, gradient_accumulation_steps=self._job_accumulation),
            overriding(trainer.args, average_tokens_across_devices=False),
            overriding(accelerator, **dict.fromkeys(disabled_gathers, _without_gathering)),
            holding_back(trainer, self._log_unmergeable) as values,
        ):
            loss = training_step(inputs, micro_batch.num_items)
        if NUM_TOKENS in values and not has_local_metrics:
            # The count includes the tokens of all ranks. Merging adds the ranks' counts, so each keeps a share.
            values[NUM_TOKENS] /= accelerator.num_processes
        return loss, values

    # -- logging ---------------------------------------------------------------------------------------------------

    @property
    def unmerged_tokens(self) -> float:
        """The tokens of this rank's passes that TRL's running total does not include yet."""
        return self._passes.logged.own_sums[NUM_TOKENS] if self._num_ranks > 1 else 0.0

    def _log_unmergeable(self, logs: dict[str, Any]) -> None:
        """Logs those values of a pass that the ranks cannot merge, such as images."""
        self._logs.log_own(logs)

    def _before_log(self, original: Callable[..., None], *arguments: Any, **keywords: Any) -> None:
        """Wraps `_maybe_log_save_evaluate`, to first merge what the passes of all ranks have logged if that is due."""
        self._logs.merge_if_due()
        if self._trainer.control.should_log and not self._has_mean_gradient:
            self._divider.notices.say(
                "the logged grad_norm is that of one rank's part of a step, because this algorithm has the mean "
                "gradient only later"
            )
        original(*arguments, **keywords)

    def _end_training(self, unlogged: torch.Tensor) -> None:
        """Merges the remaining logs, and replaces `unlogged` by its mean over the ranks. It is collective.

        `unlogged` is this rank's sum of losses since the last log, which the trainer then adds to `train_loss`.
        """
        self._logs.merge()
        unlogged_by_rank = self._divider.coordinator.all_gather_object("the end of train()", float(unlogged))
        unlogged.fill_(fmean(unlogged_by_rank))
