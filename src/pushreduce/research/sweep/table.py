"""Summarises the rows of a sweep over their seeds, in a table with one line for each group and variant.

The rows may come from a CSV file, so their numbers may be text.
"""

from __future__ import annotations

import math
import re
import statistics
from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple

from pushreduce.research.sweep.results import DIVERGED, FINISHED, UNFINISHED, Row
from pushreduce.research.sweep.used_settings import UsedSetting
from pushreduce.research.training.reporting.intervals import format_interval
from pushreduce.workloads.workload_spec import Metric

_MARK = "†"
_FOOTNOTE = f"{_MARK} This leaves out the seeds with which a run diverged, so it is biased."
_FURTHER = (
    ("validation_loss", "Validation loss", 1, "{:.4f}"),
    ("consensus_training_loss", "Training loss of the consensus model", 1, "{:.4f}"),
    ("training_loss", "Workers' own loss in the last epoch", 1, "{:.4f}"),
    ("training_error_percent", "Training error (%)", 1, "{:.2f}"),
    ("consensus_distance_mean", "Mean consensus distance (L2)", 1, "{:.3g}"),
    ("consensus_distance_updates_mean", "Mean consensus distance / mean update", 1, "{:.2f}"),
    ("bytes_sent_per_worker", "Sent by a worker (MB)", 1e-6, "{:,.2f}"),
)
"""Each entry has the key of a row, a heading, a factor and a format."""


class Column(NamedTuple):
    """A column of figures."""

    heading: str
    cell: Callable[[Sequence[Row]], str]
    """Returns the text for the finished runs of one line, of which there is at least one."""
    is_result: bool = True
    """If it is False, `cell` gets all runs of the line, because they have a value even if they diverge."""


def has_finished(row: Row) -> bool:
    """Returns whether the row has results. One that is published without a status has them."""
    return (row.get("status") or FINISHED) == FINISHED


def numbers(rows: Sequence[Row], name: str) -> list[float]:
    """Returns the values of the rows that have one."""
    return [float(row[name]) for row in rows if row.get(name) not in (None, "")]


def headline_columns(rows: Sequence[Row], headline: Metric, baseline: str | None) -> list[Column]:
    """Returns the columns of the headline metric and, with a baseline, of the differences at equal seeds."""
    columns = [Column(f"{headline.label}, mean ± std. dev. (min … max)", partial(_with_range, headline))]
    if baseline is None:
        return columns
    partners = {(row["group"], int(row["seed"])): row for row in rows if row["variant"] == baseline}

    def difference(name: str, factor: float, num_digits: int, own: Sequence[Row]) -> str:
        others = [partners.get((row["group"], int(row["seed"])), {}) for row in own]
        pairs = [numbers(pair, name) for pair in zip(own, others, strict=True)]
        differences = [factor * (pair[0] - pair[1]) for pair in pairs if len(pair) == 2]
        if own[0]["variant"] == baseline or not differences:
            return ""
        is_biased = any(other.get("status") == DIVERGED for other in others)
        return format_interval(differences, num_digits) + (f" {_MARK}" if is_biased else "")

    # A loss may be far below 1, so its differences get three digits of its smallest value.
    smallest = min(map(abs, numbers(rows, headline.name)), default=0.0)
    num_digits = 2 - math.floor(math.log10(smallest)) if 0 < smallest < 1 else 2
    interval = "mean [95 % interval]"
    return [
        *columns,
        Column(
            f"Difference to {baseline}, paired by seed, {interval}",
            partial(difference, headline.name, 1, num_digits),
        ),
        Column(
            f"Validation loss minus {baseline}'s (x 1000), {interval}",
            partial(difference, "validation_loss", 1000, 1),
        ),
    ]


def time_columns(clock: str, headline: Metric, target: float | None) -> list[Column]:
    """Returns the columns of the training time and, with a target, of the time to it."""
    whole = Column(f"{clock} (s)", partial(_spread, "wall_seconds", 1, "{:,.2f}"))
    if target is None:
        return [whole]

    def to_target(own: Sequence[Row]) -> str:
        # A mean of only those that got there would make the least reliable variant look fastest.
        if (num := len(numbers(own, "seconds_to_target"))) < len(own):
            return f"reached by {num} of {len(own)}"
        # Seeds often arrive between the same two evaluations, so their deviation alone would overstate the precision.
        before = statistics.mean(numbers(own, "seconds_before_target"))
        return f"{_spread('seconds_to_target', 1, '{:,.2f}', own)} (not yet at {before:,.2f})"

    return [Column(f"Time to {headline.describe(target)} (s)", to_target), whole]


