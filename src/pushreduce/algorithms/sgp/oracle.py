"""The oracle of SGP, which replays X(k+1) = (X(k) - gamma grad F(Z(k))) P(k)^T along a trace in float64 NumPy.

One replay uses the supplement's matrices P(k), which are "augmented" by virtual nodes that hold the messages in flight.
A second replay uses one matrix per event. Both check that mass is conserved, and `trace_rules.py` validates the trace.

A node is a row [x, w] of d + 1 numbers, because the same matrix always mixes the numerator and the weight. Nodes 0 to
n - 1 are the ranks, and virtual nodes start at zero. Optimizers run at z = x / w, and their update is added to x
unscaled.
"""

from __future__ import annotations

import copy
import math
from collections.abc import Mapping, Sequence
from functools import partial

import numpy as np

from pushreduce.algorithms.oracles.global_view import SGD, Event, Gradient, Rule, Vector, follow, reject
from pushreduce.algorithms.oracles.graph_weights import shares_sent
from pushreduce.algorithms.sgp.settings import SGPSettings
from pushreduce.algorithms.sgp.trace_rules import Message, RankTrace, Rules, check_trace
from pushreduce.communication.interface.topology import Topology, build_topology

MASS_TOLERANCE = 1e-9
"""The largest `mass_drift` allowed after a replay. Rounding in 10 000 rounds stays below a thousandth of it."""


def replay(
    x0: Vector,
    events: Sequence[Sequence[Event]],
    gradient: Gradient,
    rule: Rule,
    settings: SGPSettings,
    *,
    seed: int,
) -> Vector:
    """Replays a run's trace by round, or by event if senders may time out and keep their mass.

    See `AlgorithmSpec.oracle`.

    Raises:
        ValueError: if messages were compressed. See also `replay_sgp` and `replay_sgp_by_event`.
    """
    if settings.is_compressed:
        raise ValueError(
            f"--compression {settings.compression} rounds the messages, which the oracle does not model: "
            "record the trace without --compression"
        )
    topology = build_topology(settings.load_graph(), len(events), seed=seed, **settings.peer_options)
    by_round = partial(replay_sgp, send_ahead=settings.send_ahead)
    follow = by_round if settings.slot_patience_seconds is None else replay_sgp_by_event
    return follow(
        x0,
        events,
        gradient,
        rule,
        topology,
        tau=settings.tau,
        average_rounds=settings.average_rounds,
        biased=settings.biased,
        momentum_correction=settings.momentum_correction,
    )


def replay_sgp(
    x0: Vector,
    events: Sequence[Sequence[Event]],
    gradient: Gradient,
    rule: Rule,
    topology: Topology,
    *,
    tau: int,
    average_rounds: int,
    biased: bool,
    momentum_correction: float = 0.0,
    may_skip: bool = False,
    send_ahead: bool = False,
) -> Vector:
    """Replays a trace of SGP for all ranks at once, with one matrix P(k) per round.

    Args:
        x0: the initial parameters of all ranks, float64 [d].
        events: one trace per rank, as `trace_rules.py` describes.
        gradient: see `Gradient`. Each rank's steps are requested in order.
        rule: the optimizer in its initial state. Every rank gets a copy.
        topology: the graph of each sending round.
        tau: the largest delay in rounds, and the interval between sends. Both 0 and 1 send in every round.
        average_rounds: the number of warm-up rounds, which average the gradients and send no gossip messages.
        biased: whether to use z = x (an ablation).
        momentum_correction: the coefficient kappa. The momentum loses kappa times the change that gossip has made since
            the worker's last step, divided by that step's learning rate. If it is positive, the rule must be `SGD`.
        may_skip: whether senders may have skipped some messages and kept their mass.
        send_ahead: whether to replay the authors' order, X(k+1) = X(k) P(k)^T - gamma grad F(Z(k)).

    Returns:
        The ranks' final models z, float64 [n, d].

    Raises:
        ValueError: if `check_trace` rejects the trace, or if a rank adds a message before its own send of that round.
            It would then forward a share of the message at once, which no P(k) of the supplement does
            (`replay_sgp_by_event` can replay this). The error names the rank and the event.
    """
    rules = Rules(topology, tau, average_rounds, may_skip, send_ahead)
    traces = check_trace(events, rules)
    applications = [
        (trace.rank, application) for trace in traces for application in trace.applications.values()
    ]
    for rank, application in applications:
        if application.before_send:
            reject(
                rank,
                application.event,
                "applied before the rank's own send of that round: this is not X P(k)^T",
            )
    max_delay = max((application.delay for _, application in applications), default=0)
    n = len(traces)
    workers = _Workers(x0, n, gradient, rule, biased, momentum_correction)
    nodes = np.concatenate([workers.initial(), np.zeros((n * max_delay, len(x0) + 1))])
    for k in range(max(trace.num_rounds for trace in traces)):
        updates = {trace.rank: trace.updates[k] for trace in traces if k in trace.updates}
        if k < average_rounds:
            workers.average(nodes, updates)
            continue
        before = nodes.copy()
        for rank, event in updates.items():
            workers.step(nodes, rank, event)
        sending_round, remainder = divmod(k - average_rounds, max(1, tau))
        sends = {}
        if remainder == 0:
            sends = {t.rank: t.sends[sending_round] for t in traces if sending_round in t.sends}
        matrix = _mixing_matrix(topology, max_delay, sends, traces)
        _assert_column_stochastic(matrix)
        nodes = matrix @ before + (nodes - before) if send_ahead else matrix @ nodes
    assert not nodes[n:, -1].any(), "a message is still in transit"
    workers.check_mass(nodes)
    return workers.models(nodes)


