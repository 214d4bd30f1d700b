"""Trains the default job and the recipes on simulated workers, and writes simulated.csv and its two tables.

    python -m experiments.many_ranks.simulated defaults    LASGD, SGP and all-reduce SGD without further options
    python -m experiments.many_ranks.simulated recipes     each recipe, with and without its adaptation to the ranks

Runs that runs/many_ranks/simulated.csv already has are skipped.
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
from experiments.many_ranks import data
from pushreduce.communication.runtime.environment import find_commit

HERE = Path(__file__).parent
_ROWS = "simulated.csv"
_ALGORITHMS = {"lasgd": "LASGD", "sgp": "SGP", "allreduce": "SGD-AR"}
_NUMS_OF_DEFAULTS, _NUMS_OF_RECIPES = (1, 3, 5, 8, 15, 16, 32), (1, 16, 128)
_FINE_TUNING = f"--model {data.FOLDER}/model --data-dir {data.FOLDER}/tuning --sequence-length 32"
_RECIPES = {
    "language-model": f"--model gpt-nano --data-dir {data.FOLDER}/text --context-length 32 --warmup-steps 20",
    "translation": f"--model transformer-micro --data-dir {data.FOLDER}/pairs --beam-size 1 --warmup-steps 40",
    **dict.fromkeys(("fine-tune", "lora", "qlora"), _FINE_TUNING),
}
_UNADAPTED = "--min-steps None --max-lr-scaling None"


class Run(NamedTuple):
    job: str
    """An algorithm for the default job, or a recipe."""
    num_ranks: int
    is_adapted: bool = True
    seed: int = 0

    @property
    def options(self) -> list[str]:
        job = (
            f"--recipe {self.job} {_RECIPES[self.job]}" if self.job in _RECIPES else f"--algorithm {self.job}"
        )
        return f"{job} --seed {self.seed} {'' if self.is_adapted else _UNADAPTED}".split()


def train(run: Run) -> dict[str, Any]:
    """Returns the run's row."""
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(temporary)
        program = [
            str(PUSHREDUCE),
            "simulate",
            "--num-workers",
            str(run.num_ranks),
            "--",
            *run.options,
        ]
        finished = Job(python(*program, "--run-dir", "run"), folder, {}, folder / "output").finish(3600)
        if finished.exit_code and "not finite" not in finished.output:
            raise RuntimeError(f"{run} has failed:\n{finished.output}")
        summary = {} if finished.exit_code else json.loads((folder / "run" / "summary.json").read_text())
    return {
        **run._asdict(),
        "steps": summary.get("steps_per_rank", [""])[0],
        **{
            name: summary.get(name, "")
            for name in ("top1_percent", "validation_loss", "validation_loss_before")
        },
        "commit": (find_commit() or "")[:8],
    }


def _stored(folder: Path) -> dict[Run, dict[str, Any]]:
    return {
        Run(row["job"], int(row["num_ranks"]), row["is_adapted"] == "True", int(row["seed"])): row
        for row in (read_rows(folder / _ROWS) if (folder / _ROWS).exists() else [])
    }


def report(folder: Path) -> None:
    rows = _stored(folder)

    def accuracy(algorithm: str, num_ranks: int) -> str:
        own = [row for run, row in sorted(rows.items()) if run[:3] == (algorithm, num_ranks, True)]
        return ", ".join(f"{float(row['top1_percent']):.1f}" if row["steps"] else "diverged" for row in own)

    def loss(run: Run) -> str:
        if (row := rows.get(run)) is None:
            return ""
        return f"{float(row['validation_loss']):.2f} ({row['steps']})" if row["steps"] else "diverged"

    nums = sorted({run.num_ranks for run in rows if run.job in _ALGORITHMS})
    lines = [[title, *(accuracy(name, each) for each in nums)] for name, title in _ALGORITHMS.items()]
    write_table(folder / "defaults.md", markdown_table(["Workers", *map(str, nums)], lines))
    columns = _columns_of_recipes(_NUMS_OF_RECIPES)
    lines = [[f"`{name}`", *(loss(Run(name, *each)) for each in columns)] for name in _RECIPES]
    headings = [
        f"{num} worker{'s' * (num > 1)}{'' if is_adapted else ', not adapted'}" for num, is_adapted in columns
    ]
    write_table(folder / "recipes.md", markdown_table(["Recipe", *headings], lines))


def _columns_of_recipes(nums: tuple[int, ...]) -> list[tuple[int, bool]]:
    return [(num, is_adapted) for num in nums for is_adapted in (True, False) if is_adapted or num > 1]


def main() -> None:
    parser = own_results.argument_parser(__doc__)
    parser.add_argument("kind", choices=["defaults", "recipes"])
    parser.add_argument("--ranks", nargs="+", type=int, help="other numbers of workers")
    parser.add_argument("--only", nargs="+", help="only these algorithms or recipes")
    parser.add_argument("--seeds", nargs="+", type=int, default=[0], help="seeds for the default job")
    given = parser.parse_args()
    if given.kind == "defaults":
        nums = given.ranks or _NUMS_OF_DEFAULTS
        runs = [Run(name, num, seed=seed) for seed in given.seeds for num in nums for name in _ALGORITHMS]
    else:
        data.prepare()
        runs = [
            Run(name, *each)
            for each in _columns_of_recipes(given.ranks or _NUMS_OF_RECIPES)
            for name in _RECIPES
        ]
    with own_results.beside(HERE, [_ROWS, "defaults.md", "recipes.md"], publish=given.publish) as folder:
        for run in runs:
            if run not in _stored(folder) and run.job in (given.only or [run.job]):
                row = train(run)
                print(row, flush=True)
                replace_rows(folder / _ROWS, [row], Run._fields)
        report(folder)


if __name__ == "__main__":
    main()
