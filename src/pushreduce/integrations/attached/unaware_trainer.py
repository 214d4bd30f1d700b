"""Divides the steps and evaluations of a trainer that sees only its own process, so that no loss can communicate."""

from __future__ import annotations

import itertools
from bisect import bisect
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from copy import copy, deepcopy
from functools import partial
from statistics import fmean
from typing import Any

import torch
from torch.utils.data import IterableDataset

from pushreduce.algorithms.base.shares import has_batch_statistics
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.interface.errors import UsageError
from pushreduce.communication.runtime.health.shutdown import say
from pushreduce.engine.collectives.coordinator import coordinator_of
from pushreduce.integrations.attached import rows
from pushreduce.integrations.overrides import overriding
from pushreduce.integrations.transformers_trainer.divided_trainer import (
    DividedTrainer,
    MicroBatch,
    generates_batches,
    own_method,
)

_ENOUGH_MICRO_BATCHES = 4
"""With this many for each rank, cutting them would balance the ranks little better."""
_TOLERANCE, _TOLERANCE_IN_16_BITS = 1e-5, 1e-2
_GOLDEN_RATIO = 0.618034


def check(trainer: Any) -> None:
    """Raises UsageError if the hosts cannot divide this trainer's steps without its knowledge."""
    if generates_batches(trainer):
        raise UsageError(
            f"{type(trainer).__name__} generates its own batches, and must know of the other hosts for that: call "
            'pushreduce.init() first, and pushreduce.integrations.transformers.distribute(trainer, "auto", '
            "divide_batches=True) before train()"
        )
    if trainer.args.auto_find_batch_size:
        raise UsageError(
            "auto_find_batch_size may give the hosts different batches: set a size that fits on all"
        )


def _metrics_of(trainer: Any) -> dict[str, dict[str, Any]]:
    """Returns the attributes in which TRL's trainers collect metrics between two logs."""
    found = {name: getattr(trainer, name, None) for name in ("_stored_metrics", "_metrics")}
    return {name: each for name, each in found.items() if isinstance(each, dict)}


