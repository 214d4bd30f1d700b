"""Compares the job with its fastest host alone, and collects the costs of the whole job for the summary.

A host alone would neither communicate nor wait, so its throughput is estimated from the rest of its ranks' steps.
"""

from __future__ import annotations

import math
import socket
from typing import Any

from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.runtime.accounting import Cost, Costs, account_of
from pushreduce.optimizer.speed.laps import MIN_USEFUL_SPEED_UP
from pushreduce.research.training.reporting.pending_losses import StepFacts

_MIN_STEPS, _MIN_SECONDS = 5, 20.0
"""A warning needs this much training, so that one slow step cannot cause it."""


class SpeedUp:
    """One rank's view of its own steps since this process started. The first step is left out, as it warms up."""

    def __init__(self, communicator: Communicator) -> None:
        self._communicator = communicator
        self._has_other_hosts = communicator.local_size < communicator.size
        self._first: StepFacts | None = None
        self._own_samples = 0
        self._own_seconds = 0.0
        self._may_warn = self._has_other_hosts and communicator.rank == 0

    def add(self, facts: StepFacts) -> str:
        """Counts a step whose times are known. It returns a warning once, if this host alone would be faster."""
        if (first := self._first) is None:
            self._first = facts
            return ""
        self._own_samples += facts["num_samples"]
        self._own_seconds += (
            facts["loading_seconds"] + facts["compute_seconds"] + facts["local_update_seconds"]
        )
        seconds = facts["wall_seconds"] - first["wall_seconds"]
        if not self._may_warn or facts["step"] - first["step"] < _MIN_STEPS or seconds < _MIN_SECONDS:
            return ""
        speed_up = (facts["samples"] - first["samples"]) / seconds / (self._rate_alone() or math.nan)
        if not speed_up < MIN_USEFUL_SPEED_UP:
            return ""
        self._may_warn = False
        return (
            f"warning: so far, this job has reached only {100 * speed_up:.0f} % of the throughput that rank 0's host "
            "would have alone: leave out slow hosts, or send less per sample by compression or larger batches"
        )

    def _rate_alone(self) -> float:
        if self._own_seconds <= 0:
            return 0.0
        return self._communicator.local_size * self._own_samples / self._own_seconds

    def summarise(self, num_samples: int) -> dict[str, Any]:
        """Returns the summary's entries about this start of the run. It is collective, and right on rank 0 only.

        Args:
            num_samples: The samples of all ranks since this process started.
        """
        costs = account_of(self._communicator).costs()
        host = socket.gethostname()
        own = host, {phase: cost.bytes_sent for phase, cost in costs.items()}, self._rate_alone()
        hosts, bytes_by_rank, rates = zip(*self._communicator.allgather(own), strict=True)
        of_host = [of_rank for name, of_rank in zip(hosts, bytes_by_rank, strict=True) if name == host]
        costs = Costs(
            {
                phase: Cost(cost.seconds, sum(of_rank.get(phase, 0) for of_rank in of_host))
                for phase, cost in costs.items()
            }
        )
        entries: dict[str, Any] = {"whole_job": costs.to_json()}
        if not self._communicator.is_real:  # Simulated ranks have no sockets whose bytes could be counted.
            entries["whole_job"] = {phase: {"seconds": cost.seconds} for phase, cost in costs.items()}
        if self._has_other_hosts and max(rates) > 0:
            seconds_alone = num_samples / max(rates)
            training = costs["training"].seconds + costs["drains"].seconds
            entries["speed_up_in_training"] = seconds_alone / training
            entries["speed_up_after_start_up"] = seconds_alone / (
                costs.total.seconds - costs["start_up"].seconds
            )
        return entries
