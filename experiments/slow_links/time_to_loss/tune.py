"""Chooses the link, and each system's fastest setting and learning rate. It needs root.

    python -m experiments.slow_links.time_to_loss.tune

A setting's predicted time is its pace on the slow link times the batches that it needs for the target loss. The paces
are measured first, and need an idle machine. Measurements that are in paces.csv and trials.csv of
runs/slow_links-time_to_loss are not repeated.
"""

from __future__ import annotations

import argparse
import math
from collections.abc import Callable, Sequence
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any

from experiments.harness import own_results, peers
from experiments.harness.table_files import markdown_table, read_rows, replace_rows, write_table
from experiments.real_size.systems import PAYLOAD_SHARE
from experiments.slow_links.task_suite import data
from experiments.slow_links.time_to_loss import job, plan
from experiments.slow_links.time_to_loss.plan import Setting
from pushreduce.workloads.language.model import GPT, SIZES

PACES, TRIALS = "paces.csv", "trials.csv"
FILES = (PACES, TRIALS, "trials.md")


def setting_of(row: dict[str, Any]) -> Setting:
    return Setting(row["system"], row["variant"], int(row["accumulation"]), float(row["rate"]))


def _stored(path: Path) -> dict[Setting, dict[str, Any]]:
    return {setting_of(row): row for row in read_rows(path)} if path.exists() else {}


def pace_of(folder: Path, setting: Setting) -> float:
    """Returns the seconds per batch between the first two evaluations."""
    setting = setting._replace(rate=plan.FIRST_RATE)
    if setting not in _stored(folder / PACES):
        link = None if setting.system in plan.ON_ONE_MACHINE else link_mbit(folder)
        first, second = job.run(setting, plan.TUNING_SEED, link, 2 * plan.EVALUATION_BATCHES).curve
        pace = (second["seconds"] - first["seconds"]) / plan.EVALUATION_BATCHES
        replace_rows(folder / PACES, [setting._asdict() | {"seconds_per_batch": pace}], Setting._fields)
    return float(_stored(folder / PACES)[setting]["seconds_per_batch"])


def link_mbit(folder: Path) -> float:
    """Returns the rate at which a float32 all-reduce lasts `TRANSFER_STEPS` steps of one machine."""
    model = GPT(SIZES[plan.MODEL], plan.VOCABULARY_SIZE, plan.CONTEXT_LENGTH)
    num_bits = 2 * (plan.NUM_HOSTS - 1) / plan.NUM_HOSTS * 8 * sum(each.nbytes for each in model.parameters())
    return round(
        num_bits / PAYLOAD_SHARE / (plan.TRANSFER_STEPS * pace_of(folder, Setting(plan.ALONE))) / 1e6, 1
    )


def batches_to_target(curve: Sequence[dict[str, Any]]) -> float:
    """Returns where the loss first reaches the target, between two evaluations, or else infinity."""
    for before, after in pairwise(curve):
        if after["loss"] <= plan.TARGET_LOSS:
            share = (before["loss"] - plan.TARGET_LOSS) / (before["loss"] - after["loss"])
            return before["batches"] + share * (after["batches"] - before["batches"])
    return math.inf


def predicted_seconds(folder: Path, setting: Setting, seconds_to_beat: float) -> float:
    """Returns the setting's time to the target, or infinity if its trial was stopped because it could not win."""
    if setting not in _stored(folder / TRIALS):
        max_batches = min(seconds_to_beat / pace_of(folder, setting), plan.MAX_BATCHES)
        # Only `streaming` takes other steps on another link.
        link = link_mbit(folder) if setting.system == plan.OURS else None
        num_hosts = 1 if setting.system in plan.ON_ONE_MACHINE else plan.NUM_HOSTS
        curve = job.run(setting, plan.TUNING_SEED, link, math.ceil(max_batches), num_hosts).curve
        result = {
            "to_target": batches_to_target(curve),
            "batches": curve[-1]["batches"],
            "loss": curve[-1]["loss"],
        }
        replace_rows(folder / TRIALS, [setting._asdict() | result], Setting._fields)
    return float(_stored(folder / TRIALS)[setting]["to_target"]) * pace_of(folder, setting)


def best_of(candidates: Sequence[Setting], seconds_of: Callable[[Setting, float], float]) -> Setting:
    """Returns a setting that beats half and twice its rate, and all other candidates at its rate."""
    best, seconds = candidates[0], seconds_of(candidates[0], math.inf)
    while True:
        neighbours = [best._replace(rate=best.rate * factor) for factor in (2.0, 0.5)]
        for other in (*neighbours, *(each._replace(rate=best.rate) for each in candidates)):
            if (its_seconds := seconds_of(other, seconds)) < seconds:
                best, seconds = other, its_seconds
                break
        else:
            return best


def tuned(folder: Path, system: str) -> Setting:
    """Returns a system's best setting. It makes the measurements that are not stored."""
    return best_of(plan.CANDIDATES[system], partial(predicted_seconds, folder))


def title_of(setting: Setting) -> str:
    variant = f", {plan.VARIANT_TITLES[setting.variant]}" if setting.variant else ""
    accumulation = f", {setting.accumulation} batches per step" * (setting.accumulation > 1)
    return plan.TITLES[setting.system] + variant + accumulation


def write_trials(folder: Path) -> None:
    trials = read_rows(folder / TRIALS)
    lines = []
    for row in sorted(trials, key=lambda row: (list(plan.TITLES).index(row["system"]), setting_of(row))):
        setting, needed = setting_of(row), float(row["to_target"])
        pace = pace_of(folder, setting)
        result = [f"{needed:.0f}", f"{needed * pace:.0f}"]
        if math.isinf(needed):
            result = [f"stopped at {row['batches']}, with a loss of {float(row['loss']):.2f}", ""]
        lines.append([title_of(setting), f"{setting.rate:g}", f"{pace:.2f}", *result])
    headings = ["Setting", "Learning rate", "s per batch", "Batches to the target", "Predicted time, s"]
    write_table(folder / "trials.md", markdown_table(headings, lines))


def add_systems_option(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--systems", nargs="+", choices=list(plan.TITLES), default=list(plan.TITLES))


def prepare(folder: Path, systems: Sequence[str]) -> None:
    """Fetches the data and measures the missing paces. It raises ValueError if a system cannot run."""
    if plan.TORCHFT in systems:
        peers.require_torchft()
    data.prepare_language_model()
    for system in systems:
        for setting in plan.CANDIDATES[system]:
            pace_of(folder, setting)


def main() -> None:
    parser = own_results.argument_parser(__doc__)
    add_systems_option(parser)
    arguments = parser.parse_args()
    with own_results.beside(plan.HERE, FILES, publish=arguments.publish) as folder:
        try:
            prepare(folder, arguments.systems)
            for system in arguments.systems:
                print(f"The best is {tuned(folder, system)}", flush=True)
        except ValueError as error:
            parser.exit(2, f"error: {error}\n")
        write_trials(folder)


if __name__ == "__main__":
    main()
