"""Writes the tables and the plot from the stored runs."""

from __future__ import annotations

import math
from pathlib import Path
from statistics import median

import numpy as np
from matplotlib.figure import Figure

from experiments.harness import timing
from experiments.harness.table_files import markdown_table, write_table
from experiments.slow_links.small_gpt import results
from experiments.slow_links.small_gpt.results import ALONE, HOOKS, UNDER_RUN, Run

_NUM_WEIGHTS = 830_208
_GPT2_WEIGHTS = 124e6
_GPT2_TOKENS_PER_STEP = 2**19
_A100_OPERATIONS_PER_SECOND = 0.4 * 312e12
_OPERATIONS_PER_WEIGHT_AND_TOKEN = 6
_BITS_PER_WEIGHT = 32
_HIGHEST_SHOWN_LOSS = 3.1
_MARGIN_OF_LOSS = 0.04


def _results_table(runs: dict[str, list[Run]]) -> str:
    seconds_alone = median(run.seconds_to_exit for run in runs[ALONE])
    target = results.target_loss(runs)
    columns = {
        "From command to exit, s": (lambda run: run.seconds_to_exit, 0),
        "Speed-up": (lambda run: seconds_alone / run.seconds_to_exit, 2),
        "A later step, s": (Run.step_seconds, 2),
        "Last loss": (lambda run: run.curve[-1].loss, 3),
        f"To a loss of {target:.3f}, s": (lambda run: run.seconds_to(target), 0),
    }
    lines = []
    for system in (ALONE, UNDER_RUN, *HOOKS):
        line = [system, len(runs[system])]
        for value_of, num_decimals in columns.values():
            values = [value_of(run) for run in runs[system]]
            line.append("Never" if min(values) == math.inf else timing.median_and_range(values, num_decimals))
        lines.append(line)
    return markdown_table(["System", "Runs", *columns], lines)


def _two_digits_of(value: float) -> float:
    """Rounds a value to two significant digits."""
    return float(f"{value:.2g}")


def _ratio_table(runs: dict[str, list[Run]]) -> str:
    """Calculates the link on which GPT-2 on A100s has this job's ratio of communication to computation."""
    step_seconds = median(run.step_seconds() for run in runs[ALONE])
    ratio = _BITS_PER_WEIGHT * _NUM_WEIGHTS / (1e6 * results.MEGABITS_PER_SECOND) / step_seconds
    gpu_operations = _OPERATIONS_PER_WEIGHT_AND_TOKEN * _GPT2_WEIGHTS * _GPT2_TOKENS_PER_STEP
    gpu_seconds = gpu_operations / _A100_OPERATIONS_PER_SECOND
    gpu_megabits = _BITS_PER_WEIGHT * _GPT2_WEIGHTS / (ratio * gpu_seconds) / 1e6
    jobs = [
        ("This job", _NUM_WEIGHTS, step_seconds, results.MEGABITS_PER_SECOND),
        ("GPT-2 on A100s", _GPT2_WEIGHTS, gpu_seconds, gpu_megabits),
    ]
    lines = [
        [
            name,
            f"{num_weights / 1e6:.3g}",
            f"{seconds:.2f}",
            f"{_two_digits_of(megabits):.0f}",
            f"{ratio * seconds:.2f}",
            f"{ratio:.2f}",
        ]
        for name, num_weights, seconds, megabits in jobs
    ]
    headings = ["Job", "Weights, M", "One machine's step, s", "Link, Mbit/s", "Sending float32, s", "Ratio"]
    return markdown_table(headings, lines)


def _draw(runs: dict[str, list[Run]], path: Path) -> None:
    """Plots each system's median curve, in a band from its earliest run to its latest."""
    styles = {
        UNDER_RUN: ("Two machines, pushreduce run", "#0072b2", 3.0),
        ALONE: ("One machine", "0.35", 1.8),
    }
    for hook, colour in zip(HOOKS, ("#cc3311", "#009e73", "#e69f00"), strict=True):
        styles[hook] = (f"Two machines, {hook}", colour, 1.4)
    figure = Figure(figsize=(9, 3.8), layout="constrained")
    axes = figure.subplots()
    for system, (label, colour, width) in styles.items():
        times = np.array([[point.seconds for point in run.curve] for run in runs[system]])
        losses = np.median([[point.loss for point in run.curve] for run in runs[system]], axis=0)
        median_times = np.median(times, axis=0)
        axes.fill_betweenx(losses, times.min(axis=0), times.max(axis=0), color=colour, alpha=0.2, linewidth=0)
        axes.plot(
            median_times,
            losses,
            "o-",
            label=label,
            color=colour,
            linewidth=width,
            markersize=6,
            markevery=[-1],
        )
    axes.set(xlabel="Seconds since the command", ylabel="Loss on held-out text", xlim=(0, None))
    axes.set_ylim(min(run.curve[-1].loss for run in runs[ALONE]) - _MARGIN_OF_LOSS, _HIGHEST_SHOWN_LOSS)
    axes.spines[["top", "right"]].set_visible(False)
    axes.grid(axis="y", color="0.92")
    axes.legend(frameon=False)
    figure.savefig(path, dpi=130)


def report(folder: Path) -> None:
    """Writes the tables and the plot of the runs in `folder`."""
    runs = results.read(folder)
    write_table(folder / "results.md", _results_table(runs))
    write_table(folder / "ratio.md", _ratio_table(runs))
    _draw(runs, folder / "figure.png")
