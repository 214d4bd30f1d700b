"""Gives a Transformers `Trainer` its data in the random order of one process, on all ranks and after resuming.

Samplers, streams and collators may use the global generators of Python, NumPy and torch. All ranks therefore load an
epoch with a copy of the states that rank 0 had at its start, and a checkpoint stores those states.

A checkpoint in the middle of an epoch thus has two sets of states. Those from the start of the epoch reproduce its
shuffle. Those from the time of saving, which the trainer stores anyway, continue the other random draws.
"""

from __future__ import annotations

import math
import random
from collections import Counter, deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from accelerate.data_loader import DataLoaderShard
from torch.utils.data import IterableDataset
from transformers.trainer import Trainer, safe_globals

from pushreduce.algorithms.worker.coordinator import coordinator_of
from pushreduce.communication.interface.errors import CoordinationError
from pushreduce.integrations.transformers_trainer.stages import (
    DataPosition,
    keeping_epoch_when_skipping,
    stages_of,
)
from pushreduce.optimizer import process

if TYPE_CHECKING:
    from torch.utils.data import DataLoader

STATES_FILE = "rng_state.pth"
"""The file in which a trainer with one process stores its generators. Several ranks write one numbered file each."""
_EPOCH_START = "pushreduce_epoch_start"
"""The key in `STATES_FILE` for the states that the generators had at the start of the current epoch."""


def _get_states() -> dict[str, Any]:
    """Returns the global generators' states, under the trainer's names and in a form that `==` can compare."""
    generator_name, state_array, *rest = np.random.get_state()
    return {
        "python": random.getstate(),
        "numpy": (generator_name, np.asarray(state_array).tolist(), *rest),
        "cpu": torch.get_rng_state().tolist(),
    }


def _set_states(states: dict[str, Any]) -> None:
    """Sets the global generators to states in the form of `_get_states`."""
    random.setstate(states["python"])
    np.random.set_state(states["numpy"])
    # This runs twice per step, and NumPy converts the long list faster than torch.
    torch.set_rng_state(torch.from_numpy(np.asarray(states["cpu"], dtype=np.uint8)))


def broadcast_from_rank_0(value: Any) -> Any:
    """Returns the value that rank 0 has passed, without Accelerate's pickling. All ranks must call it."""
    ranks = process.own_communicator()
    try:
        value_of_rank_0, *_ = coordinator_of(ranks).all_gather_object(
            "the trainer's data", value if ranks.rank == 0 else None
        )
    except CoordinationError as error:
        # The message has the form "cause: remedy", and its remedy suits only a call that the script has made.
        cause, *_ = str(error).rsplit(": ", 1)
        raise CoordinationError(
            f"{cause}: ranks that divide each batch draw it together, so end training on all ranks at once, and make "
            "the same collective calls on all"
        ) from error
    return value_of_rank_0


class SharedGenerators:
    """A copy of rank 0's global generators, which nothing but the data advances. The constructor is collective."""

    def __init__(self, num_ranks: int) -> None:
        self.first_states = broadcast_from_rank_0(_get_states()) if num_ranks > 1 else _get_states()
        """The states that rank 0's generators had when they were copied."""
        self._states = self.first_states

    @contextmanager
    def in_use(self) -> Iterator[None]:
        """Returns a context in which the copies are the global generators.

        Afterwards, a generator that was used inside the context keeps its new state. The others get back the states
        that they had on this rank.
        """
        local_states = _get_states()
        before = self._states
        _set_states(before)
        try:
            yield
        finally:
            self._states = _get_states()
            # As in one process, the next epoch continues from what both the data and the script have drawn.
            advanced = {name: state for name, state in self._states.items() if state != before[name]}
            _set_states(local_states | advanced)


