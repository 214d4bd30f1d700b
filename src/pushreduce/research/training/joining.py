"""The part of `pushreduce train --join` that lies outside the algorithm: what hosts compare, and what the user sees."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

from pushreduce.algorithms.worker.join_facts import Data
from pushreduce.research.training.reporting.host_shares import HostShare
from pushreduce.research.training.reporting.view import RunView
from pushreduce.research.training.settings.run import Settings
from pushreduce.research.training.shared_data import SharedOrder
from pushreduce.settings.section import documented_option, leaves
from pushreduce.workloads.interface import Workload

if TYPE_CHECKING:
    from pushreduce.algorithms.worker.membership.algorithm import ChangingRounds
    from pushreduce.algorithms.worker.membership.host import LiveHost

logger = logging.getLogger(__name__)

_OF_HOST = {
    "data_dir",
    "download",
    "num_loader_workers",
    "model",
    "validation_data",
    "chat_template",
    "accumulation_steps",
    "max_lr_scaling",
}
"""The settings in which hosts may differ.

The model may be a path, so its layers and frozen weights are compared instead.
"""
_CHART_SECONDS = 5.0


def share_out(host: LiveHost, settings: Settings, workload: Workload, order: SharedOrder) -> None:
    """Tells the host which batches the run has, and what the other hosts must have in common with it."""
    sections = [settings.data, settings.optimizer, *filter(None, [settings.of_workload])]
    values = [("seed", settings.seed), ("epochs", settings.training.epochs)]
    of_host = _OF_HOST | ({"batch_size_per_rank"} if settings.optimizer.global_batch_size else set())
    values += [leaf for section in sections for leaf in leaves(section) if leaf[0] not in of_host]
    job = {documented_option(settings, name): str(value) for name, value in values}
    job |= {f"the {subject}": str(value) for subject, value in workload.describe_data().items()}
    noun = workload.sample_noun
    num_samples = workload.num_train_samples
    description = f"{num_samples} {noun} in batches of {order.batch_size} with seed {settings.seed}"
    end = order.number_at(max(1, round(settings.training.epochs * num_samples)))
    host.share_out(Data(description, end, order.number_at), job)
    if host.leader is not None and settings.run_dir is not None:
        host.leader.folder = Path(settings.run_dir)


class JobThroughput:
    """The samples of all hosts per second since this host last joined.

    This host's pauses count as time, because the other hosts train during them.
    """

    def __init__(self) -> None:
        self._first: tuple[int, float] | None = None
        self.samples_per_second: float | None = None

    def add(self, samples: int, now: float, *, has_rejoined: bool = False) -> None:
        """Takes the job's count of samples at the time `now`."""
        if has_rejoined or self._first is None:
            self._first = samples, now
        gained = samples - self._first[0]
        seconds = now - self._first[1]
        self.samples_per_second = gained / seconds if gained > 0 and seconds > 0 else None


def summarise(leader: ChangingRounds, throughput: JobThroughput) -> dict[str, Any]:
    """Returns the summary's entries on the job's throughput, and on work that the model lacks."""
    split = leader.rounds.report.split(leader.ledger.version)
    return {
        "samples_per_second": throughput.samples_per_second,
        "samples_per_second_first_epoch": None,
        "samples_per_second_later": None,
        "dropped_samples": leader.num_dropped_samples,
        "missing_samples": leader.rejections.num_skipped_samples,
        "split": split and {name: value for name, value in split._asdict().items() if name != "names"},
    }


class LiveHosts:
    """Shows the hosts between evaluations, and takes the place of `shares_of_hosts` in them. Only rank 0 has one."""

    def __init__(self, leader: ChangingRounds, must_stop: Callable[[], bool]) -> None:
        self._leader = leader
        leader.announce = logger.info
        leader.must_stop = must_stop
        self._samples_before: dict[int, int] = {}
        self._shown_states: list[str] = []
        self._charted_at = -math.inf

    def gather(self) -> list[HostShare]:
        """Returns the hosts' figures since the last call."""
        shares = self._shares()
        self._samples_before = dict(enumerate(host.num_samples for host in self._leader.rounds.report.hosts))
        return shares

    def labels(self) -> list[str]:
        return [host.label for host in self._leader.rounds.report.hosts]

    def _shares(self) -> list[HostShare]:
        hosts = self._leader.rounds.report.hosts
        samples = [max(host.num_samples - self._samples_before.get(i, 0), 0) for i, host in enumerate(hosts)]
        return [
            HostShare(
                host=index,
                samples_per_second=host.samples_per_second,
                share_of_samples=samples[index] / (sum(samples) or 1),
                blocked_share=host.blocked_share,
                state=host.state,
            )
            for index, host in enumerate(hosts)
        ]

    def show(self, view: RunView, samples: int, now: float) -> None:
        """Charts the hosts every few seconds, and lists them when a state has changed. Call it after a step."""
        states = [str(host.state) for host in self._leader.rounds.report.hosts]
        has_changed = states != self._shown_states
        if has_changed or now >= self._charted_at + _CHART_SECONDS:
            view.host_labels = self.labels()
            view.hosts(self._shares(), samples, on_terminal=has_changed and bool(self._shown_states))
            self._shown_states = states
            self._charted_at = now