def _mixing_matrix(
    topology: Topology, max_delay: int, sends: Mapping[int, Event], traces: Sequence[RankTrace]
) -> Vector:
    """Returns the square matrix P(k) with n (1 + max_delay) rows, given each rank's send in round k.

    Node i + n r is the supplement's virtual node i_r, which holds the mass that rank i will apply r rounds later.
    """
    n = topology.size
    matrix = np.zeros((n * (1 + max_delay),) * 2)
    matrix[:n, :n] = np.eye(n)
    for i, send in sends.items():
        shares = shares_sent(topology, i, send["sending_round"])
        matrix[i, i] -= math.fsum(shares[j] for j in send["to"])
        for j in send["to"]:
            delay = traces[j].applications[Message(send["sending_round"], i, j)].delay
            matrix[j + n * delay, i] = shares[j]
    virtual = np.arange(n, len(matrix))
    matrix[virtual - n, virtual] = 1.0
    return matrix


def replay_sgp_by_event(
    x0: Vector,
    events: Sequence[Sequence[Event]],
    gradient: Gradient,
    rule: Rule,
    topology: Topology,
    *,
    tau: int,
    average_rounds: int,
    biased: bool,
    momentum_correction: float = 0.0,
) -> Vector:
    """Replays a trace of SGP with one matrix per event, in an order that sends every message before it is applied.

    It ignores rounds: a send creates a virtual node for each message, and applying the message removes the node. It can
    therefore follow any interleaving, and skipped messages (whose mass the sender keeps) need no special treatment.

    The arguments and the result are those of `replay_sgp`.

    Raises:
        ValueError: if `check_trace` rejects the trace, or no such order exists. The error names the rank and the event.
    """
    check_trace(events, Rules(topology, tau, average_rounds, may_skip=True))
    n = len(events)
    workers = _Workers(x0, n, gradient, rule, biased, momentum_correction)
    nodes: dict[int | Message, Vector] = dict(enumerate(workers.initial()))
    first = 0
    while first < len(events[0]) and events[0][first]["event"] == "average":
        workers.average(nodes, {rank: trace[first] for rank, trace in enumerate(events)})
        first += 1

    def advance(rank: int, event: Event) -> bool:
        """Applies `event`, or returns False if it cannot happen yet."""
        match event["event"]:
            case "step":
                workers.step(nodes, rank, event)
            case "send":
                m = event["sending_round"]
                to = event["to"]
                shares = shares_sent(topology, rank, m)
                kept = 1 - math.fsum(shares[j] for j in to)
                matrix = np.array([[kept], *([shares[j]] for j in to)])
                _mix(nodes, matrix, [rank], [rank, *(Message(m, rank, j) for j in to)])
            case "apply":
                message = Message(event["sending_round"], event["source"], rank)
                if message not in nodes:
                    return False
                _mix(nodes, np.array([[1.0, 1.0]]), [rank, message], [rank])
        return True

    def why_never(_: int, event: Event) -> str:
        return f"rank {event['source']} sends the message only after an event that depends on it, which is a cycle"

    follow(events, advance, why_never, first=first)
    assert nodes.keys() == set(range(n)), "a message is still in transit"
    workers.check_mass(np.stack([nodes[rank] for rank in range(n)]))
    return workers.models(nodes)


