"""Lets `auto` choose again during a run, from the times of its trial and those of the latest steps."""

from __future__ import annotations

from pushreduce.algorithms.auto.choice import Choice
from pushreduce.algorithms.base.algorithm import Algorithm
from pushreduce.algorithms.base.shares import Shares
from pushreduce.engine.reviewer import Reviewer


class LaterChoices(Reviewer):
    """The reviewer of a run whose ranks divide each batch."""

    def __init__(self, first: Choice) -> None:
        assert first.chooser is not None
        assert first.chooser.job is not None
        super().__init__(first.chooser, first)
        # Whole batches would need another order of the data.
        self._job = first.chooser.job._replace(may_take_own_pace=False)
        self._trial_speeds = first.speeds

    def review(self, drained: Algorithm, shares: Shares) -> Choice | None:
        """Returns the choice to switch to, if a review is due on all ranks and finds one. It is collective."""
        ranks, job = drained.communicator, self._job
        if not all(ranks.allgather(self.is_due)):
            return None
        # Only the trial shows how the time depends on the size of a part, so its times are scaled as a whole.
        num_rows = round(shares.recent_shares[ranks.rank] * job.batch_size)
        seconds = shares.own_speed.seconds_for(num_rows) if num_rows else 0.0
        in_trial = self._trial_speeds[ranks.rank].seconds_for(num_rows)
        slowdowns = ranks.allgather(seconds / in_trial if seconds and in_trial else 1.0)

        def seconds_by_rank(rows: int, factor: float) -> list[float]:
            pairs = zip(slowdowns, self._trial_speeds, strict=True)
            return [factor * slowdown * speed.seconds_for(rows) for slowdown, speed in pairs]

        def choose(factor: float) -> Choice:
            whole = seconds_by_rank(job.batch_size, factor) if job.whole_seconds else ()
            self._chooser.job = job._replace(whole_seconds=whole)
            timed = seconds_by_rank(job.timed_rows or job.batch_size, factor)
            return self._chooser.choose(max(timed), seconds_by_rank=timed)

        return self.better_choice(drained, shares, choose)
