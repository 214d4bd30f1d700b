"""One rank of `steps.py`. It times one system after the other on the same model and optimizer.

A system's rounds come in blocks, and the single machine takes a step before and after each block. A block starts with
an untimed step that reuses the last gradients. It sends a message, so the first timed step already shares its core and
link with a transfer, and ends only when that transfer has been applied. Untimed work runs on a faster link,
unless the links have a delay.
"""

from __future__ import annotations

import copy
import gc
import json
import statistics
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import torch
from torch import distributed, nn

import pushreduce
from experiments.harness import emulated_cluster, peers, timing
from experiments.harness.rank_jobs import Rank
from experiments.real_size.models import MODELS, Model
from experiments.real_size.systems import FAST_LINK_MBIT, PEERS, algorithm_of, period_of

_PARTS = ("forward", "backward", "optimizer")
Timing = dict[str, float]


@dataclass
class Trainer:
    """A model and its optimizer, as a system has wrapped them."""

    kind: Model
    net: nn.Module
    optimizer: torch.optim.Optimizer
    counters: Callable[[], Timing] = dict
    """Returns the system's own running totals."""

    def step(self, inputs: torch.Tensor) -> Timing:
        """Takes a step, and returns its start, its end and the times of its parts."""
        before, start = self._totals(), timing.now()
        self.optimizer.zero_grad()
        loss = self.kind.loss(self.net, inputs)
        after_forward = timing.now()
        loss.backward()
        after_backward = timing.now()
        self.optimizer.step()
        end = timing.now()
        return {name: total - before[name] for name, total in self._totals().items()} | {
            "start": start,
            "end": end,
            "forward_seconds": after_forward - start,
            "backward_seconds": after_backward - after_forward,
            "optimizer_seconds": end - after_backward,
        }

    def skip(self, num_steps: int) -> None:
        """Takes steps without a gradient, which cost almost nothing and only advance the system's period."""
        self.optimizer.zero_grad()
        for _ in range(num_steps):
            self.optimizer.step()

    def _totals(self) -> Timing:
        return {"background_seconds": timing.background_seconds(), **self.counters()}


