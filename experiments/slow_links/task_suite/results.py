"""The stored runs, the search for learning rates, and the speed-up in steps over one machine."""

from __future__ import annotations

import fcntl
import math
from collections.abc import Callable, Sequence
from pathlib import Path
from statistics import fmean
from typing import Any, NamedTuple

from experiments.harness.table_files import read_rows, write_rows
from experiments.slow_links.task_suite.plan import ALL_TASKS, ALONE, DDP, FLEET, HERE, SEEDS, TASKS, Run

_COLUMNS = (*Run._fields, "loss", "accuracy", "bits", "blocked_share", "time_share", "options", "commit")
MIN_SPEED_UP = 0.25
Row = dict[str, Any]


def read_results(folder: Path) -> dict[Run, Row]:
    path = folder / "results.csv"
    rows = read_rows(path) if path.exists() else []
    return {Run(r["task"], r["rule"], int(r["steps"]), float(r["rate"]), int(r["seed"])): r for r in rows}


def store(folder: Path, run: Run, row: Row) -> None:
    path = folder / "results.csv"
    with (HERE / "plan.py").open() as lock:  # Several processes may store runs at once.
        fcntl.flock(lock, fcntl.LOCK_EX)
        rows = read_results(folder) | {run: run._asdict() | row}
        write_rows(path.with_suffix(".new"), [rows[key] for key in sorted(rows)], _COLUMNS, num_digits=6)
        path.with_suffix(".new").replace(path)


class SameJob(NamedTuple):
    """Each list has a run for each seed."""

    together: list[Row]
    alone: list[Row]
    in_same_time: list[Row]
    """The fastest host alone, with as many steps as it takes while the hosts run the job."""


class Comparison:
    """Compares the rules on one task, and asks only for the runs that this needs.

    Args:
        row_of: returns the result of a run, which it may have to make first.
    """

    def __init__(self, name: str, seeds: Sequence[int], row_of: Callable[[Run], Row]) -> None:
        self._name, self._task, self._seeds, self._row_of = name, ALL_TASKS[name], seeds, row_of
        self._base = self._task.variant_of or name

    def rows(self, rule: str) -> list[Row]:
        """Returns a run of DDP or of a rule for each seed. Equal workers get the rate that is best for DDP."""
        task = self._task
        if rule == FLEET:  # Slow hosts are added to a run that has been tuned on the fastest.
            return self._with_all_seeds(self._best_alone(1)._replace(task=self._name, rule=rule))
        of_ddp = self._base if task.num_workers == TASKS[self._base].num_workers else self._name
        run = _scaled(
            self._tuned(Run(of_ddp, DDP, task.num_steps, task.first_rate, SEEDS[0])), task.rate_factor
        )
        return self._with_all_seeds(run if rule == DDP else run._replace(task=self._name, rule=rule))

    def speed_up(self, loss: float) -> float:
        """Returns the steps that one machine needs for this loss, over the task's.

        It interpolates between runs whose lengths differ by a factor of 2. It never extrapolates, so the result lies
        between `MIN_SPEED_UP` and twice the number of workers.
        """
        length = 2.0
        while loss < self._loss_alone(length):
            if length >= 2 * self._task.num_workers:
                return length
            length *= 2
        while loss >= self._loss_alone(length / 2):
            length /= 2
            if length <= MIN_SPEED_UP:
                return length
        shorter, longer = self._loss_alone(length / 2), self._loss_alone(length)
        return length / 2 * math.pow(2, (shorter - loss) / (shorter - longer))

    def rows_alone(self, length: float) -> list[Row]:
        """Returns the runs of one machine that trains `length` times as long, at the best rate for that length."""
        return self._with_all_seeds(self._best_alone(length))

    def same_job(self, rule: str, rate_factor: float) -> SameJob:
        """Compares hosts that divide the batches of one machine's job, at a multiple of that job's best rate."""
        alone = _scaled(self._best_alone(1), rate_factor)
        together = self._with_all_seeds(alone._replace(rule=rule))
        num_steps = round(alone.steps * float(together[0]["time_share"]))
        return SameJob(
            together, *(self._with_all_seeds(each) for each in (alone, alone._replace(steps=num_steps)))
        )

    def _best_alone(self, length: float) -> Run:
        rate = self._best_alone(length / 2).rate if length > 1 else self._task.first_rate
        return self._tuned(Run(self._base, ALONE, round(length * self._task.num_steps), rate, SEEDS[0]))

    def _loss_alone(self, length: float) -> float:
        return mean_of(self.rows_alone(length), "loss")

    def _with_all_seeds(self, run: Run) -> list[Row]:
        return [self._row_of(run._replace(seed=seed)) for seed in self._seeds]

    def _tuned(self, run: Run) -> Run:
        """Returns the run at a rate that is better than both half and twice that rate."""
        for factor in (0.5, 2.0):
            while float(self._row_of(other := _scaled(run, factor))["loss"]) < float(
                self._row_of(run)["loss"]
            ):
                run = other
        return run


def mean_of(rows: Sequence[Row], column: str) -> float:
    return fmean(float(row[column]) for row in rows)


def _scaled(run: Run, factor: float) -> Run:
    return run._replace(rate=float(f"{run.rate * factor:.6g}"))
