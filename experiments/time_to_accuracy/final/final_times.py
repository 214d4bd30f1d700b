#!/usr/bin/env python3
"""Measures iteration times on 8 and 16 emulated hosts by network and jitter, and checks the planner against them.

    sudo env PATH="$PATH" python -m experiments.time_to_accuracy.final.final_times     30 minutes on an idle machine

It measures the iterations that blocks.jsonl lacks (which needs root) and writes the tables. The epochs to SGD-AR's
final accuracy come from a separate experiment, experiments/screening.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np

from experiments.harness.checkout import EXPERIMENTS
from experiments.harness.table_files import markdown_table, write_table
from experiments.screening import screen
from experiments.speed import measure
from experiments.speed.blocks import read
from experiments.speed.pieces import DAMPED, FACTORED, NETWORKS, NUM_LAYERS, WIDTH, Piece
from experiments.speed.tables import summarise
from pushreduce.communication.simulated.cluster.model import load_cluster_model
from pushreduce.simulation.accuracy import TOLERANCE, Accuracies
from pushreduce.simulation.planning import Interval, Prediction, predict
from pushreduce.simulation.recommendation import choose, speed_up_to_accuracy
from pushreduce.training.settings.run import load

FOLDER = Path(__file__).resolve().parent

BASELINE, PEER, FEEDBACK = "SGD-AR", "DDP, PowerSGD(4)", "PowerSGD(4), feedback"
PLACE = ("Hosts", "Network", "Jitter")
MARGIN = 0.1
"""A run has reached the baseline's final accuracy when its top-1 is at most this many points below it."""
CHANCE = 10.0
"""The top-1 % before the first step."""
NOTES = {
    "times": "Iteration speed-ups are measured for our fastest system, with a 1 MiB model and `sleep` as compute. "
    "Estimated speed-ups multiply them by the epochs of a separate experiment, the screening, so no run measured them.",
    "epochs": "The epochs come from the screening script, which trains a perceptron with one hidden layer.",
    "iterations": "Each value is the iteration time divided by the slowest rank's compute time, as the median "
    "(min … max) over rounds. The model has 1 MiB, and `sleep` stands in for compute.",
}
NUM_RESAMPLES = 4000
CALIBRATIONS, CALIBRATED_STRETCH = {8: "8_hosts_1_gbit.yaml", 16: "16_hosts.yaml"}, 4.0

Block = Mapping[str, Any]
Epochs = Mapping[tuple[int, str], Interval]
"""Epochs by number of workers and variant."""
BySeed = Mapping[int, Sequence[float]]
"""The top-1 % at equal intervals of a run, by seed."""

_NETWORKS = {
    piece.network: replace(piece, rounds=9, lead_in=3, steps=5, jitters=(0.0, 0.05, 0.1))
    for piece in NETWORKS
}
PIECES = [
    replace(
        _NETWORKS[network],
        num_hosts=num_hosts,
        systems=(BASELINE, PEER, *systems),
        stretch=stretch,
        speed_up=speed_up,
    )
    for num_hosts, network, stretch, speed_up, systems in (
        (8, "1 Gbit/s", 8.0, 1.0, (FEEDBACK, FACTORED)),
        (8, "10 Gbit/s", 1.0, 1.0, (DAMPED,)),
        (8, "25 Gbit/s", 1.0, 2.0, (DAMPED,)),
        (16, "1 Gbit/s", 12.0, 1.0, (FEEDBACK, FACTORED)),
        (16, "10 Gbit/s", 2.5, 1.0, (DAMPED,)),
        (16, "25 Gbit/s", 2.0, 2.0, (DAMPED,)),
    )
]


def main() -> None:
    measure.measure(PIECES, "final", FOLDER / "blocks.jsonl", math.inf)
    report()


def report() -> None:
    """Writes the tables from blocks.jsonl and the screening's results."""
    blocks, epochs = read(FOLDER / "blocks.jsonl"), screened_epochs(MARGIN)
    for name, rows in (
        ("times", time_rows(blocks, epochs, screened_epochs(TOLERANCE))),
        ("epochs", epoch_rows(epochs)),
        ("iterations", iteration_rows(blocks)),
    ):
        heading, *body = rows
        text = f"{markdown_table(heading, body)}\n{NOTES[name]}\n"
        write_table(FOLDER / f"{name}.md", text)
        print(text)


def epochs_to(accuracy: float, curve: Sequence[tuple[float, float]]) -> float:
    """Returns the epoch at which a curve of (epoch, top-1 %) first reaches `accuracy`, or infinity if it never does.

    It interpolates linearly between evaluations.
    """
    epoch_before, top1_before = 0.0, CHANCE
    for epoch, top1 in curve:
        if top1 >= accuracy:
            share = (accuracy - top1_before) / (top1 - top1_before)
            return epoch_before + share * (epoch - epoch_before)
        epoch_before, top1_before = epoch, top1
    return math.inf


def screened_epochs(margin: float) -> Epochs:
    """Returns `epochs_until_final` for every variant that the screening trained with 8 or 16 workers."""
    curves, length = screen.read_curves(screen.RESULTS), load(screen.SETTINGS).training.epochs
    return {
        (num_hosts, variant): epochs_until_final(by_seed, curves[group, BASELINE], length, margin)
        for num_hosts in CALIBRATIONS
        for (group, variant), by_seed in curves.items()
        if group == f"{num_hosts} workers"
    }


