"""Divides the steps and evaluations of a Transformers `Trainer` that sees only its own process."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from copy import deepcopy
from functools import partial
from statistics import fmean
from typing import TYPE_CHECKING, Any

import torch
from torch.utils.data import IterableDataset
from transformers.trainer_utils import EvalPrediction

from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.interface.errors import UsageError
from pushreduce.gradients.splitting.policy import SplitPolicy
from pushreduce.gradients.splitting.split import RowSlice
from pushreduce.integrations.transformers_trainer.data_order import broadcast_from_rank_0
from pushreduce.integrations.transformers_trainer.divided_trainer import (
    LOSS,
    DividedTrainer,
    Holder,
    MicroBatch,
    replaced_method_clause,
)
from pushreduce.integrations.transformers_trainer.pass_logs import metrics_in
from pushreduce.overrides import overriding, wrapping
from pushreduce.run.trainers.library_losses import known_split, layout_of
from pushreduce.torch_private import tree_leaves

if TYPE_CHECKING:
    from torch.utils.data import DataLoader
    from transformers.trainer import Trainer

_SHARE_OF_SLOW_RANK = 0.8
"""The part of the fastest rank's share below which a rank would hold up an evaluation."""
_MAX_PREDICTION_BYTES = 1 << 24
"""The size above which predictions may take longer to send than to compute."""


def check(trainer: Trainer) -> None:
    """Raises UsageError if this trainer's steps cannot be divided while it sees only its own process."""
    # TRL's online trainers have this method, such as GRPOTrainer.
    if hasattr(trainer, "_generate_and_score_completions"):
        raise UsageError(
            f"{type(trainer).__name__} generates its own batches, and must know of the other hosts for that: add "
            "--ddp to the options of pushreduce run, which multiplies the batch by the number of GPUs. To keep the "
            "batch, call pushreduce.init() first, and pushreduce.integrations.transformers.distribute(trainer, "
            '"auto", divide_batches=True) before train()'
        )
    if trainer.args.auto_find_batch_size:
        raise UsageError(
            "auto_find_batch_size may give the hosts different batches: set a size that fits on all"
        )


def _ranks_in_turn(shares: Sequence[float]) -> Iterator[int]:
    """Yields for each further batch the rank that would finish it first, given the ranks' speeds."""
    counts = dict.fromkeys((rank for rank, share in enumerate(shares) if share > 0), 0)
    while True:
        rank = min(counts, key=lambda rank: (counts[rank] + 1) / shares[rank])
        counts[rank] += 1
        yield rank


@contextmanager
def _without_flash_attention(model: torch.nn.Module) -> Iterator[None]:
    """Returns a context in which a model of Transformers uses torch's attention, which also takes float32."""
    configs = [getattr(module, "config", None) for module in model.modules()]
    with ExitStack() as stack:
        for config in configs:
            # Setting the property of the same name would change the configurations within this one for good.
            if "flash" in str(getattr(config, "_attn_implementation_internal", "")):
                stack.enter_context(overriding(config, _attn_implementation_internal="sdpa"))
        yield


