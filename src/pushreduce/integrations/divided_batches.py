"""Makes the ranks of a Transformers `Trainer` divide each step's batches by their speeds (`pace="own"`).

The trainer's own loop keeps its steps, its schedule and its callbacks. In place of each of this rank's batches, its
loader yields a *bundle* with those of all ranks. The last `training_step` of a step then runs this rank's part of them.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from copy import copy
from itertools import chain, cycle, islice
from types import SimpleNamespace
from typing import Any, NamedTuple
from unittest import mock

import torch
import transformers
from accelerate.data_loader import DataLoaderShard
from accelerate.utils import send_to_device
from torch.utils.data import IterableDataset
from transformers.trainer import Trainer

from pushreduce.engine.dividing import DividingOptimizer
from pushreduce.integrations.accelerate import distributed_optimizer_in

_REPLACED = ("get_train_dataloader", "get_batch_samples", "training_step")
_LOADER_OPTIONS = (
    *("num_workers", "pin_memory", "persistent_workers", "prefetch_factor", "multiprocessing_context"),
    *("worker_init_fn", "generator", "rng_types", "synchronized_generator"),
)


def _is_known(trainer: Trainer, method: str) -> bool:
    """Returns whether a method is one of those whose work is known, and not a subclass's or the script's own."""
    function = getattr(trainer, method)
    return getattr(function, "__module__", "") in (Trainer.__module__, "trl.trainer.sft_trainer", __name__)


def obstacle_to_dividing(trainer: Trainer) -> str:
    """Returns why the batches of a trainer that sees all ranks cannot be divided, or ""."""
    for name in (*_REPLACED, "_get_dataloader", "_prepare_inputs"):
        if not _is_known(trainer, name):
            return f"{type(trainer).__name__} has its own {name}"
    if isinstance(trainer.train_dataset, IterableDataset) or not hasattr(trainer.train_dataset, "__len__"):
        return "the training data is a stream"
    strategy = getattr(trainer.args, "train_sampling_strategy", "random")
    if strategy not in ("random", "sequential", "group_by_length"):
        return f"train_sampling_strategy is {strategy!r}"
    accelerator = trainer.accelerator
    if accelerator.split_batches or accelerator.dispatch_batches or not accelerator.even_batches:
        return "the accelerator has split_batches or dispatch_batches, or lacks even_batches"
    return ""


class _Filled(NamedTuple):
    """This rank's last batch of an epoch under DDP, which repeats samples so that all ranks have equally many."""

    batch: Any


class _Pieces:
    """A data set whose items are the collated batches of another one. Its length stays that of the samples."""

    def __init__(self, loader: Any) -> None:
        self._dataset, self._collate = loader.dataset, loader.collate_fn

    def __len__(self) -> int:
        return len(self._dataset)

    def __getitem__(self, indices: list[int] | _Filled) -> Any:
        if isinstance(indices, _Filled):
            return _Filled(self[indices.batch])
        get_all = getattr(self._dataset, "__getitems__", None)
        return self._collate(get_all(indices) if get_all else [self._dataset[each] for each in indices])


class _Bundles:
    """Yields the indices of the batches that the ranks of a sharded loader would get at the same time.

    If the last bundle is incomplete, it ends with a `_Filled`.
    """

    def __init__(self, loader: Any, seed: int) -> None:
        self._loader, self._shard, self._seed, self._epoch = loader, loader.batch_sampler, seed, 0
        self.batch_size = self._shard.num_processes
        self.sampler = SimpleNamespace(set_epoch=self.set_epoch)  # A resumed loader looks for it there.

    def set_epoch(self, epoch: int) -> None:
        self._epoch = epoch
        self._loader.set_epoch(epoch)

    def __len__(self) -> int:
        return len(self._shard)

    def __iter__(self) -> Iterator[list[Any]]:
        shard, size = self._shard, self.batch_size
        # Some samplers use the global generator, which differs between ranks that have made unequally many passes.
        with torch.random.fork_rng(devices=[]):
            torch.default_generator.manual_seed(self._seed + self._epoch)
            batches = list(shard.batch_sampler)
        own = copy(shard)
        own.batch_sampler = map(list, batches)  # It fills up the last one in place.
        for first, usual in zip(range(0, len(batches), size), own, strict=False):
            bundle = batches[first : first + size]
            is_whole = len(bundle) == size and len(bundle[-1]) == len(usual) == len(bundle[0])
            yield bundle if is_whole else [*bundle, _Filled(usual)]


