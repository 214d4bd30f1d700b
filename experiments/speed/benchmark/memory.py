"""Measures a worker's memory with a 100 MB model (200 MB with --layers 10), on two or more ranks.

    mpirun -np 2 python -m experiments.speed.benchmark.memory --directory DIR --algorithm bare|NAME|horovod --steps 6

It prints the peak memory of two phases, in bytes above the memory that the process had before it built the model.
The phases are training, including finish() and consensus(), and an evaluation. The peak is the kernel's VmHWM, which is
reset before each phase. It also prints the private memory and the PSS after the last step. PSS counts a page that k
processes share as 1/k for each. SGP (with tau 1 here) needs it, because SGP writes into the other rank's memory, which
the peak would count twice.
"""

from __future__ import annotations

import contextlib
import gc
import json
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import torch
from torch import nn

from experiments.speed.benchmark import workbench
from experiments.speed.benchmark.piece import parse_arguments
from pushreduce import algorithms
from pushreduce.algorithms.base.algorithm import Algorithm
from pushreduce.algorithms.worker.worker import build_algorithm
from pushreduce.communication.runtime.health import shutdown
from pushreduce.research.training.evaluator import Evaluator
from pushreduce.research.training.rank_model import RankModel
from pushreduce.research.training.schedule import build_optimizer
from pushreduce.research.training.settings.command_line import parse
from pushreduce.workloads import build_workload
from pushreduce.workloads.interface import Workload
from pushreduce.workloads.settings import DataSettings

WIDTH = 2236  # One layer has 20 MB.


def wide_model(num_layers: int) -> nn.Module:
    """Returns a model for the digits data set whose memory is almost entirely parameters."""
    layers: list[nn.Module] = [nn.Flatten(), nn.ZeroPad1d((0, WIDTH - 64))]
    for _ in range(num_layers):
        layers += [nn.Linear(WIDTH, WIDTH), nn.ReLU()]
    return nn.Sequential(*layers, nn.AdaptiveAvgPool1d(10))


def observe(algorithm: Algorithm, workload: Workload) -> None:
    """Evaluates as a run does between two steps. It is collective."""
    run: Any = SimpleNamespace(
        settings=parse([]),
        communicator=algorithm.communicator,
        algorithm=algorithm,
        workload=workload,
        rank_model=RankModel(algorithm, workload),
        device=torch.device("cpu"),
        moving_average=None,
        divided_order=None,
    )
    observer = algorithm.communicator.open_observer()
    evaluator = Evaluator(run, observer, stop_wanted=lambda: False)
    observer.complete(wait.condition for wait in evaluator.observe(evaluator.take_copies(), "benchmark"))


def main() -> None:
    """Runs the benchmark and prints one line of JSON."""
    arguments = parse_arguments(__doc__)
    settings = None
    if arguments.algorithm in algorithms.specs():
        options = arguments.options or ("--tau 1" if arguments.algorithm == "sgp" else "")
        settings = parse(["--algorithm", arguments.algorithm, *options.split()]).of_algorithm
    communicator = workbench.start()
    workload = build_workload(
        DataSettings(batch_size_per_rank=8), seed=0, rank=communicator.rank, size=communicator.size
    )
    warm_up_libraries(workload)
    communicator.average(torch.zeros(8 << 20), "first")
    communicator.barrier()
    before, parts_before = resident_bytes("VmRSS"), mapped_bytes()
    model = wide_model(arguments.layers)
    optimizer = build_optimizer(workbench.OPTIMIZER, model)
    algorithm: Algorithm | None = None
    if arguments.algorithm in algorithms.specs():
        algorithm = build_algorithm(arguments.algorithm, model, optimizer, communicator, settings)
    elif arguments.algorithm == "horovod":
        import horovod.torch as hvd

        optimizer = hvd.DistributedOptimizer(optimizer, named_parameters=model.named_parameters())
    else:
        assert arguments.algorithm == "bare"
    gc.collect()

    reset_peak()
    batches = workload.train_batches()
    for _ in range(arguments.steps):
        batch = next(batches)
        optimizer.zero_grad()
        workload.loss(model, batch).backward()
        if algorithm is None:
            optimizer.step()
        else:
            algorithm.step(batch.num_samples)
    communicator.barrier()
    bytes_per_step = 0 if algorithm is None else algorithm.stats.bytes_sent / arguments.steps
    after_steps = {name: value - parts_before[name] for name, value in mapped_bytes().items()}
    if algorithm is not None:
        algorithm.finish()
        with algorithm.consensus():
            pass
    peaks = {"training": resident_bytes("VmHWM") - before, **after_steps}
    communicator.barrier()
    if algorithm is not None:
        reset_peak()
        observe(algorithm, workload)
        peaks["evaluation"] = resident_bytes("VmHWM") - before
    model_bytes = sum(p.nbytes for p in model.parameters())
    all_peaks = communicator.allgather(peaks)
    if communicator.rank == 0:
        line = {"model_bytes": model_bytes, "sent_bytes_per_step": bytes_per_step, "peaks_by_rank": all_peaks}
        print(json.dumps(line), flush=True)
    communicator.barrier()
    shutdown.shut_down()


def warm_up_libraries(workload: Workload) -> None:
    """Takes one step with a tiny model, so that torch's one-time allocations are not charged to the worker."""
    model = nn.Sequential(nn.Flatten(), nn.Linear(64, 64), nn.Linear(64, 10))
    optimizer = build_optimizer(workbench.OPTIMIZER, model)
    workload.loss(model, next(workload.train_batches())).backward()
    optimizer.step()


def resident_bytes(field: str) -> int:
    """Returns VmRSS or VmHWM of this process."""
    for line in Path("/proc/self/status").read_text().splitlines():
        if line.startswith(field + ":"):
            return 1024 * int(line.split()[1])
    raise AssertionError(f"/proc/self/status has no {field}")


def mapped_bytes() -> dict[str, int]:
    """Returns the current "pss" and "private" memory of this process."""
    fields = dict(line.split(":") for line in Path("/proc/self/smaps_rollup").read_text().splitlines()[1:])
    kib = {name: int(value.split()[0]) for name, value in fields.items()}
    return {"pss": 1024 * kib["Pss"], "private": 1024 * (kib["Private_Clean"] + kib["Private_Dirty"])}


def reset_peak() -> None:
    """Resets VmHWM to VmRSS. Some containers forbid this, and the peak then includes the set-up."""
    with contextlib.suppress(PermissionError):
        Path("/proc/self/clear_refs").write_text("5")


if __name__ == "__main__":
    main()
