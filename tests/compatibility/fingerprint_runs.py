"""Prints checksums of the losses, traces and weights of many small simulated runs, to check a refactoring.

    PYTHONPATH=OLD_TREE/src python tests/compatibility/fingerprint_runs.py > before.txt
    python tests/compatibility/fingerprint_runs.py | diff before.txt -

The checksums depend on the CPU and on torch's version, so they are not stored. Only the sharded jobs use real ranks.
Those with `join` or at their own pace repeat exactly because their time is virtual, so a change of timing shows too.
"""

from __future__ import annotations

import contextlib
import hashlib
import io
import logging
import tempfile
from pathlib import Path
from unittest import mock

import torch
from optimizer_program import NUM_RANKS, build, train
from record_release import COMPRESSED_OPTIMIZERS, MORE_OPTIMIZERS
from stopped_jobs import LOW_MEMORY, SMALL, WHITENED, slow_cluster, start_and_resume

from pushreduce import algorithms
from pushreduce.communication.simulated.cluster.model import ClusterModel
from pushreduce.research.simulation.simulated_run import train_simulated
from pushreduce.research.training import console
from pushreduce.research.training.reporting.metrics import read_records
from pushreduce.research.training.settings.command_line import parse

STREAMING = [
    each.removeprefix("--algorithm ")
    for each in (
        WHITENED,
        LOW_MEMORY,
        f"{WHITENED} --offload",
        f"{LOW_MEMORY} --offload",
        f"{WHITENED} --worker host",
        f"{WHITENED} --pace own --emulated-rank-slowness 1 1 3 3",
        f"{LOW_MEMORY} --pace own --emulated-rank-slowness 1 1 3 3 --worker host --offload",
    )
]
TRACED = [
    *algorithms.specs(),
    "allreduce --compression 2bit:hadamard",
    "allreduce --compression lowrank:1",
    "lasgd --staleness 3 --compression 4bit",
    "lasgd --worker host",
    "sgp --staleness 1",
    *STREAMING,
]
NOT_TRACED = [
    "auto",
    "auto --optimizer adamw --base-lr 0.001",
    "allreduce --accumulation-steps 2 --max-grad-norm 0.1 --ema-decay 0.9",
    *(f"{name} --autocast float16" for name in ("allreduce", "lasgd", "pipesgd")),
    *STREAMING,
    "auto --emulated-rank-slowness 1 1 3 3",
]


def checksum(value):
    return hashlib.sha256(repr(value).encode()).hexdigest()[:12]


def of_command(options):
    cluster = ClusterModel(2, 1e5, latency_seconds=1e-3, ranks_per_host=2, step_seconds=0.1)
    with (
        tempfile.TemporaryDirectory() as folder,
        contextlib.redirect_stdout(io.StringIO()),
        mock.patch.object(console, "draw_curves"),
        mock.patch.object(logging.getLogger("pushreduce"), "handlers", []),
    ):
        run = Path(folder, "run")
        command = f"{SMALL} --epochs 4 --emulated-jitter 0.2 --run-dir {run} --algorithm {options}"
        train_simulated(parse(command.split()), cluster)
        records = [each for path in sorted(run.glob("metrics.*")) for each in read_records(path)]
        steps = [each for each in records if each["kind"] == "step"]
        traces = [path.read_text() for path in sorted(run.glob("trace*.jsonl"))]
        assert bool(traces) == ("--trace" in options)
        weights = [each.tolist() for each in torch.load(run / "model.pt").values()]
    losses, num_bytes = [each["loss"] for each in steps], sum(each["bytes_sent"] for each in steps)
    return f"losses {checksum(losses)}, traces {checksum(traces)}, weights {checksum(weights)}, {num_bytes} bytes"


def of_script(options):
    def run_rank(communicator):
        torch.manual_seed(0)
        model, optimizer = build(communicator, options)
        for _ in range(2):
            train(model, optimizer, communicator.rank)
        return [each.tolist() for each in model.parameters()]

    return f"weights {checksum(slow_cluster(NUM_RANKS).run(run_rank))}"


def of_stopped_jobs():
    with tempfile.TemporaryDirectory() as folder, contextlib.redirect_stdout(io.StringIO()):
        results = start_and_resume(Path(folder, "work"))
    return {
        name: f"weights {checksum([each.tolist() for each in result['weights'].values()])}, {result['samples']} samples"
        for name, result in results.items()
    }


if __name__ == "__main__":
    for options in [*(f"{each} --trace --dtype float64" for each in TRACED), *NOT_TRACED]:
        print(f"train --algorithm {options}: {of_command(options)}")
    defaults = {name: {"algorithm": name} for name in algorithms.specs()}
    for name, options in (defaults | MORE_OPTIMIZERS | COMPRESSED_OPTIMIZERS).items():
        print(f"DistributedOptimizer, {name}: {of_script(options)}")
    for name, line in of_stopped_jobs().items():
        print(f"stopped and resumed, {name}: {line}")
