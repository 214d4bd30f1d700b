"""Writes the suite's tables and figure from results.csv."""

from __future__ import annotations

import math
import statistics
from collections.abc import Callable
from pathlib import Path
from typing import Any

import matplotlib
from matplotlib.figure import Figure
from matplotlib.ticker import NullLocator, StrMethodFormatter

from experiments.harness.table_files import markdown_table, read_rows, write_table
from experiments.task_suite.plan import BASELINE, HERE, RULES, TASKS, UNTRAINED
from pushreduce.training.reporting.curves import COLOURS, STYLE

RESULTS = HERE / "results.csv"
Row = dict[str, Any]
Results = dict[tuple[str, str, int], Row]
_TRAINED = [name for name in RULES if name != UNTRAINED]
_AUTOMATIC = [name for name in _TRAINED if name == BASELINE or name.startswith("auto")]
_OTHERS = [name for name in _TRAINED if name not in _AUTOMATIC]
_COLOURS = ["black", *COLOURS[:6], "#882255", "#999933", "#777777"]
_NUM_COLUMNS = 4
_MARKERS = "so^DvxP<>*"


def read_results() -> Results:
    """Returns the rows of results.csv by task, rule and seed."""
    rows = read_rows(RESULTS) if RESULTS.exists() else []
    return {(row["task"], row["rule"], int(row["seed"])): row for row in rows}


def loss_reduction(results: Results, row: Row) -> float:
    """Returns how much a run lowered the untrained model's loss, as a share of what all-reduce did with that seed."""
    start, reference = (
        float(results[key]["validation_loss"])
        for key in ((row["task"], UNTRAINED, 0), (row["task"], BASELINE, int(row["seed"])))
    )
    return (start - float(row["validation_loss"])) / (start - reference)


def paired_rows(results: Results, task: str, rule: str) -> list[Row]:
    """Returns the runs of a task and a rule whose seed all-reduce has run too."""
    return [
        row for key, row in results.items() if key[:2] == (task, rule) and (task, BASELINE, key[2]) in results
    ]


def write_report() -> None:
    results = read_results()

    def loss(rows: list[Row]) -> str:
        losses = [float(row["validation_loss"]) for row in rows]
        text = f"{statistics.mean(losses):.3f}"
        if len(rows) > 1:
            text += f" ± {statistics.stdev(losses):.3f}"
        if rows[0]["rule"] == BASELINE:
            return f"{text}, n = {len(rows)}"
        share = statistics.mean(loss_reduction(results, row) for row in rows)
        is_complete = len(rows) == len(paired_rows(results, rows[0]["task"], BASELINE))
        return f"{text} ({100 * share:.1f} %)" + ("" if is_complete else f", n = {len(rows)}")

    def traffic(rows: list[Row]) -> str:
        return f"{_mean(rows, 'bits'):.3g} ({100 * _mean(rows, 'blocked_share'):.0f} %)"

    write_table(HERE / "losses.md", _table(results, _AUTOMATIC, loss))
    write_table(HERE / "peers.md", _table(results, _OTHERS, loss))
    write_table(HERE / "traffic.md", _table(results, _TRAINED[1:], traffic))
    _draw(results, HERE / "figure.png")


def _mean(rows: list[Row], column: str) -> float:
    return statistics.mean(float(row[column]) for row in rows)


def _table(results: Results, rules: list[str], cell: Callable[[list[Row]], str]) -> str:
    lines = [
        [task.title, *(cell(rows) if (rows := paired_rows(results, name, rule)) else "" for rule in rules)]
        for name, task in TASKS.items()
    ]
    headings = ["Task", *(RULES[rule].title for rule in rules)]
    return markdown_table(headings, [line for line in lines if any(line[1:])])


def _draw(results: Results, png: Path) -> None:
    """Plots each task's validation loss against the bits sent, with a marker for each run."""
    with matplotlib.rc_context(STYLE):
        tasks = {name: task for name, task in TASKS.items() if paired_rows(results, name, BASELINE)}
        num_rows = max(1, math.ceil(len(tasks) / _NUM_COLUMNS))
        figure = Figure(figsize=(2.75 * _NUM_COLUMNS, 0.8 + 2.3 * num_rows))
        axes, handles = figure.subplots(num_rows, _NUM_COLUMNS, sharex=True), {}
        for axis in axes.flat[len(tasks) :]:
            axis.remove()
        for axis, (name, task) in zip(axes.flat, tasks.items(), strict=False):
            for rule, colour, marker in zip(_TRAINED, _COLOURS, _MARKERS, strict=True):
                if rows := paired_rows(results, name, rule):
                    points = ([float(row[column]) for row in rows] for column in ("bits", "validation_loss"))
                    (handles[rule],) = axis.plot(*points, marker, color=colour)
            reference = _mean(paired_rows(results, name, BASELINE), "validation_loss")
            axis.axhline(reference, color="black", linewidth=0.8, linestyle=":")
            axis.set(title=task.title, xscale="log")
            axis.tick_params(labelbottom=True)
            axis.margins(0.08, 0.15)
            axis.xaxis.set_major_formatter(StrMethodFormatter("{x:g}"))
            axis.xaxis.set_minor_locator(NullLocator())
        shown = [rule for rule in _TRAINED if rule in handles]
        labels = [RULES[rule].title.replace("`", "") for rule in shown]
        figure.legend([handles[rule] for rule in shown], labels, loc="outside upper center", ncols=5)
        figure.supxlabel("bits sent per parameter and step")
        figure.supylabel("validation loss")
        figure.savefig(png)