class TrainerOrder:
    """Makes all ranks draw the micro-batches that one process would, during one `train()`.

    Each epoch is loaded with new `SharedGenerators`, whose first states go into every checkpoint. A run that resumes in
    the middle of an epoch starts from those states, so it shuffles that epoch in the same way again.

    Args:
        trainer: The trainer. A method that takes `original` wraps the trainer's method of the same name.
        loader: The training loader, which yields the micro-batches of all ranks.
        checkpoint: The folder from which the trainer resumes, or None.
    """

    def __init__(self, trainer: Trainer, loader: DataLoader, checkpoint: str | None, num_ranks: int) -> None:
        self._trainer = trainer
        self._num_ranks = num_ranks
        self._loader = loader
        self._epoch_iterator: Iterator[Any] | None = None
        """The iterator from which the trainer has drawn last. A different one means that a new epoch has begun."""
        self._generators: SharedGenerators | None = None
        """The generators with which the current epoch is loaded, or None before the first step."""
        self._epoch_start_to_restore: dict[str, Any] | None = None
        """The generators' states from the start of the epoch that the checkpoint has interrupted.

        `_resume` sets them. The next `_get_batch_samples` loads them, so that the sampler repeats that
        epoch's shuffle, and resets this attribute to None.
        """
        self._checkpoint_states: dict[str, Any] = {}
        """The contents of the checkpoint's `STATES_FILE`, or {} if there is no checkpoint or no such file.

        The keys "python", "numpy" and "cpu" have the generators' states at the time of saving. If a
        `TrainerOrder` has written the file, the key `_EPOCH_START` has those from the start of that epoch.
        """
        if checkpoint is not None and Path(checkpoint, STATES_FILE).exists():
            with safe_globals():  # NumPy's state is an array, which `weights_only` would otherwise refuse.
                self._checkpoint_states = torch.load(Path(checkpoint, STATES_FILE), weights_only=True)

    @contextmanager
    def installed(self) -> Iterator[None]:
        """Returns a context in which the trainer follows this order."""
        # `serving` wraps the trainer's methods of the given names. "data order" decides the place of these
        # wrappers among pushreduce's other ones.
        stages = stages_of(self._trainer)
        with (
            stages.at_resumption("data order", self._resume),
            keeping_epoch_when_skipping(self._trainer),
            stages.serving(
                "data order",
                get_batch_samples=self._get_batch_samples,
                _save_rng_state=self._save_rng_state,
                _load_rng_state=self._load_rng_state,
            ),
        ):
            yield

    def _resume(self, position: DataPosition) -> DataPosition:
        """Prepares the generators to continue at a checkpoint's position, and returns that position unchanged."""
        self._replay(position.num_epochs)
        # Only an epoch that continues in its middle needs the states from its start. If the trainer skips no
        # batches, it loads the generators itself before the epoch begins.
        if position.num_steps and not self._trainer.args.ignore_data_skip:
            self._epoch_start_to_restore = self._checkpoint_states.get(_EPOCH_START)
        return position

    def _replay(self, num_epochs: int) -> None:
        """Repeats the random draws of the completed epochs, without loading their samples.

        That restores a sampler's own generator. It also recovers the order for a checkpoint that was written without
        pushreduce, unless the model or the collator has drawn from the generator that the sampler uses.
        """
        loader = self._loader
        # Accelerate's ordinary loader is a `DataLoaderShard`, even for one process. A stream has no sampler
        # whose draws could be repeated.
        if not isinstance(loader, DataLoaderShard) or isinstance(loader.dataset, IterableDataset):
            return
        # This counts the evaluations in each epoch, where the first has the number 1. Each evaluation has
        # logged one entry with a key such as "eval_runtime", and with a fractional epoch such as 0.5.
        evaluations_by_epoch = Counter(
            math.ceil(entry.get("epoch", 0))
            for entry in self._trainer.state.log_history
            if any(name.startswith("eval_") and name.endswith("_runtime") for name in entry)
        )
        # Each iteration over a loader, in training or in an evaluation, begins by drawing the seed of its workers.
        seed = torch.empty((), dtype=torch.int64, device="cpu")
        for epoch in range(num_epochs):
            if epoch == 0 or not loader.persistent_workers:  # Persistent workers are seeded only once.
                seed.random_(generator=loader.generator)
            loader.set_epoch(epoch)
            deque(loader.batch_sampler or loader.sampler, maxlen=0)  # Draws all indices, and discards them.
            for _ in range(evaluations_by_epoch[epoch + 1]):
                seed.random_()

    def _get_batch_samples(
        self, original: Callable[..., Any], iterator: Iterator[Any], *arguments: Any
    ) -> Any:
        """Draws the micro-batches of one step with the shared generators. It is collective at the start of an epoch."""
        if self._epoch_start_to_restore is not None:
            _set_states(self._epoch_start_to_restore)
            self._epoch_start_to_restore = None
        if self._generators is None or iterator is not self._epoch_iterator:
            self._epoch_iterator = iterator
            self._generators = SharedGenerators(self._num_ranks)
        # A single process needs the shared generators only after resuming. In the middle of an epoch, the trainer
        # draws one step's micro-batches, and only then loads the checkpoint's states into the global generators.
        # Those states are from before that draw, so the next step's data would reuse the same random numbers.
        if self._num_ranks == 1 and not self._checkpoint_states:
            return original(iterator, *arguments)
        with self._generators.in_use():
            return original(iterator, *arguments)

    def states(self) -> dict[str, Any]:
        """Returns what `STATES_FILE` needs to hold for this order to continue after the present step."""
        assert self._generators is not None
        return {**_get_states(), _EPOCH_START: self._generators.first_states}

    def _save_rng_state(self, original: Callable[[str], None], folder: str) -> None:
        """Saves the generators as usual, and writes a `STATES_FILE` that also has their states at the epoch's start."""
        original(folder)
        args = self._trainer.args
        # `should_save` holds on rank 0, or with `save_on_each_node` on the first rank of each host.
        if not args.should_save or self._generators is None:
            return
        own_file = STATES_FILE if args.world_size == 1 else f"rng_state_{args.process_index}.pth"
        with safe_globals():  # NumPy's state is an array, which `weights_only` would otherwise refuse.
            states = torch.load(Path(folder, own_file), weights_only=True)
        if args.world_size > 1 and "cuda" in states:  # One process expects the state of one GPU.
            states["cuda"] = torch.cuda.get_rng_state()
        states[_EPOCH_START] = self._generators.first_states
        torch.save(states, Path(folder, STATES_FILE))

    def _load_rng_state(self, original: Callable[[str], None], checkpoint: str) -> None:
        """Loads the generators as usual, and then gives every rank the states in `STATES_FILE` if that exists."""
        original(checkpoint)
        if self._checkpoint_states:
            _set_states(self._checkpoint_states)


