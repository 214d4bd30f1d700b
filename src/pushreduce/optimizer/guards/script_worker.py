"""The part of a script's worker that its guards share."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

import torch
from torch import nn

from pushreduce.algorithms.base.algorithm import Algorithm
from pushreduce.algorithms.base.early_average import EarlyAverage
from pushreduce.algorithms.base.rank_local import rank_local_tensors, trained_outside, unwrapped
from pushreduce.algorithms.components.combined_optimizer import parameters_of
from pushreduce.algorithms.worker.coordinator import Coordinator
from pushreduce.algorithms.worker.restoring import LoadedState
from pushreduce.algorithms.worker.sharding import is_sharded
from pushreduce.algorithms.worker.worker import Worker
from pushreduce.optimizer.guards.backward_counter import BackwardCounter
from pushreduce.optimizer.guards.carry_over import Places, places_in
from pushreduce.optimizer.guards.conventions import Conventions
from pushreduce.optimizer.guards.drift import DriftCheck
from pushreduce.optimizer.guards.known_parameters import KnownParameters
from pushreduce.optimizer.guards.rank_local import keep_outside_local, refuse_only_local
from pushreduce.optimizer.guards.updates import Updates
from pushreduce.optimizer.model_state.held_entries import HeldEntries


class ScriptWorker(Worker):
    """A worker with a script's model and optimizer, and a record of what the script has done to them.

    The guards read and write that record. `GuardedWorker` runs them, and sets the attributes below for each algorithm.
    """

    early_average: EarlyAverage | None
    known: KnownParameters
    updates: Updates
    held: HeldEntries | None = None
    """The entries that a script resets after every step. Neither all-reduce SGD nor a sharded model has them."""

    def __init__(
        self,
        coordinator: Coordinator,
        model: nn.Module,
        optimizer: torch.optim.Optimizer,
        build: Callable[[list[nn.Parameter]], Algorithm],
    ) -> None:
        self.coordinator = coordinator
        self.model = model
        self.optimizer = optimizer
        self.is_in_consensus = False
        self.is_superseded = False
        self.has_stepped = False
        self.passes = BackwardCounter()
        self.weight_of_pass: float | None = None
        """The weight with which the present backward pass sends its gradients, inside `sending`."""
        self.loaded: LoadedState | None = None
        self.drift: DriftCheck | None = None
        self.frozen_checksums: dict[torch.Tensor, int] = {}
        """The checksum of each frozen parameter, which shows `consensus()` whether this rank has changed it."""
        self.shared_averages: Sequence[object] = ()
        """The arguments of the `consensus()` that is in progress."""
        self.at_growth: Callable[[], None] = lambda: None
        """Called on all ranks when training continues with further parameters."""
        self.loaded_places: Places | None = None
        """The parameters for which `loaded` was saved, if it says so."""
        self.trained_outside = trained_outside.setdefault(unwrapped(model), set())
        """The tensors outside the model that any of its optimizers trains. The set grows with their groups."""
        if not is_sharded(model):
            keep_outside_local(model, optimizer, has_others=coordinator.communicator.size > 1)
        refuse_only_local(model, optimizer)
        self.conventions = Conventions(model)
        with self.conventions.noting_overwritten(coordinator.communicator.rank):
            super().__init__(self._claim_parameters(), build)

    @property
    def other_loaded_places(self) -> Places | None:
        """The `loaded_places`, if `loaded` was saved while other parameters of this model were synchronised."""
        if self.loaded is None or (saved := self.loaded_places) is None:
            return None
        own = places_in(self.algorithm)
        names = dict(unwrapped(self.model).named_parameters())
        is_renamed = saved.keys() - names.keys() and [*own.values()] == [*saved.values()]
        return None if own == saved or is_renamed else saved

    @property
    def syncs_after_backward(self) -> bool:
        """Whether a backward pass may communicate now."""
        return not self._is_accumulating and self.conventions.requires_gradient_sync()

    @property
    def averages_after_backward(self) -> bool:
        """Whether autograd's hooks may average the gradients by themselves, if the algorithm can."""
        return self.coordinator.communicator.can_wait_in_backward

    @contextmanager
    def sending(self, weight: float) -> Iterator[None]:
        """Returns the context of a step's last pass, which starts to average `weight` times the gradients.

        It is for a caller whose passes do not average by themselves. That caller must then multiply the gradients by
        `weight`, and average them. Under other algorithms than all-reduce SGD, the context does nothing.
        """
        self.weight_of_pass = weight
        try:
            yield
        finally:
            self.weight_of_pass = None
        if self.early_average is not None:
            self.early_average.after_weighted_pass()

    def of_same_model(self) -> list[ScriptWorker]:
        """Returns this worker and the others that were created for the same model."""
        return [worker for worker in self._open_workers() if worker.model is self.model]

    def _open_workers(self) -> list[ScriptWorker]:
        return [member for member in self.coordinator.members.values() if isinstance(member, ScriptWorker)]

    def _claim_parameters(self) -> list[nn.Parameter]:
        """Returns the model's trainable parameters, except those that stay with earlier workers.

        The first worker of a model takes all of them. A later worker takes its optimizer's parameters from the first.
        """
        own = set(parameters_of(self.optimizer))
        of_others = rank_local_tensors(self.model)
        for other in self._open_workers():
            if not own.isdisjoint(other.parameters) and own.isdisjoint(parameters_of(other.optimizer)):
                other._give_up(own)
            if own.isdisjoint(other.parameters):
                of_others.update(other.parameters)
        return [
            parameter
            for parameter in self.model.parameters()
            if parameter.requires_grad and parameter not in of_others
        ]

    def _give_up(self, unwanted: set[nn.Parameter]) -> None:
        # A state that was loaded before training is for the parameters that remain.
        waiting, self.loaded = (None, self.loaded) if self.has_stepped else (self.loaded, None)
        self.finish()
        self.rebuild([parameter for parameter in self.parameters if parameter not in unwanted])
        self.loaded = waiting
