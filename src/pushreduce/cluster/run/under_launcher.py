"""`pushreduce run --ddp` as one rank of horovodrun, mpirun, srun or torchrun. It needs no agent."""

from __future__ import annotations

import math
import os
from collections.abc import Mapping, Sequence
from typing import Any, NoReturn

from pushreduce.communication.runtime import launch
from pushreduce.integrations.attached import with_startup_folder
from pushreduce.integrations.ddp.request import Position, Request

_ADDRESS_VARIABLES = ("MASTER_ADDR", "MASTER_PORT")
_LOCAL_RANK_VARIABLES = (
    "OMPI_COMM_WORLD_LOCAL_RANK",
    "MPI_LOCALRANKID",
    "HOROVOD_LOCAL_RANK",
    "SLURM_LOCALID",
)


def become_script(words: Sequence[str], algorithm: str, settings: dict[str, Any]) -> NoReturn:
    """Replaces this process by the script, which so inherits the connection to the launcher."""
    job = launch.this_launch()
    variables = with_startup_folder(os.environ)
    given = {name: variables[name] for name in _ADDRESS_VARIABLES if name in variables}
    placeholders = tuple(name for name in _ADDRESS_VARIABLES if name not in given)
    variables.update(Request(algorithm, settings, job.rank, job.num_ranks, placeholders).variables())
    if job.variable != launch.SIZE_OF_TORCHRUN:
        variables.update(position_in(job, os.environ).variables() | given)
    if job.num_local_ranks > 1:
        variables.setdefault("OMP_NUM_THREADS", "1")
    os.execvpe(words[0], list(words), variables)


def position_in(job: launch.Launch, environment: Mapping[str, str]) -> Position:
    """Returns a rank's position. MPI does not number the hosts, so they are taken to be of this host's size."""
    given = (environment[name] for name in _LOCAL_RANK_VARIABLES if name in environment)
    local_size = job.num_local_ranks
    if not job.has_local_size:
        local_size = math.ceil(job.num_ranks / int(environment.get("SLURM_STEP_NUM_NODES", 1)))
    return Position(
        rank=job.rank,
        size=job.num_ranks,
        local_rank=int(next(given, job.rank % local_size)),
        local_size=local_size,
        group_rank=job.rank // local_size,
        num_groups=math.ceil(job.num_ranks / local_size),
    )
