#!/usr/bin/env python
"""Tests whether the gradient average within a host waits for an average between hosts (--worker host).

    mpirun -np 4 -machinefile FILE python -m experiments.in_host_average.measure      two hosts with two ranks each

Two kinds of block alternate. One times in-host averages of 1 MB alone. The other times them while Horovod averages
10 MB between hosts, either among the leaders (as in training) or among all ranks. The script writes results.csv and
environment.json.
"""

from __future__ import annotations

import json
import os
import time
from pathlib import Path
from typing import Any

import torch

from experiments.benchmark import pairs
from experiments.harness.table_files import write_rows
from pushreduce.communication.interface.communicator import Communicator, HostSplit
from pushreduce.communication.mpi import connection
from pushreduce.communication.runtime.environment import describe_environment
from pushreduce.communication.runtime.health import shutdown

NUM_PAIRS, AVERAGES_PER_BLOCK, NUM_WARM_UPS = 40, 10, 5
IN_HOST_ELEMENTS, BETWEEN_ELEMENTS = 1_000_000 // 4, 10_000_000 // 4
SETTLING_SECONDS = 0.05  # After this time, the large average is certainly in flight.
BOUND = 1.2
HERE = Path(__file__).parent


class InHost:
    """Averages 1 MB within the host, from a separate buffer on each rank, as a step of `HostWorker` does."""

    def __init__(self, split: HostSplit) -> None:
        self._host = split.host
        self._own = torch.ones(IN_HOST_ELEMENTS)
        shared = split.host.shared(split.host.size * IN_HOST_ELEMENTS, torch.float32)
        self._rows = shared.view(split.host.size, IN_HOST_ELEMENTS)

    def block(self) -> float:
        """Returns the mean seconds per average over one block."""
        start = time.perf_counter()
        for _ in range(AVERAGES_PER_BLOCK):
            self._rows[self._host.rank].copy_(self._own)
            self._host.sum_rows(self._rows)
            self._host.barrier()
        seconds = time.perf_counter() - start
        assert bool((self._rows[0] == self._host.size).all()), "the result is not the sum"
        return seconds / AVERAGES_PER_BLOCK


def measure(everyone: Communicator, in_host: InHost, between: Communicator | None) -> tuple[list, list, int]:
    """Times pairs of blocks, without and with a large average in flight.

    Args:
        between: this rank's communicator between hosts, or None if it takes no part in that average.

    Returns:
        The slowest rank's seconds without and with the large average, and how many large averages outlasted a block.
    """
    payload = torch.ones(BETWEEN_ELEMENTS)
    seconds: tuple[list[float], list[float]] = ([], [])
    num_outlasting = 0
    for pair in range(NUM_WARM_UPS + NUM_PAIRS):
        for is_in_flight in (False, True) if pair % 2 == 0 else (True, False):
            everyone.barrier()
            handle = between.average_async(payload, "between.hosts") if between and is_in_flight else None
            time.sleep(SETTLING_SECONDS)
            own = in_host.block()
            outlasts = handle is None or not handle.done()
            if handle is not None:
                handle.wait()
            gathered = everyone.allgather((own, outlasts))
            if pair >= NUM_WARM_UPS:
                seconds[is_in_flight].append(max(each for each, _ in gathered))
                num_outlasting += is_in_flight and all(outlasted for _, outlasted in gathered)
    return *seconds, num_outlasting


def main() -> None:
    communicator = connection.connect(worker="host")
    split = communicator.split_by_host()
    num_hosts = max(split.host_of_rank) + 1
    if num_hosts < 2 or num_hosts == communicator.size:
        shutdown.exit_with_bad_input("run this on at least two hosts, with at least two ranks on each")
    in_host = InHost(split)
    environment = describe_environment(communicator.size)
    figures: list[dict[str, Any]] = []
    for name, between in (("leaders", split.leaders), ("all ranks", communicator)):
        load = os.getloadavg()
        alone, meanwhile, num_outlasting = measure(communicator, in_host, between)
        ratios = [b / a for a, b in zip(alone, meanwhile, strict=True)]
        figure = {
            "between": name,
            "hosts": num_hosts,
            "ranks": communicator.size,
            "alone_ms": 1e3 * float(torch.tensor(alone).median()),
            "meanwhile_ms": 1e3 * float(torch.tensor(meanwhile).median()),
            **pairs.describe(ratios),
            "outlasted": num_outlasting,
            "bound": BOUND,
            "load_average": load[0],
            "commit": environment["commit"],
        }
        figures.append(figure)
        if communicator.rank == 0:
            print(json.dumps(figure), flush=True)
    if communicator.rank == 0:
        write_rows(
            HERE / "results.csv",
            ({k: f"{v:.4g}" if isinstance(v, float) else v for k, v in figure.items()} for figure in figures),
        )
        (HERE / "environment.json").write_text(json.dumps(environment, indent=2) + "\n")
    shutdown.shut_down()


if __name__ == "__main__":
    main()
