"""Measures the loss that a lost disk costs a run whose ranks' states are not copied.

    python -m experiments.reliability.lost_disk

Two ranks with a directory each train the suite's small GPT, with local steps and a checkpoint half
way. The run is then resumed from that checkpoint without the second directory.
"""

from __future__ import annotations

import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

from experiments.harness import own_results, timing
from experiments.harness.checkout import ROOT
from experiments.harness.table_files import markdown_table, write_rows, write_table
from experiments.slow_links.task_suite import data
from experiments.slow_links.task_suite.plan import RULES
from pushreduce.research.training.checkpointing.names import complete_checkpoints
from pushreduce.research.training.reporting.summary import read_summary

HERE = Path(__file__).parent
_SEEDS, _TIMEOUT_SECONDS = (0, 1, 2), 1800
_OPTIONS = [
    *("--settings", str(Path(__file__).with_suffix(".yaml"))),
    *("--data-dir", str(ROOT / "data" / "language_model")),
    *RULES["isoloco"].options.split(),
    *"--batch-size-per-rank 8 --checkpoint-every-steps 375 --copy-rank-states never".split(),
]


def train(folder: Path, options: list[str]) -> dict[str, Any]:
    """Trains with the run directory `folder`/N on rank N, and returns the summary."""
    command = [
        "torchrun",
        "--standalone",
        "--local-addr",
        "127.0.0.1",
        "--nproc-per-node",
        "2",
        "--no-python",
    ]
    command += ["sh", "-c", 'exec "$@" --run-dir "$RANK"', "sh", sys.executable, "-m", "pushreduce", "train"]
    done = subprocess.run(
        command + options, cwd=folder, capture_output=True, text=True, timeout=_TIMEOUT_SECONDS
    )
    if done.returncode:
        raise RuntimeError(f"the job failed:\n{done.stdout}{done.stderr}")
    return read_summary(folder / "0")


def measure(seed: int) -> dict[str, Any]:
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        whole = train(folder, [*_OPTIONS, "--seed", str(seed)])
        shutil.rmtree(folder / "1")
        checkpoints = folder / "0" / "checkpoints"
        for later in complete_checkpoints(checkpoints)[1:]:
            shutil.rmtree(checkpoints / later)
        resumed = train(folder, ["--resume"])
        assert "no disk has the state of rank 1" in (folder / "0" / "log.txt").read_text()
    losses = {"undisturbed": whole["validation_loss"], "resumed": resumed["validation_loss"]}
    return {"seed": seed, **losses, "commit": whole["commit"]}


def main() -> None:
    arguments = own_results.argument_parser(__doc__).parse_args()
    data.prepare_language_model()
    rows = list(map(measure, _SEEDS))
    columns = [[row[name] for row in rows] for name in ("undisturbed", "resumed")]
    columns.append([row["resumed"] - row["undisturbed"] for row in rows])
    cells = [f"Median (range), n = {len(rows)}", *(timing.median_and_range(each, 3) for each in columns)]
    table = markdown_table(
        ["Final validation loss", "Undisturbed", "After a lost disk", "Difference"], [cells]
    )
    with own_results.beside(HERE, ["lost_disk.csv", "lost_disk.md"], publish=arguments.publish) as folder:
        write_rows(folder / "lost_disk.csv", rows, num_digits=5)
        write_table(folder / "lost_disk.md", table)


if __name__ == "__main__":
    main()
