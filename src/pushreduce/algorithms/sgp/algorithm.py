"""Stochastic Gradient Push (SGP): every worker runs SGD, and PushSum gossip averages the weights on a directed graph.

Worker i holds a numerator x_i and a scalar PushSum weight w_i. Its model is z_i = x_i / w_i. Round k has four parts:

    local step   x_i <- x_i - gamma g(z_i)              the optimizer runs at z_i, and its update is added to x_i
    send         push (p_ji x_i, p_ji w_i) to each out-neighbour j, and keep the share p_ii
    wait         x_i <- x_i + p_ij x_j,  w_i <- w_i + p_ij w_j      for each message of an in-neighbour j
    apply        z_i <- x_i / w_i

For all workers at once this is X(k+1) = (X(k) - gamma grad F(Z(k))) P(k)^T, equation 6 of the SGP paper's supplement.
Synchronous SGP (tau = 0) waits for the messages of round k. Overlap SGP, or OSGP(tau), sends only every tau rounds and
does not wait for its sends to complete. At the end of round k it waits only for messages sent up to round k - tau.

The authors' code overlaps in another order, which `send_ahead` selects: send, local step, wait, apply. A message is in
flight during exactly one step, so X(k+1) = X(k) P(k)^T - gamma grad F(Z(k)) whenever it arrives.

The setting `momentum_correction`, kappa, is our addition. A worker's momentum m_i repeats each of its own gradients for
many rounds, while gossip spreads them only gradually, so momentum increases the consensus distance. If kappa > 0, the
momentum also receives the change that gossip made. With z_i the model after the local step and z_i' after gossip,

    m_i <- m_i + kappa (z_i - z_i') / gamma

In synchronous SGP these corrections sum to zero over the workers, so the mean model moves as it would without them.
Quasi-global momentum (Lin et al. 2021), a moving average of (z_i(k) - z_i(k+1)) / gamma, is similar. Unlike that
method, the correction leaves a single worker equal to plain SGD.

`PushSum` stores x and w and carries the messages. The base class calls `_take_round` once per step, and drains the
messages in `finish()`. Methods that may have to wait are generators, so read `yield from` as a blocking call.
"""

from __future__ import annotations

import torch

from pushreduce import torch_private
from pushreduce.algorithms.base.local_update import rate_of
from pushreduce.algorithms.base.waiting import Waits
from pushreduce.algorithms.components.averaged_gradients import AveragedGradients
from pushreduce.algorithms.components.push_sum import PushSum
from pushreduce.algorithms.components.round_counters import AlignedCounters
from pushreduce.algorithms.families.gossip import Gossip
from pushreduce.algorithms.sgp.settings import SGPSettings
from pushreduce.communication.interface.mailbox import Message


