"""How far SGP lets workers drift apart, by the noise of their gradients and by what differs between their data.

    python experiments/many_workers/apart.py

On a flat direction SGP is linear, so the gradient of one worker tells of all: it is followed through momentum and
weights until it has spread. Printed are root mean squares of the distances to the mean, in units of rate x gradient.
Momentum is Nesterov's, and the rate times (1 - momentum) / 0.1: a gradient then moves the mean as far with any.
"""

from __future__ import annotations

import numpy as np

from pushreduce.communication.interface.topology import build_topology

NUM_ROUNDS = 300
VARIANTS = {
    "SGP": (0, 1, 0.9, 0.0),
    "SGP, momentum 0.95": (0, 1, 0.95, 0.0),
    "SGP, momentum 0.95 corrected by 0.2": (0, 1, 0.95, 0.2),
    "OSGP": (1, 1, 0.9, 0.0),
    "OSGP, momentum 0.95": (1, 1, 0.95, 0.0),
    "OSGP, momentum 0.95 corrected by 0.1": (1, 1, 0.95, 0.1),
    "OSGP, 2 peers, momentum 0.95 corrected by 0.2": (1, 2, 0.95, 0.2),
}
"""Name: (tau, 0 or 1; peers; momentum; momentum correction)."""


def distances(
    num_workers: int,
    tau: int,
    num_peers: int,
    momentum: float,
    correction: float,
    *,
    first_round: int,
    is_lasting: bool,
) -> np.ndarray:
    """Sum over workers of the squared distance to their mean, by round, where only worker 0 has gradients.

    It has one of 1 in the first round, or in all, and the graph begins at `first_round`.
    """
    topology = build_topology("exponential", num_workers, num_peers=num_peers)
    assert topology.period is not None
    rate, share = (1 - momentum) / 0.1, 1 / (1 + num_peers)
    sent = np.zeros((topology.period, num_workers, num_workers))  # by round, receiver, sender
    for k in range(topology.period):
        for worker in range(num_workers):
            sent[k, list(topology.out_neighbours(worker, k)), worker] = share
    # What PushSum's weights come to: of each worker's 1, tau messages are under way.
    weight = 1 / (1 + tau * (1 - share))
    x, velocity, in_flight = np.zeros(num_workers), np.zeros(num_workers), [np.zeros(num_workers)] * tau
    squares = []
    for k in range(NUM_ROUNDS):
        gradient = np.zeros(num_workers)
        gradient[0] = k == 0 or is_lasting
        velocity = momentum * velocity + gradient
        step = -rate * (gradient + momentum * velocity)
        z = x / weight + step
        in_flight.append(sent[(first_round + k) % topology.period] @ (x + step))
        x = share * (x + step) + in_flight.pop(0)
        velocity += correction * (z - x / weight) / rate
        squares.append(((x / weight - x.mean() / weight) ** 2).sum())
    return np.array(squares)


def main() -> None:
    print("| variant | noise, 32 workers | data that differ, 8 workers |\n|---|---|---|")
    for name, variant in VARIANTS.items():
        noise = np.mean([distances(32, *variant, first_round=k, is_lasting=False).sum() for k in range(5)])
        lasting = distances(8, *variant, first_round=0, is_lasting=True)[-3:].mean()
        print(f"| {name} | {noise**0.5:.1f} | {lasting**0.5:.1f} |")


if __name__ == "__main__":
    main()
