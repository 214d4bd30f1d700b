"""Compares the step times that `pushreduce plan` predicts with those of 2 and 4 emulated hosts. It needs root.

    python -m experiments.real_size.against_plan             about five minutes
    python -m experiments.real_size.against_plan --stored    only compares again, which takes seconds

Each cluster is calibrated first, and nothing is fitted to the steps. The steps with real computation come from
steps.csv. Four hosts, or two beside a delay line, cannot each have one of two cores, so those clusters sleep in place
of the forward and backward pass. Their parameters, gradients, optimizer, arithmetic and messages are real.

It stores the calibrations and the sleeping steps in against_plan.json, and writes against_plan.csv and against_plan.md.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import Any

import numpy as np

from experiments.harness import emulated_cluster, own_results, rank_jobs
from experiments.harness.table_files import markdown_table, read_rows, write_rows, write_table
from experiments.real_size.models import MODELS
from experiments.real_size.steps import BACKENDS, KEEP_FREED_MEMORY
from pushreduce.communication.runtime.environment import find_commit
from pushreduce.communication.simulated.cluster.model import ClusterModel
from pushreduce.communication.simulated.cluster.timeline import Variant
from pushreduce.compression.setting import compression_named
from pushreduce.research.simulation.planning import NUM_ITERATIONS, simulate_variant, variants
from pushreduce.settings.file import dataclass_from_yaml

HERE = Path(__file__).parent
BOUND = 0.10
CLUSTERS = {
    # The delay line limits the rates. A float32 all-reduce would take 13 s on the last cluster.
    "2": (2, 1000, 0, []),
    "4": (4, 1000, 0, ["allreduce", "lasgd", "osgp", "damped-pipesgd"]),
    "2-delayed": (2, 200, 50, ["allreduce", "sgp+bfloat16", "allreduce+lowrank:4"]),
    "4-delayed": (4, 100, 50, ["allreduce+2bit", "allreduce+topk:0.03", "damped-pipesgd+lowrank:8"]),
}
"""The hosts, their rate in Mbit/s, their round trip in ms, and the systems that run there with a sleep."""
VARIANT_NAMES = {
    "allreduce": "SGD-AR",
    "lasgd": "LASGD(1)",
    "sgp": "SGP",
    "osgp": "OSGP(1)",
    "damped-pipesgd": "Pipe-SGD(1), damped",
    "pipesgd": "Pipe-SGD(1)",
    "powersgd": "PowerSGD(4)",
    "diloco": "Local SGD(8)",
}
"""The planner's variant for each system of `systems.py`."""
PLACE = ("hosts", "rate_mbit", "delay_ms")
Row = dict[str, Any]


def main() -> None:
    parser = own_results.argument_parser(__doc__)
    parser.add_argument(
        "--clusters", nargs="+", choices=CLUSTERS, default=list(CLUSTERS), help="those to measure"
    )
    parser.add_argument(
        "--stored",
        action="store_true",
        help="measure nothing, and use your measurements, or else the published ones",
    )
    parser.add_argument("--systems", nargs="*", help="the sleeping systems, in place of each cluster's own")
    parser.add_argument("--model", choices=MODELS, default="resnet50", help="the model of the sleeping steps")
    parser.add_argument(
        "--sleep", type=float, default=1.0, metavar="SECONDS", help="the forward and backward pass"
    )
    parser.add_argument("--rounds", type=int, default=3, help="the number of timed steps per system")
    parser.add_argument("--budget-seconds", type=float, default=20.0, help="the time for each calibration")
    parser.add_argument(
        "--steps", type=Path, help="the steps with real computation (default: runs/real_size/steps.csv)"
    )
    parser.add_argument("--output", type=Path, help="the directory of the results (default: runs/real_size)")
    arguments = parser.parse_args()
    source = own_results.folder_of(HERE)
    if arguments.stored and not arguments.output:
        source = own_results.source_of(HERE, "against_plan.json")
    steps = arguments.steps or source / "steps.csv"
    path = (arguments.output or source) / "against_plan.json"
    files = [f"against_plan.{end}" for end in ("json", "csv", "md")]
    with own_results.beside(HERE, files, publish=arguments.publish, output=arguments.output) as folder:
        try:
            if min(arguments.rounds, arguments.sleep, arguments.budget_seconds) <= 0:
                raise ValueError("--rounds, --sleep and --budget-seconds must be above 0")
            for system in arguments.systems or ():
                variant_of(system)
            if not steps.is_file():
                raise ValueError(f"{steps} is missing: run python -m experiments.real_size.steps first")
            records = json.loads(path.read_text()) if path.exists() else {}
            for name in () if arguments.stored else arguments.clusters:
                for record in measure(name, arguments):
                    records[name] = record
                    path.write_text(json.dumps(records, indent=1) + "\n")
            rows = list(compare([records[name] for name in CLUSTERS if name in records], read_rows(steps)))
            if not rows:
                raise ValueError(
                    "no step was measured on a calibrated cluster: leave out --stored and --clusters"
                )
        except ValueError as error:
            parser.exit(2, f"error: {error}\n")
        write_rows(folder / "against_plan.csv", rows, num_digits=4)
        write_table(folder / "against_plan.md", table(rows))


