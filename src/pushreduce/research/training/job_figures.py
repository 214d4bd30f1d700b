"""Collects the figures of the whole job on rank 0: the pooled steps of all ranks, and the evaluations.

No rank waits for another one here, except in `complete`, which follows a drain.
"""

from __future__ import annotations

import logging
import math
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Sequence
from itertools import cycle
from statistics import fmean
from typing import TYPE_CHECKING, Any, NamedTuple

import torch

from pushreduce.algorithms.base.spec import Quantity
from pushreduce.algorithms.base.waiting import Wait, Waits
from pushreduce.communication.interface.communicator import Observer
from pushreduce.research.training.evaluate import NO_SAMPLES, total_of
from pushreduce.research.training.evaluator import Evaluator, Scores, gather, until_done
from pushreduce.research.training.reporting.host_shares import RankWork, WorkMeter, shares_of_hosts
from pushreduce.research.training.reporting.metrics import MetricsRecord
from pushreduce.research.training.reporting.pending_losses import StepFacts
from pushreduce.research.training.reporting.pooling import OwnWindows, Pool, Sums
from pushreduce.research.training.reporting.straggler import Pace, PaceMeter, describe_straggler
from pushreduce.research.training.reporting.update_size import UpdateSize, mean_norm

if TYPE_CHECKING:
    from pushreduce.research.training.joining import LiveHosts
    from pushreduce.research.training.run import Run

logger = logging.getLogger(__name__)

_REPORT_SECONDS, _REPORTS_PER_SECOND = 0.5, 25
"""The least time between two reports of a rank's steps, and the most that all ranks together send to rank 0."""
_MAX_OBSERVATIONS, _MAX_OBSERVED_ELEMENTS = 2, 1 << 28
"""A rank whose unfinished observations exceed both takes no further copies, and all ranks skip those observations."""
_NUM_NAMES = 4
"""The observations take turns with so many names for their averages, because Horovod is slow to agree on a new one."""


class Moment(NamedTuple):
    """Where a rank was when it copied its weights."""

    num_samples: int
    """Its own samples since this process started."""
    wall_seconds: float
    shown: dict[str, Any]
    work: RankWork
    pace: Pace


class Part(NamedTuple):
    """A rank's report of an evaluation."""

    milestone: int
    moment: Moment
    scores: Scores
    update_norm: float | None
    drained_samples: int | None
    """The global sample count, if the ranks have agreed on it in a drain."""


