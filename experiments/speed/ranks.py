"""One rank of the measurement: in a round every system takes its block of steps in turn, in the same processes.

Started by measure.py on the hosts of an emulated cluster; their clocks are one, since they are one machine. Owns what
is timed; prints one line of JSON a block, on rank 0. The systems are systems.py's, what the numbers mean tables.py's.

A block begins at a barrier and has some steps of lead-in, which fill the algorithm's pipeline, before those that
count. Afterwards the algorithm drains, so that nothing of it is under way when the next system has its turn.
All systems of a round draw the same computation times for the steps that count.
"""

from __future__ import annotations

import argparse
import gc
import json
import os
import time
import warnings
from collections import Counter
from collections.abc import Mapping, Sequence
from itertools import groupby
from pathlib import Path
from typing import Any

import torch
from pieces import ALL_REDUCE, NUM_LAYERS, NUM_PARAMETERS, PYTORCH, SAME_REPLICAS, SAME_UPDATES, Piece
from systems import SYSTEMS
from worker import Worker, updates_of_all

from experiments.benchmark import workbench
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.mpi.health import shutdown
from pushreduce.training.settings.emulation import EmulationSettings


def main() -> None:
    """Measures and prints."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("piece", type=Path, help="a file that all hosts see, in a folder for temporary ones")
    parser.add_argument("first_round", type=int, help="that is to be measured, and all after it")
    arguments = parser.parse_args()
    piece = Piece(**json.loads(arguments.piece.read_text()))
    communicator = workbench.start()
    gc.disable()  # a collection stops one rank, and with it those that wait for it
    of_pytorch = [system for system in piece.systems if system in PYTORCH]
    others = [system for system in piece.systems if system not in PYTORCH]
    by_jitter = [
        list(rounds) for _, rounds in groupby(range(arguments.first_round, piece.rounds), piece.jitter_of)
    ]
    for rounds in by_jitter:
        take_rounds(others, communicator, piece, rounds)
    # In each of its cycles Horovod's thread asks all other ranks what there is to do, for which PyTorch has no use.
    shutdown.shut_down()
    if of_pytorch:
        start_gloo(communicator, arguments.piece.parent)
        for rounds in by_jitter:
            take_rounds(of_pytorch, communicator, piece, rounds)
        torch.distributed.destroy_process_group()


def take_rounds(
    systems: Sequence[str], communicator: Communicator, piece: Piece, rounds: Sequence[int]
) -> None:
    """A block of each system in every round, every other time in reverse order; all rounds have one jitter."""
    workers = {
        system: SYSTEMS[system](communicator, EmulationSettings(*piece.computation_of(system, rounds[0])))
        for system in systems
        if system != ALL_REDUCE
    }
    for number in rounds:
        for system in systems if number % 2 == 0 else systems[::-1]:
            gc.collect()
            if system == ALL_REDUCE:
                measured = time_all_reduces(communicator, piece.steps)
            else:
                steps = piece.steps_of(system, number)
                measured = time_block(workers[system], communicator, steps, piece.steps)
            if communicator.rank == 0:
                block = {"system": system, "round": number, "lead_in": piece.lead_in_of(system)}
                block["jitter"] = piece.computation_of(system, number)[1]
                print(json.dumps({**block, **measured}), flush=True)
        if number == rounds[0]:  # later, rounding errors have grown
            check_models(workers, communicator, piece, number)
    for worker in workers.values():
        worker.close()


def start_gloo(communicator: Communicator, directory: Path) -> None:
    """The process group that DDP takes, over the emulated network."""
    warnings.filterwarnings("ignore", "Grad strides do not match")
    os.environ.setdefault(
        "GLOO_SOCKET_IFNAME", "eth0" if communicator.local_size < communicator.size else "lo"
    )
    meeting = directory / communicator.allgather(f"gloo-{os.getpid()}")[0]
    torch.distributed.init_process_group(
        "gloo", init_method=f"file://{meeting}", rank=communicator.rank, world_size=communicator.size
    )


def time_block(worker: Worker, communicator: Communicator, steps: range, num_counted: int) -> dict[str, Any]:
    """Computation and end of every step of every rank, in ms (ends: since rank 0 began); the same on all ranks.

    Args:
        steps: their numbers.
        num_counted: the last so many count.
    """
    compute_seconds, ends = [], []
    communicator.barrier()
    start = communicator.clock.now()
    for step in steps:
        if step == steps[-num_counted]:
            counted, cpu = worker.steps_per_allreduce(), time.process_time()
        compute_seconds.append(worker.take_step(step))
        ends.append(communicator.clock.now())
    cpu_seconds = time.process_time() - cpu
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
    """Each lasts from the moment the last rank begins until the last has the mean; in ms."""
    buffer, mean = torch.ones(NUM_PARAMETERS), torch.empty(NUM_PARAMETERS)
    communicator.average(buffer, "alone", out=mean)
    starts, ends = [], []
    for _ in range(num_repeats):
        communicator.barrier()
        starts.append(communicator.clock.now())
        communicator.average(buffer, "alone", out=mean)
        ends.append(communicator.clock.now())
    ranks = communicator.allgather((starts, ends))
    seconds = [
        max(rank[1][index] for rank in ranks) - max(rank[0][index] for rank in ranks)
        for index in range(num_repeats)
    ]
    return {"all_reduce_ms": _milliseconds(seconds)}


def check_models(
    workers: Mapping[str, Worker], communicator: Communicator, piece: Piece, round_number: int
) -> None:
    """Ranks have seen each other's samples: else it is no communication that was timed."""
    for system, worker in workers.items():
        moved = worker.distance_moved()
        if system in SAME_UPDATES:
            expected = updates_of_all(piece.steps_of(system, round_number), communicator.size)
            error = float((moved - expected).norm() / expected.norm())
            # One ReLU that rounding turns over makes a hundredth; what is not averaged makes them as large as updates.
            assert error < 0.05, f"{system}: updates differ by {error:.1e} from those with all ranks' samples"
        if system in SAME_REPLICAS:
            by_layer = communicator.allgather(moved.view(NUM_LAYERS, -1).sum(dim=1))
            error = max(float((other - by_layer[0]).norm() / moved.norm()) for other in by_layer)
            assert error < 1e-5, f"{system}: replicas differ by {error:.1e} of their updates"


def _milliseconds(seconds: list[float]) -> list[float]:
    return [round(1e3 * each, 1) for each in seconds]


if __name__ == "__main__":
    main()
