"""Trains the suite's tasks on one machine, with DDP and with each rule, and writes the tables and the figure.

    python -m experiments.slow_links.task_suite.run
    python -m experiments.slow_links.task_suite.run --tasks lora --rules streaming-0.25 --num-seeds 1

Runs that are in runs/slow_links-task_suite/results.csv are not repeated, so the command can be stopped and resumed.
After a change to a rule, delete its rows. The command takes one core, and several can work on different tasks at once.
"""

from __future__ import annotations

import time
from functools import partial
from pathlib import Path

from experiments.harness import own_results
from experiments.slow_links.task_suite import data
from experiments.slow_links.task_suite.plan import ALL_RULES, DDP, FLEET, HERE, RULES, SEEDS, TASKS, Run
from experiments.slow_links.task_suite.report import FILES, write_report
from experiments.slow_links.task_suite.results import Comparison, Row, mean_of, read_results, store
from experiments.slow_links.task_suite.training import train
from pushreduce.communication.runtime.environment import find_commit


def row_of(folder: Path, run: Run) -> Row:
    if run not in read_results(folder):
        start = time.monotonic()
        store(folder, run, (row := train(run)) | ({"commit": find_commit()} if run.rule in ALL_RULES else {}))
        print(f"{run}: loss {row['loss']:.4f} after {time.monotonic() - start:.0f} s", flush=True)
    return read_results(folder)[run]


def main() -> None:
    parser = own_results.argument_parser(__doc__)
    parser.add_argument("--tasks", nargs="+", choices=list(TASKS), default=list(TASKS))
    parser.add_argument("--rules", nargs="*", choices=list(RULES), default=list(RULES))
    parser.add_argument("--num-seeds", type=int, choices=range(1, len(SEEDS) + 1), default=len(SEEDS))
    arguments = parser.parse_args()
    data.prepare()
    with own_results.beside(HERE, FILES, publish=arguments.publish) as folder:
        for task in arguments.tasks:
            comparison = Comparison(task, SEEDS[: arguments.num_seeds], partial(row_of, folder))
            comparison.rows_alone(1)
            for rule in (DDP, *arguments.rules):
                if rule == FLEET and TASKS[task].variant_of:
                    continue  # The fleet has its own workers, data and rate, so it would repeat the base task.
                speed_up = comparison.speed_up(mean_of(comparison.rows(rule), "loss"))
                print(f"{task}, {rule}: {speed_up:.2f} times as fast in steps as one machine", flush=True)
        write_report(folder)


if __name__ == "__main__":
    main()