class JobFigures:
    """One rank's part in the job's figures."""

    def __init__(
        self,
        run: Run,
        observer: Observer,
        record: MetricsRecord,
        live_hosts: LiveHosts | None,
        stop_wanted: Callable[[], bool],
    ) -> None:
        self._run = run
        self._record = record
        self._live_hosts = live_hosts
        self._ranks = ranks = run.communicator
        self._observer = observer
        self._evaluator = Evaluator(run, self._observer, stop_wanted)
        self._windows = OwnWindows(run.milestones.end, run.global_batch_size, run.wall_seconds)
        self._pace = PaceMeter(ranks)
        self.follow_algorithm()
        self._observations: dict[int, tuple[Waits[None], Wait]] = {}
        """The unfinished observations by their milestones, each with what it waits for."""
        self._names = cycle([(str(number), deque[int]()) for number in range(_NUM_NAMES)])
        """Each name, with the milestones of the unfinished observations that have it. Only the first may send."""
        self._num_samples = self._num_copies = 0
        self._reported_at = -math.inf
        self._is_complete = True
        # Only rank 0 uses the rest.
        self._first_dropped = 0
        """The milestone of the first evaluation that a signal has interrupted since the last drain, or 0."""
        self._pool = Pool(ranks.size, run.resumed_from_samples, run.wall_seconds)
        self._parts: defaultdict[int, dict[int, Part]] = defaultdict(dict)
        self._follows_gap = self._has_named_straggler = False

    def follow_algorithm(self) -> None:
        """Measures the algorithm that runs from now on."""
        self.update_size = UpdateSize(self._run.algorithm)
        self._work = WorkMeter(self._ranks.local_rank, self._run.algorithm.stats)

    # What each rank does

    def add_step(self, loss: float, facts: StepFacts) -> None:
        """Counts a step whose loss and times are known."""
        self._num_samples += facts["num_samples"]
        self._follows_gap |= facts.get("follows_gap", False)
        self._windows.add_step(loss, facts)
        self._work.add(facts)
        self._pace.add(facts)

    def add_drain(self, num_bytes: int) -> None:
        """Counts the drain that has just ended as waiting. It has sent so many bytes."""
        self._windows.add_drain(self._run.wall_seconds, num_bytes)

    def observe_until(self, samples: float, wall_seconds: float) -> None:
        """Begins the observations that are due up to this global sample count. All steps must have been added."""
        milestones = self._run.milestones
        while milestones.next_observation <= samples:
            milestone = int(milestones.next_observation)
            milestones.mark_observed(milestone)
            self._resume(milestone, self._observing(milestone, wall_seconds))

    @property
    def is_due(self) -> bool:
        """Whether an observation can go on."""
        return any(wait.condition() for _, wait in self._observations.values())

    def advance_observations(self) -> None:
        """Takes the observations as far as the other ranks' messages allow."""
        while self.is_due:
            for milestone, (work, wait) in list(self._observations.items()):
                if wait.condition():
                    self._resume(milestone, work)

    def report_if_due(self) -> None:
        """Sends this rank's finished windows now and then. Rank 0 records what all have reported."""
        interval = max(_REPORT_SECONDS, self._ranks.size / _REPORTS_PER_SECOND)
        if (now := self._ranks.clock.now()) >= self._reported_at + interval:
            self._reported_at = now
            if (sums := self._windows.take_sums()).by_window:
                self._observer.report(sums)
            self._receive()

    def evaluate_drained(self, own: torch.Tensor) -> bool:
        """Evaluates at the next milestone, and returns whether no signal has interrupted that. It is collective."""
        run = self._run
        moment = self._moment(run.wall_seconds)
        update_norm = mean_norm(self._ranks.average(self.update_size.take_message(), "observer.update"))
        scores = self._evaluator.evaluate_drained(own)
        part = Part(run.milestones.next, moment, scores, update_norm, run.algorithm.progress.samples)
        self._observer.report(part)
        return self.complete()

    def complete(self) -> bool:
        """Finishes all observations, and waits until rank 0 has recorded all. All ranks call it after a drain.

        Returns:
            Whether no signal has interrupted an evaluation.
        """
        self._observer.complete(wait.condition for wait in self._completing())
        return self._is_complete

    def _completing(self) -> Waits[None]:
        milestones = self._run.milestones
        # A rank's estimate of the count may have reached an observation that another's has not.
        self.observe_until((yield from self._largest(milestones.last_observed)), self._run.wall_seconds)
        while self._observations:
            yield Wait(lambda: self.is_due)
            self.advance_observations()
        # The reports of a rank arrive in order, so this one tells rank 0 that it has all.
        self._observer.report(sums := self._windows.end_all())
        while self._ranks.rank == 0 and self._pool.first_open < sums.present:
            yield Wait(self._observer.has_reports)
            self._receive()
        # An evaluation that a signal has interrupted is repeated when the run resumes.
        first_dropped = yield from self._largest(self._first_dropped)
        self._first_dropped = 0
        self._is_complete = not first_dropped
        if first_dropped:
            milestones.mark_observed(min(milestones.last_observed, first_dropped - 1))

    def _largest(self, count: int) -> Waits[int]:
        """Returns the largest of the ranks' counts. All ranks call it in the same order."""
        (largest,) = max((yield from gather(self._observer, self._ranks, [count], "counts")))
        return largest

    def _resume(self, milestone: int, work: Waits[None]) -> None:
        if (wait := next(work, None)) is None:
            self._observations.pop(milestone, None)
        else:
            self._observations[milestone] = work, wait

    def _observing(self, milestone: int, wall_seconds: float) -> Waits[None]:
        name, users = next(self._names)
        users.append(milestone)
        turn = Wait(lambda: users[0] == milestone)
        if self._are_too_many(self._num_copies):
            yield turn
            yield from self._is_skipped(milestone, name, is_full=True)
            users.popleft()
            return
        moment, update = self._moment(wall_seconds), self.update_size.take_message()
        copies = self._evaluator.take_copies()
        self._num_copies += 1
        yield turn
        # Asking the others takes a round trip, which is needless if the copies of all observations would fit.
        may_be_skipped = self._are_too_many(self._run.milestones.max_observations)
        if not (may_be_skipped and (yield from self._is_skipped(milestone, name, is_full=False))):
            handle = self._observer.average_async(update, f"{name}.update")
            scores = yield from self._evaluator.observe(copies, name)
            yield from until_done(handle)
            yield Wait(lambda: milestone == min(self._observations))  # Rank 0 records them in order.
            self._observer.report(Part(milestone, moment, scores, mean_norm(update), None))
        self._num_copies -= 1
        users.popleft()

    def _are_too_many(self, num_copies: int) -> bool:
        """Returns whether a rank with so many unfinished observations has no room for another."""
        num_elements = num_copies * self._run.algorithm.parameters.num_elements
        is_full = num_copies > _MAX_OBSERVATIONS and num_elements > _MAX_OBSERVED_ELEMENTS
        return is_full and self._evaluator.sends_weights

    def _is_skipped(self, milestone: int, name: str, *, is_full: bool) -> Waits[bool]:
        """Returns whether any rank has had no room for its copies. All ranks call it before they send theirs."""
        share = torch.tensor([float(is_full)], device="cpu")
        yield from until_done(self._observer.average_async(share, f"{name}.full"))
        if share and self._ranks.rank == 0:
            logger.warning(
                "the evaluation at epoch %.3g is skipped, because the copies for earlier ones still wait for a slow "
                "worker or link: raise --evaluate-every-epochs",
                milestone / self._run.workload.num_train_samples,
            )
        return bool(share)

    def _moment(self, wall_seconds: float) -> Moment:
        shown = self._run.algorithm.stats.shown(self._run.run_metadata.shows)
        return Moment(self._num_samples, wall_seconds, shown, self._work.take(), self._pace.read())

    # What rank 0 does

    def _receive(self) -> None:
        if not self._observer.has_reports():
            return
        for rank, report in self._observer.take_reports():
            if isinstance(report, Sums):
                self._pool.add(rank, report)
            else:
                self._parts[report.milestone][rank] = report
        for fields in self._pool.take_complete():
            self._record_window(fields)
        for milestone, by_rank in sorted(self._parts.items()):
            if len(by_rank) < self._ranks.size:
                break
            del self._parts[milestone]
            if self._first_dropped or any(part.scores.is_stopped for part in by_rank.values()):
                self._first_dropped = self._first_dropped or milestone
            else:
                self._record_evaluation([by_rank[rank] for rank in range(self._ranks.size)])

    def _record_window(self, fields: dict[str, Any]) -> None:
        run = self._run
        if self._live_hosts is not None:  # The other hosts' samples are not in the pool.
            fields |= {"samples": run.algorithm.progress.samples, "follows_gap": self._follows_gap}
            self._follows_gap = False
        # If hosts are workers, each one's leader sends for all its ranks.
        fields["bytes_on_wire"] *= self._ranks.size / len(set(run.algorithm.worker_of_rank))
        epoch = fields["samples"] / run.workload.num_train_samples
        record = self._record.pooled(step=run.num_steps, epoch=epoch, **fields)
        if run.view:
            run.view.pooled(record)

    def _record_evaluation(self, parts: Sequence[Part]) -> None:
        run = self._run
        workload = run.workload
        moments = [part.moment for part in parts]
        scores = [part.scores for part in parts]
        first = parts[0]
        if not (measured := workload.measure(total_of([each.validation for each in scores]))):
            raise ValueError(NO_SAMPLES)
        samples = first.drained_samples
        if samples is None:
            samples = run.resumed_from_samples + sum(moment.num_samples for moment in moments)
        headline = workload.metrics[0].name
        squares = {
            worker: each.squared_distance
            for worker, each in zip(run.algorithm.worker_of_rank, scores, strict=True)
        }
        distance = math.sqrt(fmean(squares.values()))
        live = self._live_hosts
        hosts = live.gather() if live else shares_of_hosts([moment.work for moment in moments])
        self._warn_of_straggler([moment.pace for moment in moments])
        record = self._record.evaluation(
            step=run.num_steps,
            samples=samples,
            epoch=samples / workload.num_train_samples,
            wall_seconds=max(moment.wall_seconds for moment in moments),
            **measured,
            **first.scores.of_model,
            **_on_training_set(workload.measure(total_of([each.training for each in scores]))),
            headline_by_rank=[
                (measured if each.own is None else workload.measure(each.own)).get(headline)
                for each in scores
            ],
            consensus_distance=distance,
            consensus_distance_updates=distance / first.update_norm if first.update_norm else None,
            shown={
                quantity.name: _pooled(quantity, [moment.shown[quantity.name] for moment in moments])
                for quantity in run.run_metadata.shows
            },
            **({"hosts": hosts} if hosts else {}),
        )
        if run.view:
            run.view.host_labels = live.labels() if live else []
            run.view.evaluation(record, first.scores.samples)

    def _warn_of_straggler(self, paces: Sequence[Pace]) -> None:
        algorithm = self._run.algorithm
        is_balanced = algorithm.has_own_pace or (
            self._run.divided_order is not None and algorithm.follows_shares
        )
        if len(paces) == 1 or is_balanced or self._has_named_straggler:
            return
        if warning := describe_straggler(paces):
            self._has_named_straggler = True
            logger.warning(warning)


def _on_training_set(measured: dict[str, float]) -> dict[str, float]:
    """Returns the fields of an evaluation for the consensus model's results on training samples."""
    fields = {"consensus_training_loss": measured["validation_loss"]} if measured else {}
    if "top1_percent" in measured:
        fields["training_error_percent"] = 100.0 - measured["top1_percent"]
    return fields


def _pooled(quantity: Quantity, by_rank: Sequence[Any]) -> Any:
    """Returns the sum of the ranks' counters or distributions, or the mean of their gauges."""
    match quantity.kind:
        case "counter":
            return sum(by_rank)
        case "distribution":
            return dict(sum(map(Counter, by_rank), Counter()))
        case "gauge":
            values = [value for value in by_rank if value is not None]
            return fmean(values) if values else None
