"""Writes the suite's tables and figure from results.csv."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import geometric_mean, stdev

import matplotlib
from matplotlib.figure import Figure

from experiments.harness.table_files import markdown_table, write_table
from experiments.slow_links.task_suite.plan import (
    ALONE,
    DDP,
    FLEET,
    RULES,
    SEEDS,
    TASKS,
    WHITENED,
    Task,
)
from experiments.slow_links.task_suite.results import MIN_SPEED_UP, Comparison, Row, mean_of, read_results
from pushreduce.research.training.reporting.curves import COLOURS, STYLE

FILES = ("results.csv", "speed_ups.md", "losses.md", "peers.md", "fleet.md", "summary.md", "figure.png")
STREAMING_RULES = [name for name, rule in RULES.items() if rule.options == WHITENED and not rule.speeds]
_TITLES = {ALONE: "One machine", DDP: "DDP"} | {name: rule.title for name, rule in RULES.items()}
GROUPS: dict[str, Callable[[Task], bool]] = {
    "Tasks used for tuning": lambda task: task.is_for_tuning,
    "Other tasks": lambda task: not task.is_for_tuning and not task.variant_of,
    "All tasks": lambda task: not task.variant_of,
    "Variants": lambda task: bool(task.variant_of),
    "Tasks and variants": lambda task: True,
}


@dataclass(frozen=True)
class Outcome:
    rows: list[Row]
    speed_up: float | None = None
    """It is None until one machine has made the runs that it needs."""
    over_ddp: float | None = None
    """The speed-up over that of DDP with the same seeds."""


Outcomes = dict[tuple[str, str], Outcome]


def read_outcomes(folder: Path) -> Outcomes:
    """Returns the outcome of each task and rule, with as many seeds as have all the runs that it needs."""
    results, outcomes = read_results(folder), {}
    for task, rule in ((task, rule) for task in TASKS for rule in _TITLES):
        for count in range(1, len(SEEDS) + 1):
            comparison = Comparison(task, SEEDS[:count], results.__getitem__)
            try:
                rows = comparison.rows_alone(1) if rule == ALONE else comparison.rows(rule)
                outcomes.setdefault((task, rule), Outcome(rows))
                speed_up = 1.0 if rule == ALONE else comparison.speed_up(mean_of(rows, "loss"))
                of_ddp = comparison.speed_up(mean_of(comparison.rows(DDP), "loss"))
            except KeyError:  # A run has not been made.
                continue
            outcomes[task, rule] = Outcome(rows, speed_up, speed_up / of_ddp)
    return outcomes


def ratios_of(outcomes: Outcomes, rule: str, group: str = "Tasks and variants") -> list[float]:
    return [
        o.over_ddp
        for (task, its), o in outcomes.items()
        if its == rule and o.over_ddp and GROUPS[group](TASKS[task])
    ]


def write_report(folder: Path) -> None:
    outcomes = read_outcomes(folder)
    peers = [
        name
        for name in RULES
        if name not in (*STREAMING_RULES, FLEET) and any(rule == name for _, rule in outcomes)
    ]
    summary = [
        [group, *(_summary(ratios_of(outcomes, rule, group)) for rule in STREAMING_RULES)] for group in GROUPS
    ]
    write_table(folder / "summary.md", markdown_table(["", *map(_TITLES.get, STREAMING_RULES)], summary))
    write_table(folder / "speed_ups.md", _table(outcomes, [DDP, *STREAMING_RULES], _speed_up))
    write_table(folder / "losses.md", _table(outcomes, [ALONE, DDP, *STREAMING_RULES], _loss))
    write_table(folder / "peers.md", _table(outcomes, peers, _speed_up))
    write_table(folder / "fleet.md", _fleet_table(outcomes))
    _draw(outcomes, folder / "figure.png")


def _summary(ratios: Sequence[float]) -> str:
    return f"{geometric_mean(ratios):.2f} (worst of {len(ratios)}: {min(ratios):.2f})" if ratios else ""


def _speed_up(task: Task, outcome: Outcome) -> str:
    if outcome.speed_up is None:
        return "not measured"
    bound = {MIN_SPEED_UP: "≤ ", 2 * task.num_workers: "≥ "}.get(outcome.speed_up, "")
    facts = [f"n = {len(outcome.rows)}"]
    if outcome.rows[0]["bits"]:
        facts.append(f"{mean_of(outcome.rows, 'bits'):#.2g} bits")
        if percent := round(100 * mean_of(outcome.rows, "blocked_share")):
            facts.append(f"waits {percent} %")
    return f"**{bound}{outcome.speed_up:.2f}** ({', '.join(facts)})"


def _loss(_: Task, outcome: Outcome) -> str:
    rows = outcome.rows
    spread = f" ± {stdev(float(row['loss']) for row in rows):.3f}" if len(rows) > 1 else ""
    accuracy = f" ({100 * mean_of(rows, 'accuracy'):.1f} %)" if rows[0]["accuracy"] else ""
    return f"{mean_of(rows, 'loss'):.3f}{spread}{accuracy}"


def _table(outcomes: Outcomes, rules: list[str], cell: Callable[[Task, Outcome], str]) -> str:
    lines = [
        [
            task.title,
            *(cell(task, outcomes[name, rule]) if (name, rule) in outcomes else "" for rule in rules),
        ]
        for name, task in TASKS.items()
    ]
    return markdown_table(["Task", *map(_TITLES.get, rules)], [line for line in lines if any(line[1:])])


def _fleet_table(outcomes: Outcomes) -> str:
    found = {name: outcomes[name, FLEET] for name in TASKS if (name, FLEET) in outcomes}
    lines = [
        [
            TASKS[name].title,
            _loss(TASKS[name], outcomes[name, ALONE]),
            _loss(TASKS[name], each),
            _speed_up(TASKS[name], each),
        ]
        for name, each in found.items()
    ]
    lines.append(
        ["Geometric mean", "", "", _summary([each.speed_up for each in found.values() if each.speed_up])]
    )
    return markdown_table(
        ["Task", "Loss of the fastest host alone", "Loss of the four hosts", "Speed-up"], lines
    )


def _draw(outcomes: Outcomes, png: Path) -> None:
    outcomes = {key: each for key, each in outcomes.items() if each.speed_up}
    tasks = [name for name in TASKS if (name, DDP) in outcomes]
    with matplotlib.rc_context(STYLE):
        figure = Figure(figsize=(8, 1.2 + 0.27 * len(tasks)))
        axis = figure.subplots()
        axis.axvline(1, color="black", linewidth=0.8, linestyle=":")
        for rule, colour, marker in zip([DDP, *STREAMING_RULES], ["black", *COLOURS], "|o^", strict=False):
            places = [place for place, name in enumerate(tasks) if (name, rule) in outcomes]
            values = [outcomes[tasks[place], rule].speed_up for place in places]
            axis.plot(
                values, places, marker, color=colour, markersize=8, label=_TITLES[rule].replace("`", "")
            )
        axis.set_yticks(range(len(tasks)), [TASKS[name].title for name in tasks])
        axis.set(xlabel="speed-up in steps over one machine", xlim=(0, None))
        axis.invert_yaxis()
        figure.legend(loc="outside upper center", ncols=3)
        figure.savefig(png)
