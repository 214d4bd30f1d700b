#!/usr/bin/env python
"""Measures how much a straggler or packet loss slows the healthy ranks, and checks the result against the oracle.

    python -m experiments.reliability.slowed                                       one rank is 2 or 10 times slower
    sudo env PATH="$PATH" python -m experiments.reliability.slowed --faults loss   1 % of all packets are lost

Every trial is stored in runs/reliability/slowed.csv and not repeated, so you can stop and restart the script.
"""

from __future__ import annotations

import argparse
import csv
import re
import statistics
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path

from experiments.harness import own_results
from experiments.harness.checkout import TRAIN
from experiments.harness.jobs import launched, python
from experiments.harness.table_files import read_rows, write_table
from experiments.reliability.jobs import (
    FOLDER,
    START_SECONDS,
    check_replay,
    newest_checkpoint,
    on_two_hosts,
    promise,
    started,
)
from pushreduce import algorithms
from pushreduce.research.training.reporting.metrics import read_records

VARIANTS = {
    "SGD-AR": "--algorithm allreduce",
    "LASGD(1)": "--algorithm lasgd --tau-max 1",
    "LASGD(5)": "--algorithm lasgd --tau-max 5",
    "OSGP(1)": "--algorithm sgp --tau 1",
    "D-PSGD": "--algorithm dpsgd",
    "Local SGD(8)": "--algorithm localsgd",
    "Pipe-SGD(1)": "--algorithm pipesgd",
    "PowerSGD(4)": "--algorithm powersgd",
    "AD-PSGD": "--algorithm adpsgd",
    "P-Reduce(2)": "--algorithm preduce",
    "EASGD(4)": "--algorithm easgd",
    "Parameter server": "--algorithm parameter-server",
}
TRACED = "--trace --dtype float64 --evaluate-every-epochs 1000 --run-dir run"
NUM_RANKS, SLOW_RANK, STEP_SECONDS = 4, 2, 0.1
WAIT_FOR_IT = ("SGD-AR", "LASGD(1)", "OSGP(1)", "D-PSGD", "Local SGD(8)", "Pipe-SGD(1)", "PowerSGD(4)")
"""In these variants the slow rank takes as many steps as the others, so a shorter run is enough."""
LOSS_PERCENT = 1
NUM_LEAD_IN = 3
"""The number of steps that are not timed at the start and after a change."""

Step = dict[str, float]


def steps_of(folder: Path, ranks: Sequence[int]) -> Iterator[list[Step]]:
    for rank in ranks:
        records = read_records(folder / "run" / f"metrics.rank{rank}.jsonl")
        yield [record for record in records if record["kind"] == "step"]


def iteration_seconds(steps: Sequence[Step]) -> float:
    """Returns a rank's mean iteration time, without the lead-in steps."""
    first, last = steps[NUM_LEAD_IN - 1], steps[-1]
    return (last["wall_seconds"] - first["wall_seconds"]) / (len(steps) - NUM_LEAD_IN)


def straggler(factor: int, variant: str, folder: Path) -> tuple[float, float]:
    """Runs with and without a slow rank. The run must name that rank and match the oracle."""
    seconds = []
    # The slow rank is named only after it has lost some seconds. After 5 epochs, all ranks wait for it at a checkpoint.
    epochs = 6 if factor <= 2 else 1.75 if variant in WAIT_FOR_IT else 4
    others = [rank for rank in range(NUM_RANKS) if rank != SLOW_RANK]
    for slowness in (1, factor):
        factors = " ".join(str(slowness if rank == SLOW_RANK else 1) for rank in range(NUM_RANKS))
        options = f"""
            {VARIANTS[variant]} {TRACED} --model mlp --epochs {epochs}
            --emulated-step-seconds {STEP_SECONDS} --emulated-rank-slowness {factors}
        """
        own = folder / str(slowness)
        own.mkdir()
        with started(launched(NUM_RANKS, python(str(TRAIN), *options.split())), own) as job:
            finished = job.finish()
        promise(finished.exit_code == 0, f"exit code {finished.exit_code}: {finished.output[-300:]}")
        warned = re.findall(r"warning: rank (\d+) on .* ms per step", finished.output)
        expected = [str(SLOW_RANK)] if slowness > 1 else []
        promise(warned == expected, f"the warnings name these ranks as slow: {warned}")
        seconds.append(statistics.mean(map(iteration_seconds, steps_of(own, others))))
    check_replay(own)
    return seconds[0], seconds[1]


