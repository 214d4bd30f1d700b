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
from pushreduce.algorithms.room import AlgorithmRoom, load

if TYPE_CHECKING:
    import torch
    from torch import nn
    from typing_extensions import Unpack

    from pushreduce.algorithms.contract import Algorithm, Shared
    from pushreduce.communication.contract.communicator import Communicator

_ROOMS: dict[str, AlgorithmRoom] = {}
DEFAULT = lasgd.ROOM.name
"""What trains where nothing is said."""


def register(room: AlgorithmRoom) -> None:
    """Makes an algorithm known by its name to all programs of this process; call it before they read settings.

    Raises:
        ValueError: another one has the name.
    """
    if _ROOMS.setdefault(room.name, room) is not room:
        raise ValueError(f"an algorithm named {room.name} is registered already: choose another name")


register(allreduce.ROOM)
register(lasgd.ROOM)
register(sgp.ROOM)
register(dpsgd.ROOM)
register(adpsgd.ROOM)
register(preduce.ROOM)
register(localsgd.ROOM)
register(pipesgd.ROOM)
register(powersgd.ROOM)
register(easgd.ROOM)
register(parameter_server.ROOM)


def rooms() -> dict[str, AlgorithmRoom]:
    """All registered algorithms by name, in order."""
    return dict(_ROOMS)


def room(name: str) -> AlgorithmRoom:
    """The algorithm of that name.

    Raises:
        ValueError: there is none.
    """
    if name not in _ROOMS:
        raise ValueError(f"no algorithm is named {name}: known are {', '.join(_ROOMS)}")
    return _ROOMS[name]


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
    page = load((drop_in and room(name).drop_in) or room(name).page)

    def build_among(workers: Communicator) -> Algorithm:
        algorithm: Algorithm = page(model, optimizer, workers, settings, seed=seed, **shared)
        return algorithm

    if worker == "host":
        from pushreduce.algorithms.parts.host_worker import HostWorker

        if not room(name).among_hosts:
            raise ValueError(
                f"{room(name).title} averages over all ranks: hosts as workers change nothing, use it as it is"
            )
        return HostWorker(model, optimizer, communicator, build_among, **shared)
    return build_among(communicator)
