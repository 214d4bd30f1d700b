"""Trains with what PyTorch itself has against slow networks: settings.yaml's training, on 8 local ranks over gloo.

    OMP_NUM_THREADS=1 python experiments/time_to_accuracy/torch_peers.py
    OMP_NUM_THREADS=1 python experiments/time_to_accuracy/torch_peers.py experiments/fashion_mnist/algorithms

Here a run ends as soon as it has the accuracy that is asked for; with another experiment's settings it is trained to
its end. Writes torch_peers.csv into the folder, from which `accuracy_times.py` has their epochs; their time is measured
elsewhere. Runs that are in it are not repeated. DDP without a hook has SGD-AR's updates: that its curve is SGD-AR's
says that both train alike.
"""

from __future__ import annotations

import csv
import math
import os
import sys
import tempfile
import warnings
from collections.abc import Callable
from copy import deepcopy
from dataclasses import replace
from pathlib import Path

import torch
from accuracy_times import ACCURACY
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
from pushreduce.training.evaluate import score
from pushreduce.training.model import initial_model
from pushreduce.training.schedule import LearningRate, build_optimizer
from pushreduce.training.settings.run import Settings, load
from pushreduce.workloads import workload_of_rank
from pushreduce.workloads.interface import Workload

FOLDER = Path(__file__).resolve().parent
COLUMNS = ("variant", "seed", "epoch", "top1_percent")
NUM_RANKS = 8
MAX_EPOCHS = 1.0
"""Until it has the accuracy."""
PERIOD = 8
"""Of PyTorch's local SGD, whose first steps average gradients: so many here, too."""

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


PEERS = {  # by the names that experiments/speed has
    "DDP": plain,
    "DDP, bfloat16": bfloat16,
    "DDP, float16": float16,
    **{f"DDP, PowerSGD({rank})": power_sgd(rank) for rank in (1, 2, 3, 4)},
    "PyTorch's local SGD(8)": local_sgd,
}


def main() -> None:
    folder = Path(sys.argv[1]).resolve() if len(sys.argv) > 1 else FOLDER
    settings, enough = load(folder / "settings.yaml"), math.inf
    if folder == FOLDER:
        settings = replace(settings, training=replace(settings.training, epochs=MAX_EPOCHS))
        enough = ACCURACY
    known, output = set(), folder / "torch_peers.csv"
    if output.exists():
        with output.open(newline="") as file:
            known = {(row["variant"], int(row["seed"])) for row in csv.DictReader(file)}
    else:
        output.write_text(",".join(COLUMNS) + "\n")
    for seed in read_plan(folder)["seeds"]:
        peers = [peer for peer in PEERS if (peer, seed) not in known]
        if peers:
            seeded = replace(settings, seed=seed)
            deal = workload_of_rank(settings.data, settings.of_workload, seed=seed, size=NUM_RANKS)
            with tempfile.TemporaryDirectory() as meeting:
                # Forks have the data set and torch already.
                torch.multiprocessing.start_processes(
                    take_part,
                    (seeded, deal, peers, enough, output, f"file://{meeting}/gloo"),
                    NUM_RANKS,
                    start_method="fork",
                )


def take_part(
    rank: int,
    settings: Settings,
    deal: Callable[[int], Workload],
    peers: list[str],
    enough: float,
    output: Path,
    meeting: str,
) -> None:
    """One rank of all trainings of a seed; the first adds their curves to the file."""
    torch.set_num_threads(1)
    warnings.filterwarnings("ignore", "Grad strides do not match")
    os.environ.setdefault("GLOO_SOCKET_IFNAME", "lo")
    distributed.init_process_group("gloo", init_method=meeting, rank=rank, world_size=NUM_RANKS)
    workload = deal(rank)
    for peer in peers:
        curve = train(settings, workload, peer, enough)
        if rank == 0:
            with output.open("a", newline="") as file:
                rows = [(peer, settings.seed, f"{epoch:.4f}", f"{top1:.2f}") for epoch, top1 in curve]
                csv.writer(file, lineterminator="\n").writerows(rows)
            print(f"{peer}, seed {settings.seed}: {curve[-1][1]:.2f} %", flush=True)
    distributed.destroy_process_group()


def train(settings: Settings, workload: Workload, peer: str, enough: float) -> list[tuple[float, float]]:
    """(epoch, top-1 % of the mean model) at every evaluation; the last is the first that has `enough`."""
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
    while samples < training.epochs * num_samples and not (curve and curve[-1][1] >= enough):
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
    """On the whole validation set, of which every rank has its part; `model` stays as it is."""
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
