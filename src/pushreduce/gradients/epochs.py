"""The loop of `DividedStep.epochs`, which knows its place in the data, and so can continue after a restart.

A step is complete when the loop first asks for a batch after an update that has used all gradients. The store gets a
snapshot of the small state at each such point, and at the start of each epoch. The weights are not copied, because a
rank is interrupted only where it waits for others, and they then belong to one of the last two snapshots or to none.
"""

from __future__ import annotations

import math
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator, Sequence, Sized
from contextlib import AbstractContextManager
from copy import deepcopy
from itertools import islice
from typing import Any, Protocol

import torch
from torch import nn

from pushreduce.algorithms.components.combined_optimizer import parts_of
from pushreduce.communication.interface.errors import UsageError
from pushreduce.gradients.mean_gradient import MeanGradient
from pushreduce.gradients.named_algorithm import Synchroniser, stepped_by
from pushreduce.optimizer.batches.random_state import Generators

type Snapshot = dict[str, Any]
_MAX_COPIED_ELEMENTS = 1024
"""A larger tensor, such as an average of weights, changes only with the update, so a snapshot just refers to it."""


class Store(Protocol):
    """Keeps the last complete step of one call of `epochs`."""

    def restore(self) -> Snapshot | None:
        """Loads the newest model and optimizer that any host has, and returns their snapshot. It is collective."""

    def watching(self) -> AbstractContextManager[None]:
        """Returns the context of the training, in which an interruption saves the last complete step."""

    def note(self, step: int, snapshot: Snapshot, share_done: float) -> None:
        """Takes the snapshot of a complete step. `share_done` is the fraction of all batches, or NaN if unknown."""

    def finish(self, step: int, snapshot: Snapshot) -> None:
        """Saves the state after the last epoch."""


stores: list[Callable[[nn.Module, Synchroniser, Iterable[Any], int], Store]] = []
"""`pushreduce run` adds the function that opens a store for a model, a loader and a number of epochs."""


class Epochs:
    """Follows a loop's backward passes and updates, and iterates over its epochs."""

    def __init__(self, model: nn.Module, synchroniser: Synchroniser | None) -> None:
        self._model = model
        self._synchroniser = synchroniser
        self.num_backward_calls = 0
        self._num_plain_steps = 0
        self._steps_at_backward = -1
        if isinstance(synchroniser, MeanGradient):
            for part in parts_of(synchroniser.optimizer):
                part.register_step_post_hook(self._count_step)

    def count_backward(self) -> None:
        """Notes that the loop computes a gradient."""
        self.num_backward_calls += 1
        self._steps_at_backward = self.num_steps

    @property
    def has_unused_gradients(self) -> bool:
        """Whether the optimizer has taken no step since the last backward pass."""
        return self._steps_at_backward == self.num_steps

    def _count_step(self, *_: object) -> None:
        self._num_plain_steps += 1

    @property
    def num_steps(self) -> int:
        """The number of the loop's calls of `optimizer.step()`."""
        if self._synchroniser is None or isinstance(self._synchroniser, MeanGradient):
            return self._num_plain_steps
        return self._synchroniser.batches.clock.num_steps

    def iterate(
        self, loader: Iterable[Any], count: int, keep: Sequence[Any]
    ) -> Iterator[tuple[int, Iterator[Any]]]:
        """See `DividedStep.epochs`."""
        for each in keep:
            if not (isinstance(each, dict) or hasattr(each, "load_state_dict")):
                raise UsageError(
                    f"epochs() cannot restore a {type(each).__name__}: keep such values in a dictionary, and pass that"
                )
        if self._synchroniser is not None and stores:
            store = stores[0](self._model, self._synchroniser, loader, count)
            optimizer = stepped_by(self._synchroniser)
            yield from _StoredLoop(self, store, self._model, optimizer, loader, count, keep).epochs()
        else:
            yield from ((epoch, iter(loader)) for epoch in range(count))
        if isinstance(self._synchroniser, MeanGradient):
            self._synchroniser.settle()  # The job's last line then covers all its steps.


