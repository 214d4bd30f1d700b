"""One rank of `run.py`. It trains with one system, and reports the time and the validation loss as it goes."""

from __future__ import annotations

import itertools
import statistics
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import distributed, nn

import pushreduce
from experiments.harness import peers, timing
from experiments.harness.rank_jobs import Rank
from experiments.time_to_loss import plan
from pushreduce.workloads.language.model import GPT, SIZES

_MAX_GRAD_NORM, _NUM_TIMED_STEPS = 1.0, 15


class Training:
    """The model, the optimizer and the data of one rank. They are the same for all systems."""

    def __init__(self, rank: Rank) -> None:
        self._rank, self._job = rank, rank.job
        torch.manual_seed(self._job["seed"])
        self._model = GPT(SIZES[plan.MODEL], plan.VOCABULARY_SIZE, plan.CONTEXT_LENGTH)
        groups = [
            {"params": [each for each in self._model.parameters() if each.dim() > 1], "weight_decay": 0.1},
            {"params": [each for each in self._model.parameters() if each.dim() == 1], "weight_decay": 0.0},
        ]
        self._optimizer = torch.optim.AdamW(groups, plan.LEARNING_RATE, betas=(0.9, 0.95))
        self._schedule = torch.optim.lr_scheduler.LambdaLR(
            self._optimizer, lambda step: min(1.0, (step + 1) / plan.WARMUP_STEPS)
        )
        self._batches = itertools.cycle(self._own_sequences("train").split(plan.BATCH_SIZE))
        self._validation = self._own_sequences("validation")[: plan.NUM_VALIDATION_SEQUENCES]

    def _own_sequences(self, split: str) -> torch.Tensor:
        tokens, length = np.load(Path(self._job["data"]) / f"{split}-00000.npy"), plan.CONTEXT_LENGTH + 1
        sequences = tokens[: len(tokens) // length * length].reshape(-1, length).astype(np.int64)
        shuffled = np.random.default_rng(self._job["seed"]).permutation(sequences)
        return torch.from_numpy(shuffled[self._rank.number :: self._rank.size])

    def _step(self, net: nn.Module, optimizer: torch.optim.Optimizer) -> None:
        optimizer.zero_grad()
        _loss(net, next(self._batches)).backward()
        nn.utils.clip_grad_norm_(self._model.parameters(), _MAX_GRAD_NORM)
        optimizer.step()
        self._schedule.step()

    def time_alone(self) -> None:
        """Reports the median step of the slowest host, while all hosts compute without communicating."""
        self._rank.allgather()
        step = partial(self._step, self._model, self._optimizer)
        seconds = [timing.seconds_of(step) for _ in range(_NUM_TIMED_STEPS)]
        slowest = max(self._rank.allgather(statistics.median(seconds)))
        num_parameters = sum(each.numel() for each in self._model.parameters())
        self._rank.report([{"alone_seconds": slowest, "parameters": num_parameters}])

    def train(self) -> None:
        """Trains until one of the job's limits is reached. The time includes the set-up and all evaluations."""
        rank, job, rows = self._rank, self._job, []
        rank.allgather()
        start, sent = timing.now(), rank.link_bytes()
        with self._wrapped() as (net, optimizer):
            for step in itertools.count(1):
                self._step(net, optimizer)
                if step % plan.EVALUATION_PERIOD:
                    continue
                evaluation_start = timing.now()
                with torch.no_grad():
                    parts = self._validation.split(plan.BATCH_SIZE)
                    loss = statistics.mean(_loss(self._model, each).item() for each in parts)
                now = timing.now()
                own = loss, now - start, now - evaluation_start, rank.link_bytes() - sent
                losses, seconds, evaluations, num_bytes = zip(*rank.allgather(own), strict=True)
                row: dict[str, Any] = {"step": step, "seconds": max(seconds), "loss": statistics.mean(losses)}
                # An evaluation is the same work in every system, so its time shows whether the machine kept its speed.
                rows.append(row | {"link_bytes": max(num_bytes), "evaluation_seconds": max(evaluations)})
                rank.report(rows)
                if step >= job["steps"] or row["seconds"] >= job["seconds"] or row["loss"] <= job["loss"]:
                    break

    @contextmanager
    def _wrapped(self) -> Iterator[tuple[nn.Module, torch.optim.Optimizer]]:
        rank, system, model, optimizer = self._rank, self._job["system"], self._model, self._optimizer
        if system == plan.OURS:
            pushreduce.init(process_group=False)
            ours = pushreduce.DistributedOptimizer(optimizer, model, "auto")
            yield model, ours
            ours.finish()
        elif system in plan.DILOCO:
            settings = plan.DILOCO[system]
            with peers.torchft_diloco(
                model, optimizer, settings, rank.number, rank.size, rank.allgather
            ) as manager:
                yield model, optimizer
                num_steps = self._schedule.last_epoch
                peers.check_outer_steps(manager, num_steps * settings.num_fragments // settings.period)
        else:
            rank.start_gloo()
            with peers.ddp(model, system.partition("+")[2], plan.POWER_SGD_RANK) as net:
                yield net, optimizer
            distributed.destroy_process_group()


def _loss(net: nn.Module, sequences: torch.Tensor) -> torch.Tensor:
    return nn.functional.cross_entropy(net(sequences[:, :-1]).flatten(0, 1), sequences[:, 1:].flatten())


def main() -> None:
    rank = Rank()
    torch.set_flush_denormal(True)  # Subnormal numbers are slow on a CPU, but not on a GPU.
    training = Training(rank)
    if rank.job["system"]:
        training.train()
    else:
        training.time_alone()


if __name__ == "__main__":
    main()
