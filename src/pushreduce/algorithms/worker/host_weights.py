"""How the ranks of a host hold its weights. By default, each has a replica. `sharding/weights.py` is the alternative.

With replicas, a step of host h, whose ranks are i, is:

    g_h <- sum_i b_i g_i / sum_i b_i         within the host, without queueing behind the network's all-reduces
    the leader's algorithm takes its step with g_h and sum_i b_i samples
    x_i <- x_h, on every rank                in the same way (`host_exchange.py`)
"""

from __future__ import annotations

import weakref
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext

import torch

from pushreduce.algorithms.base.algorithm import Algorithm
from pushreduce.algorithms.base.local_update import LocalUpdater, rescale_to_mean
from pushreduce.algorithms.base.progress import Timed
from pushreduce.algorithms.base.waiting import Wait
from pushreduce.algorithms.components.averaged_gradients import GradientPayload
from pushreduce.algorithms.components.control_counters import ControlCounters
from pushreduce.algorithms.worker.host_exchange import HostExchange, exchange_for
from pushreduce.communication.interface.communicator import HostGroup

Call = Callable[[], None]


class HostWeights(ABC):
    """One rank's side. All ranks of the host call each method together, except for `adopt` and `check_parameters`."""

    updater: LocalUpdater | None = None
    """The updater that runs the script's optimizer, if the leader's algorithm does not do that itself."""

    def allocate(self, worker: Algorithm, host: HostGroup) -> None:
        """Takes the memory that this rank needs. It must be called first, and may fail on a single rank."""
        self._worker: Algorithm = weakref.proxy(worker)  # A cycle would keep a closed worker's memory alive.
        self._host = host

    def connect(self) -> None:
        """Connects the ranks, once all have their memory."""

    def adopt(self) -> None:
        """Tells the leader's side that the worker's `parameters` are now those of its algorithm."""

    def check_parameters(self) -> None:
        """Raises ValueError if the script has changed its parameters in a way that the worker cannot see."""

    def next_round(self) -> Wait | None:
        """Returns what a finishing rank waits for before it takes part in another round, if anything."""
        return None

    @abstractmethod
    def add_up(self, own: ControlCounters, loss_divisor: int | None, publish: Call) -> ControlCounters:
        """Begins a round. It forms the host's gradient, and returns the sum of the ranks' counters.

        Args:
            publish: writes this rank's needs for the leader. It is called once the others know that a round has begun.
        """

    @abstractmethod
    def leading(self, totals: ControlCounters) -> AbstractContextManager[None]:
        """Returns the context in which the leader's algorithm steps or finishes, and the other ranks do nothing."""

    @abstractmethod
    def copy_from_leader(self) -> None:
        """Gives all ranks the leader's weights. It follows a barrier of the host, and ends with one."""

    @abstractmethod
    def averaged(self, of_leader: AbstractContextManager[None], follow: Call) -> AbstractContextManager[None]:
        """Returns a context in which all ranks have the weights that the leader has inside `of_leader`."""

    def restarting(self, follow: Call, *, is_exact: bool) -> AbstractContextManager[None]:
        """Returns the context in which the leader's algorithm restarts from weights that the ranks have loaded."""
        return nullcontext()

    def gradients_in_exchange(self) -> list[torch.Tensor]:
        """Returns the gradients that every round overwrites."""
        return []

    @abstractmethod
    def close(self) -> None:
        """Frees the resources. A second call does nothing."""

    def _timed(self, counter: str) -> Timed:
        worker = self._worker
        return Timed(worker.stats, counter, worker.communicator.clock, worker.device_timer)