class SGP(Gossip):
    """Stochastic Gradient Push.

    It needs extra memory for x, for the messages in flight and for the mailbox, which is the memory into which
    other ranks write. The mailbox has one buffer (two with overlap) per sender of a round, regardless of the number of
    ranks. The mailbox and the messages are in CPU memory. A single worker runs plain SGD and opens no mailbox.

    The arguments are those of `Algorithm`. The default `settings` are synchronous SGP on the exponential graph, and
    `seed` chooses the random graph.

    Raises:
        ValueError: on all ranks, if the graph does not fit the number of ranks, if no mailbox can be opened, or if
            `momentum_correction` is set and the optimizer has no momentum.
        FloatingPointError: from `step` or `finish` on one rank, if weights that it sends or receives are not finite.
    """

    def _set_up_worker(self, settings: SGPSettings | None, seed: int) -> None:
        super()._set_up_worker(settings, seed)
        self.settings = settings = settings or SGPSettings()
        if settings.momentum_correction > 0 and not all(
            g.get("momentum") for g in self.optimizer.param_groups
        ):
            raise ValueError(
                "--momentum-correction needs an optimizer with momentum, such as torch.optim.SGD: leave it at 0"
            )
        self._gradients = AveragedGradients(self, self._name("averaged.gradients"))
        self._sending_interval = max(1, settings.tau)
        topology = self._agree_on_topology(settings, seed)
        if self.communicator.size == 1:
            return
        if settings.send_ahead:
            self._counters = AlignedCounters(self.communicator, self.progress, self._name("rounds.tally"))
        self._push_sum = self._open_push_sum(
            topology,
            num_slot_rounds=settings.num_slot_rounds,
            wire_dtype=settings.message_dtype,
            biased=settings.biased,
            on_apply=self._record_message,
        )

    @property
    def weight(self) -> float:
        """The PushSum weight w. It stays 1 in synchronous SGP on the built-in graphs."""
        return self._push_sum.weight if self._push_sum else 1.0

    # -- one round -------------------------------------------------------------------------------------------------

    def _take_round(self, num_samples: int) -> Waits[None]:
        """Runs round k. With 0 samples there is no local step, but the worker still sends and receives."""
        self._round += 1
        k = self._round
        push_sum = self._push_sum
        is_warm_up = k < self.settings.average_rounds
        if push_sum is None:  # There is only one worker.
            self._local_update()
            self._record_round("average" if is_warm_up else "step", num_samples)
            return
        if is_warm_up:
            yield from self._allreduce_round(push_sum, num_samples)
        elif self.settings.send_ahead:
            yield from self._round_sent_ahead(push_sum, num_samples)
        else:
            if num_samples > 0:
                self._local_step(push_sum, "step", num_samples)
            if self._sending_round_of(k) > self._sending_round_of(k - 1):  # OSGP sends every tau rounds.
                yield from self._send(push_sum, k)
            # Wait until all messages that were sent up to round k - tau have been added to x and w. The argument
            # is a number of sends, which is one more than the index of the last send.
            yield from push_sum.wait_for_messages(self._sending_round_of(k - self.settings.tau) + 1)
        self._update_model(push_sum)

    def _round_sent_ahead(self, push_sum: PushSum, num_samples: int) -> Waits[None]:
        """Runs round k in the authors' order. The gradient is computed between two calls, so a call ends by sending."""
        k = self._round
        if push_sum.sending_round < self._sending_round_of(k):  # The previous round has not sent ahead.
            if num_samples > 0:
                push_sum.add_parameter_writes()
            yield from self._send(push_sum, k)
            push_sum.debias()  # Otherwise the message's rounding error would count as a part of the step.
        if num_samples > 0:
            self._local_step(push_sum, "step", num_samples)
        yield from push_sum.wait_for_messages(self._sending_round_of(k) + 1)
        if num_samples > 0:
            yield from self._send(push_sum, k + 1)

    def _local_step(self, push_sum: PushSum, event: str, num_samples: int) -> None:
        """Runs the optimizer at z and adds its update to x. The update is not scaled by w."""
        with push_sum.adding_step():
            self._local_update()
        self._record_round(event, num_samples)

    def _send(self, push_sum: PushSum, round_number: int) -> Waits[None]:
        """Sends shares of x and w to a round's out-neighbours, and keeps x <- p_ii x and w <- p_ii w."""
        push_sum.sending_round = self._sending_round_of(round_number)
        sent_to, share = yield from push_sum.push(patience_seconds=self.settings.slot_patience_seconds)
        self._record(
            "send", round=round_number, sending_round=push_sum.sending_round, to=sent_to, share=share
        )

    def _record_message(self, message: Message) -> None:
        """Records a message of an in-neighbour that `PushSum` has just added to x and w."""
        sent_in = self.settings.average_rounds + message.round_number * self._sending_interval
        # A finishing rank can add a message that was sent ahead before it takes that message's round.
        k = max(self._round, sent_in)
        self._record("apply", round=k, sending_round=message.round_number, source=message.source)
        self.stats.distributions["staleness"][1 if self.settings.send_ahead else k - sent_in] += 1

    def _update_model(self, push_sum: PushSum) -> None:
        """Sets z <- x / w, after correcting the momentum if that is enabled."""
        if self.settings.momentum_correction > 0:
            push_sum.subtract_model()  # The parameters temporarily hold z - z'.
            with self._timed("communication_seconds"):
                self._correct_momentum()
        push_sum.debias()

    def _sending_round_of(self, round_number: int) -> int:
        """Returns the index of the last send at or before a round, or -1 if there has been none."""
        return max(-1, (round_number - self.settings.average_rounds) // self._sending_interval)

    def _drain(self, push_sum: PushSum) -> Waits[None]:
        """Applies the messages that are still in flight, as the last part of `finish()`."""
        if self.settings.send_ahead and self._round >= self.settings.average_rounds:
            yield from self._complete_round_in_flight()
        yield from push_sum.wait_for_messages(push_sum.sending_round + 1)
        self._update_model(push_sum)

    # -- optional extensions ---------------------------------------------------------------------------------------

    def _allreduce_round(self, push_sum: PushSum, num_samples: int) -> Waits[None]:
        """Takes a warm-up step of all-reduce SGD. The workers stay identical, and w stays 1."""
        with self._timed("communication_seconds"):
            handle = self._gradients.start(num_samples)
        yield from push_sum.wait(handle.done)
        with self._timed("communication_seconds"):
            self._gradients.apply(num_samples, handle)
        self._local_step(push_sum, "average", num_samples)
        if num_samples == 0:
            self._gradients.withdraw()

    @torch.no_grad()
    def _correct_momentum(self) -> None:
        """Computes m <- m + kappa (z - z') / gamma. At this point the parameters hold z - z'."""
        for group in self.optimizer.param_groups:
            states = [(self.optimizer.state.get(parameter, {}), parameter) for parameter in group["params"]]
            moved = [
                (state["momentum_buffer"], parameter)
                for state, parameter in states
                if "momentum_buffer" in state
            ]
            if moved and (gamma := rate_of(group)) > 0:
                buffers, differences = zip(*moved, strict=True)
                torch_private.foreach_add_(
                    buffers, differences, alpha=self.settings.momentum_correction / gamma
                )
