"""The systems and their stored runs."""

from __future__ import annotations

import math
from collections import defaultdict
from itertools import pairwise
from pathlib import Path
from statistics import median
from typing import NamedTuple

from experiments.harness.table_files import read_rows

MEGABITS_PER_SECOND = 25
STEPS_PER_EVALUATION = 20
TARGET_STEP = 300
"""The systems are compared by their time to the loss that one machine has after this step."""
CURVES = "curves.csv"
RUNS = "runs.csv"
ALONE = "One machine"
UNDER_RUN = "pushreduce run"
HOOKS = {
    "DDP with float16": "fp16",
    **{f"DDP with PowerSGD of rank {rank}": f"powersgd{rank}" for rank in (8, 32)},
}


class Point(NamedTuple):
    """An evaluation. Its seconds count from the command."""

    step: int
    seconds: float
    loss: float


class Run(NamedTuple):
    seconds_to_exit: float
    curve: list[Point]

    def seconds_to(self, loss: float) -> float:
        """Returns when the curve falls to `loss`, with straight lines between its points, or infinity."""
        for before, after in pairwise(self.curve):
            if after.loss <= loss < before.loss:
                share = (before.loss - loss) / (before.loss - after.loss)
                return before.seconds + share * (after.seconds - before.seconds)
        return math.inf

    def step_seconds(self) -> float:
        """Returns the mean time of a step after the first evaluation, with its share of the later ones."""
        first, *_, last = self.curve
        return (last.seconds - first.seconds) / (last.step - first.step)


def read(folder: Path) -> dict[str, list[Run]]:
    """Returns the runs in `folder` by system."""
    if not (folder / RUNS).exists():
        return {}
    curves = defaultdict(list)
    for row in read_rows(folder / CURVES):
        curves[row["system"], row["run"]].append(
            Point(int(row["step"]), float(row["seconds"]), float(row["loss"]))
        )
    runs = defaultdict(list)
    for row in read_rows(folder / RUNS):
        runs[row["system"]].append(Run(float(row["seconds"]), curves[row["system"], row["run"]]))
    return dict(runs)


def target_loss(runs: dict[str, list[Run]]) -> float:
    return median(point.loss for run in runs[ALONE] for point in run.curve if point.step == TARGET_STEP)
