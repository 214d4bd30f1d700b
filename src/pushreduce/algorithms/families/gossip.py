"""The base class of gossip algorithms, whose ranks send shares of their weights along a graph in numbered rounds.

It implements `finish()`, the consensus model and the state. A rank that has run out of data keeps taking rounds without
a gradient, because other ranks wait for its messages. `PushSum` carries the messages, and the algorithm decides what to
send and what to wait for in each round.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from statistics import fmean
from typing import Any

from pushreduce.algorithms.base.shared_settings import GraphSettings
from pushreduce.algorithms.base.waiting import Waits
from pushreduce.algorithms.components.push_sum import PushSum
from pushreduce.algorithms.components.round_counters import LooselyCoupled
from pushreduce.communication.interface.agreement import AgreedError, build_on_all
from pushreduce.communication.interface.mailbox import Message
from pushreduce.communication.interface.mixing import describe
from pushreduce.communication.interface.topology import Topology, build_topology
from pushreduce.settings.graphs import GRAPHS, EdgeList


class Gossip(LooselyCoupled):
    """One worker of a gossip algorithm. The arguments are those of `Algorithm`."""

    model_sizes: tuple[float | None, float] | None = None
    """The mean payload of a worker in a round, if that is known yet, and its extra memory on this graph."""
    describe_graph: Callable[[], str] | None = None
    """Returns a line about the graph, if the algorithm has one. It may take a second."""
    _round = -1
    """k, the last round that has been started."""
    _push_sum: PushSum | None = None
    """The PushSum state that holds this worker's model. Without one, the model is just the parameters."""

    @abstractmethod
    def _take_round(self, num_samples: int) -> Waits[None]:
        """Runs round k. With 0 samples there is no local step, and the worker only relays what others wait for."""

    @abstractmethod
    def _drain(self, push_sum: Any) -> Waits[None]:
        """Applies the messages in flight, once all ranks have taken the last round in which any had a gradient.

        It gets `_push_sum`, and does not run on a single worker.
        """

    def _agree_on_topology(self, settings: GraphSettings, seed: int) -> Topology:
        """Returns the graph of the settings. It is collective, and raises ValueError on all ranks for a bad one."""
        if settings.graph_name in GRAPHS:
            graph = settings.load_graph()
        else:
            graph = build_on_all(self.communicator, settings.load_graph)
            assert isinstance(graph, EdgeList)
            if len(set(self.communicator.allgather(graph.checksum))) > 1:
                raise AgreedError(
                    f"the graph in {settings.graph} differs between the hosts: copy one file to all"
                )
        topology = build_topology(graph, self.communicator.size, seed=seed, **settings.peer_options)
        self.describe_graph = partial(describe, graph, topology)
        return topology

    def _open_push_sum(
        self,
        topology: Topology,
        *,
        num_slot_rounds: int,
        wire_dtype: str = "full",
        biased: bool = False,
        on_apply: Callable[[Message], None] = lambda _: None,
        num_other_vectors: int = 0,
    ) -> PushSum:
        """Returns a new `PushSum` that reports to this worker's counters and statistics. It is collective.

        Args:
            num_other_vectors: the number of further vectors of the model's size that the algorithm keeps.
        """
        message_size = 1.0 if wire_dtype == "full" else 0.5
        usual_round = topology.num_initial_rounds
        degree = fmean(len(topology.out_neighbours(rank, usual_round)) for rank in range(topology.size))
        num_buffers = (topology.max_in_degree + 1) * num_slot_rounds
        self.model_sizes = degree * message_size, num_other_vectors + 1 + num_buffers * message_size
        return PushSum(
            self,
            topology,
            wire_dtype=wire_dtype,
            biased=biased,
            num_slot_rounds=num_slot_rounds,
            counters=self._counters,
            on_apply=on_apply,
            late_reads=self._late_reads,
        )

    def _complete_round_in_flight(self) -> Waits[None]:
        """Takes one more round in `_drain`, for algorithms whose steps end by sending the next round's message."""
        if self._counters.max_rounds_begun == self._round + 1 > 0:
            yield from self._take_round(0)

    def _sending_round_of(self, round_number: int) -> int:
        """Returns the index of the last send at or before a round, or -1. Override it if some rounds send nothing."""
        return round_number

    def _record_round(self, event: str, num_samples: int) -> None:
        self._record(
            event,
            round=self._round,
            step=self._num_steps if num_samples > 0 else None,
            num_samples=num_samples,
            learning_rate=self._learning_rate,
        )

    def _step(self, num_samples: int) -> None:
        self._run_step(self._take_round(num_samples), num_samples, rounds_begun=self._round + 2)

    def _skip_step(self) -> None:
        """Takes a round without a gradient, because other ranks wait for this rank's messages."""
        if self._push_sum:
            self._push_sum.add_parameter_writes()
        if self.communicator.size > 1:
            self._counters.rounds_begun = self._round + 2
            self._run(self._take_round(0))
            self._counters.advance()

    def _finish(self) -> Waits[None]:
        """Takes rounds without a gradient to catch up with the furthest rank, and then applies all messages."""
        counters = self._counters
        push_sum = self._push_sum
        counters.finishing = True
        counters.stop_wanted = self._stop_wanted

        def has_round_to_take() -> bool:
            return self._round + 1 < counters.max_rounds_begun

        if push_sum:
            push_sum.add_parameter_writes()
        wait = push_sum.wait if push_sum else counters.wait
        while True:
            yield from wait(lambda: has_round_to_take() or counters.all_finishing)
            if not has_round_to_take():
                break
            yield from self._take_round(0)
        if self.communicator.size > 1:
            yield from self._drain(push_sum)
        if push_sum:
            yield from push_sum.check_drained(self._name("gossip.weight"))
        yield from counters.report_remaining_samples()
        counters.end_finish()

    @contextmanager
    def _parameters_averaged(self) -> Iterator[None]:
        """Temporarily replaces the parameters by the sum of x divided by the sum of w, which is the number of ranks."""
        if self._push_sum is None:
            with super()._parameters_averaged():
                yield
            return
        own = self._push_sum.x[: self.parameters.num_elements]
        self.parameters.copy_from(self.communicator.average(own, self._name("consensus.weights")))
        try:
            yield
        finally:
            self._push_sum.debias()

    def _state(self) -> dict[str, Any]:
        assert not self._counters.in_flight
        x, weight = (self._push_sum.x, self._push_sum.weight) if self._push_sum else (None, 1.0)
        return {
            "round": self._round,
            "x": x,
            "weight": weight,
            "rounds_begun": self._counters.max_rounds_begun,
        }

    def _restore(self, state: dict[str, Any]) -> None:
        assert not self._counters.in_flight
        if self.communicator.size > 1 and self._round >= 0:
            # The mailbox cannot return to an earlier round.
            raise RuntimeError("the algorithm has taken rounds: load the state into a new instance")
        self._round = state["round"]
        x = state["x"]
        weight = state["weight"]
        # This count excludes a drain's extra round, or the next finish() would take another one. SGP's older states
        # lack the key, and never took such a round.
        rounds_begun = state.get("rounds_begun", self._round + 1)
        self._counters.rounds_begun = self._counters.max_rounds_begun = rounds_begun
        if self._push_sum:
            self._push_sum.restore(x, weight, self._sending_round_of(self._round))

    def begin_at(self, samples: int) -> None:
        """Restarts from the model's current parameters, as if `samples` samples had been seen.

        It is used when a run resumes on a different number of ranks. Rounds are counted from 0 again, because the
        earlier ones belong to a different graph.
        """
        super().begin_at(samples)
        if self._push_sum:
            self._push_sum.begin()

    def close(self) -> None:
        super().close()
        if self._push_sum:
            self._push_sum.free()
