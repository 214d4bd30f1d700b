"""Presents the predictions of `planning.py` as Markdown tables, as CSV and as a plot."""

from __future__ import annotations

import csv
import io
from collections.abc import Callable, Sequence
from pathlib import Path

import matplotlib

matplotlib.use("Agg")

import matplotlib.pyplot as plt
from matplotlib.lines import Line2D
from matplotlib.ticker import NullLocator, StrMethodFormatter

from pushreduce.communication.simulated.cluster.timeline import Variant
from pushreduce.research.simulation.accuracy import Accuracies
from pushreduce.research.simulation.planning import Interval, Prediction, baseline
from pushreduce.research.training.reporting.curves import COLOURS, STYLE
from pushreduce.settings.tables import markdown_table

CSV_FIELDS = (
    "algorithm",
    "num_ranks",
    "num_draws",
    "iteration_ms",
    "iteration_ms_low",
    "iteration_ms_high",
    "exposed_ms",
    "exposed_ms_low",
    "exposed_ms_high",
    "speed_up",
    "speed_up_low",
    "speed_up_high",
    "accuracy",
    "arithmetic_ms",
)
MARKS = {"kept": "✓", "lost": "✗", "open": "?", None: " "}
"""The symbol for each accuracy verdict of `accuracy.py`."""


def to_markdown(predictions: Sequence[Prediction], accuracies: Accuracies) -> str:
    """Returns tables of iteration time, exposed communication, arithmetic, accuracy and speed-up, a row per variant."""
    name = baseline().name
    data = "non-IID" if accuracies.is_skewed else "IID"

    def speed_up(prediction: Prediction) -> str:
        return f"{_ratio(prediction.speed_up)} {MARKS[accuracies.verdict(prediction.variant, prediction.num_workers)]}"

    tables = (
        (
            "Time per iteration (ms)",
            _table(predictions, lambda prediction: _milliseconds(prediction.iteration_seconds)),
        ),
        (
            "Exposed communication: time spent waiting per iteration (ms)",
            _table(predictions, lambda prediction: _milliseconds(prediction.exposed_seconds)),
        ),
        (
            "Arithmetic: time per iteration for the algorithm's copies, products, encoding and sending (ms)",
            _table(predictions, lambda prediction: f"{1e3 * prediction.arithmetic_seconds:.1f}"),
        ),
        (
            f"Top-1 accuracy minus {name}'s in percentage points, measured with small image classifiers on "
            f"Fashion-MNIST and {data} data (number of seeds in parentheses, - if not measured)",
            _accuracy_table(predictions, accuracies),
        ),
        (
            f"Speed-up over {name} (✓ kept {name}'s accuracy within {accuracies.tolerance:g} points in those "
            "experiments, ✗ lost more, ? too few seeds to tell)",
            _table(predictions, speed_up),
        ),
    )
    return "\n".join(f"{title}\n\n{table}" for title, table in tables)


def to_csv(predictions: Sequence[Prediction], accuracies: Accuracies) -> str:
    """Returns CSV text with one row for each number of ranks and variant."""
    text = io.StringIO()
    writer = csv.writer(text, lineterminator="\n")
    writer.writerow(CSV_FIELDS)
    for prediction in predictions:
        intervals = [
            (prediction.iteration_seconds, 1e3),
            (prediction.exposed_seconds, 1e3),
            (prediction.speed_up, 1.0),
        ]
        numbers = [
            f"{factor * end:.6g}"
            for interval, factor in intervals
            for end in (interval.value, interval.low, interval.high)
        ]
        verdict = accuracies.verdict(prediction.variant, prediction.num_workers) or "not measured"
        arithmetic = f"{1e3 * prediction.arithmetic_seconds:.6g}"
        writer.writerow(
            [
                prediction.variant.name,
                prediction.num_ranks,
                prediction.num_draws,
                *numbers,
                verdict,
                arithmetic,
            ]
        )
    return text.getvalue()


