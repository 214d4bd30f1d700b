"""Trains an experiment's settings with PyTorch's own methods for slow networks, on 8 local ranks over gloo.

    OMP_NUM_THREADS=1 python -m experiments.time_to_accuracy.torch_peers experiments/fashion_mnist/algorithms

It appends the accuracy curves to torch_peers.csv in the experiment's directory, and does not repeat the runs in that
file. experiments/speed measures the speed of these methods. DDP without a hook makes the same updates as SGD-AR, so
equal curves show that both train in the same way.
"""

from __future__ import annotations

import argparse
import csv
import os
import tempfile
import warnings
from collections.abc import Callable
from copy import deepcopy
from dataclasses import replace
from pathlib import Path

import torch
from torch import distributed, nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import bf16_compress_hook, fp16_compress_hook
from torch.distributed.algorithms.ddp_comm_hooks.post_localSGD_hook import (
    PostLocalSGDState,
    post_localSGD_hook,
)
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook
from torch.distributed.algorithms.model_averaging.averagers import PeriodicModelAverager
from torch.distributed.optim import PostLocalSGDOptimizer
from torch.nn.parallel import DistributedDataParallel

from experiments.harness.experiment import read_plan
from experiments.harness.table_files import read_rows
from pushreduce.training.evaluate import score
from pushreduce.training.model import initial_model
from pushreduce.training.schedule import LearningRate, build_optimizer
from pushreduce.training.settings.run import Settings, load
from pushreduce.workloads import workload_of_rank
from pushreduce.workloads.interface import Workload

COLUMNS = ("variant", "seed", "epoch", "top1_percent")
NUM_RANKS = 8
PERIOD = 8
"""The averaging period of PyTorch's local SGD, and also the number of its initial steps that average gradients."""

Optimizer = torch.optim.Optimizer


def plain(net: DistributedDataParallel, optimizer: Optimizer) -> Optimizer:
    return optimizer


def bfloat16(net: DistributedDataParallel, optimizer: Optimizer) -> Optimizer:
    net.register_comm_hook(None, bf16_compress_hook)
    return optimizer


def float16(net: DistributedDataParallel, optimizer: Optimizer) -> Optimizer:
    net.register_comm_hook(None, fp16_compress_hook)
    return optimizer


def power_sgd(rank: int) -> Callable[[DistributedDataParallel, Optimizer], Optimizer]:
    def prepare(net: DistributedDataParallel, optimizer: Optimizer) -> Optimizer:
        state = PowerSGDState(None, matrix_approximation_rank=rank, start_powerSGD_iter=2)
        net.register_comm_hook(state, powerSGD_hook)
        return optimizer

    return prepare


def local_sgd(net: DistributedDataParallel, optimizer: Optimizer) -> Optimizer:
    state = PostLocalSGDState(None, None, PERIOD, post_local_gradient_allreduce=False)
    net.register_comm_hook(state, post_localSGD_hook)
    return PostLocalSGDOptimizer(optimizer, PeriodicModelAverager(PERIOD, warmup_steps=PERIOD))


PEERS = {  # The names are those of experiments/speed.
    "DDP": plain,
    "DDP, bfloat16": bfloat16,
    "DDP, float16": float16,
    **{f"DDP, PowerSGD({rank})": power_sgd(rank) for rank in (1, 2, 3, 4)},
    "PyTorch's local SGD(8)": local_sgd,
}


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("experiment", type=Path, help="directory with settings.yaml and runs.yaml")
    folder = parser.parse_args().experiment.resolve()
    settings = load(folder / "settings.yaml")
    known, output = set(), folder / "torch_peers.csv"
    if output.exists():
        known = {(row["variant"], int(row["seed"])) for row in read_rows(output)}
    else:
        output.write_text(",".join(COLUMNS) + "\n")
    for seed in read_plan(folder)["seeds"]:
        peers = [peer for peer in PEERS if (peer, seed) not in known]
        if peers:
            seeded = replace(settings, seed=seed)
            workload_of = workload_of_rank(settings.data, settings.of_workload, seed=seed, size=NUM_RANKS)
            with tempfile.TemporaryDirectory() as rendezvous:
                # Forked processes already have the data set and torch loaded.
                torch.multiprocessing.start_processes(
                    run_rank,
                    (seeded, workload_of, peers, output, f"file://{rendezvous}/gloo"),
                    NUM_RANKS,
                    start_method="fork",
                )


def run_rank(
    rank: int,
    settings: Settings,
    workload_of: Callable[[int], Workload],
    peers: list[str],
    output: Path,
    rendezvous: str,
) -> None:
    """Runs one rank of all trainings of a seed. Rank 0 appends the curves to the file."""
    torch.set_num_threads(1)
    warnings.filterwarnings("ignore", "Grad strides do not match")
    os.environ.setdefault("GLOO_SOCKET_IFNAME", "lo")
    distributed.init_process_group("gloo", init_method=rendezvous, rank=rank, world_size=NUM_RANKS)
    workload = workload_of(rank)
    for peer in peers:
        curve = train(settings, workload, peer)
        if rank == 0:
            with output.open("a", newline="") as file:
                rows = [(peer, settings.seed, f"{epoch:.4f}", f"{top1:.2f}") for epoch, top1 in curve]
                csv.writer(file, lineterminator="\n").writerows(rows)
            print(f"{peer}, seed {settings.seed}: {curve[-1][1]:.2f} %", flush=True)
    distributed.destroy_process_group()


def train(settings: Settings, workload: Workload, peer: str) -> list[tuple[float, float]]:
    """Trains, and returns (epoch, top-1 % of the mean model) for every evaluation."""
    model = initial_model(settings, workload, torch.device("cpu"))
    net = DistributedDataParallel(model)
    optimizer = PEERS[peer](net, build_optimizer(settings.optimizer, model))
    batch_size, num_samples = NUM_RANKS * workload.batch_size_per_rank, workload.num_train_samples
    training = settings.training
    rate = LearningRate(
        settings.optimizer,
        global_batch_size=batch_size,
        num_train_samples=num_samples,
        epochs=training.epochs,
    )
    batches, curve, samples = workload.train_batches(), [], 0
    while samples < training.epochs * num_samples:
        for group in optimizer.param_groups:
            group["lr"] = rate(samples)
        optimizer.zero_grad()
        workload.loss(net, next(batches)).backward()
        optimizer.step()
        samples += batch_size
        if samples >= (len(curve) + 1) * training.evaluate_every_epochs * num_samples:
            curve.append((samples / num_samples, top1_of_mean(model, workload)))
    return curve


def top1_of_mean(model: nn.Module, workload: Workload) -> float:
    """Returns the mean model's top-1 % on the whole validation set, of which each rank has a part. `model` is kept."""
    mean = deepcopy(model)
    for parameter in mean.parameters():
        distributed.all_reduce(parameter.data)
        parameter.data /= NUM_RANKS
    sums, _ = score(mean, workload)
    total = torch.tensor(list(sums.values()), dtype=torch.float64)
    distributed.all_reduce(total)
    return workload.measure(dict(zip(sums, total.tolist(), strict=True)))["top1_percent"]


if __name__ == "__main__":
    main()
