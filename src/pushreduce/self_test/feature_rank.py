"""The script that `features.py` starts. It trains with one feature, through the same calls as a user's script."""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Iterable
from contextlib import nullcontext
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import nn

from pushreduce.algorithms.auto.candidates import ALL_REDUCE, streaming
from pushreduce.communication.runtime.devices import gpus
from pushreduce.frozen_objects import freeze_objects
from pushreduce.optimizer import process
from pushreduce.optimizer.optimizer import DistributedOptimizer
from pushreduce.optimizer.sampler import SharedBatchSampler
from pushreduce.research.training.compute.autocast import autocast
from pushreduce.self_test.features import FEATURES, Feature
from pushreduce.self_test.processes import NUM_RANKS

_NUM_INPUTS = 33
"""The number of the model's inputs.

It is odd, which would leave the following parameters unaligned in a flat buffer without padding.
"""
_NUM_STEPS = 24
_NUM_PLAIN_STEPS = 10
_NUM_UNTIMED_STEPS = 8
_NUM_COMPARED = 1 << 12
_LEARNT, _LEARNT_UNDER_JOIN = 0.5, 0.75
"""The share of the loss that may remain. On a busy machine, the rounds of hosts that join are long, and leave 0.6."""


class _Size(NamedTuple):
    width: int
    depth: int
    batch_size: int
    num_passes: int = 1
    dtype: torch.dtype = torch.float32


_EXACT = _Size(32, 2, 16, 2, dtype=torch.float64)
_TIMED = {"cpu": _Size(256, 4, 2048), "cuda": _Size(2048, 4, 4096, num_passes=12)}
"""The size of the timed model and its batches, by the type of device.

On a GPU, that is 17 million weights and 49,152 samples per step.
"""


class _Block(nn.Linear):
    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return x + 0.1 * super().forward(x).tanh()


class _Training:
    """A model with the feature's sharding and compilation, and its plain optimizer."""

    def __init__(self, feature: Feature, size: _Size, device: torch.device) -> None:
        self._feature = feature
        self._size = size
        self._device = device
        torch.manual_seed(0)
        ends = nn.Linear(_NUM_INPUTS, _NUM_INPUTS), nn.Linear(_NUM_INPUTS, size.width)
        blocks = [_Block(size.width, size.width) for _ in range(size.depth)]
        self._model = model = nn.Sequential(*ends, *blocks, nn.Linear(size.width, _NUM_INPUTS))
        model.to(device, size.dtype)
        self._initial = self._some_weights()
        if feature.shards:
            from torch.distributed.fsdp import fully_shard  # FSDP is slow to import.

            for module in (*blocks, model):
                fully_shard(module, mesh=process.host_mesh(device.type))
        if feature.compiles:
            model.compile()
        self._optimizer: Any = torch.optim.AdamW(model.parameters(), 0.25 / size.width)
        self._inputs = torch.randn(2 * size.batch_size, _NUM_INPUTS, dtype=size.dtype).to(device)
        self.step_seconds = 0.0

    def run_together(self, options: dict[str, Any]) -> tuple[list[float], bool]:
        """Returns how some weights of the consensus model have changed, and whether its loss has fallen."""
        feature = self._feature
        loss_before = self._final_loss()
        self._optimizer = optimizer = DistributedOptimizer(self._optimizer, self._model, **options)
        sampler = SharedBatchSampler(range(NUM_RANKS * _NUM_STEPS), 1, optimizer, epochs=1)
        self.run(number for (number,) in sampler)
        with optimizer.consensus():
            results = (
                (self._some_weights() - self._initial).tolist(),
                self._final_loss() < (_LEARNT_UNDER_JOIN if feature.joins else _LEARNT) * loss_before,
            )
        optimizer.close()
        return results

    def run(self, batches: Iterable[int]) -> None:
        """Takes a step for each batch, and sets `step_seconds`."""
        ends: list[Any] = []
        for number in batches:
            self._optimizer.zero_grad()
            for _ in range(self._size.num_passes - 1):
                with getattr(self._optimizer, "no_sync", nullcontext)():
                    self._loss(number).backward()
            self._loss(number).backward()
            self._optimizer.step()
            # Waiting for the GPU after every step would hide what the CPU does beside it.
            ends.append(_timed_event() if self._device.type == "cuda" else time.perf_counter())
        gpus.synchronise(self._device)
        first, *_, last = ends = ends[min(_NUM_UNTIMED_STEPS, len(ends) // 2) :]
        seconds = first.elapsed_time(last) / 1e3 if self._device.type == "cuda" else last - first
        self.step_seconds = seconds / (len(ends) - 1)

    def _loss(self, number: int) -> torch.Tensor:
        inputs = self._inputs[number % self._size.batch_size :][: self._size.batch_size]
        with autocast(self._device, "auto" if self._size.dtype == torch.float32 else "none"):
            return nn.functional.mse_loss(self._model(inputs), inputs + 1)

    @torch.no_grad()
    def _final_loss(self) -> float:
        return float(self._loss(0))

    def _some_weights(self) -> torch.Tensor:
        tensors: Iterable[Any] = self._model.state_dict().values()
        whole = (tensor.full_tensor() if hasattr(tensor, "full_tensor") else tensor for tensor in tensors)
        return torch.cat([tensor.flatten()[:_NUM_COMPARED].cpu().double() for tensor in whole])


def _timed_event() -> torch.cuda.Event:
    event = torch.cuda.Event(enable_timing=True)
    event.record()
    return event


def _options_of(feature: Feature, hosts: str, worker: str) -> dict[str, Any]:
    if feature.is_automatic:
        return {"algorithm": "streaming", "join": hosts if feature.joins else None, "worker": worker}
    chosen = streaming(4, 1, 4, feature.offloads)
    return {"algorithm": chosen.algorithm, **chosen.settings, "worker": worker}


def main(title: str, device_type: str, rank: str, hosts: str, folder: str) -> None:
    """Writes this rank's results into `folder`."""
    feature = next(feature for feature in FEATURES if feature.title == title)
    device = torch.device(device_type)
    worker: Any = "host" if feature.shards else "process"
    process.init(worker=worker)
    assert process.size() == (1 if feature.joins else NUM_RANKS)
    if device_type == "cuda":
        torch.cuda.set_device(device := gpus.gpu_of(int(rank)) or torch.device("cuda", 0))
    options = _options_of(feature, hosts, worker)
    timed = _Training(feature, _TIMED[device_type], device)
    change, has_learnt = timed.run_together(options)
    seconds = timed.step_seconds
    reference = change  # Hosts that join depend on timing, so they must only agree.
    del timed
    # Both ranks do this at once, so they share a device just as they did before.
    (plain := _Training(feature, _TIMED[device_type], device)).run(range(_NUM_PLAIN_STEPS))
    if not feature.joins:
        change, _ = _Training(feature, _EXACT, device).run_together(options)
        simplest = Feature(title)
        # A single sharded host is one worker, which takes the steps of all-reduce SGD.
        exact = {"algorithm": ALL_REDUCE.algorithm}
        options = exact if feature.is_automatic else _options_of(simplest, hosts, worker)
        reference, _ = _Training(simplest, _EXACT, torch.device("cpu")).run_together(options)
    results = {"change": change, "reference": reference, "has_learnt": has_learnt}
    times = {"seconds": seconds, "plain_seconds": plain.step_seconds}
    (Path(folder) / f"{rank}.json").write_text(json.dumps(results | times))


if __name__ == "__main__":
    main(*sys.argv[1:])
    freeze_objects()  # At exit, the garbage collector would spend a second on torch's objects.
