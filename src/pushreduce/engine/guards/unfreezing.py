"""Follows a script that unfreezes parameters, or changes its optimizer's groups, during training.

An algorithm's messages have a fixed layout. All ranks therefore drain it with the groups that it knows, and replace it
by one for the new parameters, which starts at the consensus model and takes over its state (`carry_over.py`).
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import torch
from torch import nn

from pushreduce.algorithms.base.algorithm import Algorithm
from pushreduce.algorithms.base.rank_local import rank_local_tensors
from pushreduce.algorithms.components.combined_optimizer import parameters_of, parts_of
from pushreduce.communication.interface.errors import UsageError
from pushreduce.engine.collectives.coordinator import RESTART, Coordinator, without_autograd
from pushreduce.engine.collectives.sync_batchnorm import synchronise_batchnorm
from pushreduce.engine.guards.carry_over import carry_over, places_in
from pushreduce.engine.guards.guard import Guard
from pushreduce.engine.guards.rank_local import keep_outside_local

if TYPE_CHECKING:
    from pushreduce.engine.guards.worker import GuardedWorker

_CALL = "the first step after unfreezing or add_param_group()"


class KnownParameters(Guard):
    """The optimizer's groups and the model's buffers as they were when an algorithm was created."""

    def __init__(self, algorithm: Algorithm) -> None:
        self._algorithm, self._model, self._optimizer = algorithm, algorithm.model, algorithm.optimizer
        self._groups = [
            (part, [(group, list(group["params"])) for group in part.param_groups])
            for part in parts_of(self._optimizer)
        ]
        self._in_optimizer = set(parameters_of(self._optimizer))
        self._buffer_names = {name for name, _ in self._model.named_buffers()}

    def wanted(self, further: Iterable[nn.Parameter] = ()) -> list[nn.Parameter]:
        """Returns the parameters to synchronise now, in the order that a newly wrapped optimizer would give them."""
        before, trained = self._algorithm.parameters.parameters, set(parameters_of(self._optimizer))
        # A trainer that resumes may restore a group before it unfreezes it.
        added = {each for each in trained - self._in_optimizer if each.is_floating_point()}
        wanted = {*before, *added, *further, *(each for each in trained if each.requires_grad)}
        local = rank_local_tensors(self._model)
        in_order = dict.fromkeys([*self._model.parameters(), *(each for each in before if each in trained)])
        return [each for each in in_order if each in wanted and each not in local]

    def has_foreign(self) -> bool:
        """Returns whether the optimizer has gained a trainable tensor that is not in the model."""
        known = {
            *self._model.parameters(),
            *self._algorithm.parameters.parameters,
            *rank_local_tensors(self._model),
        }
        return any(each.requires_grad and each not in known for each in parameters_of(self._optimizer))

    def agree_on(self, wanted: list[nn.Parameter], coordinator: Coordinator) -> None:
        """Drains the algorithm, and checks the change. It is collective.

        Raises:
            UsageError: On all ranks, if they have made different changes, or if two optimizers now share a tensor.
        """
        algorithm, index_of = self._algorithm, {each: index for index, each in enumerate(wanted)}
        layout = (
            [
                (name, each.shape, each.dtype)
                for name, each in algorithm.model.named_parameters()
                if each in index_of
            ],
            [
                [index_of[each] for each in group["params"] if each in index_of]
                for group in algorithm.optimizer.param_groups
            ],
        )
        others = [each.algorithm for each in coordinator.members.values() if each.algorithm is not algorithm]
        is_shared = any(
            index_of.keys() & each.parameters.parameters & set(parameters_of(each.optimizer))
            for each in others
        )
        own = hashlib.sha256(repr(layout).encode()).hexdigest(), is_shared
        layouts, shared = zip(*coordinator.meet(_CALL, own, drains=[algorithm.number]), strict=True)
        if any(shared):
            raise UsageError(
                "two wrapped optimizers now train the same parameter: give each parameter to one"
            )
        if len(set(layouts)) > 1:
            raise UsageError(
                "the ranks have unfrozen or added different parameters: make the same change on all ranks, and use one "
                "seed if they are chosen at random"
            )

    @contextmanager
    def draining(self, *, may_defer: bool) -> Iterator[None]:
        """Gives the optimizer the groups for which the messages in flight were made, with their present options."""
        if not self._algorithm.has_outdated_parameters():
            yield
            return
        group_of = {each: group for group in self._optimizer.param_groups for each in group["params"]}

        def earlier(group: dict[str, Any], parameters: list[nn.Parameter]) -> dict[str, Any]:
            group = next((group_of[each] for each in parameters if each in group_of), group)
            return group if set(group["params"]) == set(parameters) else {**group, "params": parameters}

        present = [(part, list(part.param_groups)) for part, _ in self._groups]
        for part, known in self._groups:
            part.param_groups[:] = [earlier(*each) for each in known]
        try:
            yield
        finally:
            for part, groups in present:
                part.param_groups[:] = groups
                for removed in self._in_optimizer - group_of.keys():  # Torch cannot save such a state.
                    part.state.pop(removed, None)

    def buffers(self) -> set[torch.Tensor]:
        """Returns the buffers that are not new. Their values and even their sizes are each rank's own by now."""
        return {each for name, each in self._model.named_buffers() if name in self._buffer_names}