def used_columns(rows: Sequence[Row], settings: Sequence[UsedSetting]) -> list[Column]:
    """Returns a column for each of these settings that any run has used."""

    def values(setting: UsedSetting, own: Sequence[Row]) -> str:
        return " / ".join(setting.shown_in(own)) or "-"

    return [
        Column(setting.heading, partial(values, setting), is_result=False)
        for setting in settings
        if setting.shown_in(rows)
    ]


def further_columns(rows: Sequence[Row], metrics: Sequence[Metric]) -> list[Column]:
    """Returns the columns of these metrics, and of the other figures that any run has recorded."""
    of_metrics = [(metric.name, metric.label, 1, metric.form) for metric in metrics]
    return [
        Column(heading, partial(_spread, name, factor, form))
        for name, heading, factor, form in (*of_metrics, *_FURTHER)
        if numbers(rows, name)
    ]


def cells(rows: Sequence[Row], columns: Sequence[Column]) -> list[list[str]]:
    """Returns the headings, and then the cells of each line."""
    by_line: dict[tuple[str, str], list[Row]] = {}
    for row in rows:
        by_line.setdefault((row["group"], row["variant"]), []).append(row)
    lines = [["Variant", "Ranks", "Seeds", *(column.heading for column in columns)]]
    for names, own in by_line.items():
        finished = [row for row in own if has_finished(row)]
        counts = Counter(row.get("status") for row in own)
        remarks = {
            DIVERGED: counts[DIVERGED],
            "learnt nothing": sum(str(row.get("has_learnt")) == "False" for row in finished),
            "resumed": sum(str(row.get("was_resumed")) == "True" for row in finished),
            UNFINISHED: counts[UNFINISHED],
        }
        remarked = ", ".join(f"{num} {remark}" for remark, num in remarks.items() if num)
        seeds = f"{len(own)} ({remarked})" if remarked else str(len(own))
        figures = [_cell(column, own) for column in columns]
        if not finished and counts[DIVERGED]:
            figures[0] = DIVERGED
        lines.append([": ".join(filter(None, names)), str(own[0]["num_ranks"]), seeds, *figures])
    return lines


def _cell(column: Column, own: Sequence[Row]) -> str:
    if not column.is_result:
        return column.cell(own)
    if not (finished := [row for row in own if has_finished(row)]):
        return "-"
    text = column.cell(finished)
    if text and any(row.get("status") == DIVERGED for row in own):
        return f"{text.removesuffix(f' {_MARK}')} {_MARK}"
    return text


def footnote(lines: Sequence[Sequence[str]]) -> str:
    """Returns the paragraph that belongs below these cells, or ""."""
    return f"\n{_FOOTNOTE}\n" if any(text.endswith(_MARK) for line in lines for text in line) else ""


def markdown(lines: Sequence[Sequence[str]]) -> str:
    """Returns the result of `cells` as a Markdown table, in which names stay plain text."""
    markup = re.compile(r"[\\|<&*`~$]|(?<=\])[(\[]|\b_|_\b")
    first, *others = (f"| {' | '.join(markup.sub(r'\\\g<0>', text) for text in line)} |\n" for line in lines)
    return "".join([first, "|" + "---|" * len(lines[0]) + "\n", *others, footnote(lines)])


def _with_range(metric: Metric, rows: Sequence[Row]) -> str:
    if not (values := numbers(rows, metric.name)):
        return "-"
    lowest, highest = map(metric.form.format, (min(values), max(values)))
    return f"{_spread(metric.name, 1, metric.form, rows)} ({lowest} … {highest})"


def _spread(name: str, factor: float, form: str, rows: Sequence[Row]) -> str:
    values = [factor * value for value in numbers(rows, name)]
    if not values:
        return "-"
    deviation = form.format(statistics.stdev(values)) if len(values) > 1 else "-"
    return f"{form.format(statistics.mean(values))} ± {deviation}"
