"""D-PSGD, decentralised parallel SGD (Lian et al. 2017), and D2 (Tang et al. 2018).

The mixing matrix W is doubly stochastic, with W_ij > 0 only between neighbours. In round k, each worker
waits for its neighbours' messages of that round and applies one of two rules, which the setting `mixing` selects:

    beside   x_i(k+1) = sum_j W_ij x_j(k) - gamma g(x_i(k))          x_i(k) is in flight while g(x_i(k)) is computed
    after    x_i(k+1) = sum_j W_ij (x_j(k) - gamma g(x_j(k)))        the weights are sent after the local step

Here -gamma g stands for the update d of any optimizer. D2 is

    x_i(k+1) = sum_j W~_ij (2 x_j(k) - x_j(k-1) + d_j(k) - d_j(k-1)),    W~ = (I + W) / 2

It differs from `after` by the correction c_j(k) = x_j(k) - x_j(k-1) - d_j(k-1), which is the change that averaging made
to worker j in the previous round. Adding it again lets workers with non-IID data agree on the optimum. D2 needs a
fixed symmetric matrix with eigenvalues above -1/3, so it uses W~, as exact diffusion does (Yuan et al. 2018). Since
sum_j c_j = 0, only gradients move the workers' mean in all three forms.

`PushSum` carries the messages, and its weights stay 1 here. The base class finishes by taking rounds without a gradient
(d = 0).
"""

from __future__ import annotations

from typing import Any

import torch

from pushreduce.algorithms.base.waiting import Waits
from pushreduce.algorithms.components.push_sum import PushSum
from pushreduce.algorithms.dpsgd.settings import DPSGDSettings
from pushreduce.algorithms.families.gossip import Gossip


class DPSGD(Gossip):
    """One worker of D-PSGD or D2. A single worker runs plain SGD and opens no mailbox.

    It needs extra memory for x, the messages in flight, the mailbox's slots and, with D2, the correction c.

    Args:
        settings: the graph, the mixing order and the correction.

    See `Algorithm` for the other arguments.

    Raises:
        ValueError: on all ranks, if the graph does not fit the workers or the rule, or no mailbox can be opened.
        FloatingPointError: from `step` or `finish` on one rank, if it receives weights that are not finite.
    """

    def _set_up_worker(self, settings: DPSGDSettings | None, seed: int) -> None:
        super()._set_up_worker(settings, seed)
        self.settings = settings = settings or DPSGDSettings()
        self._pushed_round = -1  # The last round whose message has been sent.
        self._c: torch.Tensor | None = None
        topology = self._agree_on_topology(settings, seed)
        topology.require_doubly_stochastic("use SGP")
        if self.communicator.size == 1:
            return
        self._push_sum = self._open_push_sum(
            topology,
            num_slot_rounds=settings.num_slot_rounds,
            num_other_vectors=int(settings.correction == "d2"),
        )
        if settings.correction == "d2":
            self._c = torch.zeros_like(self._push_sum.x)

    def _take_round(self, num_samples: int) -> Waits[None]:
        self._round += 1
        push_sum = self._push_sum
        if push_sum is None:
            self._local_update()
        elif self.settings.mixing == "beside":
            yield from self._push(push_sum)  # This does nothing if the previous round has already sent it.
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
                self._c[-1].zero_()  # The canary gets no correction.
        self._record_round("round", num_samples)

    def _local_step(self, push_sum: PushSum, num_samples: int) -> None:
        """Takes the local step x <- x + d."""
        if num_samples > 0:
            with push_sum.adding_step():
                self._local_update()

    def _push(self, push_sum: PushSum, round_number: int | None = None) -> Waits[None]:
        """Sends W_ji x to each neighbour j and keeps x <- W_ii x, once per round. The default is round k."""
        round_number = self._round if round_number is None else round_number
        if round_number > self._pushed_round:
            self._pushed_round = push_sum.sending_round = round_number
            kept_share = 0.5 if self._c is not None else 0.0  # W~ = (I + W) / 2
            yield from push_sum.push(patience_seconds=None, kept_share=kept_share)

    def _mix(self, push_sum: PushSum) -> Waits[None]:
        """Waits for all neighbours' messages and sets x <- x + sum_j W_ij x_j."""
        yield from push_sum.wait_for_messages(self._round + 1)
        push_sum.debias()

    def _drain(self, push_sum: PushSum) -> Waits[None]:
        """Takes one more round if its messages have already been sent."""
        if self.settings.mixing == "beside":
            yield from self._complete_round_in_flight()

    def _state(self) -> dict[str, Any]:
        return {**super()._state(), "c": self._c}

    def _restore(self, state: dict[str, Any]) -> None:
        c = state["c"]
        super()._restore(state)
        self._pushed_round = self._round
        if self._c is not None and c is not None:
            self._c.copy_(c)

    def begin_at(self, samples: int) -> None:
        super().begin_at(samples)
        if self._c is not None:
            self._c.zero_()
