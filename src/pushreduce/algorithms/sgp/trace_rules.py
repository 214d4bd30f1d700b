"""The events of an SGP trace, and the rules that a valid trace obeys.

This module has the checks, and `oracle.py` has the arithmetic. Both share only the topology with the implementation.
Rounds k count optimizer steps, and sending rounds m count sends. Sending round m takes place in round
k = average_rounds + m max(1, tau). The trace has one list of events per rank, in that rank's order:

    {"event": "average", "round": k, "step": s, "num_samples": b, "learning_rate": eta}
        A warm-up step (k < average_rounds) with the mean gradient. If b = 0 and s is null, the rank adds nothing to it.
    {"event": "step", "round": k, "step": s, "num_samples": b, "learning_rate": eta}
        The rank applies its gradient number s, counted from 0, at z. Rounds without a gradient have no such event.
    {"event": "send", "round": k, "sending_round": m, "to": [j, ...], "share": p}
        The rank sends each j in "to" its share of x and w, and keeps the rest. p is the round's largest share.
    {"event": "apply", "round": k, "sending_round": m, "source": i}
        The rank adds rank i's message of sending round m. k is the receiver's own round.

A round's step comes before its send. With `send_ahead`, it comes between the send and the round's "apply" events.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from pushreduce.algorithms.oracles.global_view import Event, reject
from pushreduce.algorithms.oracles.graph_weights import shares_sent
from pushreduce.communication.interface.topology import Topology


class Message(NamedTuple):
    """The unique identifier of a message."""

    sending_round: int
    source: int
    receiver: int


@dataclass(frozen=True)
class Application:
    """The record of adding a message to its receiver's numerator and weight."""

    event: Event
    delay: int
    """The receiver's round at that time minus the message's round. It lies between 0 and tau."""
    before_send: bool
    """Whether the receiver's own send of that round came later, and so forwarded a share of this message at once."""


@dataclass(frozen=True)
class Rules:
    """The settings of a run that constrain its trace."""

    topology: Topology
    tau: int
    average_rounds: int
    may_skip: bool
    """Whether a rank may keep the mass of a message whose slot is not free (finite slot_patience_seconds)."""
    send_ahead: bool = False
    """Whether each round's messages are sent before its step, and applied after it."""

    def round_of(self, sending_round: int) -> int:
        """Returns the round k in which sending round m takes place."""
        return self.average_rounds + sending_round * max(1, self.tau)


@dataclass
class RankTrace:
    """One rank's events, by round."""

    rank: int
    updates: dict[int, Event] = field(default_factory=dict)
    """The "step" or "average" events, by round."""
    sends: dict[int, Event] = field(default_factory=dict)
    """The "send" events, by sending round."""
    applications: dict[Message, Application] = field(default_factory=dict)
    num_rounds: int = 0
    """The number of rounds up to the last event. Rounds without events may follow."""
    num_steps: int = 0
    next_send: int = 0
    """The sending round that is due next."""


def check_trace(events: Sequence[Sequence[Event]], rules: Rules) -> list[RankTrace]:
    """Validates the traces of all ranks, and returns them indexed by round.

    Steps, warm-up rounds and sending rounds must count up without gaps, and the last two must end at the same number on
    every rank. A rank sends the graph's shares to its out-neighbours, or to some of them if it may skip. Every message
    is applied once by its receiver, between 0 and tau rounds after the round in which it was sent.

    Raises:
        ValueError: if one of these rules is broken. The message names the rank and the event.
    """
    traces = [RankTrace(rank) for rank in range(len(events))]
    for trace, listed in zip(traces, events, strict=True):
        for event in listed:
            _add(trace, event, rules)
    num_rounds = max(trace.num_rounds for trace in traces)
    for trace, listed in zip(traces, events, strict=True):
        last = listed[-1] if listed else {}
        _check_all_sent(trace, last, num_rounds, rules)
        missing = set(range(min(rules.average_rounds, num_rounds))) - trace.updates.keys()
        if missing:
            reject(trace.rank, last, f"the averaged round {min(missing)}, which others take, is missing")
    for trace in traces:
        for message, application in trace.applications.items():
            send = traces[message.source].sends.get(message.sending_round)
            if send is None or trace.rank not in send["to"]:
                reject(trace.rank, application.event, f"rank {message.source} never sent it")
        for m, send in trace.sends.items():
            for receiver in send["to"]:
                if Message(m, trace.rank, receiver) not in traces[receiver].applications:
                    reject(trace.rank, send, f"rank {receiver} never applies it")
    return traces


