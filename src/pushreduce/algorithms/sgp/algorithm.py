"""SGP, Stochastic Gradient Push: SGD at every worker, and PushSum gossip of the weights along a directed graph.

Worker i holds a numerator x_i and a weight w_i; the model is z_i = x_i / w_i, where gradients are taken. In round k,

    x_i <- x_i - gamma g(z_i)                               the optimizer runs at z_i; its step goes into x_i as it is
    x_i <- p_ii x_i + sum_j p_ij x_j,  w_i likewise         pushed to the out-neighbours of the round, received from
    z_i <- x_i / w_i                                        the in-neighbours

or, for all workers at once, X(k+1) = (X(k) - gamma grad F(Z(k))) P(k)^T (equation 6 of the SGP paper's supplement).
Synchronous SGP (tau = 0) waits for the messages of round k. Overlap SGP, OSGP(tau), sends every tau rounds, does not
wait for its sends, and at the end of round k only for what was sent in rounds up to k - tau.

The optimizer's momentum m_i is the worker's own: it repeats each of its gradients for many rounds, while the others
hear of them one after the other, and so drives workers apart. With `momentum_correction` kappa > 0 it learns from what
came: with z_i where the step led, and z_i' where the next gradient is taken,

    m_i <- m_i + kappa (z_i - z_i') / gamma                 before z_i <- z_i'

In synchronous SGP these changes sum to 0 over the workers, whose mean moves as without. Near to it is quasi-global
momentum (Lin et al. 2021), a running mean of (z_i(k) - z_i(k+1)) / gamma; but here one worker alone is plain SGD.

x, w and the messages are `push_sum.py`'s, and the rounds end together by `gossip.py`; here is who does what in which
round. Methods that wait are generators (`waiting.py`).
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import torch
from torch import nn

from pushreduce.algorithms.base.algorithm import Shared
from pushreduce.algorithms.base.waiting import Waits
from pushreduce.algorithms.components.averaged_gradients import AveragedGradients
from pushreduce.algorithms.components.gossip import Gossip
from pushreduce.algorithms.components.push_sum import PushSum
from pushreduce.algorithms.sgp.settings import SGPSettings
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.interface.mailbox import Message
from pushreduce.communication.interface.topology import build_topology

if TYPE_CHECKING:
    from typing_extensions import Unpack


class SGP(Gossip):
    """Stochastic Gradient Push; memory beside the model: x, the messages under way, and the mailbox's slots.

    The mailbox has 1 slot (2 with overlap) for every in-neighbour of a round, whatever the number of ranks, and lies
    in the processor's memory, as do the messages. One worker alone is plain SGD and opens no mailbox.

    Args: those of `Algorithm`, and
        settings: overlap, graph and schedule; the default is synchronous SGP on the exponential graph.
        seed: of the random graph; the same on all ranks.

    Raises:
        ValueError: the graph does not fit, the MPI's windows cannot be used, or the optimizer has no momentum to
            correct; on all ranks alike.
        FloatingPointError: in `step` and `finish`, on one rank: weights that arrive, or leave, are not finite.
    """

    def __init__(
        self,
        model: nn.Module,
        optimizer: torch.optim.Optimizer,
        communicator: Communicator,
        settings: SGPSettings | None = None,
        *,
        seed: int = 0,
        **shared: Unpack[Shared],
    ) -> None:
        super().__init__(model, optimizer, communicator, **shared)
        self.settings = settings = settings or SGPSettings()
        if settings.momentum_correction > 0 and not all(g.get("momentum") for g in optimizer.param_groups):
            raise ValueError(
                "--momentum-correction needs an optimizer with momentum, as torch.optim.SGD: leave it at 0"
            )
        self._gradients = AveragedGradients(self, self._name("averaged.gradients"))
        self._sending_interval = max(1, settings.tau)
        if communicator.size == 1:
            return
        self._push_sum = PushSum(
            self.parameters,
            communicator,
            build_topology(
                settings.graph,
                communicator.size,
                num_peers=settings.num_peers,
                two_peer_rounds=settings.two_peer_rounds,
                seed=seed,
            ),
            wire_dtype=settings.wire_dtype,
            biased=settings.biased,
            num_slot_rounds=settings.num_slot_rounds,
            counters=self._counters,
            stats=self.stats,
            on_apply=self._applied,
        )

    @property
    def weight(self) -> float:
        """w; 1 in synchronous SGP on these graphs."""
        return self._push_sum.weight if self._push_sum else 1.0

    def _take_round(self, num_samples: int) -> Waits[None]:
        self._round += 1
        is_averaged = self._round < self.settings.average_rounds
        push_sum = self._push_sum
        if push_sum is None:
            self._local_update()
            self._record_round("average" if is_averaged else "step", num_samples)
            return
        push_sum.sending_round = self._sending_round_of(self._round)
        if is_averaged:
            yield from self._average_round(push_sum, num_samples)
        else:
            if num_samples > 0:
                self._local_step(push_sum, "step", num_samples)
            if push_sum.sending_round > self._sending_round_of(self._round - 1):
                yield from self._push(push_sum)
            # The blocking rule: all messages sent in rounds up to k - tau have been applied.
            yield from push_sum.wait_for_messages(self._sending_round_of(self._round - self.settings.tau) + 1)
        self._take_model(push_sum)

    def _take_model(self, push_sum: PushSum) -> None:
        """z <- x / w, and from the momentum what that takes from the worker's way."""
        if self.settings.momentum_correction > 0:
            push_sum.subtract_model()
            with self._timed("communication_seconds"):
                self._correct_momentum()
        push_sum.debias()

    @torch.no_grad()
    def _correct_momentum(self) -> None:
        """m <- m + kappa (z - z') / gamma, the difference being in the parameters."""
        for group in self.optimizer.param_groups:
            states = [(self.optimizer.state.get(each, {}), each) for each in group["params"]]
            moved = [(state["momentum_buffer"], each) for state, each in states if "momentum_buffer" in state]
            if moved and (rate := float(group["lr"])) > 0:
                buffers, differences = zip(*moved, strict=True)
                torch._foreach_add_(buffers, differences, alpha=self.settings.momentum_correction / rate)

    def _local_step(self, push_sum: PushSum, event: str, num_samples: int) -> None:
        """x <- x + (z_after - z_before). Never scaled by w."""
        with push_sum.adding_step():
            self._local_update()
        self._record_round(event, num_samples)

    def _average_round(self, push_sum: PushSum, num_samples: int) -> Waits[None]:
        """SGD-AR's update, in the first rounds of a hybrid schedule; workers that are equal, with w = 1, stay so."""
        with self._timed("communication_seconds"):
            handle = self._gradients.start(num_samples)
        yield from push_sum.wait(handle.done)
        with self._timed("communication_seconds"):
            self._gradients.apply(num_samples, handle)
        self._local_step(push_sum, "average", num_samples)
        if num_samples == 0:
            self._gradients.withdraw()

    def _push(self, push_sum: PushSum) -> Waits[None]:
        """x <- p_ii x, w <- p_ii w: the other shares go to the out-neighbours of the sending round."""
        sent_to, share = yield from push_sum.push(patience_seconds=self.settings.slot_patience_seconds)
        self._record("send", round=self._round, sending_round=push_sum.sending_round, to=sent_to, share=share)

    def _applied(self, message: Message) -> None:
        """x <- x + p_ij x_j, w likewise: a message of an in-neighbour, while this worker waited."""
        self._record("apply", round=self._round, sending_round=message.round_number, source=message.source)
        sent_in = self.settings.average_rounds + message.round_number * self._sending_interval
        self.stats.distributions["staleness"][self._round - sent_in] += 1

    def _sending_round_of(self, round_number: int) -> int:
        return max(-1, (round_number - self.settings.average_rounds) // self._sending_interval)

    def _drain(self, push_sum: PushSum) -> Waits[None]:
        yield from push_sum.wait_for_messages(push_sum.sending_round + 1)
        self._take_model(push_sum)