def _mix(
    nodes: dict[int | Message, Vector],
    matrix: Vector,
    sources: Sequence[int | Message],
    targets: Sequence[int | Message],
) -> None:
    """Replaces the source nodes by `matrix` [len(targets), len(sources)] @ sources. Other nodes stay unchanged."""
    _assert_column_stochastic(matrix)
    before = np.stack([nodes.pop(source) for source in sources])
    nodes.update(zip(targets, matrix @ before, strict=True))


def _assert_column_stochastic(matrix: Vector) -> None:
    assert (matrix >= 0).all(), matrix
    assert np.allclose(matrix.sum(axis=0), 1.0, rtol=0, atol=1e-14), matrix


class _Workers:
    """The ranks' optimizers, which run between the mixing steps, and the total mass that their updates imply."""

    def __init__(
        self,
        x0: Vector,
        num_ranks: int,
        gradient: Gradient,
        rule: Rule,
        biased: bool,
        momentum_correction: float,
    ) -> None:
        self._start = np.append(x0.astype(np.float64), 1.0)
        self._rules = [copy.deepcopy(rule) for _ in range(num_ranks)]
        self._gradient = gradient
        self._biased = biased
        self._momentum_correction = momentum_correction
        self._after_step: dict[int, tuple[Vector, float]] = {}
        """The model and the learning rate after each rank's last step."""
        self._mass = num_ranks * self._start
        self._turnover = np.abs(self._mass)

    def initial(self) -> Vector:
        """Returns the ranks' initial nodes [n, d + 1], which have equal x and w = 1."""
        return np.tile(self._start, (len(self._rules), 1))

    def models(self, nodes: Vector | Mapping[int | Message, Vector]) -> Vector:
        """Returns the ranks' models z [n, d]."""
        return np.stack([self._model(nodes[rank]) for rank in range(len(self._rules))])

    def step(self, nodes: Vector | Mapping[int | Message, Vector], rank: int, event: Event) -> None:
        """Takes the rank's optimizer step with its own gradient, in place."""
        g = self._gradient(rank, event["step"], self._model(nodes[rank]))
        self._update(nodes[rank], rank, g, event["learning_rate"])

    def average(self, nodes: Vector | Mapping[int | Message, Vector], events: Mapping[int, Event]) -> None:
        """Takes every rank's step with sum_i b_i g_i / sum_i b_i in place, unless no rank contributes."""
        weighted = np.zeros(len(self._start) - 1)
        num_samples = 0
        for rank, event in events.items():
            if (b := event["num_samples"]) > 0:
                weighted += b * self._gradient(rank, event["step"], self._model(nodes[rank]))
                num_samples += b
        if num_samples > 0:
            for rank, event in events.items():
                self._update(nodes[rank], rank, weighted / num_samples, event["learning_rate"])

    def check_mass(self, nodes: Vector) -> None:
        """Asserts that x and w, summed over `nodes` [num_nodes, d + 1], equal the initial sums plus all updates."""
        drift = mass_drift(nodes, self._mass, self._turnover)
        assert not drift > MASS_TOLERANCE, drift  # NaN passes, because it only means that the run diverged.

    def _update(self, node: Vector, rank: int, g: Vector, learning_rate: float) -> None:
        z = self._model(node)
        rule = self._rules[rank]
        if self._momentum_correction > 0 and rank in self._after_step:
            assert isinstance(rule, SGD), rule
            z_before, last_learning_rate = self._after_step[rank]
            rule.correct(self._momentum_correction * (z_before - z) / last_learning_rate)
        displacement = rule.update(z, g, learning_rate) - z
        self._after_step[rank] = z + displacement, learning_rate
        node[:-1] += displacement
        self._mass[:-1] += displacement
        self._turnover[:-1] += np.abs(displacement)

    def _model(self, node: Vector) -> Vector:
        return node[:-1].copy() if self._biased else node[:-1] / node[-1]


# -- invariants


def mass_drift(nodes: Vector, mass: Vector, turnover: Vector) -> float:
    """Returns the largest relative error in the sums of the numerators and of the weights.

    PushSum conserves both sums, including the messages in flight, under any interleaving.

    Args:
        nodes: [x, w] of all nodes, float64 [num_nodes, d + 1].
        mass: their expected sum, which is the total of everything that was ever added, float64 [d + 1].
        turnover: the same total of absolute values, float64 [d + 1]. Rounding errors, and so the result, are relative
            to it.
    """
    return float((np.abs(nodes.sum(axis=0) - mass) / np.maximum(turnover, math.ulp(0.0))).max())