class UnawareTrainer(DividedTrainer):
    """Divides the work of a trainer that does not know of the other ranks.

    The loss of such a trainer makes no collective calls. The ranks may therefore always compute unequal amounts, and a
    micro-batch may be split by rows. For example, two equally fast ranks divide 3
    micro-batches of 8 rows into 12 rows each. `SplitPolicy` decides whether the loss allows that.

    A method that takes `original` wraps a method of the trainer, which it receives in that argument.
    """

    _is_aware = False

    def __init__(self, trainer: Trainer, checkpoint: str | None, holder: Holder, ranks: Communicator) -> None:
        super().__init__(trainer, checkpoint, holder)
        # The base class takes these two from the trainer, which sees only one process.
        self._rank = ranks.rank
        self._num_ranks = ranks.size
        # The base class guesses this from replaced methods. `check` has refused TRL's generating trainers.
        self._generates_batches = False
        self._has_large_predictions = False
        self._is_listed = False
        """Whether the loss is listed in `library_losses`, and so needs no check."""

    @contextmanager
    def installed(self) -> Iterator[None]:
        """Returns the context for the trainer's loop, in which the steps and the evaluations are divided."""
        with super().installed():
            if self._num_ranks > 1:
                self._changes.enter_context(
                    self._stages.serving("evaluation", evaluation_loop=self._evaluate)
                )
            yield

    def _divided_loader(self, original: Callable[[], Any]) -> Any:
        """Returns the loader of one process, from which every rank draws all micro-batches.

        `original` is `get_train_dataloader`. The inherited helpers leave the micro-batches on the CPU, and
        make all ranks draw them in the same order.
        """
        with overriding(self._trainer.accelerator, prepare_data_loader=self._prepare_whole_loader):
            self._whole_loader = original()
        self._wrap(get_batch_samples=self._get_batch_samples)
        return self._in_order(self._whole_loader)

    def _draw(self, iterator: Iterator[Any], num_wanted: int) -> tuple[list[Any], bool, bool]:
        """Works like the inherited method, but returns the inputs of rank 0 if the ranks draw different ones."""
        drawn, ends_epoch, may_end_short = super()._draw(iterator, num_wanted)
        if not self._dispatches:  # Otherwise only rank 0 draws.
            begins_epoch = float(self._trainer.state.epoch or 0).is_integer()
            drawn = self._divider.of_rank_0(drawn, begins_epoch=begins_epoch)
        return drawn, ends_epoch, may_end_short

    # -- a step ----------------------------------------------------------------------------------------------------

    def _compute(self, training_step: Callable[..., Any]) -> list[torch.Tensor]:
        """Decides whether the step's micro-batches are split, after any due check, and then computes its slices."""
        trainer = self._trainer
        micro_batches = [micro_batch.inputs for micro_batch in self._collected]
        if self._passes.policy is None:
            known = known_split(trainer, micro_batches[0])
            self._is_listed = known is not None
            layout = layout_of(trainer, micro_batches[0])
            self._passes.policy = SplitPolicy(
                self._divider, layout, known, [trainer], "gradient_accumulation_steps"
            )

        def try_pass(index: int, rows: Any) -> dict[str, Any]:
            """Runs a pass of a check, which logs nothing, and returns the values to compare."""
            is_last = index == len(micro_batches) - 1
            micro_batch = self._collected[index]._replace(inputs=rows)
            # A pass would log at once what cannot be merged, such as images, so a check drops those values.
            with overriding(self, _log_unmergeable=lambda _: None), _without_flash_attention(trainer.model):
                loss, values = self._run_pass(training_step, micro_batch, is_last=is_last)
            return {LOSS: loss, **values}

        step_number = trainer.state.global_step + 1
        self._passes.policy.review(
            micro_batches,
            try_pass,
            global_step=step_number,
            begins_epoch=float(trainer.state.epoch or 0).is_integer(),
            is_last=step_number == trainer.state.max_steps,
        )
        losses = super()._compute(training_step)
        if of_rank_0 := self._passes.take_back([tuple(micro_batch) for micro_batch in self._collected]):
            self._collected = list(map(MicroBatch._make, of_rank_0))
            losses = super()._compute(training_step)
        return self._compute(training_step) if self._passes.take_back_for_check() else losses

    def _run_pass(
        self, training_step: Callable[..., Any], micro_batch: MicroBatch, *, is_last: bool
    ) -> tuple[torch.Tensor, dict[str, Any]]:
        """Works like the inherited method, and shows the loss to the policy."""

        def backward(original: Callable[..., None], loss: torch.Tensor, **keywords: Any) -> None:
            self._passes.note_loss(loss)
            original(loss, **keywords)

        with wrapping(self._trainer.accelerator, backward=backward):
            return super()._run_pass(training_step, micro_batch, is_last=is_last)

    def _sliced(self, row_slice: RowSlice) -> MicroBatch:
        micro_batch = super()._sliced(row_slice)
        if not self._is_listed or row_slice.split is None or micro_batch.num_items is None:
            return micro_batch
        # Some models divide their summed loss by `num_items`, the step's number of labels. That would already
        # weight the slice, so the number is scaled to keep its weight from counting twice.
        return micro_batch._replace(num_items=micro_batch.num_items * row_slice.weight)

    def _before_log(self, original: Callable[..., None], *arguments: Any, **keywords: Any) -> None:
        """Wraps `_maybe_log_save_evaluate`, so that the logged loss is the mean over all ranks.

        If each rank's gradient norm covers only its own rows, the largest norm is logged.
        """
        loss, grad_norm, *others = arguments
        # A trainer that sees several processes would average the loss itself, but this one sees only its own.
        if self._trainer.control.should_log:
            own_norm = None if grad_norm is None else float(grad_norm)
            # This merges what the passes have logged, and gathers every rank's pair in the same message.
            by_rank = self._logs.merge_for_log((float(loss), own_norm))
            losses, norms = zip(*by_rank, strict=True)
            loss.fill_(fmean(losses))
            if grad_norm is not None and not self._has_mean_gradient:
                grad_norm = max(norms)  # A rank that has computed no rows has the norm 0.
        super()._before_log(original, loss, grad_norm, *others, **keywords)

    # -- evaluations -----------------------------------------------------------------------------------------------

    def _evaluate(
        self, original: Callable[..., Any], loader: DataLoader, *arguments: Any, **keywords: Any
    ) -> Any:
        """Wraps `evaluation_loop`, so that it takes no longer than on the fastest rank alone. It is collective."""
        trainer = self._trainer
        evaluate = partial(original, loader, *arguments, **keywords)
        if self._divider.combiner.is_closed:  # The training has ended, so each rank evaluates by itself.
            return evaluate()
        is_plain = trainer.evaluation_loop.__module__ == "transformers.trainer"
        if keywords.get("prediction_loss_only"):
            is_replaced = replaced_method_clause(trainer, "prediction_step", "get_eval_dataloader")
            if is_plain and not is_replaced and not isinstance(loader.dataset, IterableDataset):
                return self._divide_loss(evaluate, f"{keywords['metric_key_prefix']}_loss")
        # `predict` and a trainer's own `evaluate` go on to use the predictions.
        uses_predictions = keywords.get("description") != "Evaluation" or not _has_plain_evaluate(trainer)
        if is_plain and not (
            uses_predictions or trainer.args.batch_eval_metrics or self._has_large_predictions
        ):
            return self._leave_to_fast_ranks(evaluate)
        output = evaluate()
        output.metrics.update(broadcast_from_rank_0(output.metrics))  # All must stop early or none.
        return output

    def _in_turns(self, evaluate: Callable[[], Any], turns: Iterator[int]) -> Any:
        """Runs an evaluation in which the batches of other ranks have a loss of 0, and no predictions."""

        def in_turn(predict: Callable[..., Any], *arguments: Any, **keywords: Any) -> Any:
            """Wraps `prediction_step`, which returns a batch's loss, logits and labels."""
            if next(turns) == self._rank:
                return predict(*arguments, **keywords)
            return torch.zeros((), device=self._trainer.args.device), None, None

        with self._stages.serving("evaluation", prediction_step=in_turn):
            return evaluate()

    def _divide_loss(self, evaluate: Callable[[], Any], name: str) -> Any:
        """Divides the batches of an evaluation that yields only a loss. The ranks' results add up to that loss."""
        with self._divider.coordinator.stopwatch.during("divided_evaluation"):
            # The shares of the training batches follow the ranks' speeds, and are the same on all ranks.
            output = self._in_turns(evaluate, _ranks_in_turn(self._divider.shares.recent_shares))
        own_loss = output.metrics.pop(name, 0.0)  # Without labels, there is no loss.
        if total := sum(self._gather_with_metrics(own_loss)):
            output.metrics[name] = total
        return output

    def _leave_to_fast_ranks(self, evaluate: Callable[[], Any]) -> Any:
        """Lets the fast ranks predict all batches. The others call `compute_metrics` too, which may have effects."""
        trainer = self._trainer
        shares = self._divider.shares.recent_shares
        fast = [rank for rank, share in enumerate(shares) if share >= _SHARE_OF_SLOW_RANK * max(shares)]
        compute_metrics = trainer.compute_metrics
        calls: list[Any] = []

        def noting(predictions: Any, **keywords: Any) -> Any:
            call = vars(predictions), keywords
            is_small = sum(getattr(leaf, "nbytes", 0) for leaf in tree_leaves(call)) <= _MAX_PREDICTION_BYTES
            calls.append(deepcopy(call) if is_small else None)  # The function may change its arrays.
            return compute_metrics(predictions, **keywords)

        is_sender = self._rank == fast[0] and compute_metrics and len(fast) < len(shares)
        with overriding(trainer, compute_metrics=noting if is_sender else compute_metrics):
            output = self._in_turns(evaluate, itertools.repeat(self._rank if self._rank in fast else fast[0]))
        with self._divider.coordinator.without_time_limit():
            metrics, calls = self._gather_with_metrics([output.metrics, calls])[fast[0]]
        self._has_large_predictions = None in calls
        if self._rank not in fast and self._has_large_predictions:
            evaluate()
        for attributes, keywords in filter(None, calls) if self._rank not in fast else ():
            predictions = EvalPrediction(None, None)
            vars(predictions).update(attributes)
            compute_metrics(predictions, **keywords)
        return output._replace(metrics=dict(metrics))  # All must stop early or none.

    def _gather_with_metrics(self, own: Any) -> list[Any]:
        """Returns all ranks' values, and gives a trainer of TRL the metrics of all their batches. It is collective."""
        # These are the lists of values that TRL collects by name until it logs, or None for another trainer.
        trl_metrics = metrics_in(self._trainer, "eval")
        by_rank = self._divider.coordinator.all_gather_object(
            "the trainer's evaluation", [own, dict(trl_metrics or {})]
        )
        if trl_metrics is not None:
            trl_metrics.clear()
            for _, metrics in by_rank:
                for name, values in metrics.items():
                    trl_metrics[name] += values
        return [value for value, _ in by_rank]


def _has_plain_evaluate(trainer: Trainer) -> bool:
    return type(trainer).evaluate.__module__.startswith(("transformers.trainer", "trl."))