class ReplicatedWeights(HostWeights):
    """A host's weights if every rank has the whole model. Only the leader runs its optimizer.

    A rank that is in `finish()` while others on its host still train contributes nothing and receives their updates.
    """

    _exchange: HostExchange | None = None  # Only a host with several ranks has one.

    def allocate(self, worker: Algorithm, host: HostGroup) -> None:
        super().allocate(worker, host)
        if host.size > 1:
            self._gradients = GradientPayload(worker)
            num_elements = self._gradients.num_elements + ControlCounters.LENGTH
            num_counters = num_elements - worker.parameters.num_elements
            kind = exchange_for(worker.parameters)
            self._exchange = kind(host, worker.parameters, num_elements, num_counters)

    def connect(self) -> None:
        if self._exchange is not None:
            self._exchange.connect()
            # Each rank's entry is twice the number of rounds that it has started, plus 1 while it waits in `finish()`
            # for the next round.
            self._rounds_begun = self._host.shared(self._host.size, torch.int64)
            self._rounds_begun[self._host.rank] = 0

    def adopt(self) -> None:
        if self._exchange is not None:
            self._exchange.adopt(self._worker.parameters)
            # The earlier payload object would keep the parameters' old memory alive.
            self._gradients = GradientPayload(self._worker)

    def next_round(self) -> Wait | None:
        """Waits for another rank to start a round, which may belong to another algorithm, or for all to wait here."""
        if self._exchange is None:
            return None
        rounds = self._rounds_begun
        leads = self._host.rank == 0
        rounds[self._host.rank] += 1
        own = int(rounds[self._host.rank])
        return Wait(lambda: bool((rounds > own).any()) or (leads and bool((rounds == own).all())))

    def add_up(self, own: ControlCounters, loss_divisor: int | None, publish: Call) -> ControlCounters:
        if own.samples:
            rescale_to_mean(self._worker.parameters.parameters, own.samples, loss_divisor)
            own.samples *= self._worker.updater.unscale_and_check()
        self._own_samples = own.samples
        exchange = self._exchange
        if exchange is None:  # A single rank's gradient is already the exact mean.
            publish()
            return own
        self._rounds_begun[self._host.rank] += 1 if own.finishing else 2
        publish()
        with self._timed("communication_seconds"):
            self._gradients.write(own.samples, exchange.row, exchange.counters[: -ControlCounters.LENGTH])
            own.write_to(exchange.counters[-ControlCounters.LENGTH :])
        with self._timed("blocked_seconds"):
            exchange.sum()  # With the broadcast, that is the traffic of one all-reduce.
            return ControlCounters.sum_from(exchange.total_counters[-ControlCounters.LENGTH :], 1)

    @contextmanager
    def leading(self, totals: ControlCounters) -> Iterator[None]:
        exchange = self._exchange
        if exchange is None or self._host.rank > 0 or totals.finishing == self._host.size:
            yield
            return
        with self._timed("communication_seconds"):
            contributions = exchange.total_counters[: -ControlCounters.LENGTH]
            self._gradients.read(self._own_samples, exchange.total, contributions)
        yield
        if self._own_samples == 0:
            self._gradients.contributions.withdraw()

    def copy_from_leader(self) -> None:
        if self._exchange is None:
            return
        buffers = self._worker.parameters.buffers
        with self._timed("communication_seconds"):
            self._exchange.copy_from_leader(buffers)
        with self._timed("blocked_seconds"):
            self._host.barrier(sum(buffer.nbytes for buffer in buffers))

    @contextmanager
    def averaged(self, of_leader: AbstractContextManager[None], follow: Call) -> Iterator[None]:
        own = self._worker.parameters.host_copies() if self._host.rank > 0 else []
        with of_leader:
            follow()
            try:
                yield
            finally:
                self._worker.parameters.restore(own)

    def gradients_in_exchange(self) -> list[torch.Tensor]:
        """Returns the gradients that share their memory with the sum of the host's exchange.

        A leader's gradients stay views of the sum until they are None.
        """
        if self._exchange is None:
            return []
        address = self._exchange.total.untyped_storage().data_ptr()
        gradients = (
            parameter.grad for parameter in self._worker.parameters.parameters if parameter.grad is not None
        )
        return [
            gradient
            for gradient in gradients
            if not gradient.is_sparse and gradient.untyped_storage().data_ptr() == address
        ]

    def close(self) -> None:
        if self._exchange is not None:
            self._exchange.close()
            self._exchange = None
