"""The parameters that an algorithm was created for, against which `unfreezing.py` compares the present ones."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import nn

from pushreduce.algorithms.base.algorithm import Algorithm
from pushreduce.algorithms.base.rank_local import rank_local_tensors
from pushreduce.algorithms.components.combined_optimizer import parameters_of, parts_of
from pushreduce.algorithms.worker.coordinator import AFTER_UNFREEZING, Coordinator
from pushreduce.communication.interface.errors import UsageError
from pushreduce.optimizer.guards.guard import Guard


class KnownParameters(Guard):
    """The optimizer's groups and the model's buffers as they were when an algorithm was created."""

    acts_in_steps = False

    def __init__(self, algorithm: Algorithm) -> None:
        self._algorithm = algorithm
        self._model = algorithm.model
        self._optimizer = algorithm.optimizer
        self._groups = [
            (part, [(group, list(group["params"])) for group in part.param_groups])
            for part in parts_of(self._optimizer)
        ]
        self._in_optimizer = set(parameters_of(self._optimizer))
        self._buffer_names = {name for name, _ in self._model.named_buffers()}

    def wanted(self, further: Iterable[nn.Parameter] = ()) -> list[nn.Parameter]:
        """Returns the parameters to synchronise now, in the order that a newly wrapped optimizer would give them."""
        before = self._algorithm.parameters.parameters
        trained = set(parameters_of(self._optimizer))
        # A trainer that resumes may restore a group before it unfreezes it.
        added = {parameter for parameter in trained - self._in_optimizer if parameter.is_floating_point()}
        wanted = {*before, *added, *further, *(parameter for parameter in trained if parameter.requires_grad)}
        local = rank_local_tensors(self._model)
        in_order = dict.fromkeys(
            [*self._model.parameters(), *(parameter for parameter in before if parameter in trained)]
        )
        return [parameter for parameter in in_order if parameter in wanted and parameter not in local]

    def has_foreign(self) -> bool:
        """Returns whether the optimizer has gained a trainable tensor that is not in the model."""
        known = {
            *self._model.parameters(),
            *self._algorithm.parameters.parameters,
            *rank_local_tensors(self._model),
        }
        return any(
            parameter.requires_grad and parameter not in known for parameter in parameters_of(self._optimizer)
        )

    def agree_on(self, wanted: list[nn.Parameter], coordinator: Coordinator) -> None:
        """Drains the algorithm, and checks the change. It is collective.

        Raises:
            UsageError: On all ranks, if they have made different changes, or if two optimizers now share a tensor.
        """
        algorithm = self._algorithm
        index_of = {parameter: index for index, parameter in enumerate(wanted)}
        layout = (
            [
                (name, parameter.shape, parameter.dtype)
                for name, parameter in algorithm.model.named_parameters()
                if parameter in index_of
            ],
            [
                [index_of[parameter] for parameter in group["params"] if parameter in index_of]
                for group in algorithm.optimizer.param_groups
            ],
        )
        others = [
            member.algorithm for member in coordinator.members.values() if member.algorithm is not algorithm
        ]
        is_shared = any(
            index_of.keys() & other.parameters.parameters & set(parameters_of(other.optimizer))
            for other in others
        )
        own = hashlib.sha256(repr(layout).encode()).hexdigest(), is_shared
        layouts, shared = zip(
            *coordinator.all_gather_object(AFTER_UNFREEZING, own, drains=[algorithm.number]), strict=True
        )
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
        group_of = {
            parameter: group for group in self._optimizer.param_groups for parameter in group["params"]
        }

        def earlier(group: dict[str, Any], parameters: list[nn.Parameter]) -> dict[str, Any]:
            group = next((group_of[parameter] for parameter in parameters if parameter in group_of), group)
            return group if set(group["params"]) == set(parameters) else {**group, "params": parameters}

        present = [(part, list(part.param_groups)) for part, _ in self._groups]
        for part, known in self._groups:
            part.param_groups[:] = [earlier(*entry) for entry in known]
        try:
            yield
        finally:
            for part, groups in present:
                part.param_groups[:] = groups
                for removed in self._in_optimizer - group_of.keys():  # Torch cannot save such a state.
                    part.state.pop(removed, None)

    def buffers(self) -> set[torch.Tensor]:
        """Returns the buffers that are not new. Their values and even their sizes are each rank's own by now."""
        return {buffer for name, buffer in self._model.named_buffers() if name in self._buffer_names}