def epochs_until_final(own: BySeed, baseline: BySeed, length_epochs: float, margin: float) -> Interval:
    """Returns the epochs until the mean curve first reaches the baseline's mean final accuracy minus `margin`.

    The value is infinite if it never does. The bootstrap interval draws the same seeds for both.
    """
    curves, finals = np.array(list(own.values())), np.array([baseline[seed][-1] for seed in own])
    evaluated = np.linspace(0.0, length_epochs, curves.shape[1] + 1)[1:]

    def of(rows: np.ndarray) -> float:
        return epochs_to(
            finals[rows].mean() - margin, list(zip(evaluated, curves[rows].mean(axis=0), strict=True))
        )

    drawn = [of(rows) for rows in np.random.default_rng(0).integers(len(own), size=(NUM_RESAMPLES, len(own)))]
    return Interval(of(np.arange(len(own))), *np.quantile(drawn, [0.025, 0.975], method="inverted_cdf"))


def cells(blocks: Sequence[Block]) -> Iterator[tuple[Piece, float, dict[str, list[Block]]]]:
    """Yields every cluster and jitter, with the summaries of each system's blocks in round order."""
    cores = next(line["machine"]["cores"] for line in blocks if "machine" in line)
    for piece in PIECES:
        for jitter in piece.jitters:
            own = [summarise(each, cores) for each in blocks if piece.owns(each) and each["jitter"] == jitter]
            yield (
                piece,
                jitter,
                {name: [row for row in own if row["algorithm"] == name] for name in piece.systems},
            )


def time_rows(blocks: Sequence[Block], epochs: Epochs, tolerant_epochs: Epochs) -> Iterator[list[str]]:
    """Yields our fastest system's speed-ups, with and without the epochs, and the planner's choice."""
    of_plan = ("Planner's choice", "Predicted speed-up", f"Estimated speed-up to {TOLERANCE} points below")
    of_others = [
        f"{kind} speed-up over {other}"
        for other in (BASELINE, "DDP + PowerSGD")
        for kind in ("Estimated", "Iteration")
    ]
    yield [*PLACE, *of_others, *of_plan]
    for piece, jitter, systems in cells(blocks):
        times, tolerant = (_times(piece, systems, each) for each in (epochs, tolerant_epochs))
        ours = min(times.keys() - {BASELINE, PEER}, key=lambda name: np.median(times[name]))
        iterations = {name: _milliseconds(rows) for name, rows in systems.items()}
        ratios = [_spread(of[other] / of[ours]) for other in (BASELINE, PEER) for of in (times, iterations)]
        chosen = planned(piece, jitter)
        name = chosen.variant.name
        measured = _spread(tolerant[BASELINE] / tolerant[name]) if name in tolerant else "not timed"
        gain = (
            ("", "") if name == BASELINE else (f"{speed_up_to_accuracy(chosen, Accuracies()):.2f}", measured)
        )
        yield [*_place(piece, jitter), *ratios, name, *gain]


def _times(piece: Piece, systems: Mapping[str, Sequence[Block]], epochs: Epochs) -> dict[str, np.ndarray]:
    """Returns each system's epochs times its iteration time in ms, [rounds]."""
    return {name: epochs[piece.num_hosts, name].value * _milliseconds(rows) for name, rows in systems.items()}


def _milliseconds(rows: Sequence[Block]) -> np.ndarray:
    return np.array([row["iteration_ms"] for row in rows])


def planned(piece: Piece, jitter: float) -> Prediction:
    """Returns the planner's recommendation for the calibrated cluster."""
    model = load_cluster_model(EXPERIMENTS / "simulated_cluster" / CALIBRATIONS[piece.num_hosts])
    model = replace(model, step_seconds=CALIBRATED_STRETCH * piece.compute_seconds, step_jitter=jitter)
    return choose(predict(model, [4 * WIDTH**2] * NUM_LAYERS, piece.num_hosts, seed=0), Accuracies())


def epoch_rows(epochs: Epochs) -> Iterator[list[str]]:
    yield [
        "Epochs to SGD-AR's final accuracy (95 % interval)",
        *(f"{num_hosts} workers" for num_hosts in CALIBRATIONS),
    ]
    for variant in sorted({variant for _, variant in epochs}):
        own = [epochs.get((num_hosts, variant)) for num_hosts in CALIBRATIONS]
        yield [variant, *(f"{each:.1f}".replace("inf", "never") if each else "" for each in own)]


def iteration_rows(blocks: Sequence[Block]) -> Iterator[list[str]]:
    """Yields the iteration times relative to the compute time of each block's slowest rank."""
    names = (BASELINE, PEER, FEEDBACK, DAMPED, FACTORED)
    yield [*PLACE, *names]
    for piece, jitter, systems in cells(blocks):
        shown = {
            name: _spread([row["iteration_ms"] / row["compute_ms_slowest"] for row in rows])
            for name, rows in systems.items()
        }
        yield [*_place(piece, jitter), *(shown.get(name, "") for name in names)]


def _place(piece: Piece, jitter: float) -> list[str]:
    return [str(piece.num_hosts), str(piece.network), f"{100 * jitter:g} %"]


def _spread(values: Sequence[float]) -> str:
    return f"{statistics.median(values):.2f} ({min(values):.2f} … {max(values):.2f})"


if __name__ == "__main__":
    main()
