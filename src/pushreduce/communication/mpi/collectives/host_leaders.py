"""The Horovod process set of the hosts' first ranks, which average with each other when each host is one worker.

The set is created only on request, because it adds a negotiation to every cycle of Horovod's background thread. This
module imports neither Horovod nor MPI. `connection.py` passes in the Horovod module that it has loaded.
"""

from __future__ import annotations

from typing import Any

process_set: Any = None
"""A `horovod.torch.ProcessSet`. It is None if it was not requested, or if it would contain one rank or all ranks."""


def init_horovod(hvd: Any, places: list[tuple[int, str]]) -> None:
    """Initialises Horovod unless it is already running. It is collective.

    Args:
        hvd: the module `horovod.torch`.
        places: each rank's local rank and kind of worker. The worker "host" requests the process set.
    """
    global process_set
    if hvd.is_initialized():
        return
    leaders = [rank for rank, (local_rank, _) in enumerate(places) if local_rank == 0]
    if 1 < len(leaders) < len(places) and any(worker == "host" for _, worker in places):
        process_set = hvd.ProcessSet(leaders)
    hvd.init(process_sets=[process_set] if process_set else None)
