"""One rank of `speed.py`. Rank 0 prints the slowest rank's mean seconds per step of each algorithm, as JSON.

python timed_steps.py MEGABYTES STEP_SECONDS
"""

from __future__ import annotations

import json
import math
import sys

import torch
from torch import nn

from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.runtime.connection import connect
from pushreduce.engine.keywords import settings_of
from pushreduce.engine.worker import build_algorithm
from pushreduce.training.compute.emulated_compute import EmulatedCompute
from pushreduce.training.settings.training import EmulationSettings

ALGORITHMS = {
    "allreduce": ("allreduce", {}),
    "lasgd": ("lasgd", {}),
    "lasgd --wire-dtype bfloat16": ("lasgd", {"wire_dtype": "bfloat16"}),
    "sgp": ("sgp", {}),
    "sgp --staleness 1": ("sgp", {"staleness": 1}),
}
NUM_LAYERS, NUM_WARM_UP_STEPS, NUM_STEPS = 16, 3, 8


def seconds_per_step(communicator: Communicator, label: str, megabytes: float, step_seconds: float) -> float:
    width = round(math.sqrt(megabytes * 1e6 / 4 / NUM_LAYERS))
    model = nn.Sequential(*(nn.Linear(width, width) for _ in range(NUM_LAYERS)))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.001)
    compute = EmulatedCompute(
        EmulationSettings(emulated_step_seconds=step_seconds),
        model,
        communicator,
        seed=0,
        passes_per_step=1,
        communication_seconds=lambda: algorithm.stats.communication_seconds,
    )
    name, options = ALGORITHMS[label]
    algorithm = build_algorithm(name, model, optimizer, communicator, settings_of(name, options))
    ends = []
    for step in range(NUM_WARM_UP_STEPS + NUM_STEPS):
        optimizer.zero_grad()
        with compute.spending(step):
            model(torch.ones(1, width)).sum().backward()
        algorithm.step(1)
        ends.append(communicator.clock.now())
    algorithm.finish()
    algorithm.close()
    return max(communicator.allgather((ends[-1] - ends[NUM_WARM_UP_STEPS - 1]) / NUM_STEPS))


def main() -> None:
    communicator = connect()
    seconds = {
        label: seconds_per_step(communicator, label, *map(float, sys.argv[1:])) for label in ALGORITHMS
    }
    if communicator.rank == 0:
        print(json.dumps(seconds), flush=True)


if __name__ == "__main__":
    main()