def loss(variant: str, folder: Path) -> tuple[float, float]:
    """Makes the links of two hosts drop packets from the first checkpoint on. The run must match the oracle."""
    options = f"""
        {VARIANTS[variant]} {TRACED} --dataset synthetic --model mlp --image-size 32 --num-synthetic-samples 1280
        --epochs 4 --checkpoint-every-epochs 2 --emulated-step-seconds {STEP_SECONDS}
    """
    with on_two_hosts(options.split(), folder) as (cluster, job):
        done = cluster.call("change", "--loss-percent", str(LOSS_PERCENT))
        promise(done.returncode == 0, done.stderr)
        checkpoint = newest_checkpoint(folder)
        finished = job.finish(START_SECONDS)
    promise(finished.exit_code == 0, f"exit code {finished.exit_code}: {finished.output[-300:]}")
    assert checkpoint is not None
    num_before = int(checkpoint.name.rsplit("-", 1)[1])
    before, after = [], []
    for steps in steps_of(folder, range(2)):
        before.append(iteration_seconds(steps[:num_before]))
        after.append(iteration_seconds(steps[num_before:]))
    check_replay(folder)
    return statistics.mean(before), statistics.mean(after)


FAULTS: dict[str, Callable[[str, Path], tuple[float, float]]] = {
    "straggler-2": partial(straggler, 2),
    "straggler-10": partial(straggler, 10),
    "loss": loss,
}
"""Each function returns the healthy ranks' iteration seconds without and with the fault."""
COLUMNS = ("variant", "fault", "iteration_ms_without", "iteration_ms_with")


def read_tries(folder: Path, variant: str, fault: str) -> list[float]:
    """Returns the slowdown that the fault caused in each trial."""
    path = folder / "slowed.csv"
    if not path.exists():
        return []
    tries = [row for row in read_rows(path) if (row["variant"], row["fault"]) == (variant, fault)]
    return [float(row["iteration_ms_with"]) / float(row["iteration_ms_without"]) for row in tries]


def add_try(folder: Path, variant: str, fault: str) -> None:
    """Runs and stores one trial. A broken promise ends the experiment, because it shows a bug."""
    with tempfile.TemporaryDirectory(prefix="reliability-") as name:
        without, with_fault = FAULTS[fault](variant, Path(name).resolve())
    path = folder / "slowed.csv"
    is_first = not path.exists()
    with path.open("a", newline="") as file:
        writer = csv.writer(file, lineterminator="\n")
        if is_first:
            writer.writerow(COLUMNS)
        writer.writerow((variant, fault, f"{1e3 * without:.1f}", f"{1e3 * with_fault:.1f}"))
    print(f"{variant}, {fault}: {with_fault / without:.2f} times as long", flush=True)


def report(folder: Path) -> None:
    """Writes slowed.md from all trials."""
    titles = (
        "Variant",
        "Declared effect of a straggler",
        "Slowdown with one rank 2 times slower",
        "Slowdown with one rank 10 times slower",
        "Slowdown with 1 % packet loss",
    )
    lines = [f"| {' | '.join(titles)} |\n", "|---" * len(titles) + "|\n"]
    for variant, options in VARIANTS.items():
        times = []
        for fault in FAULTS:
            tries = read_tries(folder, variant, fault)
            median = f"{statistics.median(tries):.2f} times" if tries else "-"
            spread = f"{min(tries):.2f} … {max(tries):.2f}, " if len(tries) > 1 else ""
            times.append(median + (f" ({spread}n = {len(tries)})" if tries else ""))
        declared = algorithms.spec(options.split()[1]).straggler
        lines.append(f"| {variant} | {declared} | {' | '.join(times)} |\n")
    write_table(folder / "slowed.md", "".join(lines))


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter, allow_abbrev=False
    )
    own_results.add_publish_option(parser)
    parser.add_argument("--faults", nargs="+", choices=FAULTS, default=["straggler-2", "straggler-10"])
    parser.add_argument("--variants", nargs="+", choices=VARIANTS, default=list(VARIANTS))
    parser.add_argument(
        "--times", type=int, default=2, help="trials per fault and variant, including your earlier ones"
    )
    arguments = parser.parse_args()
    with own_results.beside(FOLDER, ["slowed.csv", "slowed.md"], publish=arguments.publish) as folder:
        for fault in arguments.faults:
            for index in range(arguments.times):
                for variant in arguments.variants:
                    if len(read_tries(folder, variant, fault)) <= index:
                        add_try(folder, variant, fault)
        report(folder)


if __name__ == "__main__":
    sys.exit(main())