class UnawareTrainer(DividedTrainer):
    def __init__(self, trainer: Any, checkpoint: str | None, ranks: Communicator) -> None:
        super().__init__(trainer, checkpoint)
        self._rank = ranks.rank
        self._num_ranks = ranks.size
        self._meet = coordinator_of(ranks).meet
        self._cutter: rows.Cutter | None = None
        self._tried: set[str] = set()

    @contextmanager
    def installed(self) -> Iterator[None]:
        with super().installed():
            if self._num_ranks > 1:
                self._changes.enter_context(
                    self._stages.serving("logs", _maybe_log_save_evaluate=self._after_step)
                )
                self._changes.enter_context(
                    self._stages.serving("evaluation", evaluation_loop=self._evaluate)
                )
            yield

    # -- the data --------------------------------------------------------------------------------------------------

    def _of_rank_0(self, value: Any) -> Any:
        """Unlike Accelerate's broadcast, it pickles nothing."""
        return self._meet("the trainer's data", None if self._rank else value)[0]

    def _divided_loader(self, original: Callable[[], Any]) -> Any:
        with overriding(self._trainer.accelerator, prepare_data_loader=self._prepare_whole_loader):
            self._whole_loader = original()
        self._wrap(get_batch_samples=self._get_batch_samples)
        return self._in_order(self._whole_loader)

    def _draw(self, iterator: Iterator[Any], num_wanted: int) -> tuple[list[Any], bool, bool]:
        drawn, ends_epoch, may_end_short = super()._draw(iterator, num_wanted)
        if self._dispatches:  # A tokenizer's result is no plain data.
            drawn = [dict(each) if isinstance(each, Mapping) else each for each in drawn]
        return drawn, ends_epoch, may_end_short

    # -- a step ----------------------------------------------------------------------------------------------------

    def _micro_batches_of_step(self) -> list[MicroBatch]:
        source = self._source
        if source.communicates is None:
            source.communicates = False
            self._begin_cutting()
        for each in () if self._is_librarys_loss else self._collected:
            if self._cutter and rows.uneven_properties(self._cutter, each.inputs).keys() - self._tried:
                self._try(self._cutter, each)
        return super()._micro_batches_of_step()

    def _begin_cutting(self) -> None:
        trainer = self._trainer
        if self._job_accumulation >= _ENOUGH_MICRO_BATCHES * self._num_ranks or self._reason_for_equal_parts:
            return
        config = getattr(trainer.model, "config", None)
        balances_experts = getattr(config, "output_router_logits", False) or getattr(
            trainer, "aux_loss_enabled", False
        )
        if balances_experts or has_batch_statistics(trainer.model):
            self._keep_whole()
            return
        is_paired = any(each.__name__ == "DPOTrainer" for each in type(trainer).__mro__)
        is_paired = (
            is_paired and "chosen_input_ids" not in self._collected[0].inputs
        )  # TRL 0.x keeps the answers apart.
        self._try(rows.Cutter(1 + is_paired), self._collected[0])

    def _try(self, cutter: rows.Cutter, micro_batch: MicroBatch) -> None:
        inputs = micro_batch.inputs
        own = rows.trial(cutter, inputs, partial(self._loss_of, micro_batch), self._tolerance)
        if not all(found := self._meet("the trial of a cut", own)):
            self._keep_whole()
            return
        if self._cutter is None:
            self._source.count_rows(self._job_accumulation * cutter.num_rows(inputs))
        self._cutter = found[0]
        self._tried.update(
            name for name, is_shown in rows.uneven_properties(cutter, inputs).items() if is_shown
        )

    def _keep_whole(self) -> None:
        self._cutter = None
        self._source.count_rows(self._job_accumulation)
        if self._job_accumulation < self._num_ranks and self._rank == 0:
            say(
                f"pushreduce: warning: only {self._job_accumulation} of the {self._num_ranks} processes can compute, "
                "because this loss or these inputs cannot be cut by rows: raise gradient_accumulation_steps"
            )

    @property
    def _is_librarys_loss(self) -> bool:
        trainer = self._trainer
        model = getattr(trainer.model, "get_base_model", lambda: trainer.model)()
        is_known = self._has_known_loss and not trainer.compute_loss_func
        return is_known and type(model).__module__.startswith("transformers.")

    @property
    def _tolerance(self) -> float:
        """Rounding to 16 bits would hide a weak coupling of the rows, so only the libraries' own losses may have it."""
        args, weight = self._trainer.args, next(self._trainer.model.parameters())
        is_rounded = args.bf16 or args.fp16 or weight.element_size() < 4
        return _TOLERANCE_IN_16_BITS if is_rounded and self._is_librarys_loss else _TOLERANCE

    @torch.no_grad()
    def _loss_of(self, micro_batch: MicroBatch, inputs: Any) -> float:
        trainer = self._trainer
        trainer.model.eval()  # Dropout would differ between the pieces and the whole.
        trainer.model.training = (
            not self._is_librarys_loss
        )  # A script's loss may have further terms in training.
        metrics = {name: deepcopy(each) for name, each in _metrics_of(trainer).items()}
        with (
            overriding(trainer, **metrics, _total_train_tokens=0),
            trainer.compute_loss_context_manager(),
        ):
            prepared = trainer._prepare_inputs(copy(inputs))
            loss = trainer.compute_loss(trainer.model, prepared, num_items_in_batch=micro_batch.num_items)
        trainer.model.train()
        return float(loss)

    def _accumulate(
        self, micro_batches: list[MicroBatch], run: Callable[[MicroBatch, int], None], factor: int
    ) -> None:
        if (cutter := self._cutter) is None:
            super()._accumulate(micro_batches, run, factor)
            return
        ends = list(itertools.accumulate((cutter.num_rows(each.inputs) for each in micro_batches), initial=0))

        def run_rows(own: slice) -> None:
            for micro_batch, (first, end) in zip(micro_batches, itertools.pairwise(ends), strict=True):
                if part := range(max(own.start, first) - first, min(own.stop, end) - first):
                    inputs, weight = cutter.piece(micro_batch.inputs, part)
                    if weight:
                        run(micro_batch._replace(inputs=inputs, weight=weight), first + part.start)

        self._source.accumulate_rows(ends[-1], run_rows, factor)

    def _after_step(
        self, original: Callable[..., Any], loss: torch.Tensor, *arguments: Any, **keywords: Any
    ) -> None:
        if self._trainer.control.should_log:
            loss.fill_(fmean(self._gather_with_metrics("train", float(loss))))
        original(loss, *arguments, **keywords)

    def _gather_with_metrics(self, mode: str, value: Any) -> list[Any]:
        """Returns all ranks' values, and gives a trainer of TRL the metrics of all their passes."""
        tables = _metrics_of(self._trainer).values()
        lists = (each[mode] for each in tables if mode in each or isinstance(each, defaultdict))
        own: Any = next((each for each in lists if isinstance(each, defaultdict)), defaultdict(list))
        told = self._meet("the trainer's log", [value, dict(own)])
        own.clear()
        for _, its in told:
            for name, values in its.items():
                own[name] += values
        return [each for each, _ in told]

    # -- evaluations -----------------------------------------------------------------------------------------------

    def _evaluate(self, original: Callable[..., Any], loader: Any, *arguments: Any, **keywords: Any) -> Any:
        """Metrics need all predictions, which would take longer to send than to compute. Only a loss is divided."""
        trainer = self._trainer
        is_divisible = (
            keywords.get("prediction_loss_only")
            and trainer.evaluation_loop.__module__ == "transformers.trainer"
            and not own_method(trainer, "prediction_step", "get_eval_dataloader")
            and not isinstance(loader.dataset, IterableDataset)
        )
        if self._source.worker.is_closed:
            return original(loader, *arguments, **keywords)
        if not is_divisible:
            output = original(loader, *arguments, **keywords)
            output.metrics.update(self._of_rank_0(output.metrics))  # All must stop early or none.
            return output
        bounds = list(itertools.accumulate(self._source.shares.recent_shares))[:-1]
        turns = (bisect(bounds, index * _GOLDEN_RATIO % 1) for index in itertools.count())

        def in_turn(predict: Callable[..., Any], *arguments: Any, **keywords: Any) -> Any:
            if next(turns) == self._rank:
                return predict(*arguments, **keywords)
            return torch.zeros((), device=trainer.args.device), None, None

        with self._stages.serving("evaluation", prediction_step=in_turn):
            output = original(loader, *arguments, **keywords)
        name = f"{keywords['metric_key_prefix']}_loss"
        # Without labels, there is no loss.
        if total := sum(self._gather_with_metrics("eval", output.metrics.pop(name, 0.0))):
            output.metrics[name] = total
        return output
