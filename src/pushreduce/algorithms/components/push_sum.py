"""PushSum on one worker: the numerator x, its weight w, and the messages that carry shares of both.

Only `adding_step` changes the sums of x and w over all workers and messages in flight. To maintain this invariant, a
message is scaled only once its slot at the receiver is reserved, and the sender keeps whatever it does not send. An
extra element at the end of x, the canary, is treated like a parameter without a gradient, so it must always equal w.
The algorithm decides in which rounds to send.

All receivers of a round get the same message, which holds the sender's largest share. One whose edge has a lower weight
adds only its part of the message, and the sender subtracts just those parts.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import torch

from pushreduce.algorithms.base.algorithm import Algorithm
from pushreduce.algorithms.base.progress import Timed, phase
from pushreduce.algorithms.base.waiting import Wait, Waits
from pushreduce.algorithms.components.round_counters import RoundCounters
from pushreduce.communication.interface.flat import in_cpu_pieces
from pushreduce.communication.interface.host_copy import LateReads
from pushreduce.communication.interface.mailbox import Bytes, Mailbox, Message
from pushreduce.communication.interface.topology import Topology
from pushreduce.compression.wire import StagedMailbox, Wire

_SMALLEST_WEIGHT = 1e-9
_SMALLEST_SENDING_WEIGHT = 0.25


class PushSum:
    """One worker's x [num_elements + 1] and w. The constructor opens a mailbox, so it is collective.

    Args:
        owner: the algorithm whose parameters hold the de-biased estimate z, and whose `stats` count times and messages.
        topology: the graph along which messages are sent.
        wire_dtype: see `Wire`.
        biased: whether to ignore the weight and use z = x (an ablation).
        num_slot_rounds: the number of rounds for which the mailbox has slots.
        counters: the control counters. A waiting rank keeps exchanging them, because others may wait for them.
        on_apply: called with every message that has been added.
        late_reads: see `StagedMailbox`.
    """

    def __init__(
        self,
        owner: Algorithm,
        topology: Topology,
        *,
        wire_dtype: str,
        biased: bool,
        num_slot_rounds: int,
        counters: RoundCounters,
        on_apply: Callable[[Message], None],
        late_reads: LateReads,
    ) -> None:
        self._parameters = parameters = owner.parameters
        self._communicator = communicator = owner.communicator
        self._topology = topology
        self._biased = biased
        self._device_timer = owner.device_timer
        self._counters = counters
        self._stats = owner.stats
        self._on_apply = on_apply
        self.x = parameters.new_payload(1)
        self.weight = 1.0  # w
        self.begin()
        self._wire = Wire(wire_dtype, self.x)
        mailbox = communicator.open_mailbox(
            topology,
            num_payload_bytes=len(self.x) * self._wire.num_bytes_per_element,
            num_slot_rounds=num_slot_rounds,
        )
        self._mailbox: Mailbox | StagedMailbox = mailbox
        if parameters.device.type == "cuda":
            self._mailbox = StagedMailbox(mailbox, self._wire, communicator, parameters.device, late_reads)
        self.sending_round = -1
        """The latest sending round that this worker has reached. Messages of later rounds wait in their slots."""

    def begin(self) -> None:
        """Sets x to the parameters and w to 1."""
        self._parameters.copy_to(self.x)
        self.x[-1] = self.weight = 1.0

    @contextmanager
    def adding_step(self) -> Iterator[None]:
        """Adds the update that runs inside this context to x: x <- x + (z_after - z_before).

        It is evaluated as (x - z_before) + z_after, which is exact when w is 1. z_before is computed from x instead of
        being read from the model, so that the user's writes to the parameters since the last round become part of the
        step. It also lets both operations share one pass over x.
        """
        yield
        with self._busy():
            self._parameters.add_step_to(self.x, divisor=self._divisor)

    def add_parameter_writes(self) -> None:
        """Adds the user's writes to the parameters to x. Call it before rounds that have no step."""
        with self._busy():
            self._parameters.add_changes_to(self.x, divisor=self._divisor)

    @property
    def _divisor(self) -> float:
        return 1.0 if self._biased else self.weight

    def debias(self) -> None:
        """Sets z <- x / w."""
        if self.weight < _SMALLEST_WEIGHT:
            raise FloatingPointError(
                f"the weight of PushSum is {self.weight} in sending round {self.sending_round}"
            )
        with self._busy():
            self._parameters.copy_from(self.x, divisor=self._divisor)

    def subtract_model(self) -> None:
        """Sets z <- z - x / w, the negated effect of the received messages on the parameters. `debias` must follow."""
        with self._busy():
            self._parameters.add_(self.x, alpha=-1.0 / self._divisor)

    # -- sending ---------------------------------------------------------------------------------------------------

    def push(
        self, *, patience_seconds: float | None, kept_share: float = 0.0
    ) -> Waits[tuple[list[int], float]]:
        """Sends each out-neighbour of the sending round its share of x and w, and keeps the remainder.

        Args:
            patience_seconds: how long to wait for a receiver's slot. If it is None, there is no limit.
            kept_share: the share that is set aside before the remainder is split by the graph's weights.

        Returns:
            The ranks to which the message was sent, and the largest share of any out-neighbour.
        """
        receivers = self._topology.out_neighbours(self._communicator.rank, self.sending_round)
        reserved = []
        # No message is applied during the reservation. It would be scaled by this round's share, as if it had arrived a
        # round earlier.
        for to in receivers:
            if (yield from self._reserve(to, patience_seconds)):
                reserved.append(to)
        share = (1.0 - kept_share) * self._topology.largest_share(self._communicator.rank, self.sending_round)
        if reserved:
            with self._blocked():
                memory = self._mailbox.outgoing(self.sending_round, reserved)
            with self._busy():
                self._send(reserved, share, memory)
            self._stats.messages += len(reserved)
            self._stats.bytes_sent += len(reserved) * len(memory)
        for to in receivers:
            if to not in reserved:
                self._mailbox.skip(self.sending_round, to)
                self._stats.counters["messages_kept_back"] += 1
        return reserved, share

    def _send(self, to: list[int], share: float, memory: Bytes) -> None:
        """Sends a share of x and w to each rank in `to`. Subtracting the rounded values from x conserves the sum."""
        mailbox = self._mailbox
        weight = share * self.weight
        num_shares = sum(self._topology.relative_share(self._communicator.rank, each) for each in to)
        if isinstance(mailbox, StagedMailbox):
            sent = self._wire.compressed(self.x, share)
            mailbox.send_later(self.sending_round, to, weight, sent, memory)
            self.x.sub_(sent, alpha=num_shares)
        else:
            self._wire.move_shares(self.x, share, num_shares, memory)
            mailbox.send(self.sending_round, to, weight)
        self.weight -= num_shares * weight

    def _reserve(self, to: int, patience_seconds: float | None) -> Waits[bool]:
        """Waits for a slot at rank `to`, and returns whether the message may be sent.

        A rank whose receivers are always late would accumulate all the mass, so only a rank with w <= 1 may time out.
        A rank that the others pass over would lose all of it, and its steps move z by 1 / w times their length. So a
        rank with a small w keeps its shares.
        """
        if patience_seconds is not None and self.weight < _SMALLEST_SENDING_WEIGHT:
            return False
        if patience_seconds is None or self.weight > 1.0:
            patience_seconds = math.inf
        with self._blocked():
            is_granted = yield from self._counters.wait(
                lambda: self._mailbox.is_granted(self.sending_round, to),
                timeout_seconds=patience_seconds,
                asks=False,
            )
        return is_granted

    # -- receiving and waiting -------------------------------------------------------------------------------------

    def wait(self, condition: Callable[[], bool]) -> Waits[None]:
        """Waits for `condition()`, while exchanging counters and receiving, because others may wait for either."""
        counters = self._counters
        mailbox = self._mailbox
        while True:
            counters.advance()
            with self._blocked():
                mailbox.receive(self.sending_round, self._apply)
                while not (condition() or counters.has_news()):
                    yield Wait(lambda: condition() or counters.has_news() or mailbox.has_news())
                    mailbox.receive(self.sending_round, self._apply)
            if condition():
                return

    def wait_for_messages(self, num_sending_rounds: int) -> Waits[None]:
        """Waits until all messages of the first `num_sending_rounds` have been applied."""
        yield from self.wait(lambda: self._mailbox.num_rounds_received >= num_sending_rounds)

    def _apply(self, message: Message) -> None:
        """Adds a message to x and w, straight from the mailbox's memory."""
        with self._busy():
            rank = self._communicator.rank
            where = f"from rank {message.source} in sending round {message.round_number}, on rank {rank},"
            part = self._topology.relative_share(message.source, rank)
            if isinstance(self._mailbox, StagedMailbox):
                self.x.add_(self._mailbox.decode(message, where), alpha=part)
            else:
                values = self._wire.decode(message.payload, message.weight, where)
                for own, received in in_cpu_pieces(self.x, values):
                    own.add_(received, alpha=part)
            self.weight += part * message.weight
        self._on_apply(message)

    # -- finishing -------------------------------------------------------------------------------------------------

    def check_drained(self, name: str) -> Waits[None]:
        """Checks that no message was lost or applied twice. It is collective, and no message may be in flight.

        Args:
            name: the name of the all-reduce.

        Raises:
            RuntimeError: if a message was lost or applied twice.
        """
        rank, size = self._communicator.rank, self._communicator.size
        if isinstance(self._mailbox, StagedMailbox):
            self._mailbox.flush()
        self._wire.check_canary(float(self.x[-1]), self.weight, f"after the drain on rank {rank}")
        self.x[-1] = self.weight  # This keeps rounding errors from accumulating.
        handle = self._communicator.average_async(
            torch.tensor([self.weight], dtype=torch.float64, device="cpu"), name
        )
        yield Wait(handle.done)
        mean = handle.wait().item()
        if abs(mean - 1.0) > 1e-9:
            raise RuntimeError(
                f"the weights of PushSum sum to {mean * size}, not {size}: a message was lost or applied twice"
            )

    def restore(self, x: torch.Tensor, weight: float, sending_round: int) -> None:
        """Resumes after `sending_round`. The mailbox must not have been used yet."""
        self.x.copy_(x)
        self.weight = weight
        self.sending_round = sending_round
        self._mailbox.begin_at(sending_round + 1)

    def free(self) -> None:
        """Frees the mailbox. It is collective."""
        self._mailbox.free()

    # -- time ------------------------------------------------------------------------------------------------------

    def _busy(self) -> Timed:
        return Timed(self._stats, "communication_seconds", self._communicator.clock, self._device_timer)

    @contextmanager
    def _blocked(self) -> Iterator[None]:
        """Counts the context's duration as blocked time, except for the time spent applying messages."""
        clock = self._communicator.clock
        stats = self._stats
        if self._device_timer is not None:
            with Timed(stats, "blocked_seconds", clock, self._device_timer):
                yield
            return
        start = clock.now()
        busy = stats.communication_seconds
        with phase("blocked"):
            yield
        stats.blocked_seconds += clock.now() - start - (stats.communication_seconds - busy)
