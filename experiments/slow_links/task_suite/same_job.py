"""Runs each task as one machine's job on hosts that divide its batches, and writes the tables of their losses.

    python -m experiments.slow_links.task_suite.same_job
    python -m experiments.slow_links.task_suite.same_job --tasks convolutional --num-seeds 1

It stores and skips runs as `run.py` does.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import partial
from itertools import product
from pathlib import Path
from statistics import stdev

from experiments.harness import own_results
from experiments.harness.table_files import markdown_table, write_table
from experiments.slow_links.task_suite import data
from experiments.slow_links.task_suite.plan import DIVIDED_RULES, DIVIDED_TASKS, HERE, SEEDS
from experiments.slow_links.task_suite.results import Comparison, SameJob, mean_of, read_results
from experiments.slow_links.task_suite.run import row_of

_FILES = ("results.csv", "same_job_losses.md", "same_job_bounds.md")
_RATES = {1.0: "best", 0.2: "a fifth"}
Cases = dict[tuple[str, float, str], SameJob]


def read_cases(folder: Path) -> Cases:
    """Returns each task, rate and fleet, with as many seeds as have all their runs."""
    results, cases = read_results(folder), {}
    for task, rate, rule, count in product(DIVIDED_TASKS, _RATES, DIVIDED_RULES, range(1, len(SEEDS) + 1)):
        with suppress(KeyError):  # A run has not been made.
            cases[task, rate, rule] = Comparison(task, SEEDS[:count], results.__getitem__).same_job(
                rule, rate
            )
    return cases


def beats_fastest_host(case: SameJob) -> bool:
    return mean_of(case.together, "loss") < mean_of(case.in_same_time, "loss")


def matches_one_machine(case: SameJob) -> bool:
    """The spread is the standard deviation of one machine's seeds. With one seed, it is 0."""
    spread = stdev(float(row["loss"]) for row in case.alone) if len(case.alone) > 1 else 0.0
    return mean_of(case.together, "loss") <= mean_of(case.alone, "loss") + spread


def _bounds(cases: Cases) -> str:
    def line(title: str, own: Sequence[SameJob]) -> list[object]:
        return [title, len(own), sum(map(beats_fastest_host, own)), sum(map(matches_one_machine, own))]

    def lines() -> Iterator[list[object]]:
        for bits in dict.fromkeys(rule.link_bits for rule in DIVIDED_RULES.values()):
            for is_tuned, title in ((True, "tasks used for tuning"), (False, "other tasks")):
                own = [
                    case
                    for (task, _, rule), case in cases.items()
                    if (DIVIDED_RULES[rule].link_bits, DIVIDED_TASKS[task].is_for_tuning) == (bits, is_tuned)
                ]
                yield line(f"{bits} bits, {title}", own)
        yield line("All", list(cases.values()))

    return markdown_table(
        ["", "Cases", "Below the fastest host after the same time", "At most one machine's loss"], lines()
    )


def _losses(cases: Cases) -> str:
    def cell(case: SameJob) -> str:
        marks = "†" * (not matches_one_machine(case)) + "‡" * (not beats_fastest_host(case))
        return f"{mean_of(case.together, 'loss'):.3f}{marks} ({mean_of(case.together, 'time_share'):.2f})"

    lines = []
    for task, rate in dict.fromkeys(key[:2] for key in cases):
        own = [cases.get((task, rate, rule)) for rule in DIVIDED_RULES]
        alone = min((each.alone for each in own if each), key=len)
        spread = f" ± {stdev(float(row['loss']) for row in alone):.3f}" if len(alone) > 1 else ""
        first = [DIVIDED_TASKS[task].title, _RATES[rate], len(alone), f"{mean_of(alone, 'loss'):.3f}{spread}"]
        lines.append([*first, *(cell(each) if each else "" for each in own)])
    return markdown_table(
        ["Task", "Rate", "n", "One machine", *(each.title for each in DIVIDED_RULES.values())], lines
    )


def write_report(folder: Path) -> None:
    cases = read_cases(folder)
    write_table(folder / "same_job_bounds.md", _bounds(cases))
    write_table(folder / "same_job_losses.md", _losses(cases))


def main() -> None:
    parser = own_results.argument_parser(__doc__)
    parser.add_argument("--tasks", nargs="*", choices=list(DIVIDED_TASKS), default=list(DIVIDED_TASKS))
    parser.add_argument("--num-seeds", type=int, choices=range(1, len(SEEDS) + 1), default=len(SEEDS))
    arguments = parser.parse_args()
    data.prepare()
    with own_results.beside(HERE, _FILES, publish=arguments.publish) as folder:
        for task, rate, rule in product(arguments.tasks, _RATES, DIVIDED_RULES):
            Comparison(task, SEEDS[: arguments.num_seeds], partial(row_of, folder)).same_job(rule, rate)
        write_report(folder)


if __name__ == "__main__":
    main()
