"""What is measured: the model's size, the systems by name, and the clusters. Numbers and names only."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any

NUM_LAYERS, WIDTH = 16, 128
NUM_PARAMETERS = NUM_LAYERS * WIDTH * WIDTH  # 262 144 in float32: 1 MiB
RATE_MBIT = 100.0
"""Of every link, each way."""
COMPUTE_SECONDS, JITTER = 0.29, 0.1
INTENSIVE_COMPUTE_SECONDS = 0.105
"""Two thirds of what a ring of 16 needs for 1 MiB at 100 Mbit/s: an all-reduce takes 1 to 2 gradient computations."""
DDP_BUCKET_MB = 0.25
"""Is to this model what DDP's default, 25, is to ResNet-50's 100 MB."""

OURS = ("SGD-AR, no overlap", "SGD-AR", "SGP", "OSGP(1)", "LASGD(1)", "LASGD(5)")
OTHERS = ("Horovod", "DDP")
ONE_BUCKET = "DDP, one bucket"
NO_JITTER = "SGP, no jitter"
INTENSIVE = "LASGD(5), intensive"
SAME_UPDATES = ("SGD-AR, no overlap", "SGD-AR", "Horovod", "DDP", ONE_BUCKET)
"""They differ in how gradients are averaged only, and take the steps of one worker that has all samples."""
ALL_REDUCE = "all-reduce alone"
"""No system: LASGD's message, without training."""

DAMPED, FACTORED = "Pipe-SGD(1), damped", "Pipe-SGD(1), damped, rank 8"
MORE_OF_OURS = (
    "D-PSGD",
    "AD-PSGD",
    "P-Reduce(2)",
    "Local SGD(8)",
    "DiLoCo(8)",
    "CO2(8)",
    "Pipe-SGD(1)",
    DAMPED,
    FACTORED,
    "PowerSGD(4)",
    "PowerSGD(4), feedback",
    "EASGD(4), synchronous",
    "EASGD(4), 4 shards",
    "Parameter server, 4 ranks",
)
"""Named as `scripts/plan` names them, if it does. SlowMo sends what DiLoCo does."""
BFLOAT16, FLOAT16 = "DDP, bfloat16", "DDP, float16"
TORCH_POWER_SGD = {f"DDP, PowerSGD({rank})": rank for rank in (1, 2, 3, 4)}
TORCH_LOCAL_SGD = "PyTorch's local SGD(8)"
FOR_SLOW_NETWORKS = (BFLOAT16, FLOAT16, *TORCH_POWER_SGD, TORCH_LOCAL_SGD)
"""What PyTorch itself has against them."""
DILOCO = "torchft's DiLoCo(8)"
"""Of a package that the environment does not have by itself."""
PYTORCH = ("DDP", ONE_BUCKET, *FOR_SLOW_NETWORKS, DILOCO)
"""Over gloo."""
SAME_REPLICAS = (
    *SAME_UPDATES,
    *FOR_SLOW_NETWORKS,
    DILOCO,
    "Local SGD(8)",
    "DiLoCo(8)",
    "Pipe-SGD(1)",
    DAMPED,
    FACTORED,
    "PowerSGD(4)",
    "PowerSGD(4), feedback",
)
"""A block leaves the same model on all ranks."""
PERIODS = {
    "Local SGD(8)": 8,
    "DiLoCo(8)": 8,
    "CO2(8)": 8,
    TORCH_LOCAL_SGD: 8,
    DILOCO: 8,
    "EASGD(4), synchronous": 4,
    "EASGD(4), 4 shards": 4,
}
"""Steps between two averages."""


