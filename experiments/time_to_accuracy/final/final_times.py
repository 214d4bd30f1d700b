#!/usr/bin/env python3
"""Time to SGD-AR's final accuracy on 8 and 16 emulated hosts, by network and jitter.

    sudo env PATH="$PATH" python experiments/time_to_accuracy/final/final_times.py     on an idle machine; 30 minutes

Measures the iterations that blocks.jsonl does not have (that needs root), takes the epochs from experiments/screening,
and writes the tables.
"""

from __future__ import annotations

import math
import statistics
import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np

FOLDER = Path(__file__).resolve().parent
EXPERIMENTS = FOLDER.parents[1]
sys.path[:0] = [str(EXPERIMENTS / name) for name in ("speed", "screening", "time_to_accuracy")]
import measure  # noqa: E402
import screen  # noqa: E402
from accuracy_times import epochs_to  # noqa: E402
from blocks import read  # noqa: E402
from pieces import DAMPED, FACTORED, NETWORKS, NUM_LAYERS, WIDTH, Piece  # noqa: E402
from tables import summarise  # noqa: E402

from experiments.harness.readme_tables import insert_table  # noqa: E402
from pushreduce.communication.simulated.cluster.model import load_cluster_model  # noqa: E402
from pushreduce.simulation.accuracy import TOLERANCE, Accuracies  # noqa: E402
from pushreduce.simulation.planning import Interval, Prediction, predict  # noqa: E402
from pushreduce.simulation.recommendation import choose, speed_up_to_accuracy  # noqa: E402
from pushreduce.training.settings.run import load  # noqa: E402

BASELINE, PEER, FEEDBACK = "SGD-AR", "DDP, PowerSGD(4)", "PowerSGD(4), feedback"
PLACE = ("hosts", "network", "jitter")
MARGIN = 0.1
"""Points of top-1 below the baseline's final accuracy that count as having it."""
NUM_RESAMPLES = 4000
CALIBRATIONS, CALIBRATED_STRETCH = {8: "8_hosts_1_gbit.yaml", 16: "16_hosts.yaml"}, 4.0

Block = Mapping[str, Any]
Epochs = Mapping[tuple[int, str], Interval]
"""By workers and variant."""
BySeed = Mapping[int, Sequence[float]]
"""Top-1 % at the end of equal parts of a run."""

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
    blocks, epochs = read(FOLDER / "blocks.jsonl"), screened_epochs(MARGIN)
    for name, rows in (
        ("times", time_rows(blocks, epochs, screened_epochs(TOLERANCE))),
        ("epochs", epoch_rows(epochs)),
        ("iterations", iteration_rows(blocks)),
    ):
        heading, *body = rows
        text = "".join(f"| {' | '.join(row)} |\n" for row in (heading, ["---"] * len(heading), *body))
        (FOLDER / f"{name}.md").write_text(text)
        insert_table(FOLDER / "README.md", FOLDER / f"{name}.md")
        print(text)


def screened_epochs(margin: float) -> Epochs:
    """`epochs_until_final` of all that the screening has trained with these numbers of workers."""
    curves, length = screen.read_curves(screen.RESULTS), load(screen.SETTINGS).training.epochs
    return {
        (num_hosts, variant): epochs_until_final(by_seed, curves[group, BASELINE], length, margin)
        for num_hosts in CALIBRATIONS
        for (group, variant), by_seed in curves.items()
        if group == f"{num_hosts} workers"
    }


def epochs_until_final(own: BySeed, baseline: BySeed, length_epochs: float, margin: float) -> Interval:
    """Until the seeds' mean curve first has the baseline's mean final accuracy less `margin`; infinite: it never has.

    The interval is the bootstrap's, which draws the same seeds for both.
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
    """Every cluster and jitter, with the summaries of each system's blocks in the order of the rounds."""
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
    """Of our systems the one that is first, a ratio a round, also as if all took as many epochs; the plan's choice."""
    of_plan = ("`scripts/plan` takes", "for a speed-up of", f"measured, until {TOLERANCE} below")
    of_others = (f"{BASELINE} / ours", "by iterations alone", "DDP + PowerSGD / ours", "by iterations alone")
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
    """Epochs times milliseconds of an iteration, [rounds] of each system."""
    return {name: epochs[piece.num_hosts, name].value * _milliseconds(rows) for name, rows in systems.items()}


def _milliseconds(rows: Sequence[Block]) -> np.ndarray:
    return np.array([row["iteration_ms"] for row in rows])


def planned(piece: Piece, jitter: float) -> Prediction:
    """What is recommended on the calibrated cluster."""
    model = load_cluster_model(EXPERIMENTS / "simulated_cluster" / CALIBRATIONS[piece.num_hosts])
    model = replace(model, step_seconds=CALIBRATED_STRETCH * piece.compute_seconds, step_jitter=jitter)
    return choose(predict(model, [4 * WIDTH**2] * NUM_LAYERS, piece.num_hosts, seed=0), Accuracies())


def epoch_rows(epochs: Epochs) -> Iterator[list[str]]:
    yield ["epochs (95 % interval)", *(f"{num_hosts} workers" for num_hosts in CALIBRATIONS)]
    for variant in sorted({variant for _, variant in epochs}):
        own = [epochs.get((num_hosts, variant)) for num_hosts in CALIBRATIONS]
        yield [variant, *(f"{each:.1f}".replace("inf", "never") if each else "" for each in own)]


def iteration_rows(blocks: Sequence[Block]) -> Iterator[list[str]]:
    """In computations of the rank that is slowest in a block."""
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