def measure(name: str, arguments: argparse.Namespace) -> Iterator[Row]:
    """Yields the place, the calibration and the sleeping steps so far of one of `CLUSTERS`, whenever there are more."""
    num_hosts, rate_mbit, delay_ms, systems = CLUSTERS[name]
    job = {key: getattr(arguments, key) for key in ("model", "sleep", "rounds", "budget_seconds")}
    job["systems"] = systems if arguments.systems is None else arguments.systems
    with emulated_cluster.hosts(
        f"plan_{os.getpid()}", num_hosts, rate_mbit, 1, delay_ms=delay_ms
    ) as hostfile:
        variables = {**KEEP_FREED_MEMORY, "PUSHREDUCE_BACKEND": "mpi"}
        reports = rank_jobs.measure(hostfile, "experiments.real_size.against_plan_rank", job, variables)
        (calibration,) = next(reports)
        record = {
            **dict(zip(PLACE, (num_hosts, rate_mbit, delay_ms), strict=True)),
            **calibration,
            "steps": [],
        }
        yield record
        for rows in reports:
            record["steps"] += [row | {"commit": find_commit()} for row in rows]
            yield record


def compare(records: Sequence[Row], real_steps: Sequence[Row]) -> Iterator[Row]:
    """Yields a row for each model, system and backend that has run on a calibrated cluster."""
    ours = [row for row in real_steps if row["algorithm"] and int(row["hosts_per_core"]) == 1]
    for record in records:
        place = {key: record[key] for key in PLACE}
        model = dataclass_from_yaml(
            ClusterModel, json.dumps(record["calibration"]), source="against_plan.json"
        )
        real = [row for row in ours if all(int(row[key]) == value for key, value in place.items())]
        # A sleep needs no core, so background work takes nothing from it.
        idle = replace(model.machine, network_seconds_per_byte=0.0, background_share=0.0)
        for compute, rows, cluster in (
            ("real", real, model),
            ("sleep", record["steps"], replace(model, machine=idle)),
        ):
            cases: dict[tuple[str, str, str], list[Row]] = {}
            for row in rows:
                cases.setdefault((row["model"], row["system"], row["backend"]), []).append(row)
            for own in cases.values():
                yield {**place, "compute": compute, **_compared(cluster, own)}


def _compared(cluster: ClusterModel, rows: Sequence[Row]) -> Row:
    """Compares the rounds of one case. The plan gets their median compute time, as it would from a user."""
    first = rows[0]
    alone = statistics.median(float(row["alone_seconds"]) for row in rows)
    measured = [float(row["step_seconds"]) for row in rows]
    predicted, _, _, arithmetic = simulate_variant(
        variant_of(first["system"]),
        replace(cluster, backend=first["backend"]),
        parameter_bytes_of(first["model"]),
        np.full((NUM_ITERATIONS, cluster.num_ranks), alone),
    )
    return {
        **{key: first[key] for key in ("model", "system", "backend")},
        "alone_seconds": alone,
        "measured_seconds": statistics.median(measured),
        "measured_min_seconds": min(measured),
        "measured_max_seconds": max(measured),
        "n": len(measured),
        "predicted_seconds": predicted,
        "predicted_arithmetic_seconds": arithmetic,
        "relative_error": predicted / statistics.median(measured) - 1.0,
        "commit": first["commit"],
    }


def variant_of(system: str) -> Variant:
    """Returns the variant that predicts a system such as "damped-pipesgd+lowrank:8", or raises ValueError."""
    name, _, compression = system.partition("+")
    if name not in VARIANT_NAMES:
        raise ValueError(f"the plan has no variant for {system}: use one of {', '.join(VARIANT_NAMES)}")
    (plain,) = (each for each in variants() if each.name == VARIANT_NAMES[name])
    chosen = compression_named(compression or "none")
    return plain if chosen.is_none else plain.compressed(chosen.name)


@cache
def parameter_bytes_of(model: str) -> tuple[int, ...]:
    """Returns the size of each parameter of one of `MODELS`."""
    import torch

    with torch.device("meta"):
        return tuple(4 * each.numel() for each in MODELS[model].build().parameters())


def table(rows: Sequence[Mapping[str, Any]]) -> str:
    """Returns the Markdown table, and a line that counts the rows within the bound."""
    headings = ["Hosts", "Link", "Model", "Compute", "System", "Backend", "Measured (s)", "Plan (s)", "Error"]
    lines = []
    for row in rows:
        error = f"{100 * row['relative_error']:+.1f} %"
        lines.append(
            [
                row["hosts"],
                f"{row['rate_mbit']} Mbit/s" + (f", {row['delay_ms']} ms" if row["delay_ms"] else ""),
                MODELS[row["model"]].title,
                f"{row['compute']}, {row['alone_seconds']:.2f} s",
                f"`{row['system']}`",
                BACKENDS[row["backend"]],
                "{measured_seconds:.2f} ({measured_min_seconds:.2f} to {measured_max_seconds:.2f}, n = {n})".format(
                    **row
                ),
                f"{row['predicted_seconds']:.2f}",
                error if abs(row["relative_error"]) <= BOUND else f"**{error}**",
            ]
        )
    num_within = sum(abs(row["relative_error"]) <= BOUND for row in rows)
    return (
        f"{markdown_table(headings, lines)}\nThe plan is within {100 * BOUND:.0f} % of the median step in {num_within} "
        f'of {len(rows)} cases. With "sleep", a sleep replaces the forward and backward pass, and all else is real.\n'
    )


if __name__ == "__main__":
    main()
