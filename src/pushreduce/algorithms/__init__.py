"""The catalogue: one line an algorithm. No file outside an algorithm's folder, tests and documents names it but this.

Importing it costs nothing: pages, oracles and time lines are imported when they are asked for.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from pushreduce.algorithms import (
    adpsgd,
    allreduce,
    dpsgd,
    easgd,
    lasgd,
    localsgd,
    parameter_server,
    pipesgd,
    powersgd,
    preduce,
    sgp,
)
from pushreduce.algorithms.base.spec import AlgorithmSpec, load

if TYPE_CHECKING:
    import torch
    from torch import nn
    from typing_extensions import Unpack

    from pushreduce.algorithms.base.algorithm import Algorithm, Shared
    from pushreduce.communication.interface.communicator import Communicator

_SPECS: dict[str, AlgorithmSpec] = {}
DEFAULT = lasgd.SPEC.name
"""What trains where nothing is said."""


def register(spec: AlgorithmSpec) -> None:
    """Makes an algorithm known by its name to all programs of this process; call it before they read settings.

    Raises:
        ValueError: another one has the name.
    """
    if _SPECS.setdefault(spec.name, spec) is not spec:
        raise ValueError(f"an algorithm named {spec.name} is registered already: choose another name")


register(allreduce.SPEC)
register(lasgd.SPEC)
register(sgp.SPEC)
register(dpsgd.SPEC)
register(adpsgd.SPEC)
register(preduce.SPEC)
register(localsgd.SPEC)
register(pipesgd.SPEC)
register(powersgd.SPEC)
register(easgd.SPEC)
register(parameter_server.SPEC)


def specs() -> dict[str, AlgorithmSpec]:
    """All registered algorithms by name, in order."""
    return dict(_SPECS)


def spec(name: str) -> AlgorithmSpec:
    """The algorithm of that name.

    Raises:
        ValueError: there is none.
    """
    if name not in _SPECS:
        raise ValueError(f"no algorithm is named {name}: known are {', '.join(_SPECS)}")
    return _SPECS[name]


def build(
    name: str,
    model: nn.Module,
    optimizer: torch.optim.Optimizer,
    communicator: Communicator,
    settings: Any = None,
    *,
    worker: str = "process",
    seed: int = 0,
    drop_in: bool = False,
    **shared: Unpack[Shared],
) -> Algorithm:
    """The algorithm of that name, among ranks or among hosts. Collective.

    Args:
        settings: its section; None: its defaults.
        worker: "process" or "host": what counts as one worker.
        seed: of what the algorithm draws at random; the same on all ranks.
        drop_in: take the implementation for other people's loops, if the algorithm has a separate one.
        shared: as for `Algorithm`.

    Raises:
        ValueError: no such algorithm, or as for `Algorithm` and `HostWorker`.
    """
    implementation = load((drop_in and spec(name).drop_in) or spec(name).implementation)

    def build_among(workers: Communicator) -> Algorithm:
        algorithm: Algorithm = implementation(model, optimizer, workers, settings, seed=seed, **shared)
        return algorithm

    if worker == "host":
        from pushreduce.algorithms.components.host_worker import HostWorker

        if not spec(name).among_hosts:
            raise ValueError(
                f"{spec(name).title} averages over all ranks: hosts as workers change nothing, use it as it is"
            )
        return HostWorker(model, optimizer, communicator, build_among, **shared)
    return build_among(communicator)
