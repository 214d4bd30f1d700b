"""D-PSGD, decentralised parallel SGD (Lian et al. 2017), and D2 (Tang et al. 2018), on undirected graphs.

With W symmetric and doubly stochastic, W_ij > 0 between neighbours only, the workers take, in round k,

    beside   x_i(k+1) = sum_j W_ij x_j(k) - gamma g(x_i(k))          sent as soon as x_i(k) is known, so that it travels
    after    x_i(k+1) = sum_j W_ij (x_j(k) - gamma g(x_j(k)))        while g(x_i(k)) is computed; or the step is sent

and wait for their neighbours' messages of the round. -gamma g stands for d, whatever the optimizer makes of g. D2 is

    x_i(k+1) = sum_j W~_ij (2 x_j(k) - x_j(k-1) + d_j(k) - d_j(k-1)),    W~ = (I + W) / 2

which differs from `after` by c_j(k) = x_j(k) - x_j(k-1) - d_j(k-1), what averaging did to worker j in the round before:
added again, it lets workers of unlike data agree on the optimum. W~ as in exact diffusion (Yuan et al. 2018), since D2
needs eigenvalues above -1/3. sum_j c_j = 0, so all forms leave the workers' mean to gradients alone.

The messages are `push_sum.py`'s, whose weights stay 1 here; the end is `gossip.py`'s, by rounds without a gradient
(d = 0).
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import torch
from torch import nn

from pushreduce.algorithms.base.algorithm import Shared
from pushreduce.algorithms.base.waiting import Waits
from pushreduce.algorithms.components.push_sum import PushSum
from pushreduce.algorithms.dpsgd.settings import DPSGDSettings
from pushreduce.algorithms.families.gossip import Gossip
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.interface.topology import build_topology

if TYPE_CHECKING:
    from typing_extensions import Unpack

GRAPH_OF_NEIGHBOURS = {
    "ring": "undirected-ring",
    "bipartite-exponential": "bipartite-exponential",
    "complete": "complete",
}


class DPSGD(Gossip):
    """D-PSGD; memory beside the model: x, the messages under way and the mailbox's slots, with D2 c.

    One worker alone is plain SGD and opens no mailbox.

    Args: those of `Algorithm`, and
        settings: graph, order and correction.

    Raises:
        ValueError: the MPI's windows cannot be used; on all ranks alike.
        FloatingPointError: in `step` and `finish`, on one rank: weights that arrive are not finite.
    """

    def __init__(
        self,
        model: nn.Module,
        optimizer: torch.optim.Optimizer,
        communicator: Communicator,
        settings: DPSGDSettings | None = None,
        *,
        seed: int = 0,
        **shared: Unpack[Shared],
    ) -> None:
        super().__init__(model, optimizer, communicator, **shared)
        self.settings = settings = settings or DPSGDSettings()
        self._pushed_round = -1  # the last whose message has been sent
        self._c: torch.Tensor | None = None
        if communicator.size == 1:
            return
        self._push_sum = PushSum(
            self.parameters,
            communicator,
            build_topology(GRAPH_OF_NEIGHBOURS[settings.neighbours], communicator.size),
            wire_dtype="full",
            biased=False,
            num_slot_rounds=settings.num_slot_rounds,
            counters=self._counters,
            stats=self.stats,
            on_apply=lambda message: None,
        )
        if settings.correction == "d2":
            self._c = torch.zeros_like(self._push_sum.x)

    def _take_round(self, num_samples: int) -> Waits[None]:
        self._round += 1
        push_sum = self._push_sum
        if push_sum is None:
            self._local_update()
        elif self.settings.mixing == "beside":
            yield from self._push(push_sum)  # if that was not done at the end of the round before
            self._local_step(push_sum, num_samples)
            yield from self._mix(push_sum)
            if num_samples > 0:
                yield from self._push(push_sum, self._round + 1)
        else:
            self._local_step(push_sum, num_samples)
            if self._c is not None:
                push_sum.x.add_(self._c)
                self._c.sub_(push_sum.x)  # -(x + d)
            yield from self._push(push_sum)
            yield from self._mix(push_sum)
            if self._c is not None:
                self._c.add_(push_sum.x)  # c(k+1) = x(k+1) - (x(k) + d(k))
                self._c[-1] = 0.0  # of PushSum's weight
        self._record_round("round", num_samples)

    def _local_step(self, push_sum: PushSum, num_samples: int) -> None:
        """x <- x + d"""
        if num_samples > 0:
            with push_sum.adding_step():
                self._local_update()

    def _push(self, push_sum: PushSum, round_number: int | None = None) -> Waits[None]:
        """x <- W_ii x, and W_ij x to each neighbour j, as the message of round k or another; once."""
        round_number = self._round if round_number is None else round_number
        if round_number > self._pushed_round:
            self._pushed_round = push_sum.sending_round = round_number
            kept_share = 0.5 if self._c is not None else 0.0  # of W~
            yield from push_sum.push(patience_seconds=None, kept_share=kept_share)

    def _mix(self, push_sum: PushSum) -> Waits[None]:
        """x <- x + sum_j W_ij x_j, once they have all come."""
        yield from push_sum.wait_for_messages(self._round + 1)
        push_sum.debias()

    def _drain(self, push_sum: PushSum) -> Waits[None]:
        """One more round, where messages of one are under way that has not been taken."""
        if self.settings.mixing == "beside" and self._counters.max_rounds_begun == self._round + 1 > 0:
            yield from self._take_round(0)

    def _state(self) -> dict[str, Any]:
        return {**super()._state(), "rounds_begun": self._counters.max_rounds_begun, "c": self._c}

    def _restore(self, state: dict[str, Any]) -> None:
        rounds_begun, c = state["rounds_begun"], state["c"]
        super()._restore(state)
        self._pushed_round = self._round
        # Not round + 1: the last round of `beside` had no gradient, and a finish() would take another after it.
        self._counters.rounds_begun = self._counters.max_rounds_begun = rounds_begun
        if self._c is not None and c is not None:
            self._c.copy_(c)

    def begin_at(self, samples: int) -> None:
        super().begin_at(samples)
        if self._c is not None:
            self._c.zero_()
