"""Trains LeNet on Fashion-MNIST on one host, with pushreduce or torchft, and prints what happens as lines of JSON.

Every step is padded with a sleep, so that the host has a given speed.
"""

from __future__ import annotations

import argparse
import gzip
import json
import os
import socket
import time
from datetime import timedelta
from typing import Any

import torch
from torch import nn
from torch.nn import functional
from torch.utils.data import TensorDataset

import pushreduce
from experiments.harness.checkout import ROOT

BATCH_SIZE, EPOCHS, PEAK_RATE = 32, 5, 2e-3
LIGHTHOUSE_PORT, PERIOD_SECONDS = 29510, 12.8
MARK = "event: "


def say(**facts: Any) -> None:
    print(MARK + json.dumps({"time": time.monotonic(), "pid": os.getpid(), **facts}), flush=True)


def _read(split: str) -> TensorDataset:
    def values(kind: str, header_bytes: int) -> torch.Tensor:
        data = gzip.decompress((ROOT / "data" / "fashion-mnist" / f"{split}-{kind}-ubyte.gz").read_bytes())
        return torch.frombuffer(bytearray(data), dtype=torch.uint8, offset=header_bytes)

    return TensorDataset(values("images-idx3", 16).view(-1, 1, 28, 28), values("labels-idx1", 8).long())


class Task:
    def __init__(self, seed: int, step_seconds: float) -> None:
        self.train, self.test = map(_read, ("train", "t10k"))
        torch.manual_seed(seed)
        self.model = nn.Sequential(
            *(nn.Conv2d(1, 6, 5, padding=2), nn.ReLU(), nn.MaxPool2d(2)),
            *(nn.Conv2d(6, 16, 5), nn.ReLU(), nn.MaxPool2d(2), nn.Flatten()),
            *(nn.Linear(400, 120), nn.ReLU(), nn.Linear(120, 84), nn.ReLU(), nn.Linear(84, 10)),
        )
        self.optimizer = torch.optim.AdamW(self.model.parameters(), PEAK_RATE)
        self._step_seconds = step_seconds

    def loss(self, data: TensorDataset, indices: Any) -> torch.Tensor:
        images, labels = data[indices]
        return functional.cross_entropy(self.model(images / 127.5 - 1), labels)

    def backward(self, indices: Any, progress: float) -> None:
        end = time.monotonic() + self._step_seconds
        self.optimizer.param_groups[0]["lr"] = PEAK_RATE * max(1 - progress, 0.0)
        self.optimizer.zero_grad()
        self.loss(self.train, indices).backward()
        time.sleep(max(end - time.monotonic(), 0.0))

    @torch.no_grad()
    def validation_loss(self) -> float:
        return float(
            torch.stack([self.loss(self.test, each) for each in torch.arange(10_000).split(500)]).mean()
        )


def with_pushreduce(task: Task, arguments: argparse.Namespace) -> None:
    optimizer = pushreduce.DistributedOptimizer(task.optimizer, task.model, "auto", join="node0,node1,node2")
    sampler = pushreduce.SharedBatchSampler(
        task.train, BATCH_SIZE, optimizer, seed=arguments.seed, epochs=EPOCHS
    )
    for _ in range(EPOCHS):
        for indices in sampler:
            task.backward(indices, optimizer.global_samples / (EPOCHS * len(task.train)))
            optimizer.step(num_samples=len(indices))
            say(kind="step")
    with optimizer.consensus():
        steps = {each.label: each.num_samples // BATCH_SIZE for each in optimizer.hosts}
        say(kind="end", kept_steps=steps, loss=task.validation_loss())


def with_torchft(task: Task, arguments: argparse.Namespace) -> None:
    """Each host takes as many steps as fit into a period, so that a fast one does not wait. It ends by the clock."""
    os.environ["RUST_LOG"], os.environ["TORCHFT_USE_OTEL"] = "error", "false"
    from torchft import Manager, ProcessGroupGloo
    from torchft.local_sgd import DiLoCo

    def heal(state: dict[str, Any]) -> None:
        task.model.load_state_dict(state["model"])
        task.optimizer.load_state_dict(state["optimizer"])

    name, period = socket.gethostname(), round(PERIOD_SECONDS / arguments.step_seconds)
    store = torch.distributed.TCPStore(name, 0, is_master=True, wait_for_workers=False)
    manager = Manager(
        pg=ProcessGroupGloo(timeout=timedelta(seconds=3)),
        load_state_dict=heal,
        state_dict=lambda: {"model": task.model.state_dict(), "optimizer": task.optimizer.state_dict()},
        min_replica_size=1,
        use_async_quorum=False,
        timeout=timedelta(seconds=10),
        rank=0,
        world_size=1,
        store_addr=name,
        store_port=store.port,
        lighthouse_addr=f"http://node3:{LIGHTHOUSE_PORT}",
        replica_id=name,
        init_sync=False,
        quorum_retries=10,
    )
    outer = torch.optim.SGD(task.model.parameters(), 1.0, 0.25, nesterov=True)
    torch.seed()
    with DiLoCo(manager, [task.model], task.optimizer, outer, sync_every=period, use_bucketization=True):
        while (progress := (time.monotonic() - arguments.began_at) / arguments.seconds) < 1:
            before = manager.current_step()
            for _ in range(period):
                task.backward(torch.randint(len(task.train), (BATCH_SIZE,)), progress)
                task.optimizer.step()
                say(kind="step")
            # A failed round does not count, and a healed host has skipped some.
            say(kind="round", kept_steps=period * (manager.current_step() == before + 1))
    say(kind="end", loss=task.validation_loss())
    os._exit(0)


def serve_lighthouse() -> None:
    os.environ["RUST_LOG"] = "error"
    from torchft.coordination import LighthouseServer

    # A host that returns is out of phase, so the others must wait for it for longer than a period.
    server = LighthouseServer(f"[::]:{LIGHTHOUSE_PORT}", 1, join_timeout_ms=15_000, heartbeat_timeout_ms=1000)
    say(kind="ready", address=server.address())
    time.sleep(24 * 3600)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("system", choices=["pushreduce", "torchft", "lighthouse"])
    parser.add_argument("--seed", type=int, default=0)
    for name in ("--step-seconds", "--began-at", "--seconds"):
        parser.add_argument(name, type=float, default=0.0)
    arguments = parser.parse_args()
    say(kind="start")
    if arguments.system == "lighthouse":
        serve_lighthouse()
    elif arguments.system == "pushreduce":
        pushreduce.init(backend="torch")
        with_pushreduce(Task(arguments.seed, arguments.step_seconds), arguments)
    else:
        with_torchft(Task(arguments.seed, arguments.step_seconds), arguments)


if __name__ == "__main__":
    main()