def _add(trace: RankTrace, event: Event, rules: Rules) -> None:
    """Checks `event` against the rank's own earlier events, and adds it to `trace`."""
    match event:
        case {"event": "average", "round": k, "step": s, "num_samples": b, "learning_rate": _}:
            if k != trace.num_rounds or k >= rules.average_rounds:
                reject(
                    trace.rank, event, f"round {trace.num_rounds} of {rules.average_rounds} averaged is next"
                )
            _check_step(trace, event, s, contributes=b > 0)
            trace.updates[k] = event
        case {"event": "step", "round": k, "step": s, "num_samples": b, "learning_rate": _}:
            if rules.send_ahead and rules.topology.size > 1:
                _check_step_after_send(trace, event, k, rules)
            elif k < max(trace.num_rounds, rules.average_rounds):
                reject(
                    trace.rank, event, f"round {max(trace.num_rounds, rules.average_rounds)} or later is next"
                )
            if b <= 0:
                reject(trace.rank, event, "a step must have samples")
            _check_all_sent(trace, event, k, rules)
            _check_step(trace, event, s, contributes=True)
            trace.updates[k] = event
        case {"event": "send", "round": k, "sending_round": m, "to": to, "share": share}:
            _check_round(trace, event, k, rules)
            _check_send(trace, event, m, to, share, rules)
            trace.sends[m] = event
            trace.next_send = m + 1
        case {"event": "apply", "round": k, "sending_round": m, "source": source}:
            _check_round(trace, event, k, rules)
            message = Message(m, source, trace.rank)
            if m < 0 or source not in rules.topology.in_neighbours(trace.rank, m):
                reject(trace.rank, event, f"rank {source} sends nothing to this rank in sending round {m}")
            if message in trace.applications:
                reject(trace.rank, event, "the message has been applied already")
            delay = k - rules.round_of(m)
            if not 0 <= delay <= rules.tau:
                reject(trace.rank, event, f"delay {delay}: 0 to tau = {rules.tau} is allowed")
            if rules.send_ahead and delay > 0:
                reject(trace.rank, event, "a message that was sent ahead is applied in its own round")
            trace.applications[message] = Application(event, delay, _has_still_to_send(trace, k, rules))
        case _:
            reject(trace.rank, event, "this is not an event of SGP")
    trace.num_rounds = k + 1


def _check_step(trace: RankTrace, event: Event, step: int | None, *, contributes: bool) -> None:
    expected = trace.num_steps if contributes else None
    if step != expected:
        reject(trace.rank, event, f"its step is {expected}")
    trace.num_steps += contributes


def _check_step_after_send(trace: RankTrace, event: Event, k: int, rules: Rules) -> None:
    _check_round(trace, event, k, rules)
    m = k - rules.average_rounds
    if m not in trace.sends or k in trace.updates:
        reject(trace.rank, event, "a round has one step, which follows its send")
    sources = rules.topology.in_neighbours(trace.rank, m)
    if any(Message(m, source, trace.rank) in trace.applications for source in sources):
        reject(trace.rank, event, "a message of this round was applied before its step")


def _check_round(trace: RankTrace, event: Event, k: int, rules: Rules) -> None:
    if k < trace.num_rounds - 1:
        reject(trace.rank, event, f"the rank is in round {trace.num_rounds - 1} already")
    _check_all_sent(trace, event, k, rules)


def _check_all_sent(trace: RankTrace, event: Event, num_rounds: int, rules: Rules) -> None:
    """Checks that every send before round `num_rounds` is present. A round without receivers needs none."""
    while (due := rules.round_of(trace.next_send)) < num_rounds:
        if rules.topology.out_neighbours(trace.rank, trace.next_send):
            reject(
                trace.rank,
                event,
                f"the send of round {due} is missing before this event, or the trace ends too early",
            )
        trace.next_send += 1


def _has_still_to_send(trace: RankTrace, k: int, rules: Rules) -> bool:
    m = trace.next_send
    return rules.round_of(m) == k and bool(rules.topology.out_neighbours(trace.rank, m))


def _check_send(trace: RankTrace, event: Event, m: int, to: list[int], share: float, rules: Rules) -> None:
    if m != trace.next_send or event["round"] != rules.round_of(m):
        due = rules.round_of(trace.next_send)
        reject(trace.rank, event, f"sending round {trace.next_send}, of round {due}, is next")
    scheduled = rules.topology.out_neighbours(trace.rank, m)
    if len(set(to)) < len(to) or not set(to) <= set(scheduled):
        reject(trace.rank, event, f"the topology has the receivers {list(scheduled)}")
    if len(to) < len(scheduled) and not rules.may_skip:
        reject(
            trace.rank, event, f"{sorted(set(scheduled) - set(to))} left out, but this policy waits for all"
        )
    largest = max(shares_sent(rules.topology, trace.rank, m).values(), default=1.0)
    if to and not math.isclose(share, largest, rel_tol=1e-15):
        reject(trace.rank, event, f"the share with {len(scheduled)} receivers is 1/{1 / largest:g}")