@dataclass(frozen=True)
class Piece:
    """What is measured on one cluster."""

    num_hosts: int
    systems: tuple[str, ...]
    rounds: int
    """In each, every system has its block of steps. Even: every order of the systems has its reverse."""
    lead_in: int
    """Steps of a block before those that count."""
    steps: int
    """Steps of a block that count."""
    stretch: float
    """Of the cluster: all takes so many times as long, so that what two cores can do is enough for more hosts."""
    speed_up: float = 1.0
    """Computation takes so many times less and links have so many times the rate."""
    compute_seconds: float = COMPUTE_SECONDS
    network: str | None = None
    """The one on which ResNet-50 would take as much of its computation's time to send; None: sizes are compared."""
    has_fair_links: bool = False
    """As `scripts/emulated_cluster up --fair-links` makes them."""
    jitters: tuple[float, ...] = (JITTER,)
    """Of a step's computation: each for an equal part of the rounds, one after the other."""

    def jitter_of(self, round_number: int) -> float:
        """Which of `jitters` a round has."""
        return self.jitters[round_number * len(self.jitters) // self.rounds]

    def lead_in_of(self, system: str) -> int:
        """Longer where averages have a period: a block ends with one."""
        return self.lead_in + -(self.lead_in + self.steps) % PERIODS.get(system, 1)

    def steps_of(self, system: str, round_number: int) -> range:
        """Their numbers, by which samples and computation times are drawn: the same for what counts in a round."""
        end = (round_number + 1) * (self.lead_in + self.steps)
        return range(end - self.steps - self.lead_in_of(system), end)

    def computation_of(self, system: str, round_number: int) -> tuple[float, float]:
        """Seconds of a step's computation, and their jitter."""
        seconds = INTENSIVE_COMPUTE_SECONDS if system == INTENSIVE else self.compute_seconds
        return seconds / self.speed_up, 0.0 if system == NO_JITTER else self.jitter_of(round_number)

    def seconds(self, num_rounds: int) -> float:
        """About what so many rounds take, where a step waits for half of the time of an average."""
        average_seconds = 2 * 32e-6 * NUM_PARAMETERS / RATE_MBIT
        return (
            num_rounds
            * self.stretch
            * sum(
                (self.lead_in_of(system) + self.steps)
                * (self.compute_seconds + average_seconds / 2 / PERIODS.get(system, 1))
                / self.speed_up
                for system in self.systems
            )
        )

    def owns(self, block: Mapping[str, Any]) -> bool:
        """Whether a line of the record is of this cluster."""
        return block.get("num_hosts") == self.num_hosts and block.get("network") == self.network


_EVERYTHING = (*OURS, *OTHERS, ONE_BUCKET, NO_JITTER, ALL_REDUCE)
TRIAL = Piece(
    2,
    (*_EVERYTHING, INTENSIVE, *MORE_OF_OURS, *FOR_SLOW_NETWORKS),
    rounds=2,
    lead_in=1,
    steps=2,
    stretch=1.0,
    speed_up=10.0,
)
"""Tries the measurement out, quickly."""
PIECES = {
    piece.num_hosts: piece
    for piece in (
        Piece(8, _EVERYTHING, rounds=6, lead_in=3, steps=17, stretch=2.0),
        Piece(6, (ALL_REDUCE,), rounds=6, lead_in=0, steps=17, stretch=2.0),
        Piece(4, (*OURS, *OTHERS), rounds=6, lead_in=3, steps=17, stretch=4.0),
        Piece(16, (*OURS, *OTHERS, INTENSIVE), rounds=6, lead_in=3, steps=17, stretch=4.0),
        TRIAL,
    )
}
"""By the number of hosts, in the order in which they are measured."""

_TEN_GBIT = Piece(
    8,
    (*OURS[1:], *MORE_OF_OURS, *OTHERS, *FOR_SLOW_NETWORKS, DILOCO),
    rounds=3,
    lead_in=2,
    steps=8,
    stretch=2.0,
    compute_seconds=0.3,
    network="10 Gbit/s",
)
NETWORKS = (
    _TEN_GBIT,
    replace(_TEN_GBIT, stretch=4.0, compute_seconds=0.0305, network="1 Gbit/s"),
    replace(_TEN_GBIT, stretch=1.0, speed_up=1.5, compute_seconds=0.764, network="25 Gbit/s"),
)
"""Sending the model takes 0.28, 2.75 and 0.11 of a step's computation."""
NETWORK_TRIALS = tuple(
    replace(piece, num_hosts=TRIAL.num_hosts, stretch=1.0, speed_up=TRIAL.speed_up) for piece in NETWORKS
)