def has_sharded_order(checkpoint: str | None) -> bool:
    """Returns whether several ranks have written the checkpoint without a `TrainerOrder`. All ranks must call it."""
    if checkpoint is None:
        return False
    # Several ranks write only numbered files, unless a `TrainerOrder` adds `STATES_FILE`.
    names = {file.name for file in Path(checkpoint).glob("rng_state*.pth")}
    has_only_numbered_files = names and STATES_FILE not in names
    # Rank 0 decides for all, because the copies of the folder on other hosts may hold other files.
    return bool(broadcast_from_rank_0(has_only_numbered_files))


class ShardedOrder:
    """A sampler with the samples of all ranks of a sharded loader, in the order that release 0.4.0 gave them.

    It lets a run continue from a checkpoint for which `has_sharded_order` is true.

    Args:
        loader: The loader that Accelerate has prepared for several ranks, which yields this rank's shard.
        seed: The trainer's seed.
    """

    def __init__(self, loader: DataLoaderShard, seed: int) -> None:
        self._loader = loader
        # Accelerate's batch sampler selects one rank's batches from the original batch sampler inside it.
        self._sampler = loader.batch_sampler.batch_sampler.sampler
        self._seed = seed

    def set_epoch(self, epoch: int) -> None:
        self._loader.set_epoch(epoch)

    def __len__(self) -> int:
        """Returns the number of samples in an epoch, without those that `drop_last` leaves out."""
        # The product counts the samples of all ranks, and is too large if Accelerate pads the last batches.
        return min(len(self._sampler), len(self._loader) * int(self._loader.total_batch_size))

    def __iter__(self) -> Iterator[int]:
        """Returns the indices of the samples of the current epoch."""
        epoch = self._loader.iteration
        # Some samplers shuffle with the global generator, whose state may differ between the ranks.
        with torch.random.fork_rng(devices=[]):
            torch.default_generator.manual_seed(self._seed + epoch)
            return iter(list(self._sampler)[: len(self)])
