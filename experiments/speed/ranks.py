"""One rank of the measurement. In each round, every system runs a block of steps in the same processes.

measure.py starts this module on the hosts of an emulated cluster, which share one machine and therefore one clock.
Rank 0 reports one row per block. systems.py defines the systems, and tables.py analyses the blocks.

A block starts at a barrier. Its lead-in steps fill the algorithm's pipeline before the timed steps. Afterwards the
algorithm drains, so that none of its messages are in flight when the next system starts. All systems of a round draw
the same compute times for the timed steps.
"""

from __future__ import annotations

import argparse
import gc
import json
import os
import warnings
from collections import Counter
from collections.abc import Mapping, Sequence
from itertools import groupby
from pathlib import Path
from typing import Any

import torch

from experiments.harness import rank_jobs, timing
from experiments.speed.benchmark import workbench
from experiments.speed.pieces import (
    ALL_REDUCE,
    NUM_LAYERS,
    NUM_PARAMETERS,
    PYTORCH,
    SAME_REPLICAS,
    SAME_UPDATES,
    Piece,
)
from experiments.speed.systems import SYSTEMS
from experiments.speed.worker import Worker, updates_of_all
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.runtime.health import shutdown
from pushreduce.research.training.settings.training import EmulationSettings


def main() -> None:
    """Measures the rounds and reports their blocks."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument(
        "piece", type=Path, help="JSON file of the piece, in a temporary directory of all hosts"
    )
    parser.add_argument("first_round", type=int, help="the first round to measure")
    arguments = parser.parse_args()
    piece = Piece(**json.loads(arguments.piece.read_text()))
    communicator = workbench.start()
    gc.disable()  # A garbage collection would stall one rank and all ranks that wait for it.
    of_pytorch = [system for system in piece.systems if system in PYTORCH]
    others = [system for system in piece.systems if system not in PYTORCH]
    by_jitter = [
        list(rounds) for _, rounds in groupby(range(arguments.first_round, piece.rounds), piece.jitter_of)
    ]
    for rounds in by_jitter:
        take_rounds(others, communicator, piece, rounds)
    # Horovod's thread polls all other ranks in every cycle, which would slow down PyTorch's systems.
    shutdown.shut_down()
    if of_pytorch:
        start_gloo(communicator, arguments.piece.parent)
        for rounds in by_jitter:
            take_rounds(of_pytorch, communicator, piece, rounds)
        torch.distributed.destroy_process_group()


def take_rounds(
    systems: Sequence[str], communicator: Communicator, piece: Piece, rounds: Sequence[int]
) -> None:
    """Runs one block per system and round, reversing the order in odd rounds. All rounds have the same jitter."""
    workers = {
        system: SYSTEMS[system](communicator, EmulationSettings(*piece.computation_of(system, rounds[0])))
        for system in systems
        if system != ALL_REDUCE
    }
    for number in rounds:
        for system in timing.in_turn(systems, number):
            gc.collect()
            if system == ALL_REDUCE:
                measured = time_all_reduces(communicator, piece.steps)
            else:
                steps = piece.steps_of(system, number)
                measured = time_block(workers[system], communicator, steps, piece.steps)
            if communicator.rank == 0:
                block = {"system": system, "round": number, "lead_in": piece.lead_in_of(system)}
                block["jitter"] = piece.computation_of(system, number)[1]
                rank_jobs.report([block | measured])
        if number == rounds[0]:  # Check early, before rounding errors have grown.
            check_models(workers, communicator, piece, number)
    for worker in workers.values():
        worker.close()


def start_gloo(communicator: Communicator, directory: Path) -> None:
    """Starts DDP's process group over the emulated network."""
    warnings.filterwarnings("ignore", "Grad strides do not match")
    os.environ.setdefault(
        "GLOO_SOCKET_IFNAME", "eth0" if communicator.local_size < communicator.size else "lo"
    )
    rendezvous = directory / communicator.allgather(f"gloo-{os.getpid()}")[0]
    torch.distributed.init_process_group(
        "gloo", init_method=f"file://{rendezvous}", rank=communicator.rank, world_size=communicator.size
    )


def time_block(worker: Worker, communicator: Communicator, steps: range, num_counted: int) -> dict[str, Any]:
    """Returns the compute time and end time (since rank 0 started) of every rank's steps in ms, on all ranks.

    Args:
        steps: the step numbers.
        num_counted: how many steps at the end are timed.
    """
    compute_seconds = []

    def take_step(number: int) -> None:
        compute_seconds.append(worker.take_step(number))

    communicator.barrier()
    start, *ends = timing.time_steps(take_step, steps[:-num_counted])
    counted, watch = worker.steps_per_allreduce(), timing.Stopwatch()
    ends += timing.time_steps(take_step, steps[-num_counted:])[1:]
    _, cpu_seconds = watch.read()
    counted = worker.steps_per_allreduce() - counted
    worker.drain()
    communicator.barrier()
    ranks = communicator.allgather((start, compute_seconds, ends, cpu_seconds, counted))
    origin = ranks[0][0]
    return {
        "compute_ms": [_milliseconds(rank[1]) for rank in ranks],
        "ended_ms": [_milliseconds([end - origin for end in rank[2]]) for rank in ranks],
        "cpu_ms": _milliseconds([rank[3] for rank in ranks]),
        "steps_per_allreduce": dict(sorted(sum((rank[4] for rank in ranks), Counter()).items())),
    }


def time_all_reduces(communicator: Communicator, num_repeats: int) -> dict[str, Any]:
    """Times all-reduces in ms, each from when the last rank starts until the last rank has the mean."""
    buffer, mean = torch.ones(NUM_PARAMETERS), torch.empty(NUM_PARAMETERS)
    communicator.average(buffer, "alone", out=mean)
    times = []
    for _ in range(num_repeats):
        communicator.barrier()
        times.append(timing.time_steps(lambda _: communicator.average(buffer, "alone", out=mean), [0]))
    by_repeat = zip(*communicator.allgather(times), strict=True)
    seconds = [timing.step_seconds(of_ranks)[0] for of_ranks in by_repeat]
    return {"all_reduce_ms": _milliseconds(seconds)}


def check_models(
    workers: Mapping[str, Worker], communicator: Communicator, piece: Piece, round_number: int
) -> None:
    """Checks that each rank's model reflects the other ranks' samples, which proves that communication was timed."""
    for system, worker in workers.items():
        moved = worker.distance_moved()
        if system in SAME_UPDATES:
            expected = updates_of_all(piece.steps_of(system, round_number), communicator.size)
            error = float((moved - expected).norm() / expected.norm())
            # A ReLU flipped by rounding causes an error of 0.01, whereas a missing average causes an error near 1.
            assert error < 0.05, f"{system}: updates differ by {error:.1e} from those with all ranks' samples"
        if system in SAME_REPLICAS:
            by_layer = communicator.allgather(moved.view(NUM_LAYERS, -1).sum(dim=1))
            error = max(float((other - by_layer[0]).norm() / moved.norm()) for other in by_layer)
            assert error < 1e-5, f"{system}: replicas differ by {error:.1e} of their updates"


def _milliseconds(seconds: list[float]) -> list[float]:
    return [round(1e3 * each, 1) for each in seconds]


if __name__ == "__main__":
    main()