def follow_optimizer(worker: GuardedWorker, *, in_step: bool) -> None:
    """Replaces the worker's algorithm if the optimizer trains other parameters now. If it does, this is collective."""
    if worker.is_in_consensus or not worker.algorithm.has_outdated_parameters():
        return
    if in_step or not worker.known.has_foreign():  # The script may be about to wrap a larger model.
        with worker.coordinator.lock, without_autograd():
            _replace_algorithm(worker)
        if worker.coordinator.communicator.size > 1:
            synchronise_batchnorm(worker.model, worker.coordinator, worker.algorithm.parameters.device)


def _replace_algorithm(worker: GuardedWorker) -> None:
    keep_outside_local(worker.model, worker.optimizer, has_others=worker.coordinator.communicator.size > 1)
    previous, wanted = worker.algorithm, worker.known.wanted()
    # A state that was saved after such a change waits for the new algorithm.
    its_places = worker.other_loaded_places
    waiting = None if its_places is None else worker.loaded
    if waiting is not None:
        worker.loaded = waiting._replace(samples=None, own=None, common=None)
    elif worker.loaded is not None:  # The run that saved it went through the next drain with it.
        worker.coordinator.meet(RESTART, drains=[previous.number])
    worker.known.agree_on(wanted, worker.coordinator)
    own_weights = [(each, each.to("cpu", copy=True)) for each in wanted if waiting is not None]
    state, common, places = previous.state_dict(), previous.common_state(), places_in(previous)
    state.pop("outer_weights", None)  # They begin anew, and need not outlive their algorithm.
    master_weights, has_grown = worker.updates.master_weights, not set(wanted) <= set(worker.parameters)
    move_to_consensus(previous)
    worker.rebuild(wanted)
    if type(worker.algorithm) is type(previous):  # Before its first step, auto may choose another.
        carry_over(worker.algorithm, state, common, places)
        worker.updates.master_weights = master_weights
    for parameter, values in own_weights:
        parameter.data.copy_(values)
    worker.loaded, worker.loaded_places = waiting, its_places
    if has_grown and waiting is None:
        worker.at_growth()


def move_to_consensus(algorithm: Algorithm) -> None:
    """Keeps the progress of all workers, since a new algorithm starts from the weights of rank 0."""
    if algorithm.replicas_are_identical:
        return
    with algorithm.consensus_after_finish():
        mean = algorithm.parameters.host_copies()
    algorithm.parameters.restore(mean)
