"""Times examples/small_gpt.py on one emulated host and on two. It needs root, two cores and 30 minutes.

    python -m experiments.slow_links.small_gpt.run

Runs whose results are in runs/slow_links-small_gpt are not repeated.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Sequence
from pathlib import Path

from experiments.harness import own_results, timing
from experiments.harness.table_files import replace_rows
from experiments.slow_links.small_gpt import results
from experiments.slow_links.small_gpt.report import report
from experiments.slow_links.small_gpt.results import ALONE, HOOKS, UNDER_RUN
from experiments.slow_links.unchanged_script import under_ddp
from experiments.slow_links.unchanged_script.hosts import (
    chosen_width,
    on_own_cores,
    promised_model,
    timed_commands,
)
from pushreduce.communication.runtime.environment import find_commit

HERE = Path(__file__).parent
_SCRIPT = "examples.small_gpt"
_HALF_THE_BATCH = "--batch-size 48"
_BUCKET_MB = 0.17
"""DDP's 25 MB, scaled from GPT-2 to this model, so that the transfers overlap as much of the backward pass."""


def _commands(system: str) -> list[str]:
    """Returns the commands of two hosts. One machine runs twice, so that every host has a busy neighbour."""
    if system == ALONE:
        return [f"{sys.executable} -m {_SCRIPT}"] * 2
    if system == UNDER_RUN:
        return [f"{sys.executable} -m pushreduce run --hosts node0,node1 -m {_SCRIPT}"] * 2
    hook = HOOKS[system]
    bucket_mb = under_ddp.ONE_BUCKET_MB if hook.startswith("powersgd") else _BUCKET_MB
    return under_ddp.commands(hook, bucket_mb, _SCRIPT, _HALF_THE_BATCH)


def _held_out_losses(lines: Sequence[tuple[float, str]], start: float) -> dict[float, float]:
    """Returns the losses in the example's table, by the seconds since `start` at which they were printed."""
    rows = ((printed_at, re.fullmatch(r" *\d+ +[\d.]+ +([\d.]+)\s*", line)) for printed_at, line in lines)
    return {printed_at - start: float(row[1]) for printed_at, row in rows if row}


def _measure(folder: Path, system: str, run_number: int) -> None:
    """Adds a run to the CSV files in `folder`, or two runs of one machine, unless they have it already."""
    if run_number < len(results.read(folder).get(system, [])):
        return
    link = f"--rate {results.MEGABITS_PER_SECOND}mbit"
    with timed_commands(on_own_cores(_commands(system)), link) as (hosts, seconds_by_host, start):
        seconds_by_job = seconds_by_host if system == ALONE else [max(seconds_by_host)]
        for host, seconds in enumerate(seconds_by_job):
            key = {"system": system, "run": run_number + host}
            lines = hosts.lines_of(host)
            output = "".join(line for _, line in lines)
            losses = _held_out_losses(lines, start)
            points = [
                key | {"step": number * results.STEPS_PER_EVALUATION, "seconds": logged_at, "loss": loss}
                for number, (logged_at, loss) in enumerate(losses.items(), 1)
            ]
            facts = {"choice": chosen_width(output), "model": promised_model(output), "commit": find_commit()}
            replace_rows(folder / results.CURVES, points, list(key))
            replace_rows(folder / results.RUNS, [key | {"seconds": seconds} | facts], list(key))


def main() -> None:
    parser = own_results.argument_parser(__doc__)
    parser.add_argument("--num-runs", type=int, default=3)
    arguments = parser.parse_args()
    names = [results.CURVES, results.RUNS, "results.md", "ratio.md", "figure.png"]
    with own_results.beside(HERE, names, publish=arguments.publish) as folder:
        for run_number in range(arguments.num_runs):
            for system in timing.in_turn([ALONE, UNDER_RUN], run_number):
                _measure(folder, system, run_number)
        for system in HOOKS:  # They mostly wait for the link, so they take longest and hardly vary.
            _measure(folder, system, 0)
        report(folder)


if __name__ == "__main__":
    main()
