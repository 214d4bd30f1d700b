"""Trains in virtual time, with all ranks of a simulated cluster in this process.

The set-up, the loop, the algorithms and the gradients are those of a real run, and only time is simulated. The ranks
share the data set, the log and the signal flag. Neither MPI nor Horovod is needed.
"""

from __future__ import annotations

import logging
import os
import sys
import time
from dataclasses import asdict
from typing import NoReturn

import torch

from pushreduce.communication.interface.agreement import AgreedError
from pushreduce.communication.runtime.environment import describe_process
from pushreduce.communication.runtime.health import stop_signals
from pushreduce.communication.simulated.cluster.model import ClusterModel
from pushreduce.communication.simulated.cluster.transport import simulated_cluster
from pushreduce.communication.simulated.communicator import SimulatedCommunicator
from pushreduce.research.training.rank_setup import run_rank
from pushreduce.research.training.settings.run import Settings
from pushreduce.settings.command_line import program_command
from pushreduce.settings.error_text import without_breaks
from pushreduce.workloads import workload_of_rank

logger = logging.getLogger(__name__)

MAX_RECORDED_RANKS = 16
"""The largest number of ranks whose metrics are recorded. More files would add no information."""


def train_simulated(settings: Settings, model: ClusterModel) -> int:
    """Trains on the cluster that `model` describes, and returns the exit code.

    Raises:
        AgreedError: if the input is bad.
        Aborted: if a rank has aborted the run.
    """
    if "OMP_NUM_THREADS" in os.environ:
        torch.set_num_threads(int(os.environ["OMP_NUM_THREADS"]))
    num_ranks = model.num_ranks
    start_seconds = time.monotonic()
    worker_of_rank = list(map(model.host_of, range(num_ranks))) if settings.has_host_workers else None
    try:
        make_workload = workload_of_rank(
            settings.data,
            settings.of_workload,
            seed=settings.seed,
            size=num_ranks,
            worker_of_rank=worker_of_rank,
        )
        workloads = [make_workload(rank) for rank in range(num_ranks)]
    except (ValueError, OSError) as error:
        raise AgreedError(str(error)) from error
    for warning in workloads[0].data_warnings:
        logger.warning("%s", without_breaks(warning))
    del make_workload  # This lets the whole data set be freed if every rank trains on its own shard.
    stop_signal = stop_signals.install_signal_flag(settings.training.grace_seconds, _abort)
    environment = {**describe_process(num_ranks), "simulated": asdict(model)}

    def train(communicator: SimulatedCommunicator) -> int:
        return run_rank(
            settings,
            communicator,
            workloads[communicator.rank],
            torch.device("cpu"),
            stop_signal=stop_signal,
            environment=environment,
            start_command=f"{program_command()} --",
            in_own_process=False,
            recorded_ranks=recorded_ranks(num_ranks),
            facts=lambda: {"time": "virtual", "simulation_seconds": time.monotonic() - start_seconds},
        )

    return simulated_cluster(model, seed=settings.seed).run(train)[0]


def recorded_ranks(num_ranks: int) -> range:
    """Returns the ranks whose metrics are kept, which are rank 0 and others at equal distances."""
    return range(0, num_ranks, -(-num_ranks // MAX_RECORDED_RANKS))


def _abort(message: str, exit_code: int) -> NoReturn:
    sys.stderr.write(f"{message}\n")
    sys.stderr.flush()
    os._exit(exit_code)
