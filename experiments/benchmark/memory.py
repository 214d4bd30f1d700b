"""Two or more ranks: memory of a worker on a model of 100 MB (--layers 10: 200), to compare variants.

    mpirun -np 2 python -m experiments.benchmark.memory --directory DIR --algorithm bare|NAME|horovod --steps 6

Prints, in bytes, what each phase had at its highest above what the process had before its model: steps with finish()
and consensus(), and an evaluation. The peak is the kernel's (VmHWM), set back before each phase. And what the process
has after its last step, all (PSS: a page that k processes share counts a k-th for each) and its own alone; SGP, with
tau 1 here, writes into the other's memory, which a peak would count twice.
"""

from __future__ import annotations

import contextlib
import gc
import json
from pathlib import Path

import torch
from torch import nn

from experiments.benchmark import workbench
from experiments.benchmark.piece import parse_arguments
from pushreduce import algorithms
from pushreduce.algorithms.base.algorithm import Algorithm
from pushreduce.communication.mpi.health import shutdown
from pushreduce.training.evaluate import evaluate
from pushreduce.training.schedule import build_optimizer
from pushreduce.training.settings.command_line import parse
from pushreduce.workloads import build_workload
from pushreduce.workloads.interface import Workload
from pushreduce.workloads.settings import DataSettings

WIDTH = 2236  # a layer of 20 MB


def wide_model(num_layers: int) -> nn.Module:
    """A model of digits that is nearly all parameters."""
    layers: list[nn.Module] = [nn.Flatten(), nn.ZeroPad1d((0, WIDTH - 64))]
    for _ in range(num_layers):
        layers += [nn.Linear(WIDTH, WIDTH), nn.ReLU()]
    return nn.Sequential(*layers, nn.AdaptiveAvgPool1d(10))


def main() -> None:
    """Measures and prints a line of JSON."""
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
        algorithm = algorithms.build(arguments.algorithm, model, optimizer, communicator, settings)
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
        own = algorithm.parameters.new_payload()
        algorithm.parameters.copy_to(own)
        evaluate(algorithm, workload, own, batch_norm="mean")
        peaks["evaluation"] = resident_bytes("VmHWM") - before
    model_bytes = sum(p.nbytes for p in model.parameters())
    all_peaks = communicator.allgather(peaks)
    if communicator.rank == 0:
        line = {"model_bytes": model_bytes, "sent_bytes_per_step": bytes_per_step, "peaks_by_rank": all_peaks}
        print(json.dumps(line), flush=True)
    communicator.barrier()
    shutdown.shut_down()


def warm_up_libraries(workload: Workload) -> None:
    """A step of a tiny model: what torch allocates once is not the worker's."""
    model = nn.Sequential(nn.Flatten(), nn.Linear(64, 64), nn.Linear(64, 10))
    optimizer = build_optimizer(workbench.OPTIMIZER, model)
    workload.loss(model, next(workload.train_batches())).backward()
    optimizer.step()


def resident_bytes(field: str) -> int:
    """VmRSS or VmHWM of this process."""
    for line in Path("/proc/self/status").read_text().splitlines():
        if line.startswith(field + ":"):
            return 1024 * int(line.split()[1])
    raise AssertionError(f"/proc/self/status has no {field}")


def mapped_bytes() -> dict[str, int]:
    """Of this process now, "pss" and "private"."""
    fields = dict(line.split(":") for line in Path("/proc/self/smaps_rollup").read_text().splitlines()[1:])
    kib = {name: int(value.split()[0]) for name, value in fields.items()}
    return {"pss": 1024 * kib["Pss"], "private": 1024 * (kib["Private_Clean"] + kib["Private_Dirty"])}


def reset_peak() -> None:
    """VmHWM := VmRSS. Not allowed in some containers; the peak since the process began then includes the set-up."""
    with contextlib.suppress(PermissionError):
        Path("/proc/self/clear_refs").write_text("5")


if __name__ == "__main__":
    main()
