"""One rank of `job.py`. It trains with one system, and reports the time and the validation loss as it goes."""

from __future__ import annotations

import itertools
import math
import statistics
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path

import numpy as np
import torch
from torch import distributed, nn

import pushreduce
from experiments.harness import peers, timing
from experiments.harness.rank_jobs import Rank
from experiments.slow_links.time_to_loss import plan
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.simulated.communicator import SimulatedCluster
from pushreduce.workloads.language.model import GPT, SIZES

_MAX_GRAD_NORM = 1.0


class Training:
    """The model, the optimizer and the data of one rank. They are the same for all systems.

    Args:
        alone: a communicator of this rank only, for one machine with an outer step.
    """

    def __init__(self, rank: Rank, alone: Communicator | None = None) -> None:
        self._rank, self._job, self._alone = rank, rank.job, alone
        self._setting = setting = plan.Setting(*self._job["setting"])
        torch.manual_seed(self._job["seed"])
        self._model = GPT(SIZES[plan.MODEL], plan.VOCABULARY_SIZE, plan.CONTEXT_LENGTH)
        groups = [
            {"params": [each for each in self._model.parameters() if each.dim() > 1], "weight_decay": 0.1},
            {"params": [each for each in self._model.parameters() if each.dim() == 1], "weight_decay": 0.0},
        ]
        self._optimizer = torch.optim.AdamW(groups, setting.rate, betas=(0.9, 0.95))
        self._schedule = torch.optim.lr_scheduler.LambdaLR(
            self._optimizer, lambda step: min(1.0, (step + 1) * setting.accumulation / plan.WARMUP_BATCHES)
        )
        # For the rows of one machine, every host runs the same job by itself, so that the other core is busy too.
        own = slice(None) if setting.system in plan.ON_ONE_MACHINE else slice(rank.number, None, rank.size)
        self._batches = itertools.cycle(
            self._sequences("train", self._job["seed"])[own].split(plan.BATCH_SIZE)
        )
        self._validation = self._sequences("validation", 0)[: plan.NUM_VALIDATION_SEQUENCES][own]

    def _sequences(self, split: str, seed: int) -> torch.Tensor:
        tokens, length = np.load(Path(self._job["data"]) / f"{split}-00000.npy"), plan.CONTEXT_LENGTH + 1
        sequences = tokens[: len(tokens) // length * length].reshape(-1, length).astype(np.int64)
        return torch.from_numpy(np.random.default_rng(seed).permutation(sequences))

    def _step(self, net: nn.Module, optimizer: torch.optim.Optimizer) -> None:
        optimizer.zero_grad()
        count = self._setting.accumulation
        for index in range(count):
            with net.no_sync() if index + 1 < count else nullcontext():
                (_loss(net, next(self._batches)) / count).backward()
        nn.utils.clip_grad_norm_(self._model.parameters(), _MAX_GRAD_NORM)
        optimizer.step()
        self._schedule.step()

    def train(self) -> None:
        """Trains until the target loss or the job's number of batches, and saves the model."""
        rank, rows = self._rank, []
        with self._wrapped() as (net, optimizer):
            for num_batches in itertools.count(plan.EVALUATION_BATCHES, plan.EVALUATION_BATCHES):
                for _ in range(plan.EVALUATION_BATCHES // self._setting.accumulation):
                    self._step(net, optimizer)
                rows.append({"batches": num_batches, **self._evaluate()})
                rank.report(rows)
                if (
                    num_batches >= self._job["max_batches"]
                    or not plan.TARGET_LOSS < rows[-1]["loss"] < math.inf
                ):
                    break
        torch.save(self._model.state_dict(), rank.directory / f"model{rank.number}.pt")
        # Completing the messages in flight changes the model.
        rows[-1]["saved_loss"] = self._evaluate()["loss"]
        rank.report(rows)

    @torch.no_grad()
    def _evaluate(self) -> dict[str, float]:
        """Every host evaluates its own model on its share of the sequences."""
        start = timing.now()
        parts = self._validation.split(plan.BATCH_SIZE)
        loss = statistics.fmean(_loss(self._model, each).item() for each in parts)
        # This is the same work in every system, so its time shows whether the machine has kept its speed.
        seconds_per_batch = (timing.now() - start) / len(parts)
        if self._setting.system not in plan.ON_ONE_MACHINE:
            loss = statistics.fmean(self._rank.allgather(loss))
        return {
            "seconds": timing.now() - self._job["start"],
            "loss": loss,
            "evaluation_seconds": seconds_per_batch,
        }

    @contextmanager
    def _wrapped(self) -> Iterator[tuple[nn.Module, torch.optim.Optimizer]]:
        rank, model, optimizer = self._rank, self._model, self._optimizer
        system, variant, *_ = self._setting
        if system == plan.ALONE:
            yield model, optimizer
        elif system == plan.WHITENED_ALONE:
            ours = pushreduce.DistributedOptimizer(
                optimizer, model, "localsgd", communicator=self._alone, **plan.WHITENED
            )
            yield model, ours
            ours.finish()
        elif system == plan.OURS:
            pushreduce.init(process_group=False)
            ours = pushreduce.DistributedOptimizer(optimizer, model, "streaming", outer="whitened")
            yield model, ours
            ours.finish()
        elif system == plan.TORCHFT:
            settings = plan.DILOCO[variant]
            with peers.torchft_diloco(
                model, optimizer, settings, rank.number, rank.size, rank.allgather
            ) as manager:
                yield model, optimizer
                num_steps = self._schedule.last_epoch
                peers.check_outer_steps(manager, num_steps * settings.num_fragments // settings.period)
        else:
            rank.start_gloo()
            with peers.ddp(model, variant, plan.POWER_SGD_RANK) as net:
                yield net, optimizer
            distributed.destroy_process_group()


def _loss(net: nn.Module, sequences: torch.Tensor) -> torch.Tensor:
    return nn.functional.cross_entropy(net(sequences[:, :-1]).flatten(0, 1), sequences[:, 1:].flatten())


def main() -> None:
    rank = Rank()
    torch.set_flush_denormal(True)  # Subnormal numbers are slow on a CPU, but not on a GPU.
    if plan.Setting(*rank.job["setting"]).system == plan.WHITENED_ALONE:
        SimulatedCluster(1).run(lambda alone: Training(rank, alone).train())
    else:
        Training(rank).train()


if __name__ == "__main__":
    main()
