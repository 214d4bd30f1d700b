"""AD-PSGD, asynchronous decentralised parallel SGD (Lian, Zhang, Zhang, Liu 2018).

Ranks are active, the even ones, or passive, so that the graph of pairs is bipartite. At its own pace worker i takes

    x_i <- x_i - gamma g(x^_i)                              x^_i: x_i as it was when the gradient was begun
    x_i, x_j <- (x_i + x_j) / 2                             begun by an active i, with a random passive j

of which the second is atomic: nobody sees a pair half averaged, and its sum is conserved. A passive worker keeps,
beside the weights z_j that it trains, the m_j that others average with, in memory that is changed under a lock without
it: so nobody waits for a worker that computes. Each worker has one exchange under way while it takes its next step:

    active   s <- x_i;   m_j <- (m_j + s) / 2;                     then x_i <- x_i + m_j - s
    passive  s <- z_j;   m_j <- m_j + what z_j has moved by since  then z_j <- z_j + m_j - s

where the last is done when the exchange is seen to be over. An exchange holds one lock and waits for no other one's
steps, so that no order of partners can lock workers up. x_i of active workers, m_j, and what the z_j have moved by
since, add up to what gradients make of it.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import torch
from torch import nn

from pushreduce.algorithms.adpsgd.partners import is_passive, partner_of
from pushreduce.algorithms.adpsgd.settings import ADPSGDSettings
from pushreduce.algorithms.base.algorithm import Shared
from pushreduce.algorithms.base.waiting import Waits
from pushreduce.algorithms.families.asynchronous import AsyncAlgorithm
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.interface.locked_vectors import Change, LockedVectors

if TYPE_CHECKING:
    from typing_extensions import Unpack


class ADPSGD(AsyncAlgorithm):
    """AD-PSGD; memory beside the model: s and the result, on passive ranks m as well, and what z and m last agreed on.

    One worker alone is plain SGD.

    Args: those of `Algorithm`, and
        settings: how long an exchange may take.
        seed: of the partners; the same on all ranks.

    Raises:
        ValueError: the MPI's windows cannot be used; on all ranks alike.
        FloatingPointError: in `step` and `finish`, on one rank: weights of a partner are not finite.
    """

    def __init__(
        self,
        model: nn.Module,
        optimizer: torch.optim.Optimizer,
        communicator: Communicator,
        settings: ADPSGDSettings | None = None,
        *,
        seed: int = 0,
        **shared: Unpack[Shared],
    ) -> None:
        super().__init__(model, optimizer, communicator, **shared)
        self._exchanges = self._new_exchange_loop(self._begin, self._apply)
        self.settings = settings or ADPSGDSettings()
        self._seed = seed
        self._is_passive = is_passive(communicator.rank)
        self._vectors: LockedVectors | None = None
        if communicator.size == 1:
            return
        self._sent = self.parameters.new_host_payload()  # s
        self._result = self.parameters.new_host_payload()  # m as the exchange has left it
        self._agreed = self._sent[:0]  # of a passive rank: m as z has last taken it
        if self._is_passive:
            self._agreed = self.parameters.new_host_payload()
            self.parameters.copy_to(self._agreed)
        self._vectors = communicator.open_vectors(self._agreed)  # m; an active rank's is empty

    def _take_step(self, num_samples: int) -> Waits[None]:
        self._local_step(num_samples)
        if self._vectors:
            yield from self._exchanges.after_step(staleness=self.settings.exchange_steps)

    def _begin(self) -> Sequence[Change]:
        sent, result, agreed = self._sent, self._result, self._agreed
        with self._timed("communication_seconds"):
            self.parameters.copy_to(sent)

        def average(m: torch.Tensor) -> bool:
            m.add_(sent).mul_(0.5)
            result.copy_(m)
            return True

        def bring_in(m: torch.Tensor) -> bool:
            m.add_(torch.sub(sent, agreed, out=result))
            result.copy_(m)
            return True

        rank, size = self.communicator.rank, self.communicator.size
        self._partner = rank if self._is_passive else partner_of(rank, self._num_exchanges, size, self._seed)
        self._record("begin", exchange=self._num_exchanges)
        assert self._vectors is not None
        self.stats.messages += not self._is_passive
        self.stats.bytes_sent += 0 if self._is_passive else sent.nbytes
        return [self._vectors.change(self._partner, bring_in if self._is_passive else average)]

    def _apply(self) -> None:
        """x <- x + m - s"""
        with self._timed("communication_seconds"), torch.no_grad():
            self.parameters.add_(
                torch.sub(self._result, self._sent, out=self._sent).to(self.parameters.device)
            )
            if not math.isfinite(float(self._result.sum())):
                raise FloatingPointError(
                    f"the weights that rank {self.communicator.rank} has averaged with in its step {self._step_number} "
                    "are not finite: look for another rank's first error"
                )
            if self._is_passive:
                self._agreed, self._result = self._result, self._agreed
        (change,) = self._exchanges.in_flight
        self._record("take", exchange=self._num_exchanges, partner=self._partner, number=change.number)
        self.stats.distributions["exchange_steps"][self._exchanges.steps_since_start] += 1

    # -- the end ---------------------------------------------------------------------------------------------------

    def _drain(self) -> Waits[None]:
        """A passive worker brings in what its last steps have done; an active one's x has it."""
        if self._is_passive:
            yield from self._exchanges.drain()
        elif self._exchanges.in_flight:
            yield from self._exchanges.complete()

    def _settle(self) -> Waits[None]:
        """A passive worker takes what others have made of m since."""
        if self._is_passive:
            self._exchanges.start()
            yield from self._exchanges.complete()

    def _restore(self, state: dict[str, Any]) -> None:
        super()._restore(state)
        self._set_vector()

    def begin_at(self, samples: int) -> None:
        super().begin_at(samples)
        self._set_vector()

    def _set_vector(self) -> None:
        """m <- z, on all passive ranks, before anyone begins an exchange."""
        if self._vectors is None:
            return
        if self._is_passive:
            self.parameters.copy_to(self._agreed)

            def overwrite(m: torch.Tensor) -> bool:
                m.copy_(self._agreed)
                return True

            self.communicator.wait_until(self._vectors.change(self.communicator.rank, overwrite).done)
        self.communicator.barrier()

    def close(self) -> None:
        super().close()
        if self._vectors:
            self._vectors.free()
