"""Trains the default job on simulated workers, and writes simulated.csv and its table.

    python -m experiments.many_ranks.simulated

Where the job reshuffles its shards, LASGD also trains on fixed ones. Runs that runs/many_ranks/simulated.csv already
has are skipped.
"""

from __future__ import annotations

import json
import tempfile
from pathlib import Path
from typing import Any, NamedTuple

from experiments.harness import own_results
from experiments.harness.checkout import PUSHREDUCE
from experiments.harness.jobs import Job, python
from experiments.harness.table_files import markdown_table, read_rows, replace_rows, write_table
from pushreduce.communication.runtime.environment import find_commit

HERE = Path(__file__).parent
_ROWS, _TABLE = "simulated.csv", "defaults.md"
_FIXED_SHARDS = "--shards iid"
_JOBS = {
    "SGD-AR": "--algorithm allreduce",
    "LASGD": "--algorithm lasgd",
    "SGP": "--algorithm sgp",
    "LASGD, fixed shards": f"--algorithm lasgd {_FIXED_SHARDS}",
}
_MAX_RANKS_OF_FIXED_SHARDS = 17
"""Up to this number of ranks, the default job keeps its shards anyway."""


class Run(NamedTuple):
    job: str
    num_ranks: int


def train(run: Run) -> dict[str, Any]:
    """Returns the run's row."""
    commit = (find_commit() or "")[:8]
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(temporary)
        simulate = [str(PUSHREDUCE), "simulate", "--num-workers", str(run.num_ranks)]
        command = python(*simulate, "--", *_JOBS[run.job].split(), "--run-dir", "run")
        finished = Job(command, folder, {}, folder / "output").finish(3600)
        if finished.exit_code:
            raise RuntimeError(f"{run} has failed:\n{finished.output}")
        summary = json.loads((folder / "run" / "summary.json").read_text())
    figures = {name: summary[name] for name in ("top1_percent", "validation_loss")}
    return {**run._asdict(), **figures, "commit": commit}


def _stored(folder: Path) -> dict[Run, dict[str, Any]]:
    rows = read_rows(folder / _ROWS) if (folder / _ROWS).exists() else []
    return {Run(row["job"], int(row["num_ranks"])): row for row in rows}


def report(folder: Path) -> None:
    cells = {
        run: f"{float(row['top1_percent']):.1f} ({float(row['validation_loss']):.3f})"
        for run, row in _stored(folder).items()
    }
    nums = sorted({run.num_ranks for run in cells})
    lines = [[job, *(cells.get(Run(job, each), "") for each in nums)] for job in _JOBS]
    write_table(folder / _TABLE, markdown_table(["Workers", *map(str, nums)], lines))


def main() -> None:
    parser = own_results.argument_parser(__doc__)
    parser.add_argument("--ranks", nargs="+", type=int, default=[1, 8, 64], help="other numbers of workers")
    given = parser.parse_args()
    runs = [
        Run(job, num)
        for num in given.ranks
        for job, options in _JOBS.items()
        if num > _MAX_RANKS_OF_FIXED_SHARDS or _FIXED_SHARDS not in options
    ]
    with own_results.beside(HERE, [_ROWS, _TABLE], publish=given.publish) as folder:
        for run in runs:
            if run not in _stored(folder):
                row = train(run)
                print(row, flush=True)
                replace_rows(folder / _ROWS, [row], Run._fields)
        report(folder)


if __name__ == "__main__":
    main()
