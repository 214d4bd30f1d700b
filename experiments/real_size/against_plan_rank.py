"""One rank of `against_plan.py`. It calibrates the cluster, and then times steps whose computation is a sleep."""

from __future__ import annotations

import copy
import statistics
from collections.abc import Callable
from dataclasses import asdict
from typing import Any
from unittest import mock

import torch
from torch import nn

from experiments.harness import timing
from experiments.harness.rank_jobs import Rank
from experiments.real_size.models import MODELS
from experiments.real_size.systems import algorithm_of
from pushreduce.algorithms.worker.worker import build_algorithm
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.runtime.connection import connect
from pushreduce.communication.runtime.health import shutdown
from pushreduce.optimizer.keywords import settings_of
from pushreduce.research.simulation.calibration import StepTimes
from pushreduce.research.simulation.calibration_run import measure_cluster
from pushreduce.research.training.compute.emulated_compute import EmulatedCompute
from pushreduce.research.training.settings.training import EmulationSettings

_NUM_UNTIMED_STEPS = {"allreduce": 1, "sgp": 1}
"""The steps before a system repeats itself. The others need two, since their first step waits for no transfer."""


class _GivenGradient(torch.autograd.Function):
    """A loss whose gradient with respect to a parameter is a stored tensor."""

    @staticmethod
    def forward(context: Any, parameter: torch.Tensor, gradient: torch.Tensor) -> torch.Tensor:
        context.gradient = gradient
        return parameter.new_zeros(())

    @staticmethod
    def backward(context: Any, _: torch.Tensor) -> tuple[torch.Tensor, None]:
        return context.gradient, None


class SleepingSteps:
    """Times the systems of a job. All methods are collective."""

    def __init__(self, rank: Rank, communicator: Communicator) -> None:
        self._rank, self._communicator, self._kind = rank, communicator, MODELS[rank.job["model"]]
        torch.manual_seed(0)
        self._model = self._kind.build()
        torch.manual_seed(1 + rank.number)
        self._gradients = [torch.randn_like(each) for each in self._model.parameters()]
        model = copy.deepcopy(self._model)
        optimizer = self._kind.optimizer(model.parameters())
        times = self._time(
            model, self._sleep_in(model, lambda: 0.0), optimizer.step, num_untimed=1, num_timed=2
        )
        self._alone_seconds = statistics.median(times)

    def run(self, system: str) -> None:
        """Measures the rounds of a system and reports them."""
        job, communicator, model = self._rank.job, self._communicator, copy.deepcopy(self._model)
        name, given = algorithm_of(system)
        compute = self._sleep_in(model, lambda: algorithm.stats.communication_seconds)
        # The ranks' models are equal already, and sending one would take longer than the timed steps.
        with mock.patch.object(communicator, "broadcast"):
            optimizer = self._kind.optimizer(model.parameters())
            algorithm = build_algorithm(name, model, optimizer, communicator, settings_of(name, given))
        num_untimed = _NUM_UNTIMED_STEPS.get(system.partition("+")[0], 2)
        times = self._time(model, compute, lambda: algorithm.step(1), num_untimed, job["rounds"])
        algorithm.finish()
        algorithm.close()
        case = {
            "model": job["model"],
            "system": system,
            "backend": "mpi",
            "alone_seconds": self._alone_seconds,
        }
        self._rank.report([case | {"step_seconds": each} for each in times])

    def _sleep_in(self, model: nn.Module, communication_seconds: Callable[[], float]) -> EmulatedCompute:
        return EmulatedCompute(
            EmulationSettings(self._rank.job["sleep"]),
            model,
            self._communicator,
            seed=0,
            passes_per_step=1,
            communication_seconds=communication_seconds,
        )

    def _time(
        self,
        model: nn.Module,
        compute: EmulatedCompute,
        step: Callable[[], object],
        num_untimed: int,
        num_timed: int,
    ) -> list[float]:
        """Returns the times of consecutive steps, each of which lasts until the last rank has ended it."""

        def take_step(number: int) -> None:
            model.zero_grad()
            with compute.spending(number):
                torch.stack(
                    list(map(_GivenGradient.apply, model.parameters(), self._gradients, strict=False))
                ).sum().backward()
            step()

        self._rank.allgather()
        times = timing.time_steps(take_step, range(num_untimed + num_timed))
        return timing.step_seconds(self._rank.allgather(times))[-num_timed:]


def main() -> None:
    rank = Rank()
    communicator = connect()
    calibration, _ = measure_cluster(
        communicator,
        StepTimes(rank.job["sleep"], 0.0),
        budget_seconds=rank.job["budget_seconds"],
        say=lambda _: None,
    )
    samples = [
        f"{each.kind} of {each.num_bytes} B: {each.median_seconds:.4g} s, error {calibration.relative_error(each):+.0%}"
        for each in calibration.samples
    ]
    rank.report([{"calibration": asdict(calibration.model), "samples": samples}])
    if rank.job["systems"]:
        steps = SleepingSteps(rank, communicator)
        for system in rank.job["systems"]:
            steps.run(system)
    shutdown.shut_down()


if __name__ == "__main__":
    main()
