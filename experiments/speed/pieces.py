"""The constants of the speed measurement: the model's size, the names of the systems, and the clusters."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any

NUM_LAYERS, WIDTH = 16, 128
NUM_PARAMETERS = NUM_LAYERS * WIDTH * WIDTH  # 262 144 in float32: 1 MiB
RATE_MBIT = 100.0
"""The bandwidth of every link, in each direction."""
COMPUTE_SECONDS, JITTER = 0.29, 0.1
INTENSIVE_COMPUTE_SECONDS = 0.105
"""Two thirds of the time of a 16-host ring for 1 MiB at 100 Mbit/s, so that an all-reduce takes 1 to 2 steps."""
DDP_BUCKET_MB = 0.25
"""The same fraction of this model as DDP's default of 25 MB is of ResNet-50's 100 MB."""

OURS = ("SGD-AR, no overlap", "SGD-AR", "SGP", "OSGP(1)", "LASGD(1)", "LASGD(5)")
OTHERS = ("Horovod", "DDP")
ONE_BUCKET = "DDP, one bucket"
NO_JITTER = "SGP, no jitter"
INTENSIVE = "LASGD(5), intensive"
SAME_UPDATES = ("SGD-AR, no overlap", "SGD-AR", "Horovod", "DDP", ONE_BUCKET)
"""These systems differ only in how they average gradients, and match one worker that has all samples."""
ALL_REDUCE = "all-reduce alone"
"""LASGD's all-reduce on its own, without training."""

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
"""The names are those of `pushreduce plan`, where it has the variant. SlowMo sends the same bytes as DiLoCo."""
BFLOAT16, FLOAT16 = "DDP, bfloat16", "DDP, float16"
TORCH_POWER_SGD = {f"DDP, PowerSGD({rank})": rank for rank in (1, 2, 3, 4)}
TORCH_LOCAL_SGD = "PyTorch's local SGD(8)"
FOR_SLOW_NETWORKS = (BFLOAT16, FLOAT16, *TORCH_POWER_SGD, TORCH_LOCAL_SGD)
"""PyTorch's own methods for slow networks."""
DILOCO = "torchft's DiLoCo(8)"
"""This system needs torchft, which the environment does not install."""
PYTORCH = ("DDP", ONE_BUCKET, *FOR_SLOW_NETWORKS, DILOCO)
"""The systems that communicate over gloo."""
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
"""The systems that end a block with the same model on all ranks."""
PERIODS = {
    "Local SGD(8)": 8,
    "DiLoCo(8)": 8,
    "CO2(8)": 8,
    TORCH_LOCAL_SGD: 8,
    DILOCO: 8,
    "EASGD(4), synchronous": 4,
    "EASGD(4), 4 shards": 4,
}
"""The number of steps between two averages."""


@dataclass(frozen=True)
class Piece:
    """The measurements on one cluster."""

    num_hosts: int
    systems: tuple[str, ...]
    rounds: int
    """In each round, every system runs one block of steps. An even number runs both orders equally often."""
    lead_in: int
    """The steps at the start of a block that are not timed."""
    steps: int
    """The timed steps of a block."""
    stretch: float
    """The factor by which the whole cluster is slowed down, so that two cores can emulate more hosts."""
    speed_up: float = 1.0
    """The factor by which compute time is divided and link bandwidth is multiplied."""
    compute_seconds: float = COMPUTE_SECONDS
    network: str | None = None
    """The network on which ResNet-50 has the same ratio of send time to compute time. None when comparing sizes."""
    has_fair_links: bool = False
    """Whether the cluster is created with `pushreduce emulate up --fair-links`."""
    jitters: tuple[float, ...] = (JITTER,)
    """The jitters of the compute time. Each applies to an equal share of the rounds, in order."""

    def jitter_of(self, round_number: int) -> float:
        """Returns the jitter of a round."""
        return self.jitters[round_number * len(self.jitters) // self.rounds]

    def lead_in_of(self, system: str) -> int:
        """Returns the lead-in, extended for periodic systems so that a block ends with an average."""
        return self.lead_in + -(self.lead_in + self.steps) % PERIODS.get(system, 1)

    def steps_of(self, system: str, round_number: int) -> range:
        """Returns the step numbers, which seed samples and compute times. All systems of a round time the same ones."""
        end = (round_number + 1) * (self.lead_in + self.steps)
        return range(end - self.steps - self.lead_in_of(system), end)

    def computation_of(self, system: str, round_number: int) -> tuple[float, float]:
        """Returns the compute time of a step in seconds, and its jitter."""
        seconds = INTENSIVE_COMPUTE_SECONDS if system == INTENSIVE else self.compute_seconds
        return seconds / self.speed_up, 0.0 if system == NO_JITTER else self.jitter_of(round_number)

    def seconds(self, num_rounds: int) -> float:
        """Estimates the duration of `num_rounds` rounds, assuming that a step waits for half of an average."""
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
        """Returns whether a line of blocks.jsonl belongs to this cluster."""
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
"""A quick self-test of the measurement."""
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
"""The pieces by number of hosts, in the order in which they are measured."""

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
"""Sending the model takes 0.28, 2.75 and 0.11 times the compute time of a step."""
NETWORK_TRIALS = tuple(
    replace(piece, num_hosts=TRIAL.num_hosts, stretch=1.0, speed_up=TRIAL.speed_up) for piece in NETWORKS
)