class DividedBatches(transformers.TrainerCallback):
    """One rank's side of a trainer whose optimizer is a `DividingOptimizer`."""

    def __init__(self, trainer: Trainer) -> None:
        self._trainer, self._num_ranks = trainer, trainer.accelerator.num_processes
        self._get_loader, self._get_batches = trainer.get_train_dataloader, trainer.get_batch_samples
        self._run_piece, self._has_known_loss = trainer.training_step, _is_known(trainer, "compute_loss")
        self._pieces: Sequence[Any] = ()
        self._num_calls_left = 0

    @contextmanager
    def during_training(self) -> Iterator[None]:
        """Surrounds `train()`."""
        with ExitStack() as stack:
            for name in _REPLACED:
                stack.enter_context(mock.patch.object(self._trainer, name, getattr(self, name)))
            self._trainer.callback_handler.callbacks.insert(0, self)
            stack.callback(self._trainer.remove_callback, self)
            yield

    @property
    def _optimizer(self) -> DividingOptimizer:
        optimizer = distributed_optimizer_in(self._trainer.optimizer)
        assert isinstance(optimizer, DividingOptimizer)
        return optimizer

    def get_train_dataloader(self) -> Any:
        self._loader = loader = self._get_loader()
        options = {name: getattr(loader, name) for name in _LOADER_OPTIONS}
        bundles = _Bundles(loader, self._trainer.args.seed)
        return DataLoaderShard(_Pieces(loader), batch_sampler=bundles, collate_fn=list, **options)

    def on_train_begin(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        self._trainer.callback_handler.train_dataloader = self._loader  # The later callbacks get that one.

    def get_batch_samples(
        self, bundles: Iterator[Any], num_batches: int, device: torch.device
    ) -> tuple[Any, Any]:
        """Returns this rank's usual batches, from which the trainer counts its work, and the loss's divisor."""
        taken, rank = list(islice(bundles, num_batches)), self._trainer.accelerator.process_index
        usual = [each[-1].batch if isinstance(each[-1], _Filled) else each[rank] for each in taken]
        pieces = [each for each in chain(*taken) if not isinstance(each, _Filled)]
        num_if_full, communicates = len(taken) * self._num_ranks, self._optimizer.communicates
        if communicates or (communicates is None and not self._has_known_loss):
            pieces = list(islice(cycle(pieces), num_if_full))
            pieces[rank :: self._num_ranks] = usual
        self._pieces, self._num_calls_left = pieces, len(taken)
        with self._without_other_ranks():
            _, num_items = self._get_batches(iter(pieces), len(pieces), device)
        return usual, num_items

    def training_step(
        self, model: torch.nn.Module, inputs: Any, num_items_in_batch: Any = None
    ) -> torch.Tensor:
        """Returns a loss whose mean over the ranks is that of the step, once the trainer has added it up."""
        trainer, losses = self._trainer, [torch.zeros((), device=self._trainer.args.device)]
        self._num_calls_left -= 1
        if self._num_calls_left:
            return losses[0]
        for each in (model, trainer.optimizer):  # A rank without a piece would stay in an evaluation's mode.
            getattr(each, "train", lambda: None)()

        def run_piece(index: int) -> None:
            self._count_tokens([self._pieces[index]], -1)
            # The trainer may remove the labels from its inputs, and this piece may be used again.
            piece = send_to_device(copy(self._pieces[index]), self._loader.device)
            losses.append(self._run_piece(model, piece, num_items_in_batch))

        self._count_tokens(self._pieces, 1)
        # Each piece's loss is then the one that it has on one machine, however the trainer and the model scale it.
        as_alone = mock.patch.object(trainer, "current_gradient_accumulation_steps", len(self._pieces))
        with self._without_other_ranks(), as_alone:
            self._optimizer.accumulate(len(self._pieces), run_piece, self._num_ranks)
        return sum(losses[1:], losses[0]) * self._num_ranks

    def _count_tokens(self, pieces: Sequence[Any], sign: int) -> None:
        """Completes the `num_tokens` that `SFTTrainer` logs, to which it adds only this rank's pieces."""
        if self._has_known_loss and hasattr(self._trainer, "_total_train_tokens"):
            self._trainer._total_train_tokens += sign * sum(
                int(each["attention_mask"].sum())
                if "attention_mask" in each
                else each["position_ids"].size(1)
                for each in pieces
            )

    @contextmanager
    def _without_other_ranks(self) -> Iterator[None]:
        """Keeps the trainer from gathering its counts and metrics, which the ranks would do unequally often."""

        def of_this_rank(values: Any, **_: object) -> Any:
            return torch.atleast_1d(values) if torch.is_tensor(values) else values

        with ExitStack() as stack:
            stack.enter_context(mock.patch.object(self._trainer.args, "average_tokens_across_devices", False))
            if self._has_known_loss:  # Another loss may depend on what it gathers.
                stack.enter_context(
                    mock.patch.object(self._trainer.accelerator, "gather_for_metrics", of_this_rank)
                )
            yield
