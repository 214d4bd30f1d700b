"""The base class of algorithms that exchange or average any tensors with their neighbours on a graph."""

from __future__ import annotations

import math
from abc import abstractmethod
from collections.abc import Mapping, Sequence
from typing import Any

import torch

from pushreduce.algorithms.base.shared_settings import GraphSettings
from pushreduce.algorithms.base.waiting import Wait, Waits
from pushreduce.algorithms.families.gossip import Gossip
from pushreduce.communication.interface import tensor_message
from pushreduce.communication.interface.agreement import AgreedError, build_on_all
from pushreduce.communication.interface.mailbox import Bytes
from pushreduce.communication.interface.matrix_graph import MatrixGraph
from pushreduce.communication.interface.neighbour_links import NeighbourLinks
from pushreduce.communication.interface.topology import Topology

_SPARE_SLOT_BYTES = 4096
"""Room for the description of a message's tensors, and for a few small ones."""


class NeighbourAveraging(Gossip):
    """One worker that runs `take_round` in every step, and there exchanges or averages tensors with its neighbours.

    The arguments are those of `Algorithm`. The settings must be a `GraphSettings`, or derive from it.

    Raises:
        ValueError: on all ranks, if the graph does not fit the workers or the algorithm.
    """

    mixed_model_sizes: float = 1
    """The usual length of a message, in model sizes. A longer one travels in parts, which take a round trip each."""
    needs_doubly_stochastic = True
    """Whether to refuse a graph on which some workers receive more weight than they send."""
    trains_alone = True  # A round blocks, also while the worker is finishing.

    def set_up(self) -> None:
        """Creates the algorithm's own state. `self.settings` holds its settings, and `self.seed` the run's seed."""

    @abstractmethod
    def take_round(self, gradient: torch.Tensor | None) -> None:
        """Takes one round. All workers take the same rounds, and must exchange in the same ones.

        Args:
            gradient: a copy of this step's gradient as one vector. It is None if the worker has none, as when it has
                run out of data before the others. It must then still exchange.
        """

    def mixing_matrix(self, number: int) -> Any:
        """Returns the matrix W of `--graph` for the exchange with this number. Override it to give your own graph.

        W[i, j] is the weight of worker j's values on worker i, and j sends to i if it is not zero. The result may be an
        array, a tensor on the CPU or a list of rows. It must depend only on `number`, and be the same on all workers.
        """
        return self._given_graph.mixing_matrix(number)

    @property
    def in_neighbours(self) -> dict[int, float]:
        """The workers j that send to this worker i in the next exchange, with their weights W[i, j]."""
        rank, number = self.communicator.rank, self._num_exchanges
        return {by: self._graph.weight(by, rank, number) for by in self._graph.in_neighbours(rank, number)}

    @property
    def out_neighbours(self) -> dict[int, float]:
        """The workers j to which this worker i sends in the next exchange, with the weights W[j, i]."""
        rank, number = self.communicator.rank, self._num_exchanges
        return {to: self._graph.weight(rank, to, number) for to in self._graph.out_neighbours(rank, number)}

    @property
    def own_weight(self) -> float:
        """The weight W[i, i] of this worker's own values in the next exchange."""
        return self._graph.weight(self.communicator.rank, self.communicator.rank, self._num_exchanges)

    def exchange_with_neighbours(
        self, messages: Mapping[int, Sequence[torch.Tensor]]
    ) -> dict[int, list[torch.Tensor]]:
        """Sends each neighbour its own tensors, and waits for those of the neighbours. Nothing is weighted.

        The tensors may have any types and shapes, which may differ between neighbours and rounds. On a graph that
        changes, each call uses the next edges, so read the neighbours' weights before it.

        Args:
            messages: a list of tensors for each of `out_neighbours`. One that is left out gets an empty list.

        Returns:
            The tensors from each of `in_neighbours`, on the model's device. They are the caller's to keep and change.

        Raises:
            ValueError: if a receiver is no neighbour, or a message is no list of dense tensors.
        """
        device = self.parameters.device
        received = self._exchange(messages)
        with self._timed("communication_seconds"):
            return {sender: [each.to(device) for each in tensors] for sender, tensors in received.items()}

    @torch.no_grad()
    def average_with_neighbours(self, *tensors: torch.Tensor) -> None:
        """Replaces each tensor t of worker i by sum_j W[i, j] t_j, in place. It is one exchange.

        All workers must pass floating-point tensors of the same shapes. They travel in the precision of the model's
        weights, but at least in float32.

        Raises:
            ValueError: if a neighbour has passed other shapes.
            FloatingPointError: if a neighbour's values are not finite.
        """
        own_weight, weights = self.own_weight, self.in_neighbours
        own = [tensor.to(self.parameters.payload_dtype) for tensor in tensors]
        received = self._exchange(dict.fromkeys(self.out_neighbours, own))
        with self._timed("communication_seconds"):
            means = [own_weight * tensor for tensor in own]
            for sender, theirs in received.items():
                self._check_addends(sender, theirs, own)
                for mean, addend in zip(means, theirs, strict=True):
                    mean.add_(addend.to(mean.device), alpha=weights[sender])
            for tensor, mean in zip(tensors, means, strict=True):
                tensor.copy_(mean)

    @torch.no_grad()
    def step_along(self, direction: torch.Tensor) -> None:
        """Runs the optimizer with a vector of the model's size in place of the gradient."""
        for _, parameter, first in self.parameters.places():
            values = _part_of(direction, first, parameter)
            parameter.grad = torch.empty_like(parameter).copy_(values)
        self._local_update()

    def new_state(self, name: str, length: int | None = None) -> torch.Tensor:
        """Returns a zero vector, which checkpoints save and restore. Change it only in place.

        By default, it has the model's size. It is zero again if a run resumes on another number of workers.
        """
        if name in self._vectors:
            raise ValueError(f"new_state has been given the name {name!r} twice: give each vector its own")
        num_extra = 0 if length is None else length - self.parameters.num_elements
        self._vectors[name] = self.parameters.new_payload(num_extra).zero_()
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
        self.seed = seed
        self._vectors: dict[str, torch.Tensor] = {}
        self._num_exchanges = 0
        self._num_sent_bytes = 0
        self._graph: Topology
        self._graph = self._given_graph = self._agree_on_topology(self.settings, seed)
        if type(self).mixing_matrix is not NeighbourAveraging.mixing_matrix:
            self._graph = MatrixGraph(
                self.communicator.size, self.mixing_matrix, is_doubly_stochastic=self.needs_doubly_stochastic
            )
            self.describe_graph = lambda: f"the graph is that of {type(self).__name__}.mixing_matrix"
        elif self.needs_doubly_stochastic:
            self._graph.require_doubly_stochastic(
                "set needs_doubly_stochastic = False in a plug-in that corrects for that"
            )
        build_on_all(self.communicator, self.set_up)
        if isinstance(self._graph, MatrixGraph):
            self._agree_on_matrices(self._graph)
        self._links: NeighbourLinks | None = None
        num_messages = 0
        if self.communicator.size > 1:
            slot_bytes = math.ceil(self.mixed_model_sizes * self._model_bytes) + _SPARE_SLOT_BYTES
            self._links = NeighbourLinks(self.communicator, self._graph, slot_bytes)
            # A neighbour takes a slot, a send buffer and the message that has been received.
            num_messages = 3 * self._links.num_slots + 1
        state = sum(map(len, self._vectors.values())) / self.parameters.num_elements
        self.model_sizes = None, state + 1 + num_messages * self.mixed_model_sizes

    @property
    def _model_bytes(self) -> int:
        return self.parameters.num_elements * self.parameters.payload_dtype.itemsize

    def _agree_on_matrices(self, graph: MatrixGraph) -> None:
        if len(set(self.communicator.allgather(build_on_all(self.communicator, graph.digest)))) > 1:
            raise AgreedError("mixing_matrix differs between the workers: let it depend only on its number")

    def _exchange(self, messages: Mapping[int, Sequence[torch.Tensor]]) -> dict[int, list[torch.Tensor]]:
        """Works like `exchange_with_neighbours`, but returns tensors on the CPU."""
        receivers = self._graph.out_neighbours(self.communicator.rank, self._num_exchanges)
        self._check_messages(messages, receivers)
        received: dict[int, Bytes] = {}
        if self._links is not None:
            with self._timed("communication_seconds"):
                by_receiver = {to: messages.get(to, ()) for to in receivers}
                # Neighbours that get the same list share one copy of it.
                distinct = {id(tensors): tensors for tensors in by_receiver.values()}
                packed = {key: tensor_message.pack(tensors) for key, tensors in distinct.items()}
                self._links.begin(
                    self._num_exchanges, {to: packed[id(each)] for to, each in by_receiver.items()}
                )
            received = self._run(self._complete_exchange(self._links))
            num_bytes = sum(tensor.nbytes for tensors in by_receiver.values() for tensor in tensors)
            self._num_sent_bytes += num_bytes
            self.stats.bytes_sent += num_bytes
            self.stats.messages += len(receivers)
        self._num_exchanges += 1
        return {sender: tensor_message.unpack(message) for sender, message in received.items()}

    def _complete_exchange(self, links: NeighbourLinks) -> Waits[dict[int, Bytes]]:
        while True:
            with self._timed("communication_seconds"):
                if (received := links.advance()) is not None:
                    return received
            with self._timed("blocked_seconds"):
                yield from self._counters.wait(links.has_news, asks=False)

    def _check_messages(
        self, messages: Mapping[int, Sequence[torch.Tensor]], receivers: Sequence[int]
    ) -> None:
        for to, tensors in messages.items():
            if to not in receivers:
                raise ValueError(
                    f"worker {self.communicator.rank} has a message for {to!r}, but its neighbours in this exchange "
                    f"are {list(receivers)}: send only to out_neighbours"
                )
            if not isinstance(tensors, list | tuple) or not all(map(_is_dense_tensor, tensors)):
                raise ValueError(
                    f"the message for worker {to} is no list of dense tensors: put even a single one in a list, send a "
                    "number as a tensor, and a sparse tensor as its indices and values"
                )

    def _check_addends(
        self, sender: int, theirs: Sequence[torch.Tensor], own: Sequence[torch.Tensor]
    ) -> None:
        where = f"from rank {sender} in round {self._round}, on rank {self.communicator.rank},"
        if [each.shape for each in theirs] != [each.shape for each in own]:
            raise ValueError(
                f"the tensors {where} have other shapes than its own: average the same on all workers"
            )
        if not all(each.sum().isfinite() for each in theirs):
            raise FloatingPointError(f"the weights {where} are not finite")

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
        """Finds the workers' mean payload. No message is in flight, because every exchange has waited for its own."""
        own = torch.tensor([self._num_sent_bytes / self._model_bytes], dtype=torch.float64, device="cpu")
        handle = self.communicator.average_async(own, self._name("gossip.payload"))
        yield Wait(handle.done)
        assert self.model_sizes is not None
        self.model_sizes = handle.wait().item() / max(self._round + 1, 1), self.model_sizes[1]

    def _state(self) -> dict[str, Any]:
        return {
            **super()._state(),
            "vectors": self._vectors,
            "sending_round": self._num_exchanges - 1,
            "sent_bytes": self._num_sent_bytes,
        }

    def _restore(self, state: dict[str, Any]) -> None:
        super()._restore(state)
        for name, vector in self._vectors.items():
            vector.copy_(state["vectors"][name])
        self._num_exchanges = state["sending_round"] + 1
        # In an earlier state, every message had the same length.
        message_bytes = round(self.mixed_model_sizes * self._model_bytes)
        self._num_sent_bytes = state.get(
            "sent_bytes", self._num_exchanges * len(self.out_neighbours) * message_bytes
        )
        if self._links:
            self._links.resume_at(self._num_exchanges)

    def begin_at(self, samples: int) -> None:
        super().begin_at(samples)
        for vector in self._vectors.values():
            vector.zero_()

    def close(self) -> None:
        super().close()
        if self._links:
            self._links.free()


def _is_dense_tensor(value: object) -> bool:
    return isinstance(value, torch.Tensor) and value.layout == torch.strided


def _part_of(vector: torch.Tensor, first: int, parameter: torch.Tensor) -> torch.Tensor:
    """Returns a parameter's part of a flat vector. Like the flat weights, that is in the order of their memory."""
    return vector[first : first + parameter.numel()].as_strided(parameter.size(), parameter.stride())