class _StoredLoop:
    """One call of `epochs` under `pushreduce run`."""

    def __init__(
        self,
        steps: Epochs,
        store: Store,
        model: nn.Module,
        optimizer: torch.optim.Optimizer,
        loader: Iterable[Any],
        count: int,
        keep: Sequence[Any],
    ) -> None:
        self._steps = steps
        self._store = store
        self._parameters = list(model.parameters())
        self._optimizer = optimizer
        self._restored_groups: list[dict[str, Any]] = []
        """The optimizer's settings, such as its learning rates, as the store has restored them."""
        self._loader = loader
        self._count = count
        self._keep = keep
        self._generators = Generators(loader)
        self._at_epoch_start = self._generators.state()

    def epochs(self) -> Iterator[tuple[int, Iterator[Any]]]:
        restored = self._store.restore()
        first_epoch = 0 if restored is None else self._load(restored)
        with self._store.watching():
            for epoch in range(first_epoch, self._count):
                yield epoch, self._batches(epoch, restored if epoch == first_epoch else None)
        # The end counts as a further step, so that this state is newer than any host's state of the last step.
        self._steps.num_backward_calls += first_epoch < self._count
        self._store.finish(self._steps.num_backward_calls, self._snapshot(self._count, 0))

    def _batches(self, epoch: int, restored: Snapshot | None) -> Iterator[Any]:
        """Yields the batches of an epoch, after those of a restored snapshot, and notes each complete step."""
        position = 0
        if restored is not None and epoch and getattr(self._loader, "persistent_workers", False):
            with self._generators.restoring():
                # Starting the workers draws a number, which only the first epoch has done.
                iter(self._loader)
        if restored is not None:
            # The script has repeated its lines before the epoch's first batch. They may have reset a running sum, or
            # lowered the learning rate a second time.
            self._load_settings(restored)
            self._generators.set_state(restored["generators_at_epoch_start"])
        self._at_epoch_start = self._generators.state()
        snapshot = self._snapshot(epoch, position)
        length = _length_of(self._loader)
        batches = iter(self._loader)
        if restored is not None and restored["position"]:
            position = sum(1 for _ in islice(batches, restored["position"]))
            self._generators.set_state(restored["generators"])
            snapshot = self._snapshot(epoch, position)
        # The snapshot after an epoch's last batch is never noted, so that a resumed epoch has at least one.
        noted_steps = None
        for batch in batches:
            # A loop may draw all micro-batches of a step before it computes any, so only the first one begins a step.
            if self._steps.num_steps != noted_steps and not self._steps.has_unused_gradients:
                noted_steps = self._steps.num_steps
                self._store.note(
                    self._steps.num_backward_calls, snapshot, (epoch + position / length) / self._count
                )
            yield batch
            position += 1
            snapshot = self._snapshot(epoch, position)

    def _snapshot(self, epoch: int, position: int) -> Snapshot:
        return {
            "epoch": epoch,
            "position": position,
            "num_backward_calls": self._steps.num_backward_calls,
            "generators": self._generators.state(),
            "generators_at_epoch_start": self._at_epoch_start,
            "gpu_generator": torch.cuda.get_rng_state() if torch.cuda.is_initialized() else None,
            "requires_grad": [parameter.requires_grad for parameter in self._parameters],
            "kept": [_copy_of(each if isinstance(each, dict) else each.state_dict()) for each in self._keep],
        }

    def _load(self, snapshot: Snapshot) -> int:
        """Restores what the store has left to the loop, and returns the epoch with which the loop continues."""
        self._restored_groups = [
            {name: _copy_of(value) for name, value in group.items() if name != "params"}
            for group in self._optimizer.param_groups
        ]
        self._steps.num_backward_calls = snapshot["num_backward_calls"]
        self._generators.set_state(snapshot["generators"])
        if snapshot["gpu_generator"] is not None and torch.cuda.is_initialized():
            torch.cuda.set_rng_state(snapshot["gpu_generator"])
        self._load_settings(snapshot)
        return int(snapshot["epoch"])

    def _load_settings(self, snapshot: Snapshot) -> None:
        """Restores the optimizer's settings, which layers are frozen, and the kept objects."""
        for group, settings in zip(self._optimizer.param_groups, self._restored_groups, strict=False):
            group.update(_copy_of(settings))
        for parameter, requires_grad in zip(self._parameters, snapshot["requires_grad"], strict=True):
            parameter.requires_grad_(requires_grad)
        for each, state in zip(self._keep, _copy_of(snapshot["kept"]), strict=True):
            if isinstance(each, dict):
                each.clear()
                each.update(state)
            else:
                each.load_state_dict(state)


def _length_of(loader: Any) -> float:
    """Returns the number of batches, or NaN for a stream, whose `DataLoader` raises an error in `len`."""
    return (
        len(loader)
        if isinstance(loader, Sized) and isinstance(getattr(loader, "dataset", loader), Sized)
        else math.nan
    )


def _copy_of(state: Any) -> Any:
    """Returns a copy of a nested state that shares its large tensors."""
    if isinstance(state, torch.Tensor):
        return state.detach() if state.numel() > _MAX_COPIED_ELEMENTS else state.detach().clone()
    if type(state) in (dict, OrderedDict):
        return {key: _copy_of(value) for key, value in state.items()}
    if type(state) in (list, tuple):
        return type(state)(map(_copy_of, state))
    return deepcopy(state)
