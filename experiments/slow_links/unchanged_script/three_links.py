"""Times a DDP script with ResNet-50's tensors from 100 Mbit/s to 10 Gbit/s. It needs root, two cores and 20 minutes.

    python -m experiments.slow_links.unchanged_script.three_links

Runs whose results are in runs/slow_links-unchanged_script are not repeated.
"""

from __future__ import annotations

import json
import tempfile
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

from experiments.harness import own_results, peers, timing
from experiments.harness.emulated_cluster import Emulated
from experiments.harness.table_files import markdown_table, read_rows, replace_rows, write_table
from experiments.slow_links.unchanged_script.ddp_speed import UNDER_DDP, UNDER_RUN
from experiments.slow_links.unchanged_script.fast_links import Method, choice_in, shapes_of, time_step
from experiments.slow_links.unchanged_script.hosts import promised_model
from pushreduce.communication.runtime.environment import find_commit

HERE = Path(__file__).parent
_MODEL = "ResNet-50"
_ROWS = "three_links.csv"
_ALONE = "One host alone"
_DDP = "DDP"
_FLOAT16 = "DDP with float16"
_POWER_SGD = f"DDP with PowerSGD of rank {peers.POWER_SGD_RANK}"
_RUN = "`run --ddp`"
_TRUSTED = "The same, with `--trusted-network`"
_METHODS = {
    _ALONE: Method("{python}", 2, hosts="0"),
    _DDP: Method(UNDER_DDP, 1),
    _FLOAT16: Method(UNDER_DDP, 2, "fp16"),
    _POWER_SGD: Method(UNDER_DDP, 3, "powersgd"),
    _RUN: Method(UNDER_RUN, 9),
    _TRUSTED: Method(f"{UNDER_RUN} --trusted-network", 9),
}


class _Link(NamedTuple):
    rate: str
    num_timed_steps: dict[str, int]
    """By method. A step that only waits for the link hardly varies, whereas local steps need whole periods."""


_LINKS = {
    "100 Mbit/s": _Link("100mbit", {_DDP: 1, _POWER_SGD: 6, _RUN: 24, _TRUSTED: 24}),
    "1 Gbit/s": _Link("1gbit", {_DDP: 3, _FLOAT16: 6, _POWER_SGD: 6, _RUN: 12, _TRUSTED: 12}),
    "10 Gbit/s": _Link("10gbit", {_ALONE: 6, _DDP: 6, _FLOAT16: 6, _POWER_SGD: 6, _RUN: 12, _TRUSTED: 12}),
}


def _measure(path: Path, link: str, run_number: int, shapes_file: Path) -> None:
    """Adds one run of each of a link's methods to the CSV file `path`."""
    rows = []
    cluster = Emulated("links")
    try:
        cluster.up("--hosts", "2", "--rate", _LINKS[link].rate)
        for name, num_timed in timing.in_turn(list(_LINKS[link].num_timed_steps.items()), run_number):
            seconds, output = time_step(cluster, _METHODS[name], _MODEL, shapes_file, num_timed)
            rows.append(
                {
                    "link": link,
                    "method": name,
                    "run": run_number,
                    "step_seconds": seconds,
                    "choice": choice_in(output),
                    "model": promised_model(output),
                    "commit": find_commit(),
                }
            )
    finally:
        cluster.remove()
    replace_rows(path, rows, ["link", "run"])


def _least_exact_model(promises: list[str]) -> str:
    """Returns a few words for the model that is furthest from DDP's, of those that `auto` has announced."""
    if any("different" in promise for promise in promises):
        return "A different one, from local steps"
    return "Nearly DDP's" if any(promise.startswith("nearly") for promise in promises) else "DDP's"


def report(folder: Path) -> None:
    """Writes the README's table and the detailed one from the rows in `folder`."""
    rows = read_rows(folder / _ROWS)
    seconds_alone = median(float(row["step_seconds"]) for row in rows if row["method"] == _ALONE)

    def speed_up(run: dict[str, Any]) -> float:
        return len(_METHODS[run["method"]].hosts) * seconds_alone / float(run["step_seconds"])

    summary = []
    details = []
    for link, (_, methods) in _LINKS.items():
        runs_of = {
            name: [row for row in rows if (row["link"], row["method"]) == (link, name)] for name in methods
        }
        for name, runs in runs_of.items():
            milliseconds = timing.median_and_range([1000 * float(run["step_seconds"]) for run in runs], 0)
            speed_ups = timing.median_and_range([speed_up(run) for run in runs], 2)
            choices = " or ".join(dict.fromkeys(run["choice"] for run in runs))
            details.append([link, name, len(runs), milliseconds, speed_ups, choices])
        medians = {name: median(map(speed_up, runs)) for name, runs in runs_of.items()}
        best_hook = max(medians.get(_FLOAT16, 0.0), medians[_POWER_SGD])
        figures = [f"{figure:.1f}" for figure in (medians[_DDP], best_hook, medians[_RUN], medians[_TRUSTED])]
        model = _least_exact_model([run["model"] for run in runs_of[_RUN] + runs_of[_TRUSTED]])
        summary.append([link, *figures, model])
    headings = ["Link", "DDP", "DDP's fastest hook", _RUN, "With `--trusted-network`", "The model from `run`"]
    write_table(folder / "three_links.md", markdown_table(headings, summary))
    headings = ["Link", "Method", "Runs", "Step, ms", "Speed-up", "Choice of `auto`"]
    write_table(folder / "three_links_details.md", markdown_table(headings, details))


def main() -> None:
    parser = own_results.argument_parser(__doc__)
    parser.add_argument("--num-runs", type=int, default=3)
    arguments = parser.parse_args()
    names = [_ROWS, "three_links.md", "three_links_details.md"]
    with (
        own_results.beside(HERE, names, publish=arguments.publish) as folder,
        tempfile.TemporaryDirectory() as scratch,
    ):
        shapes_file = Path(scratch, "shapes.json")
        shapes_file.write_text(json.dumps(shapes_of(_MODEL)))
        path = folder / _ROWS
        rows = read_rows(path) if path.exists() else []
        # An older file lacks the rows with `--trusted-network`, so its runs are measured again.
        measured = {(row["link"], int(row["run"])) for row in rows if row["method"] == _TRUSTED}
        for run_number in range(arguments.num_runs):
            for link in _LINKS:
                if (link, run_number) not in measured:
                    _measure(path, link, run_number, shapes_file)
        report(folder)


if __name__ == "__main__":
    main()
