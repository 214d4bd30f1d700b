"""The names of the systems that the step and memory benchmarks measure."""

from __future__ import annotations

from typing import Any

from pushreduce.optimizer.keywords import settings_of

BACKENDS = {"mpi": "MPI", "torch": "gloo"}
FAST_LINK_MBIT = 20_000
"""A rate at which the CPU limits a transfer. It is for work that is not timed."""
PAYLOAD_SHARE = 1448 / 1514
"""The share of an Ethernet frame that is left after the headers of TCP/IP."""
DILOCO_PERIOD = 8
PEERS = {
    "bare": "A bare all-reduce beside the steps",
    "ddp": "DDP",
    "ddp+fp16": "DDP with the fp16 hook",
    "ddp+powersgd": "DDP with the PowerSGD hook",
    "torchft": "torchft's DiLoCo",
}
"""The titles of PyTorch's own systems, which always run over gloo."""
_VARIANTS: dict[str, tuple[str, dict[str, Any]]] = {
    "osgp": ("sgp", {"staleness": 1}),
    "damped-pipesgd": ("pipesgd", {"damped_rank": 4}),
    "diloco": (
        "localsgd",
        {"local_steps": DILOCO_PERIOD, "outer": "nesterov", "outer_lr": 0.7, "outer_momentum": 0.9},
    ),
}


def algorithm_of(system: str) -> tuple[str, dict[str, Any]]:
    """Returns the algorithm and the settings that a name such as "lasgd", "osgp" or "pipesgd+2bit" stands for."""
    name, _, compression = system.partition("+")
    algorithm, settings = _VARIANTS.get(name, (name, {}))
    return algorithm, settings | ({"compression": compression} if compression else {})


def period_of(system: str) -> int:
    """Returns the number of steps after which a system repeats itself."""
    if system in PEERS:
        return DILOCO_PERIOD if system == "torchft" else 1
    settings = settings_of(*algorithm_of(system))
    return getattr(settings, "local_steps", getattr(settings, "communication_period", 1))