def draw(predictions: Sequence[Prediction], accuracies: Accuracies, png: Path, title: str) -> None:
    """Plots iteration time and speed-up against the number of ranks, with the 95 % intervals as bands.

    The baseline is coloured and labelled, as is each variant that is both faster and as accurate at some cluster size.
    """
    named = [
        variant
        for variant in _variants(predictions)
        if variant == baseline()
        or any(
            prediction.variant == variant and _is_better(prediction, accuracies) for prediction in predictions
        )
    ]
    with matplotlib.rc_context(STYLE):
        figure, axes = plt.subplots(1, 2, figsize=(10, 4.4))
        for axis, quantity, factor in (
            (axes[0], "iteration_seconds", 1e3),
            (axes[1], "speed_up", 1.0),
        ):
            for variant in _variants(predictions):
                own = [prediction for prediction in predictions if prediction.variant == variant]
                ranks = [prediction.num_ranks for prediction in own]
                value, low, high = (
                    [factor * getattr(getattr(prediction, quantity), end) for prediction in own]
                    for end in ("value", "low", "high")
                )
                if variant not in named:
                    axis.plot(ranks, value, color="0.85", linewidth=0.8, zorder=1)
                    continue
                index = named.index(variant)
                colour = COLOURS[index % len(COLOURS)]
                dashes = ("-", "--", ":")[index // len(COLOURS) % 3]
                axis.plot(ranks, value, dashes, color=colour, label=variant.name)
                axis.fill_between(ranks, low, high, color=colour, alpha=0.12, linewidth=0)
                kept = [prediction.num_ranks for prediction in own if _is_better(prediction, accuracies)]
                axis.plot(kept, [value[ranks.index(number)] for number in kept], "o", color=colour)
            axis.set_xscale("log", base=2)
            axis.set_xticks(sorted({prediction.num_ranks for prediction in predictions}))
            axis.xaxis.set_major_formatter(StrMethodFormatter("{x:.0f}"))
            axis.xaxis.set_minor_locator(NullLocator())
            axis.set_xlabel("ranks")
        axes[0].set_ylabel("time per iteration (ms)")
        axes[0].set_ylim(bottom=0)
        axes[1].set_ylabel(f"speed-up over {baseline().name}")
        handles, labels = axes[0].get_legend_handles_labels()
        handles += [Line2D([], [], color="0.85"), Line2D([], [], color="black", marker="o", linestyle="")]
        labels += ["others", f"faster, and kept\n{baseline().name}'s accuracy on\nsmall image classifiers"]
        figure.legend(handles, labels, loc="outside right center")
        figure.suptitle(title)
        figure.savefig(png)
        plt.close(figure)


def _is_better(prediction: Prediction, accuracies: Accuracies) -> bool:
    return (
        prediction.speed_up.value > 1
        and accuracies.verdict(prediction.variant, prediction.num_workers) == "kept"
    )


def _variants(predictions: Sequence[Prediction]) -> list[Variant]:
    return sorted(
        dict.fromkeys(prediction.variant for prediction in predictions), key=lambda variant: variant.demand
    )


def _accuracy_table(predictions: Sequence[Prediction], accuracies: Accuracies) -> str:
    """Returns the accuracy table, with one column for each number of workers that was measured."""
    variants = [
        variant for variant in _variants(predictions) if not variant.worker_is_host and accuracies.of(variant)
    ]
    sizes = sorted({accuracy.num_workers for variant in variants for accuracy in accuracies.of(variant)})
    rows = [["workers", *map(str, sizes)]]
    for variant in variants:
        at = [accuracies.at(variant, size) for size in sizes]
        rows.append(
            [
                variant.name,
                *("-" if accuracy is None else f"{accuracy} ({accuracy.num_seeds})" for accuracy in at),
            ]
        )
    return markdown_table(rows)


def _table(predictions: Sequence[Prediction], cell: Callable[[Prediction], str]) -> str:
    """Returns a table with one row per variant and one column per number of ranks."""
    cells = {(prediction.variant, prediction.num_ranks): cell(prediction) for prediction in predictions}
    sizes = list(dict.fromkeys(prediction.num_ranks for prediction in predictions))
    rows = [["ranks", *map(str, sizes)]]
    rows += [
        [variant.name, *(cells.get((variant, size), "") for size in sizes)]
        for variant in _variants(predictions)
    ]
    return markdown_table(rows)


def _milliseconds(interval: Interval) -> str:
    half_width = 500.0 * (interval.high - interval.low)
    value = 1e3 * interval.value
    digits = 0 if abs(value) >= 100 and half_width >= 1 else 1
    value = round(value, digits) + 0.0  # Adding 0.0 turns -0.0 into 0.0.
    return f"{value:.{digits}f} ± {half_width:.{digits}f}"


def _ratio(interval: Interval) -> str:
    return f"{interval.value:.2f} ({interval.low:.2f} … {interval.high:.2f})"
