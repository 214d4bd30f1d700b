"""The base class of algorithms that average any tensors with their neighbours on the graph of `--graph`."""

from __future__ import annotations

import math
from abc import abstractmethod
from typing import Any

import torch

from pushreduce.algorithms.base.shared_settings import GraphSettings
from pushreduce.algorithms.base.waiting import Waits
from pushreduce.algorithms.components.push_sum import PushSum
from pushreduce.algorithms.families.gossip import Gossip


class NeighbourAveraging(Gossip):
    """One worker that runs `take_round` in every step, and there calls `average_with_neighbours`.

    The arguments are those of `Algorithm`. The settings must be a `GraphSettings`, or derive from it.

    Raises:
        ValueError: on all ranks, if the graph does not fit the workers, or its weights are not doubly stochastic.
    """

    mixed_model_sizes: float = 1
    """The length of every message, in model sizes. The tensors of one call of `average_with_neighbours` must fit."""
    trains_alone = True  # A round blocks, also while the worker is finishing.

    def set_up(self) -> None:
        """Creates the algorithm's own state. `self.settings` holds its settings."""

    @abstractmethod
    def take_round(self, gradient: torch.Tensor | None) -> None:
        """Takes one round. All workers take the same rounds, and must average in the same ones.

        Args:
            gradient: a copy of this step's gradient as one vector. It is None if the worker has none, as when it has
                run out of data before the others. It must then still average.
        """

    @torch.no_grad()
    def average_with_neighbours(self, *tensors: torch.Tensor) -> None:
        """Replaces each tensor t of worker i by sum_j W_ij t_j, in place, with the mixing matrix W of the graph.

        It sends one message to each neighbour, and waits for theirs. All workers must pass floating-point tensors of
        the same shapes. They travel in the precision of the model's weights, but at least in float32. On a graph that
        changes, each call uses the next round's edges.

        Raises:
            ValueError: if the tensors are longer than `mixed_model_sizes` allows.
            FloatingPointError: if a neighbour's values are not finite.
        """
        lengths = [tensor.numel() for tensor in tensors]
        if sum(lengths) > self._message_length:
            raise ValueError(
                f"{type(self).__name__} averages {sum(lengths)} values, but its messages hold {self._message_length}: "
                f"set its mixed_model_sizes to {math.ceil(sum(lengths) / self.parameters.num_elements)}"
            )
        if (exchange := self._exchange) is None:
            return
        *parts, unused = exchange.x[:-1].split([*lengths, self._message_length - sum(lengths)])
        for part, tensor in zip(parts, tensors, strict=True):
            part.view_as(tensor).copy_(tensor)
        unused.zero_()
        exchange.x[-1].fill_(1.0)
        exchange.weight = 1.0
        exchange.sending_round += 1
        self._run(exchange.push(patience_seconds=None))
        self._run(exchange.wait_for_messages(exchange.sending_round + 1))
        for part, tensor in zip(parts, tensors, strict=True):
            tensor.copy_(part.view_as(tensor))

    @torch.no_grad()
    def step_along(self, direction: torch.Tensor) -> None:
        """Runs the optimizer with a vector of the model's size in place of the gradient."""
        for _, parameter, first in self.parameters.places():
            values = _part_of(direction, first, parameter)
            parameter.grad = torch.empty_like(parameter).copy_(values)
        self._local_update()

    def new_state(self, name: str) -> torch.Tensor:
        """Returns a zero vector of the model's size, which checkpoints save and restore. Change it only in place.

        It is zero again if a run resumes on another number of workers.
        """
        self._vectors[name] = self.parameters.new_payload().zero_()
        return self._vectors[name]

    @property
    def round_number(self) -> int:
        """The number of the current round, counted from 0."""
        return self._round

    def _set_up_worker(self, settings: GraphSettings | None, seed: int) -> None:
        super()._set_up_worker(settings, seed)
        if not isinstance(settings, GraphSettings | None):
            raise ValueError(f"{type(settings).__name__} lacks --graph: derive it from GraphSettings")
        self.settings: Any = settings or GraphSettings()
        self._vectors: dict[str, torch.Tensor] = {}
        self.set_up()
        self._message_length = math.ceil(self.mixed_model_sizes * self.parameters.num_elements)
        topology = self._agree_on_topology(self.settings, seed)
        topology.require_doubly_stochastic()
        # Its weight w stays 1. It is not `_push_sum`, whose x would stand for the model.
        self._exchange: PushSum | None = None
        if self.communicator.size > 1:
            self._exchange = self._open_push_sum(
                topology,
                num_slot_rounds=1,
                length=self._message_length,
                num_other_vectors=len(self._vectors) + 1,
            )

    def _take_round(self, num_samples: int) -> Waits[None]:
        self._round += 1
        has_gradient = num_samples > 0 and self.updater.unscale_and_check()
        self.take_round(self._flat_gradient() if has_gradient else None)
        self._record_round("round", num_samples)
        yield from ()

    def _flat_gradient(self) -> torch.Tensor:
        gradient = self.parameters.new_payload().zero_()
        for _, parameter, first in self.parameters.places():
            if parameter.grad is not None:
                _part_of(gradient, first, parameter).copy_(parameter.grad.to_dense())
        return gradient

    def _take_optimizer_step(self) -> None:
        """Runs the optimizer without the scaler, because the round has unscaled the gradient already."""
        self.updater.clip()
        self.updater.run_optimizer()

    def _drain(self, push_sum: None) -> Waits[None]:
        """Does nothing, because every call has waited for its messages."""
        yield from ()

    def _state(self) -> dict[str, Any]:
        sending_round = self._exchange.sending_round if self._exchange else -1
        return {**super()._state(), "vectors": self._vectors, "sending_round": sending_round}

    def _restore(self, state: dict[str, Any]) -> None:
        super()._restore(state)
        for name, vector in self._vectors.items():
            vector.copy_(state["vectors"][name])
        if self._exchange:
            self._exchange.restore(self._exchange.x, 1.0, state["sending_round"])

    def begin_at(self, samples: int) -> None:
        super().begin_at(samples)
        for vector in self._vectors.values():
            vector.zero_()

    def close(self) -> None:
        super().close()
        if self._exchange:
            self._exchange.free()


def _part_of(vector: torch.Tensor, first: int, parameter: torch.Tensor) -> torch.Tensor:
    """Returns a parameter's part of a flat vector. Like the flat weights, that is in the order of their memory."""
    return vector[first : first + parameter.numel()].as_strided(parameter.size(), parameter.stride())
