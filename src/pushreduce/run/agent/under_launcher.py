"""`pushreduce run --ddp` as one rank of horovodrun, mpirun, srun or torchrun, which has started all processes."""

from __future__ import annotations

import math
import os
import re
from collections.abc import Mapping, Sequence
from typing import Any, NoReturn

from pushreduce.communication.runtime import launch
from pushreduce.run.ddp.request import RankPosition, RankRequest
from pushreduce.run.trainers import with_startup_folder

_ADDRESS_VARIABLES = ("MASTER_ADDR", "MASTER_PORT")
_LOCAL_RANK_VARIABLES = (
    "OMPI_COMM_WORLD_LOCAL_RANK",
    "MPI_LOCALRANKID",
    "HOROVOD_LOCAL_RANK",
    "SLURM_LOCALID",
)


def become_script(words: Sequence[str], algorithm: str, settings: dict[str, Any]) -> NoReturn:
    """Replaces this process by the script, which thereby inherits the connection to the launcher.

    The script gets the variables that torchrun would set, whichever launcher has started it. A MASTER_ADDR or
    MASTER_PORT that is already set is kept. `words` is the script's command, and `settings` are the algorithm's.
    """
    job = launch.this_launch()
    variables = with_startup_folder(os.environ)  # This makes Python load pushreduce into the script.
    given_address = {name: variables[name] for name in _ADDRESS_VARIABLES if name in variables}
    # These get dummy values, because libraries insist on them. The request hides them from the backend.
    placeholders = tuple(name for name in _ADDRESS_VARIABLES if name not in given_address)
    variables.update(RankRequest(algorithm, settings, job.rank, job.num_ranks, placeholders).variables())
    # `job.variable` is the variable that has given the number of ranks, and so identifies the launcher.
    has_torchrun_variables = job.variable == launch.SIZE_OF_TORCHRUN
    if not has_torchrun_variables:
        variables.update(position_in(job, os.environ).variables() | given_address)
    if job.num_local_ranks > 1:
        variables.setdefault("OMP_NUM_THREADS", "1")
    os.execvpe(words[0], list(words), variables)


def position_in(job: launch.Launch, environment: Mapping[str, str]) -> RankPosition:
    """Returns this rank's position in the job, in torchrun's terms.

    MPI does not number the hosts, so without srun all are taken to have as many ranks as this one. With 4 ranks on this
    host, rank 6 of 8 is on host 1 of 2. Its local rank is 2, unless the launcher names another.
    """
    if tasks_by_host := _tasks_by_host(job, environment):
        hosts = [str(host) for host, num_tasks in enumerate(tasks_by_host) for _ in range(num_tasks)]
        position = RankPosition.among(hosts, job.rank)
        # Slurm may also deal the ranks out in turns, so its own numbers come first.
        host = int(environment.get("SLURM_NODEID", position.group_rank))
        local_rank = int(environment.get("SLURM_LOCALID", position.local_rank))
        return position._replace(local_rank=local_rank, local_size=tasks_by_host[host], group_rank=host)
    given_local_ranks = (environment[name] for name in _LOCAL_RANK_VARIABLES if name in environment)
    local_size = job.num_local_ranks
    if not job.has_local_size:  # The launcher has not said how many ranks this host has.
        local_size = math.ceil(job.num_ranks / int(environment.get("SLURM_STEP_NUM_NODES", 1)))
    return RankPosition(
        rank=job.rank,
        size=job.num_ranks,
        local_rank=int(next(given_local_ranks, job.rank % local_size)),
        local_size=local_size,
        group_rank=job.rank // local_size,
        num_groups=math.ceil(job.num_ranks / local_size),
    )


def _tasks_by_host(job: launch.Launch, environment: Mapping[str, str]) -> list[int]:
    """Returns the ranks on each host if srun has started this job, such as [2, 2, 2, 1] for "2(x3),1", or else []."""
    entries = re.findall(r"(\d+)(?:\(x(\d+)\))?", environment.get("SLURM_STEP_TASKS_PER_NODE", ""))
    counts = [int(num_tasks) for num_tasks, num_hosts in entries for _ in range(int(num_hosts or 1))]
    # Under mpirun, Slurm's tasks are MPI's daemons, and not the ranks.
    return counts if not job.has_local_size and sum(counts) == job.num_ranks else []