class Benchmark:
    """Times the systems of a job. All methods are collective."""

    def __init__(self, rank: Rank) -> None:
        self._rank, self._job = rank, rank.job
        self._kind = kind = MODELS[self._job["model"]]
        torch.manual_seed(0)
        self._model = kind.build()
        self._optimizer = kind.optimizer(self._model.parameters())
        own = copy.deepcopy(self._model)  # No system hooks into this copy.
        self._single = Trainer(kind, own, kind.optimizer(own.parameters()))
        torch.manual_seed(1 + rank.number)
        self._inputs, self._small_inputs = kind.inputs(self._job["batch_size"]), kind.small_inputs()
        self._rate_mbit = None
        # A delay line may refuse the faster link.
        self._untimed_mbit = self._job["rate_mbit"] if self._job["delay_ms"] else FAST_LINK_MBIT
        for _ in range(3):  # The heap grows during the first steps.
            self._single.step(self._inputs)
        # Later collections, between the systems, then skip the millions of objects of the libraries.
        gc.freeze()
        gc.disable()
        self._alone = self._time_alone()

    def run(self, system: str) -> None:
        """Measures all rounds of a system and reports them."""
        num_rounds, per_block = self._job["rounds"], self._job["rounds_per_block"]
        rows: list[dict[str, Any]] = []
        self._set_rate(self._untimed_mbit)
        with self._wrapped(system) as trainer:
            self._warm_up(system, trainer)
            while len(rows) < num_rounds:
                before = self._alone
                block = self._time_block(system, trainer, min(per_block, num_rounds - len(rows)))
                self._alone = after = self._time_alone()
                alone = {f"alone_{name}": (before[name] + after[name]) / 2 for name in before}
                rows += [self._describe(system, len(rows) + i) | alone | each for i, each in enumerate(block)]
                self._rank.report(rows)
        del trainer
        self._optimizer.zero_grad()
        gc.collect()

    def _describe(self, system: str, number: int) -> dict[str, Any]:
        algorithm, settings = ("", {}) if system in PEERS else algorithm_of(system)
        return {
            "system": system,
            "backend": "gloo" if system in PEERS else self._job["backend"],
            "algorithm": algorithm,
            "settings": json.dumps(settings),
            "num_parameters": sum(each.numel() for each in self._model.parameters()),
            "round": number,
        }

    @contextmanager
    def _wrapped(self, system: str) -> Iterator[Trainer]:
        rank, kind, model, optimizer = self._rank, self._kind, self._model, self._optimizer
        # The ranks' optimizer states differ after local steps, and the next system might need equal ones.
        optimizer.state.clear()
        if system == "torchft":
            with peers.torchft_diloco(
                model, optimizer, period_of(system), rank.number, rank.size, rank.allgather
            ) as manager:
                yield Trainer(kind, model, optimizer)
                peers.check_outer_steps(manager, 1 + self._job["rounds"])
        elif system == "bare":
            with peers.bare_allreduce(model, optimizer):
                yield Trainer(kind, model, optimizer)
        elif system in PEERS:
            with peers.ddp(model, system.partition("+")[2]) as net:
                yield Trainer(kind, net, optimizer)
        else:
            algorithm, settings = algorithm_of(system)
            ours = pushreduce.DistributedOptimizer(optimizer, model, algorithm, **settings)
            stats = ours.algorithm.stats
            names = ("bytes_sent", "local_update_seconds", "communication_seconds", "blocked_seconds")
            yield Trainer(kind, model, ours, lambda: {name: getattr(stats, name) for name in names})
            ours.finish()
            ours.close()

    def _warm_up(self, system: str, trainer: Trainer) -> None:
        """Takes enough cheap steps for the system to have allocated and touched all its memory."""
        if (period := period_of(system)) > 1:
            trainer.skip(period - 1)
            trainer.step(self._small_inputs)
        else:
            # DDP rebuilds its buckets in the second step, and its PowerSGD hook starts in the third.
            for _ in range(3 if system == "ddp+powersgd" else 2):
                trainer.step(self._small_inputs)
        self._wait_until_quiet()

    def _time_block(self, system: str, trainer: Trainer, num_rounds: int) -> list[Timing]:
        self._set_rate(self._job["rate_mbit"])
        period = period_of(system)
        sent = self._rank.link_bytes()
        is_pipelined = period == 1 and not system.startswith(("ddp", "allreduce"))
        self._rank.allgather()
        if is_pipelined:
            trainer.optimizer.step()
        if period == 1:
            rounds = self._combine([trainer.step(self._inputs) for _ in range(num_rounds)])
        else:
            rounds = [self._time_period(trainer, period) for _ in range(num_rounds)]
        self._set_rate(self._untimed_mbit)
        self._wait_until_quiet()
        link_bytes = (self._rank.link_bytes() - sent) / (num_rounds * period + is_pipelined)
        link_bytes = statistics.mean(self._rank.allgather(link_bytes))
        return [each | {"link_bytes": link_bytes} for each in rounds]

    def _time_period(self, trainer: Trainer, period: int) -> Timing:
        """Returns the mean step of a period, from one local step and the step that ends with the average."""
        trainer.skip(period - 2)
        local, last = self._combine([trainer.step(self._inputs), trainer.step(self._inputs)])
        return {name: ((period - 1) * local[name] + last[name]) / period for name in local}

    def _combine(self, steps: list[Timing]) -> list[Timing]:
        """Returns the means over the ranks of consecutive steps. A step lasts until the last rank has ended it."""
        by_rank = self._rank.allgather(steps)
        seconds = timing.step_seconds([[own[0]["start"], *(each["end"] for each in own)] for own in by_rank])
        names = [name for name in steps[0] if name not in ("start", "end")]
        return [
            {"step_seconds": each}
            | {name: statistics.mean(own[i][name] for own in by_rank) for name in names}
            for i, each in enumerate(seconds)
        ]

    def _time_alone(self) -> Timing:
        """Returns the step of the slowest host, while all hosts compute without communicating."""
        self._rank.allgather()
        step = self._single.step(self._inputs)
        # A single machine would not have the backend's threads, which poll even when there is nothing to send.
        seconds = step["end"] - step["start"]
        share = 1.0 - step["background_seconds"] / seconds
        own = {"seconds": seconds} | {f"{part}_seconds": step[f"{part}_seconds"] for part in _PARTS}
        scaled = {name: share * value for name, value in own.items()}
        return max(self._rank.allgather(scaled), key=lambda each: each["seconds"])

    def _set_rate(self, mbit: float) -> None:
        if self._rank.number == 0 and mbit != self._rate_mbit:
            words = ["change", "--name", self._rank.cluster, "--rate", f"{mbit:g}mbit"]
            subprocess.run(
                [*emulated_cluster.EMULATE, *words], check=True, stdout=subprocess.DEVNULL, timeout=60
            )
        self._rate_mbit = mbit
        self._rank.allgather()

    def _wait_until_quiet(self) -> None:
        """Waits until the last messages have arrived. `finish()` would also do that, but would empty the pipeline."""
        seconds, is_quiet = 0.04 + 2e-3 * self._job["delay_ms"], False
        while not all(self._rank.allgather(is_quiet)):
            sent = self._rank.link_bytes()
            time.sleep(seconds)
            is_quiet = self._rank.link_bytes() - sent < 100_000  # An idle backend also sends a little.


def main() -> None:
    rank = Rank()
    benchmark = Benchmark(rank)
    # The peers run before a backend has started, so that its threads cannot slow them.
    if of_pytorch := [system for system in rank.job["systems"] if system in PEERS]:
        rank.start_gloo()
        for system in of_pytorch:
            benchmark.run(system)
        distributed.destroy_process_group()
    if ours := [system for system in rank.job["systems"] if system not in PEERS]:
        pushreduce.init(process_group=False)
        for system in ours:
            benchmark.run(system)


if __name__ == "__main__":
    main()
